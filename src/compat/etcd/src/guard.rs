//! The checks that precede a write: alarms, and those of etcd's permissions that kvorum's own requests don't have.
//!
//! A write normally runs with the caller's permissions, and kvorum checks its keys and leases. But a *write-only* grant
//! allows writes without reads, and to execute a write of etcd, even a deletion, this node must read the keys. So the keys
//! and leases are checked here, and the write then runs as an *elevated* call, which has the node's own permissions.

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::OrStatus;
use crate::keys::{all_keys, selected};
use crate::pb::TxnRequest;
use crate::pb::request_op::Request;
use crate::semantics;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_gateway::{CallRoute, UserPermissions, check_attachment};
use kvorum_types::KeyRange;

/// Checks a put or a deletion. Returns the elevated call that must execute it, or `None` if `call` itself executes it.
pub async fn check_write(
    call: &EtcdCall,
    needs_space: bool,
    operation: impl FnOnce() -> Request,
) -> Result<Option<EtcdCall>, Status> {
    call.check_alarms(needs_space).await?;
    if !needs_elevation(call) {
        return Ok(None);
    }
    let request = TxnRequest {
        success: vec![operation().into()],
        ..TxnRequest::default()
    };
    Box::pin(elevate(call, &request)).await.map(Some)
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
    if needs_elevation(call) {
        Box::pin(elevate(call, request)).await.map(Some)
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

/// Whether the caller can write some keys only with an elevated call.
fn needs_elevation(call: &EtcdCall) -> bool {
    let user = &call.admitted.user;
    let mut grants = user.permissions.grants().iter();
    grants.any(|grant| grant.scope == GrantScope::WriteOnlyRange) && !may_write_all(call, user)
}

/// Checks all keys and leases of a request, and returns an elevated call.
async fn elevate(call: &EtcdCall, request: &TxnRequest) -> Result<EtcdCall, Status> {
    let mut keys_by_lease: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
    // The keys whose previous values the response contains. They count as read.
    let mut returned = Vec::new();
    request.visit_operations(|operation| match operation {
        Request::RequestPut(put) => {
            if put.lease != 0 {
                let keys = keys_by_lease.entry(put.lease.cast_unsigned()).or_default();
                keys.push(call.prefix().stored(&put.key));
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

    let mut keys = semantics::accessed_keys(request);
    keys.reads.extend(returned);
    let reads = stored_ranges(call, keys.reads);
    let writes = stored_ranges(call, keys.writes);
    call.check_keys(&reads, &writes).await?;

    let mut elevated = call.clone();
    elevated.client = call.admitted.node.client().await.or_status()?;
    for (lease, keys) in keys_by_lease {
        let admitted = &call.admitted;
        let audit = admitted.node.audit();
        check_attachment(&elevated.client, &admitted.user, lease, &keys, None)
            .await
            .map_err(|error| audit.denied(&admitted.caller, admitted.head.path(), error))
            .or_status()?;
    }
    Ok(elevated)
}

/// Merges overlapping ranges, and adds the prefix of the stored keys.
fn stored_ranges(call: &EtcdCall, ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    KeyRange::merge(ranges)
        .iter()
        .map(|range| call.prefix().stored_range(range))
        .collect()
}
