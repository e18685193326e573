//! The `Lease` service. etcd's ids are kvorum's ids as signed numbers.

use futures::StreamExt;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::pb;
use crate::tuning::{CONCURRENT_RENEWALS, MEMORY_TIMEOUT};
use kvorum_gateway::MessageStream;
use kvorum_memory::Purpose;
use kvorum_protocol::lease::limits;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::{Lease, LeaseRequest};
use kvorum_types::Timestamp;

/// etcd's minimum with its default election timeout.
const MIN_TTL_S: i64 = 2;
/// The size of a lease in the response of `LeaseLeases`.
const LISTED_LEASE_BYTES: usize = 16;
/// The memory for a renewal in progress.
const RENEWAL_BYTES: usize = 8 * 1024;

/// Sends a request about the lease `id`. Returns the lease in the reply, and the header for the response.
///
/// For a grant, the lease is `None` if the id is already in use. For other requests, it is `None` if there is no lease
/// with this id.
async fn send(
    call: &EtcdCall,
    id: i64,
    what: What,
) -> Result<(Option<Lease>, Option<pb::ResponseHeader>), Status> {
    // In a grant, the id 0 lets the cluster choose an id. So no lease has this id, and other requests need not be sent.
    if id == 0 && !matches!(what, What::GrantTtlMs(_)) {
        return Ok((None, call.recent_header()));
    }
    let request = LeaseRequest {
        id: id.cast_unsigned(),
        what: Some(what),
        revoke_prefix: call.prefix().0.clone(),
        ..Default::default()
    };
    let mut reply = call
        .client
        .connection()
        .send_lease_request(request)
        .await
        .or_status()?;
    Ok((reply.leases.pop(), call.header(Timestamp(reply.ts))))
}

fn seconds(ms: u64) -> i64 {
    (ms / 1000).cast_signed()
}

pub async fn grant(
    call: &EtcdCall,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > seconds(limits::MAX_LEASE_TTL_MS) {
        return Err(errors::ttl_too_large());
    }

    let needs_space = true;
    call.check_alarms(needs_space).await?;
    let ttl = request.ttl.max(MIN_TTL_S);
    let (lease, header) = send(
        call,
        request.id,
        What::GrantTtlMs(ttl.cast_unsigned() * 1000),
    )
    .await?;
    let id = lease.ok_or_else(errors::lease_exists)?.id.cast_signed();
    Ok(pb::LeaseGrantResponse {
        header,
        id,
        ttl,
        error: String::new(),
    })
}

pub async fn revoke(
    call: &EtcdCall,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let needs_space = false;
    call.check_alarms(needs_space).await?;
    let (lease, header) = send(call, request.id, What::Revoke(true)).await?;
    if lease.is_none() {
        return Err(errors::lease_not_found());
    }
    Ok(pb::LeaseRevokeResponse { header })
}

pub fn keep_alive(
    call: EtcdCall,
    requests: MessageStream<pb::LeaseKeepAliveRequest>,
) -> MessageStream<pb::LeaseKeepAliveResponse> {
    let renew = move |request: Result<pb::LeaseKeepAliveRequest, Status>| {
        let call = call.clone();
        async move {
            let id = request?.id;
            // Without keys, this only checks that the caller would still be admitted. A stream can outlive that right.
            call.check_keys(&[], &[]).await?;
            let memory = call
                .memory
                .reserve_within(Purpose::Streams, RENEWAL_BYTES, MEMORY_TIMEOUT)
                .await;
            let _memory = memory.or_status()?;
            let (lease, header) = Box::pin(send(&call, id, What::KeepAlive(true))).await?;
            Ok(pb::LeaseKeepAliveResponse {
                header,
                id,
                // A TTL of 0 tells the client that the lease no longer exists.
                ttl: lease.map_or(0, |lease| seconds(lease.ttl_ms)),
            })
        }
    };
    requests.map(renew).buffered(CONCURRENT_RENEWALS).boxed()
}

pub async fn time_to_live(
    call: &EtcdCall,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let (lease, header) = send(call, request.id, What::GetWithKeys(request.keys)).await?;
    let missing = pb::LeaseTimeToLiveResponse {
        header,
        id: request.id,
        ttl: -1,
        granted_ttl: 0,
        keys: Vec::new(),
    };
    let Some(lease) = lease else {
        return Ok(missing);
    };

    let size_bytes: usize = lease
        .keys
        .iter()
        .map(|key| size_of_val(key) + key.len())
        .sum();
    call.reserve_response(size_bytes)?;
    let keys = lease
        .keys
        .iter()
        .filter_map(|key| call.prefix().strip(key))
        .collect();
    Ok(pb::LeaseTimeToLiveResponse {
        ttl: seconds(lease.remaining_ms),
        granted_ttl: seconds(lease.ttl_ms),
        keys,
        ..missing
    })
}

pub async fn leases(
    call: &EtcdCall,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Status> {
    let reply = call
        .client
        .connection()
        .lease_request(0, What::List(true))
        .await
        .or_status()?;
    call.reserve_response(reply.leases.len() * LISTED_LEASE_BYTES)?;
    let leases = reply
        .leases
        .iter()
        .map(|lease| pb::LeaseStatus {
            id: lease.id.cast_signed(),
        })
        .collect();
    Ok(pb::LeaseLeasesResponse {
        header: call.header(Timestamp(reply.ts)),
        leases,
    })
}
