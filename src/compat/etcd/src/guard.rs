//! The checks that precede a write: alarms, and those of etcd's permissions that kvorum's own requests don't have.
//!
//! A write normally runs with the caller's permissions, and kvorum checks its keys. Two rules of etcd need more:
//!
//! - To add a key to another user's lease, the caller must be allowed to write the other keys of this lease.
//! - A *write-only* grant allows writes without reads. But to execute a write of etcd, even a deletion, this node must
//!   read the keys. So the keys are checked here, and the write then runs as an *elevated* call, which has the node's
//!   own permissions.

use std::collections::BTreeSet;

use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::OrStatus;
use crate::keys::{all_keys, selected};
use crate::pb::TxnRequest;
use crate::pb::request_op::Request;
use crate::semantics;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_gateway::{CallRoute, UserPermissions};
use kvorum_protocol::v1::lease_request::What;
use kvorum_types::KeyRange;

/// Checks a put or a deletion. Returns the elevated call that must execute it, or `None` if `call` itself executes it.
pub async fn check_write(
    call: &EtcdCall,
    needs_space: bool,
    operation: impl FnOnce() -> Request,
) -> Result<Option<EtcdCall>, Status> {
    call.check_alarms(needs_space).await?;
    if !is_limited(call) {
        return Ok(None);
    }
    let request = TxnRequest {
        success: vec![operation().into()],
        ..TxnRequest::default()
    };
    Box::pin(authorize(call, &request)).await
}

/// Like [`check_write`], for a transaction.
pub async fn check_txn(call: &EtcdCall, request: &TxnRequest) -> Result<Option<EtcdCall>, Status> {
    let mut has_put = false;
    let mut has_delete = false;
    request.visit_operations(|operation| {
        has_put |= matches!(operation, Request::RequestPut(_));
        has_delete |= matches!(operation, Request::RequestDeleteRange(_));
    });
    if has_put || has_delete {
        call.check_alarms(has_put).await?;
    }
    if is_limited(call) {
        Box::pin(authorize(call, request)).await
    } else {
        Ok(None)
    }
}

/// A compaction affects the history of all keys, so it needs the permission for all of them, or for the cluster.
pub async fn check_compaction(call: &EtcdCall) -> Result<(), Status> {
    let rule = CallRoute::WRITE_CLUSTER.rule;
    let principal = &call.admitted.caller.principal;
    call.check(&|user| {
        if may_write_all(call, user) {
            Ok(())
        } else {
            rule.check(principal, user)
        }
    })
    .await
}

fn may_write_all(call: &EtcdCall, user: &UserPermissions) -> bool {
    user.permissions
        .allows_range(AccessLevel::Write, &call.prefix().stored_range(&all_keys()))
}

/// Whether the caller lacks the permission to write some keys. Other callers satisfy both of etcd's rules anyway.
fn is_limited(call: &EtcdCall) -> bool {
    call.admitted.is_restricted() && !may_write_all(call, &call.admitted.user)
}

/// Checks the leases of a request. For a caller with write-only grants, also checks all keys, and returns an elevated
/// call. Returns `None` for other callers.
async fn authorize(call: &EtcdCall, request: &TxnRequest) -> Result<Option<EtcdCall>, Status> {
    let mut leases = BTreeSet::new();
    // The keys whose previous values the response contains. They count as read.
    let mut returned = Vec::new();
    request.visit_operations(|operation| match operation {
        Request::RequestPut(put) => {
            if put.lease != 0 {
                leases.insert(put.lease.cast_unsigned());
            }
            if put.prev_kv {
                returned.push(KeyRange::single(put.key.clone()));
            }
        }
        Request::RequestDeleteRange(delete) if delete.prev_kv => {
            returned.push(selected(&delete.key, &delete.range_end))
        }
        _ => {}
    });
    for lease in leases {
        check_lease(call, lease).await?;
    }

    let grants = call.admitted.user.permissions.grants();
    let has_write_only_grant = grants
        .iter()
        .any(|grant| grant.scope == GrantScope::WriteOnlyRange);
    if !has_write_only_grant {
        return Ok(None);
    }

    let mut keys = semantics::accessed_keys(request);
    keys.reads.extend(returned);
    let reads = stored_ranges(call, keys.reads);
    let writes = stored_ranges(call, keys.writes);
    call.check_keys(&reads, &writes).await?;

    let mut elevated = call.clone();
    elevated.client = call.admitted.node.client().await.or_status()?;
    Ok(Some(elevated))
}

/// Merges overlapping ranges, and adds the prefix of the stored keys.
fn stored_ranges(call: &EtcdCall, ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    KeyRange::merge(ranges)
        .iter()
        .map(|range| call.prefix().stored_range(range))
        .collect()
}

/// As in etcd, a user may add a key to another user's lease only with the permission to write its other keys.
async fn check_lease(call: &EtcdCall, id: u64) -> Result<(), Status> {
    let client = call.admitted.node.client().await.or_status()?;
    let leases = client
        .connection()
        .lease_request(id, What::GetWithKeys(false))
        .await
        .or_status()?
        .leases;
    // The list has the lease without its keys, or is empty if the lease doesn't exist. Then there is nothing to check.
    let user = &call.admitted.user.account;
    if leases.iter().all(|lease| lease.owner == *user) {
        return Ok(());
    }

    let keys = client
        .connection()
        .lease(id)
        .await
        .or_status()?
        .unwrap_or_default()
        .keys;
    let keys: Vec<KeyRange> = keys.into_iter().map(KeyRange::single).collect();
    call.check_keys(&[], &keys).await
}
