//! Lists locks and their waiters, and cancels transactions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::nodes::{ActivityNode, NodeReplies, key_range};
use kvorum_access::AccessLevel;
use kvorum_permissions::RequestAuthorizer;
use kvorum_platform::task::run_blocking;
use kvorum_protocol::v1::activity_request::What;
use kvorum_protocol::v1::lock_info::State;
use kvorum_protocol::{convert, v1};
use kvorum_replica::lock_report::{ListedLock, LockOwner, LockStatus};
use kvorum_replica::replica::Replica;
use kvorum_types::codec::keyspace::user_range;
use kvorum_types::limits::MAX_ACTIVITY_ROWS;
use kvorum_types::{Error, KeyRange, PublicTxnId, Result};

/// Lists the locks of the cluster. `id` selects one transaction, unless it is empty.
pub async fn collect(
    node: &ActivityNode,
    ranges: &[KeyRange],
    id: String,
    deadline: Instant,
) -> v1::ListLocksReply {
    combine(node.ask_all(ranges, What::ListLocks(id), deadline).await)
}

/// Cancels a transaction, if all of its locks are within `allowed`.
pub async fn cancel(
    node: &ActivityNode,
    allowed: &[KeyRange],
    id: PublicTxnId,
    deadline: Instant,
) -> Result<v1::ListLocksReply> {
    let all = [KeyRange::all()];
    if allowed != all {
        let listed = collect(node, &all, id.to_string(), deadline).await;
        if listed.locks.is_empty() {
            return Ok(listed);
        }
        let is_allowed = |lock: &v1::LockInfo| {
            let keys = locked_keys(lock);
            allowed.iter().any(|range| range.covers(&keys))
        };
        if listed.more || !listed.locks.iter().all(is_allowed) {
            return Err(Error::denied(format!(
                "transaction {id} has locked keys that this user may not write. Nothing was done: cancel it as an \
                 administrator"
            )));
        }
    }
    let cancel = What::Cancel(id.to_string());
    Ok(combine(node.ask_all(allowed, cancel, deadline).await))
}

/// Removes what a user may not see of a lock.
pub fn restrict(check: RequestAuthorizer<'_>, lock: &mut v1::LockInfo) {
    if let Some(txn) = &mut lock.transaction
        && !check.may_see_sender(&txn.user)
    {
        *txn = v1::TransactionInfo {
            id: std::mem::take(&mut txn.id),
            ..v1::TransactionInfo::default()
        };
    }
    // A user with a write-only grant can cancel the locks of keys that it may not read.
    if !check
        .user
        .permissions
        .allows_range(AccessLevel::Read, &locked_keys(lock))
    {
        lock.key.clear();
        lock.range = None;
    }
}

fn locked_keys(lock: &v1::LockInfo) -> KeyRange {
    let single = || KeyRange::single(lock.key.clone());
    lock.range.clone().map_or_else(single, key_range)
}

fn combine(
    NodeReplies {
        replies,
        unreachable,
    }: NodeReplies,
) -> v1::ListLocksReply {
    let mut senders = BTreeMap::new();
    let mut locks = Vec::new();
    let mut more = false;
    for reply in replies {
        senders.extend(reply.commits.into_iter().map(|txn| (txn.id.clone(), txn)));
        let listed = reply.locks.unwrap_or_default();
        locks.extend(listed.locks);
        more |= listed.more;
    }

    // Only the coordinator of a commit knows who has sent it.
    for txn in locks
        .iter_mut()
        .filter_map(|lock| lock.transaction.as_mut())
    {
        if let Some(sender) = senders.get(&txn.id) {
            *txn = sender.clone();
        }
    }
    let oldest = oldest(locks);
    v1::ListLocksReply {
        more: more || oldest.more,
        unreachable_nodes: unreachable,
        ..oldest
    }
}

fn oldest(mut locks: Vec<v1::LockInfo>) -> v1::ListLocksReply {
    locks.sort_by_key(|lock| Reverse(lock.age_ms));
    let more = locks.len() > MAX_ACTIVITY_ROWS;
    locks.truncate(MAX_ACTIVITY_ROWS);
    v1::ListLocksReply {
        locks,
        more,
        unreachable_nodes: Vec::new(),
    }
}

/// Lists the locks of the shards that this node leads.
pub async fn local(
    node: &ActivityNode,
    ranges: &[KeyRange],
    id: &str,
) -> Result<v1::ActivityReply> {
    let mut locks = Vec::new();
    for replica in node.context.rows.replicas().all() {
        if !replica.is_leader() {
            continue;
        }
        let mut listed = replica.locks_in_memory();
        if replica.group().state().counts.locks > 0 {
            let replica = replica.clone();
            let ranges = ranges.to_vec();
            let read = move || {
                let in_range = |range| replica.prepared_locks(&user_range(range));
                ranges.iter().map(in_range).collect::<Result<Vec<_>>>()
            };
            listed.extend(run_blocking("listing locks", read).await?.concat());
        }
        listed.retain(|lock| id.is_empty() || lock.owner.id.to_string() == id);
        locks.extend(
            listed
                .iter()
                .filter_map(|lock| visible_part(&replica, lock, ranges)),
        );
    }

    let commits = node.context.member.commits.owners();
    Ok(v1::ActivityReply {
        locks: Some(oldest(locks)),
        commits: commits.iter().map(transaction_info).collect(),
        ..v1::ActivityReply::default()
    })
}

/// Releases the locks that a transaction has on this node. Returns those that are in `ranges`.
pub fn cancel_local(
    node: &ActivityNode,
    ranges: &[KeyRange],
    id: PublicTxnId,
) -> v1::ActivityReply {
    let mut locks = Vec::new();
    for replica in node.context.rows.replicas().all() {
        let released = replica.unreplicated_locks.cancel(id);
        locks.extend(
            released
                .iter()
                .filter_map(|lock| visible_part(&replica, lock, ranges)),
        );
    }
    v1::ActivityReply {
        locks: Some(oldest(locks)),
        ..v1::ActivityReply::default()
    }
}

/// Describes the first part of a lock that is within the user keys `ranges`.
fn visible_part(replica: &Replica, lock: &ListedLock, ranges: &[KeyRange]) -> Option<v1::LockInfo> {
    let locked = convert::user_range_of(&lock.range.intersect(&user_range(&KeyRange::all()))?);
    let keys = locked.intersect(locked.overlapping(ranges).first()?)?;
    let mut info = v1::LockInfo {
        key: keys.start.clone(),
        age_ms: lock.age.as_millis() as u64,
        transaction: Some(transaction_info(&lock.owner)),
        shard: replica.group().id().0,
        ..v1::LockInfo::default()
    };
    if keys != KeyRange::single(keys.start.clone()) {
        info.range = Some(convert::range_to_proto(keys));
    }
    match lock.status {
        LockStatus::Held => info.set_state(State::Held),
        LockStatus::Committing => info.set_state(State::Committing),
        LockStatus::WaitingFor(holder) => {
            info.set_state(State::Waiting);
            info.blocked_by = holder.to_string();
        }
    }
    Some(info)
}

fn transaction_info(owner: &LockOwner) -> v1::TransactionInfo {
    let requester = &owner.requester;
    v1::TransactionInfo {
        id: owner.id.to_string(),
        user: requester.user.as_deref().unwrap_or_default().to_owned(),
        client: requester
            .addr
            .map(|addr| addr.to_string())
            .unwrap_or_default(),
        label: requester.label.clone(),
    }
}
