//! The messages of transactions between nodes, and their execution at the leader of a shard (`serve`). Besides the
//! commit protocol, they cover unreplicated locks and write constraints. Clients never send them.
//!
//! A *list* is one message with the commands of many transactions. A command can't wait in a list. If a lock refuses
//! it there, the coordinator can send it again as a single `Command`, which can wait.
//!
//! An *unreplicated lock* exists only in the leader's memory, and only makes conflicts less likely. Its *owner* is the
//! `unique` part of its transaction's id, which stays the same when the transaction is retried:
//!
//! ```text
//! Lock(ranges)      to the leader of the keys         Done, or LockedByOther(holder) after a wait
//! WaitFor(holder)   to the system shard's leader      Done, or Deadlock if the waits form a cycle
//! Lock(ranges)      again, unless it was a deadlock
//! Unlock            to the leader of the keys         when the transaction has ended
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use super::host::TxnHost;
use super::memory::reserve_for_participant;
use kvorum_disk_policy::writes::SpaceNeed;
use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_replica::barrier::BarrierWait;
use kvorum_replica::command_list::ListReply;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::lock_waits::{BlockingLock, halfway_to};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_replica::replica::Replica;
use kvorum_replica::sequencer::AcquireResult;
use kvorum_shard::WriteConstraints;
use kvorum_types::{
    CommitWindow, Decision, Error, KeyRange, Moved, Operation, Outcome, Result, ShardId, Timestamp,
    TxnCommand, TxnId, TxnListItem, TxnStatus, WriteConstraint, limits,
};

/// A message with the `traceparent` of its trace, if any.
type TracedMessage = (Option<String>, TxnMessage);

/// Sends a request that never waits for a lock.
pub const CALL: PeerCall<TracedMessage, TxnReply> = PeerCall::new(CallKind::Txn);
/// Sends a command that may wait for a lock. These calls have their own limit, so they can't block the calls that
/// release locks.
pub const WAITING_CALL: PeerCall<TracedMessage, TxnReply> = PeerCall::new(CallKind::WaitingTxn);
/// Sends the commands of many transactions. None of them waits for a lock.
pub const LIST_CALL: PeerCall<TracedMessage, TxnReply> = PeerCall::new(CallKind::TxnList);

kvorum_replica::peer_calls!(CALL, WAITING_CALL, LIST_CALL);

/// A request to a shard's leader.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum TxnRequest {
    /// Read the shard's write constraints.
    Constraints,
    SetConstraint(Box<WriteConstraint>),
    /// Apply a command in the shard. It may wait for locks.
    Command {
        command: TxnCommand,
        /// The lock that has refused the command in a list.
        blocked_by: Option<Box<BlockingLock>>,
    },
    /// Read the transaction's status from the record at its primary key.
    Status {
        primary: Bytes,
        /// If set, the leader first waits for all concurrent commands that may get a timestamp at or below
        /// `at`.
        at: Option<Timestamp>,
    },
    /// Check whether the transaction holds a lock on a key.
    LockStatus {
        key: Bytes,
        /// If set, the leader first waits for all concurrent commands that may get a timestamp at or below
        /// `at`.
        at: Option<Timestamp>,
    },
    /// Acquire an unreplicated lock for all transactions with the unique part of this id, or renew it.
    Lock(Vec<KeyRange>),
    /// Release the unreplicated locks of this id's owner in the shard.
    Unlock,
    /// Record that the transaction waits for an unreplicated lock of this owner.
    WaitFor(u128),
    /// Ask whether the leader is still coordinating the transaction as a slow commit.
    IsCoordinating,
    /// Try to apply the commands of many transactions. The transaction of the message is not used.
    List(TxnList),
    /// Don't delay the transaction's cleanup, because a request waits for one of its locks.
    Expedite,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TxnList {
    pub items: Vec<TxnListItem>,
    /// The positions of the items that are part of a trace, each with its `traceparent`.
    pub trace_parents: Vec<(u32, String)>,
}

/// A request about a transaction, with a key that determines the shard.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TxnMessage {
    pub txn: TxnId,
    /// A key in the shard that the request is for.
    pub to: Bytes,
    /// The maximum time that the receiver may take to process the request.
    pub timeout_ms: u64,
    pub request: TxnRequest,
}

/// The reply to a [`TxnRequest`].
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum TxnReply {
    Constraints(WriteConstraints),
    Outcome(Outcome),
    Status(TxnStatus),
    /// The timestamps at which the lock allows a commit. `None` if the transaction has not locked the key.
    LockStatus(Option<CommitWindow>),
    /// The unreplicated lock was acquired or released, the wait was recorded, or the transaction was expedited.
    Done,
    /// An unreplicated lock is still in the way, so the command was not executed, or the lock was not acquired. Only
    /// the reply to `Lock` names the other owner. It names none if the shard has too many locks.
    LockedByOther(Option<u128>),
    /// The wait would close a cycle.
    Deadlock,
    /// The reply to `IsCoordinating`.
    Coordinating(bool),
    List(ListReply),
}

impl TxnRequest {
    /// Returns the keys and values in the request.
    pub fn part(&self) -> Option<&kvorum_types::TxnPart> {
        use TxnCommand::{Commit, CommitPrimary, Prepare};
        match self {
            Self::Command {
                command: Commit { part, .. } | CommitPrimary { part, .. } | Prepare { part, .. },
                ..
            } => Some(part),
            _ => None,
        }
    }

    /// Returns the call that sends this request.
    pub const fn call(&self) -> PeerCall<TracedMessage, TxnReply> {
        use TxnCommand::{Commit, CommitPrimary, Prepare};
        match self {
            Self::List(_) => LIST_CALL,
            Self::Lock(_) => WAITING_CALL,
            Self::Command { command, .. } => match command {
                Commit { .. } | Prepare { .. } | CommitPrimary { .. } => WAITING_CALL,
                _ => CALL,
            },
            Self::Constraints
            | Self::SetConstraint(_)
            | Self::Expedite
            | Self::Status { .. }
            | Self::LockStatus { .. }
            | Self::Unlock
            | Self::IsCoordinating
            | Self::WaitFor(_) => CALL,
        }
    }
}

/// Answers a request from another node. After an error, the request may or may not have taken effect.
pub async fn answer(
    host: Arc<TxnHost>,
    (trace_parent, message): TracedMessage,
) -> Result<TxnReply> {
    let mut traced = Span::none();
    if let Some(parent) = trace_parent {
        traced = span(host.context.replicas(), &message);
        trace::set_parent(&traced, &parent);
    }

    let _memory = match message.request.part() {
        Some(part) => Some(reserve_for_participant(&host, part)?),
        None => None,
    };

    let timeout_ms = message.timeout_ms.min(limits::MAX_DEADLINE_MS);
    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    serve(&host, message, deadline).instrument(traced).await
}

/// Returns the span in which a shard executes a request.
pub fn span(replicas: &LocalReplicas, call: &TxnMessage) -> Span {
    let name = match &call.request {
        TxnRequest::Constraints | TxnRequest::SetConstraint(_) => "shard constraints",
        TxnRequest::Command { command, .. } => command_name(command),
        TxnRequest::List(_) => "shard list",
        TxnRequest::Status { .. } | TxnRequest::LockStatus { .. } | TxnRequest::IsCoordinating => {
            "shard status"
        }
        TxnRequest::Lock(_)
        | TxnRequest::Unlock
        | TxnRequest::WaitFor(_)
        | TxnRequest::Expedite => "shard lock",
    };
    let replica = replicas.containing(&call.to);
    shard_span(name, replica.map(|replica| replica.group().id()))
}

pub fn shard_span(name: &str, shard: Option<ShardId>) -> Span {
    let shard = shard.map(|shard| shard.to_string());
    tracing::info_span!(target: TRACE_TARGET, "shard", otel.name = name, shard)
}

pub fn command_name(command: &TxnCommand) -> &'static str {
    match command {
        TxnCommand::Commit { .. } => "shard commit",
        TxnCommand::Prepare { .. } => "shard prepare",
        TxnCommand::Decide { .. } => "shard decide",
        TxnCommand::Abort { .. } => "shard abort",
        TxnCommand::WriteRollbackMarker { .. } => "shard write marker",
        TxnCommand::ResolveLocks { .. } => "shard resolve locks",
        TxnCommand::Forget { .. } => "shard forget",
        TxnCommand::CommitPrimary { .. } => "shard commit primary",
    }
}

/// Executes a request at this node's replica of the shard.
pub async fn serve(host: &TxnHost, message: TxnMessage, deadline: Instant) -> Result<TxnReply> {
    let TxnMessage {
        txn, to, request, ..
    } = message;
    let Some(replica) = host.context.replicas().containing(&to) else {
        return Err(Error::moved(
            "this node has no replica of the key's shard; refresh the shard map",
            Moved::default(),
        ));
    };

    match request {
        // The commands of coordinators and recoveries.
        TxnRequest::Command {
            command,
            blocked_by,
        } => {
            // The tombstones of a deleted range can need far more space than the disk had when the deletion was accepted.
            if may_delete_range(&replica, &command) {
                let needs = || vec![(&to, SpaceNeed::Temporary)];
                host.disk.admit(&host.context, needs).await?;
            }
            let blocked_by = blocked_by.map(|lock| *lock);
            match replica
                .execute_txn(txn, command, blocked_by, deadline)
                .await?
            {
                Some(outcome) => Ok(TxnReply::Outcome(outcome)),
                None => Ok(TxnReply::LockedByOther(None)),
            }
        }
        TxnRequest::List(list) => {
            let reply = serve_list(&replica, list, deadline).await?;
            Ok(TxnReply::List(reply))
        }

        // The questions of readers and recoveries that have found one of the transaction's locks.
        TxnRequest::Status { primary, at } => {
            // Somebody has met the transaction's locks, so a coordinator on this node must not defer their release.
            host.driver.expedite(txn);
            let status = replica.txn_status(&primary, txn, at, deadline).await?;
            Ok(TxnReply::Status(status))
        }
        TxnRequest::LockStatus { key, at } => {
            let window = replica.locked_at(&key, txn, at, deadline).await?;
            Ok(TxnReply::LockStatus(window))
        }
        TxnRequest::IsCoordinating => {
            let is_coordinating = host.slow_commits.lock().contains(&txn);
            Ok(TxnReply::Coordinating(is_coordinating))
        }
        TxnRequest::Expedite => {
            replica.check_leads()?;
            host.driver.expedite(txn);
            Ok(TxnReply::Done)
        }

        // Unreplicated locks.
        TxnRequest::Lock(ranges) => lock_ranges(&replica, txn, ranges, deadline).await,
        TxnRequest::Unlock => {
            replica.unreplicated_locks.release(txn.unique);
            replica.check_leads()?;
            Ok(TxnReply::Done)
        }
        TxnRequest::WaitFor(holder) => {
            replica.check_leads()?;
            let mut waits = replica.waits.lock();
            if waits.try_wait(txn.unique, holder, Instant::now()) {
                Ok(TxnReply::Done)
            } else {
                Ok(TxnReply::Deadlock)
            }
        }

        // Write constraints.
        TxnRequest::Constraints => {
            replica
                .confirm_leadership(BarrierWait::default(), deadline)
                .await?;
            let data = replica.group().replica();
            let (state, _) = data.state_and_view(|range| range.contains(&to))?;
            Ok(TxnReply::Constraints(state.constraints.clone()))
        }
        TxnRequest::SetConstraint(constraint) => {
            let operation = Operation::SetConstraint(constraint);
            let outcome = Box::pin(replica.execute(txn, &operation, deadline)).await?;
            Ok(TxnReply::Outcome(outcome))
        }
    }
}

/// Whether a command may turn the lock on a deleted range into tombstones.
fn may_delete_range(replica: &Replica, command: &TxnCommand) -> bool {
    let TxnCommand::ResolveLocks { decision, .. } = command else {
        return false;
    };
    matches!(decision, Decision::Committed { .. })
        && replica.group().state().counts.deletion_locks > 0
}

/// Waits for unreplicated locks for half of the time, so that the reply arrives before the deadline.
async fn lock_ranges(
    replica: &Replica,
    txn: TxnId,
    ranges: Vec<KeyRange>,
    deadline: Instant,
) -> Result<TxnReply> {
    replica.check_leads()?;
    let locks = &replica.unreplicated_locks;
    let reply = match locks
        .lock_ranges(txn.unique, ranges, halfway_to(deadline))
        .await
    {
        AcquireResult::Granted | AcquireResult::Provisional(_) => TxnReply::Done,
        AcquireResult::BlockedBy(holder) => TxnReply::LockedByOther(Some(holder)),
        AcquireResult::TableFull | AcquireResult::Released => TxnReply::LockedByOther(None),
    };
    Ok(reply)
}

/// Executes a list at a replica. Each item that is part of a trace gets a span for the time of the whole list.
pub async fn serve_list(replica: &Replica, list: TxnList, deadline: Instant) -> Result<ListReply> {
    let mut spans = Vec::new();
    for (position, parent) in &list.trace_parents {
        if let Some(item) = list.items.get(*position as usize) {
            let span = shard_span(command_name(&item.command), Some(replica.group().id()));
            trace::set_parent(&span, parent);
            spans.push(span.entered().exit());
        }
    }
    let reply = replica.execute_list(list.items, deadline).await;
    // A span ends when it is left for the last time.
    for span in spans {
        drop(span.entered());
    }
    reply
}
