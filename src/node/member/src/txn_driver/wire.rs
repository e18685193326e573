//! Messages of the commit protocol between nodes. They are sent over the internal connections, and never by
//! clients.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::disk_monitor;
use crate::member::Member;
use kvorum_health::disk_space::SpaceNeed;
use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_replica::barrier::BarrierWait;
use kvorum_replica::command_list::ListReply;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::lock_waits::BlockingLock;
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
    Unlock,
    /// Record that the transaction waits for an unreplicated lock of this owner.
    WaitFor(u128),
    /// Ask whether the leader is still coordinating the transaction as a large commit.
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
    /// The window of the lock. `None` if the transaction has not locked the key.
    LockStatus(Option<CommitWindow>),
    /// The unreplicated lock was acquired or released, the wait was recorded, or the transaction was expedited.
    Done,
    /// The unreplicated lock of another transaction is still in the way. A command was not executed. A lock
    /// learns the other owner.
    LockedByOther(Option<u128>),
    /// The wait would close a cycle.
    Deadlock,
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
        match self {
            Self::Constraints | Self::SetConstraint(_) | Self::Expedite => CALL,
            Self::List(_) => LIST_CALL,
            Self::Command {
                command:
                    TxnCommand::Commit { .. }
                    | TxnCommand::Prepare { .. }
                    | TxnCommand::CommitPrimary { .. },
                ..
            }
            | Self::Lock(_) => WAITING_CALL,
            Self::Command { .. }
            | Self::Status { .. }
            | Self::LockStatus { .. }
            | Self::Unlock
            | Self::IsCoordinating
            | Self::WaitFor(_) => CALL,
        }
    }
}

/// Answers a request from another node. After an error, the request may or may not have taken effect.
pub async fn answer(member: Arc<Member>, (trace_parent, call): TracedMessage) -> Result<TxnReply> {
    let span = trace_parent.map_or_else(Span::none, |parent| {
        let span = span(member.replicas(), &call);
        trace::set_parent(&span, &parent);
        span
    });
    let deadline =
        Instant::now() + Duration::from_millis(call.timeout_ms.min(limits::MAX_DEADLINE_MS));
    serve(&member, call, deadline).instrument(span).await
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
    shard_span(
        name,
        replicas
            .containing(&call.to)
            .map(|replica| replica.group().id()),
    )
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
pub async fn serve(member: &Member, call: TxnMessage, deadline: Instant) -> Result<TxnReply> {
    let replica = member.replicas().containing(&call.to).ok_or_else(|| {
        Error::moved(
            "this node has no replica of the key's shard; refresh the shard map",
            Moved::default(),
        )
    })?;
    // The tombstones of a deleted range can need far more space than the disk had when the deletion was accepted.
    if let TxnRequest::Command {
        command:
            TxnCommand::ResolveLocks {
                decision: Decision::Committed { .. },
                ..
            },
        ..
    } = &call.request
        && replica.group().state().counts.deletion_locks > 0
    {
        disk_monitor::admit(member, || vec![(&call.to, SpaceNeed::Temporary)]).await?;
    }
    match call.request {
        TxnRequest::IsCoordinating => Ok(TxnReply::Coordinating(
            member.large_commits.lock().contains(&call.txn),
        )),
        TxnRequest::Constraints => {
            replica
                .confirm_leadership(BarrierWait::default(), deadline)
                .await?;
            let (state, _) = replica
                .group()
                .replica()
                .state_and_view(|range| range.contains(&call.to))?;
            Ok(TxnReply::Constraints(state.constraints.clone()))
        }
        TxnRequest::SetConstraint(constraint) => {
            Box::pin(replica.execute(call.txn, &Operation::SetConstraint(constraint), deadline))
                .await
                .map(TxnReply::Outcome)
        }
        TxnRequest::Command {
            command,
            blocked_by,
        } => Ok(replica
            .execute_txn(call.txn, command, blocked_by.map(|lock| *lock), deadline)
            .await?
            .map_or(TxnReply::LockedByOther(None), TxnReply::Outcome)),
        TxnRequest::List(list) => serve_list(&replica, list, deadline)
            .await
            .map(TxnReply::List),
        TxnRequest::Expedite => {
            replica.check_leads()?;
            member.txn_driver.expedite(call.txn);
            Ok(TxnReply::Done)
        }
        TxnRequest::Lock(ranges) => {
            replica.check_leads()?;
            let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
            Ok(
                match replica
                    .unreplicated_locks
                    .lock_ranges(call.txn.unique, ranges, until)
                    .await
                {
                    AcquireResult::Granted | AcquireResult::Provisional(_) => TxnReply::Done,
                    AcquireResult::BlockedBy(holder) => TxnReply::LockedByOther(Some(holder)),
                    AcquireResult::TableFull | AcquireResult::Released => {
                        TxnReply::LockedByOther(None)
                    }
                },
            )
        }
        TxnRequest::WaitFor(holder) => {
            replica.check_leads()?;
            let may_wait = replica
                .waits
                .lock()
                .try_wait(call.txn.unique, holder, Instant::now());
            Ok(if may_wait {
                TxnReply::Done
            } else {
                TxnReply::Deadlock
            })
        }
        TxnRequest::Unlock => {
            replica.unreplicated_locks.release(call.txn.unique);
            replica.check_leads().map(|()| TxnReply::Done)
        }
        TxnRequest::Status { primary, at } => {
            // A reader has found one of the transaction's locks.
            member.txn_driver.expedite(call.txn);
            replica
                .txn_status(&primary, call.txn, at, deadline)
                .await
                .map(TxnReply::Status)
        }
        TxnRequest::LockStatus { key, at } => replica
            .locked_at(&key, call.txn, at, deadline)
            .await
            .map(TxnReply::LockStatus),
    }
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
