//! The `Lock` and `Election` services. They use the same keys as etcd's client libraries, so both can be mixed.
//!
//! Each contender creates the key `NAME/LEASE` with its lease. The oldest key holds the lock, and each of the others
//! waits until the key before it is deleted:
//!
//! ```text
//! job/7a   created at 10   holds the lock
//! job/3f   created at 12   waits for job/7a
//! job/c1   created at 15   waits for job/3f
//! ```

use bytes::Bytes;
use futures::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::call::EtcdCall;
use crate::errors::OrStatus;
use crate::events::revision::timestamp;
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::event::EventType;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::pb::request_op::Request;
use crate::pb::response_op::Response;
use crate::pb::watch_create_request::FilterType;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{
    self, KeyValue, LeaderKey, RangeRequest, ResponseHeader, TxnRequest, WatchCreateRequest,
};
use crate::{errors, lease, range, txn, watch};
use kvorum_gateway::MessageStream;

/// The time to live of the lease for a contender without one.
const DEFAULT_TTL_S: i64 = 60;
/// In a range request, this revision selects the newest state.
const CURRENT_REVISION: i64 = 0;
/// In a comparison, a missing key has this create revision.
const NOT_CREATED: i64 = 0;

/// The key with which a caller waits for a lock, or campaigns in an election.
struct Contender {
    /// `rev` is the create revision of the key, and therefore its place in the queue.
    own: LeaderKey,
    /// Whether this call has created the key. Otherwise, an earlier call with the same lease has.
    is_new: bool,
}

pub async fn lock(call: &EtcdCall, request: pb::LockRequest) -> Result<pb::LockResponse, Status> {
    let (own, header) = acquire(call, request.name, request.lease, None).await?;
    Ok(pb::LockResponse {
        header,
        key: own.key,
    })
}

pub async fn unlock(
    call: &EtcdCall,
    request: pb::UnlockRequest,
) -> Result<pb::UnlockResponse, Status> {
    let delete = pb::DeleteRangeRequest {
        key: request.key,
        ..Default::default()
    };
    Ok(pb::UnlockResponse {
        header: txn::delete_range(call, delete).await?.header,
    })
}

pub async fn campaign(
    call: &EtcdCall,
    request: pb::CampaignRequest,
) -> Result<pb::CampaignResponse, Status> {
    let (own, header) = acquire(call, request.name, request.lease, Some(request.value)).await?;
    Ok(pb::CampaignResponse {
        header,
        leader: Some(own),
    })
}

pub async fn proclaim(
    call: &EtcdCall,
    request: pb::ProclaimRequest,
) -> Result<pb::ProclaimResponse, Status> {
    let leader = required(request.leader)?;
    let update = if_created(&leader, put(&leader, request.value));
    let response = txn::txn(call, update).await.map_err(hide_not_found)?;
    if !response.succeeded {
        return Err(Status::unknown("election: not leader"));
    }
    Ok(pb::ProclaimResponse {
        header: response.header,
    })
}

pub async fn resign(
    call: &EtcdCall,
    request: pb::ResignRequest,
) -> Result<pb::ResignResponse, Status> {
    Ok(pb::ResignResponse {
        header: release(call, &required(request.leader)?).await?,
    })
}

pub async fn leader(
    call: &EtcdCall,
    request: pb::LeaderRequest,
) -> Result<pb::LeaderResponse, Status> {
    let response = leader_at(call, &request.name, CURRENT_REVISION).await?;
    if response.kv.is_none() {
        return Err(Status::unknown("election: no leader"));
    }
    Ok(response)
}

/// Reports each new leader, and each new value of the leader. While there is a leader, only its key is watched.
pub fn observe(call: EtcdCall, request: pb::LeaderRequest) -> MessageStream<pb::LeaderResponse> {
    Box::pin(async_stream::try_stream! {
        let mut read_revision = CURRENT_REVISION;
        loop {
            let current = leader_at(&call, &request.name, read_revision).await?;
            let has_leader = current.kv.is_some();
            let watcher = next_changes(&request.name, &current);
            if has_leader {
                yield current;
            }

            // Report the leader's new values until it is deleted. Without a leader, wait for the first contender.
            let mut responses = watch_all(&call, vec![watcher]);
            // Either event can change the leader, so the next round reads the leader at the revision of that event.
            read_revision = 'changes: loop {
                let events = next_events(&mut responses).await?;
                // The events stay in memory until the last of them has been reported.
                let _memory = call.take_response_memory();
                for event in events {
                    let is_deletion = event.r#type() == EventType::Delete;
                    let Some(kv) = event.kv else { continue };
                    if is_deletion || !has_leader {
                        break 'changes kv.mod_revision;
                    }
                    let header = call.header(timestamp(kv.mod_revision));
                    yield pb::LeaderResponse { header, kv: Some(kv) };
                }
            };
        }
    })
}

/// Waits until the caller is the oldest contender, and returns its key. If the caller gives up, a key that this call
/// has created is deleted.
async fn acquire(
    call: &EtcdCall,
    name: Bytes,
    lease: i64,
    value: Option<Bytes>,
) -> Result<(LeaderKey, Option<ResponseHeader>), Status> {
    let call = call.clone();
    let abandoned = CancellationToken::new();
    let _on_drop = abandoned.clone().drop_guard();

    // Run in a separate task, which can clean up after the call was cancelled.
    let contend = tokio::spawn(kvorum_memory::inherit(async move {
        let Contender { own, is_new } = enqueue(&call, name, lease, value).await?;
        let wait = wait_for_predecessors(&call, &own);
        let outcome = abandoned.run_until_cancelled(wait).await;
        match outcome.unwrap_or_else(|| Err(errors::stopped())) {
            Ok(header) => Ok((own, header)),
            Err(status) => {
                // If the key existed before this call, an earlier call with the same lease has created it. That
                // caller may hold the lock, so the key must stay.
                if is_new && let Err(error) = release(&call, &own).await {
                    tracing::debug!(%error, "can't delete the key of a contender; it expires with its lease");
                }
                Err(status)
            }
        }
    }));
    contend
        .await
        .map_err(|_| errors::stopped())?
        .map_err(hide_not_found)
}

/// Creates the key of a contender, unless it exists. A `value` replaces the value of an existing key.
async fn enqueue(
    call: &EtcdCall,
    name: Bytes,
    mut lease: i64,
    value: Option<Bytes>,
) -> Result<Contender, Status> {
    let request = contenders(&name);
    let keys = call.prefix().requested(&request);
    kvorum_protocol::validate::non_empty_range(&keys).or_status()?;
    let keys = [keys];
    call.check_keys(&keys, &keys).await?;
    if lease == 0 {
        let grant = pb::LeaseGrantRequest {
            ttl: DEFAULT_TTL_S,
            id: 0,
        };
        lease = lease::grant(call, grant).await?.id;
    }

    // The key ends with the id of the lease, as a signed hexadecimal number.
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("{sign}{:x}", lease.unsigned_abs());
    let mut own = LeaderKey {
        key: [&request.key[..], suffix.as_bytes()].concat().into(),
        name,
        rev: NOT_CREATED,
        lease,
    };

    // Create the key if it is missing, and read it otherwise.
    let mut create = if_created(&own, put(&own, value.clone().unwrap_or_default()));
    create.failure.push(get(&own.key).into());
    let response = txn::txn(call, create).await?;

    own.rev = revision(response.header);
    let is_new = response.succeeded;
    let Some(existing) = first_key(response) else {
        return Ok(Contender { own, is_new });
    };

    // An existing key keeps its place in the queue.
    own.rev = existing.create_revision;
    if let Some(value) = value
        && value != existing.value
    {
        let leader = Some(own.clone());
        proclaim(call, pb::ProclaimRequest { leader, value }).await?;
    }
    Ok(Contender { own, is_new })
}

/// Returns when no contender is older than `own`. Fails if `own` has been deleted.
async fn wait_for_predecessors(
    call: &EtcdCall,
    own: &LeaderKey,
) -> Result<Option<ResponseHeader>, Status> {
    loop {
        // Find the newest contender that is older than the caller.
        let newest_older = RangeRequest {
            max_create_revision: own.rev - 1,
            ..by_age(&own.name, SortOrder::Descend)
        };
        let mut older = range::range(call, newest_older).await?;
        let header = older.header;

        // If the caller's key still exists, it also existed at the revision of `header`.
        let own_key = RangeRequest {
            key: own.key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let stored = range::range(call, own_key).await?.kvs.pop();
        if stored.is_none_or(|kv| kv.create_revision != own.rev) {
            return Err(Status::unknown("mutex: session is expired"));
        }
        let Some(predecessor) = older.kvs.pop() else {
            return Ok(header);
        };

        // Look again once the predecessor's key or the caller's own has been deleted.
        let keys = [predecessor.key, own.key.clone()];
        wait_for_deletion(call, keys, revision(header) + 1).await?;
    }
}

/// Returns when one of the keys is deleted at or after `start_revision`, or when that revision has been compacted.
async fn wait_for_deletion(
    call: &EtcdCall,
    keys: [Bytes; 2],
    start_revision: i64,
) -> Result<(), Status> {
    let watchers = keys.map(|key| WatchCreateRequest {
        key,
        start_revision,
        filters: vec![FilterType::Noput.into()],
        ..Default::default()
    });
    let mut responses = watch_all(call, watchers.into());
    while let Some(response) = responses.next().await.transpose()? {
        if !response.cancel_reason.is_empty() {
            return Err(Status::unknown(response.cancel_reason));
        }
        if response.canceled || !response.events.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Deletes a contender's key, unless it has been created again since.
async fn release(call: &EtcdCall, own: &LeaderKey) -> Result<Option<ResponseHeader>, Status> {
    let delete = pb::DeleteRangeRequest {
        key: own.key.clone(),
        ..Default::default()
    };
    let request = if_created(own, Request::RequestDeleteRange(delete));
    Ok(txn::txn(call, request).await?.header)
}

/// Returns the oldest candidate at the revision `at`, which may be [`CURRENT_REVISION`]. Only its value is read.
async fn leader_at(call: &EtcdCall, name: &[u8], at: i64) -> Result<pb::LeaderResponse, Status> {
    let request = RangeRequest {
        revision: at,
        ..by_age(name, SortOrder::Ascend)
    };
    let mut oldest = range::range(call, request).await?;
    let header = if at > CURRENT_REVISION {
        call.header(timestamp(at))
    } else {
        oldest.header
    };
    let Some(KeyValue { key, .. }) = oldest.kvs.pop() else {
        return Ok(pb::LeaderResponse { header, kv: None });
    };

    let with_value = RangeRequest {
        key,
        revision: revision(header),
        ..RangeRequest::default()
    };
    Ok(pb::LeaderResponse {
        header,
        kv: range::range(call, with_value).await?.kvs.pop(),
    })
}

/// Returns the watcher for the changes after `current`: those of the leader's key, or of all contenders if there is none.
fn next_changes(name: &[u8], current: &pb::LeaderResponse) -> WatchCreateRequest {
    let keys = match &current.kv {
        Some(kv) => RangeRequest {
            key: Bytes::copy_from_slice(&kv.key),
            ..RangeRequest::default()
        },
        None => contenders(name),
    };
    WatchCreateRequest {
        key: keys.key,
        range_end: keys.range_end,
        start_revision: revision(current.header) + 1,
        fragment: true,
        ..Default::default()
    }
}

async fn next_events(
    responses: &mut MessageStream<pb::WatchResponse>,
) -> Result<Vec<pb::Event>, Status> {
    match responses.next().await.transpose()? {
        Some(response) if !response.canceled => Ok(response.events),
        _ => Err(Status::unknown(
            "etcdserver: the watch for the election was cancelled",
        )),
    }
}

/// Returns the request for all contenders of `name`.
fn contenders(name: &[u8]) -> RangeRequest {
    // `0` is the byte after `/`.
    let key = Bytes::from([name, b"/"].concat());
    let range_end = Bytes::from([name, b"0"].concat());
    RangeRequest {
        key,
        range_end,
        ..RangeRequest::default()
    }
}

/// Returns the request for the oldest or the newest contender, without its value.
fn by_age(name: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        limit: 1,
        keys_only: true,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..contenders(name)
    }
}

fn get(key: &Bytes) -> Request {
    Request::RequestRange(RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    })
}

fn put(leader: &LeaderKey, value: Bytes) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: leader.key.clone(),
        value,
        lease: leader.lease,
        ..Default::default()
    })
}

/// Returns a transaction that executes `then` if the key was created at the revision `leader.rev`.
fn if_created(leader: &LeaderKey, then: Request) -> TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: leader.key.clone(),
        target_union: Some(TargetUnion::CreateRevision(leader.rev)),
        range_end: Bytes::new(),
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![then.into()],
        failure: Vec::new(),
    }
}

fn first_key(response: pb::TxnResponse) -> Option<KeyValue> {
    match response.responses.into_iter().next()?.response? {
        Response::ResponseRange(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Converts NOT_FOUND to UNKNOWN, as etcd's lock and election services do. Other codes are kept, because they tell
/// clients to retry or to log in.
fn hide_not_found(status: Status) -> Status {
    if status.code() == Code::NotFound {
        Status::unknown(status.message())
    } else {
        status
    }
}

/// Opens a watch stream with these watchers.
fn watch_all(
    call: &EtcdCall,
    watchers: Vec<WatchCreateRequest>,
) -> MessageStream<pb::WatchResponse> {
    let request = |create| {
        Ok(pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        })
    };
    let requests = futures::stream::iter(watchers.into_iter().map(request));
    watch::watch(call.clone(), requests.boxed())
}

fn required(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown(r#""leader" field must be provided"#))
}
