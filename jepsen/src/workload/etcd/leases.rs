//! The requests that use leases: keys that expire, and a lock with fencing tokens.

use std::time::Duration;

use kvorum::Error;
use kvorum_etcd::pb::compare::TargetUnion;
use kvorum_etcd::pb::lease_client::LeaseClient;
use kvorum_etcd::pb::lock_client::LockClient;
use kvorum_etcd::pb::request_op::Request;
use kvorum_etcd::pb::response_op::Response;
use kvorum_etcd::pb::{self, RangeRequest};
use tokio::time::{Instant, sleep};

use super::connection::{EtcdNodes, equals, put, revision};
use crate::history::OpValue;
use crate::workload::RequestOutcome;

const TTL_S: i64 = 2;
/// The pause before and after the renewal. Together, both are longer than the time to live.
const RENEWAL_PAUSE: Duration = Duration::from_millis(1500);
/// Some holders of the lock pause for this time, so that their leases expire.
const HOLDER_PAUSE: Duration = Duration::from_millis(3000);
const HOLDER_PAUSE_CHANCE: f64 = 0.05;

fn observed<const N: usize>(values: [(&str, i64); N]) -> RequestOutcome {
    RequestOutcome::Ok(OpValue::fields(values), None)
}

async fn grant(nodes: &EtcdNodes) -> Result<i64, Error> {
    let request = pb::LeaseGrantRequest { ttl: TTL_S, id: 0 };
    Ok(nodes
        .call(|node| async move { LeaseClient::new(node).lease_grant(request).await })
        .await?
        .id)
}

/// Reports how many of two keys exist, and for how much longer the last renewal has guaranteed them.
pub async fn lease(nodes: &EtcdNodes) -> Result<RequestOutcome, Error> {
    let mut renewed_at = Instant::now();
    let id = grant(nodes).await?;
    let keys = ["a", "b"].map(|name| nodes.keys.key(&format!("{name}{id}")));
    nodes
        .write_if(Vec::new(), keys.iter().map(|key| put(key, 0, id)).collect())
        .await?;
    sleep(RENEWAL_PAUSE).await;
    let sent = Instant::now();
    let renewal = nodes.call(|node| async move {
        let requests = futures::stream::iter([pb::LeaseKeepAliveRequest { id }]);
        let mut responses = LeaseClient::new(node)
            .lease_keep_alive(requests)
            .await?
            .into_inner();
        responses.message().await.map(tonic::Response::new)
    });
    if renewal
        .await
        .is_ok_and(|response| response.is_some_and(|response| response.ttl > 0))
    {
        renewed_at = sent;
    }
    sleep(RENEWAL_PAUSE).await;
    let get = |key: String| {
        Request::RequestRange(RangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let responses = nodes.txn(Vec::new(), keys.map(get).into()).await?.responses;
    let found = responses.iter().map(|one| match &one.response {
        Some(Response::ResponseRange(range)) => range.count,
        _ => 0,
    });
    let left_ms = TTL_S * 1000 - renewed_at.elapsed().as_millis() as i64 - 1;
    Ok(observed([
        ("keys", found.sum()),
        ("guaranteed-ms", left_ms),
    ]))
}

/// Shortens the guarantee in a result of [`lease`].
pub fn with_clock_gain(result: &OpValue, gain: Duration) -> RequestOutcome {
    let left_ms = result.field("guaranteed-ms") - gain.as_millis() as i64;
    observed([("keys", result.field("keys")), ("guaranteed-ms", left_ms)])
}

/// Succeeds when no key has a lease any more.
pub async fn wait_until_expired(nodes: &EtcdNodes) -> Result<RequestOutcome, Error> {
    let [key, range_end] = nodes.all_keys();
    let all = nodes
        .range(RangeRequest {
            key,
            range_end,
            ..Default::default()
        })
        .await?;
    let Some(kv) = all.iter().find(|kv| kv.lease != 0) else {
        return Ok(RequestOutcome::Ok(OpValue::Nil, None));
    };
    sleep(RENEWAL_PAUSE).await;
    Ok(RequestOutcome::Fail(format!(
        "the key {:?} has not expired",
        kv.key
    )))
}

/// Acquires the lock, and increments a counter without comparing its value. Only the lock protects the counter.
///
/// `written` is the revision of the write, 0 if the fencing token was rejected, and -1 if the outcome is unknown.
pub async fn lock(nodes: &EtcdNodes) -> Result<RequestOutcome, Error> {
    let id = grant(nodes).await?;
    let held = hold_lock(nodes, id).await;
    let revoke = |node| async move {
        LeaseClient::new(node)
            .lease_revoke(pb::LeaseRevokeRequest { id })
            .await
    };
    // If this fails, the lease expires.
    let _ = nodes.call(revoke).await;
    held
}

async fn hold_lock(nodes: &EtcdNodes, lease: i64) -> Result<RequestOutcome, Error> {
    let request = pb::LockRequest {
        name: nodes.keys.key("lock").into(),
        lease,
    };
    let locked = nodes
        .call(|node| async { LockClient::new(node).lock(request).await })
        .await?;
    let own = nodes
        .get(locked.key.clone())
        .await?
        .ok_or_else(|| Error::unavailable("the lease has expired"))?;
    let token = own.create_revision;
    let counter = nodes.keys.key("counter");
    let read = nodes.get_number(&counter).await?.unwrap_or_default();
    if rand::random_bool(HOLDER_PAUSE_CHANCE) {
        sleep(HOLDER_PAUSE).await;
    }
    let fence = equals(&locked.key, TargetUnion::CreateRevision(token));
    let written = nodes
        .write_if(vec![fence], vec![put(&counter, read + 1, 0)])
        .await
        .map_or(-1, Option::unwrap_or_default);
    Ok(observed([
        ("token", token),
        ("acquired", revision(locked.header)),
        ("read", read),
        ("written", written),
    ]))
}
