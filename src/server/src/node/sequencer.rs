//! The sequencer of a shard: collects concurrent commands into a batch, gets timestamps for them, and
//! proposes the batch as one log entry.
//!
//! ```text
//! commands a, b, c   timestamps 11-13 ─── propose ─── applied
//! commands d, e              wait ──────────────────> timestamps 17-18 ─── propose ─── applied
//! ```
//!
//! Batches are proposed in the order of their timestamps, and only in the leader term in which the timestamps
//! were requested. So the timestamps in a shard's log are strictly increasing, even when the leader changes.
//! Replicas reject entries that violate this order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::barrier::{Barrier, BatchSettlement, BatchTicket, TouchedKeys};
use super::lock_queue::LockQueue;
use super::timestamps::Timestamps;
use kvorum_core::shard::{ShardCommand, ShardEntry};
use kvorum_raft::{Group, LeaderToken, Leadership, Proposal, ProposeError, task};
use kvorum_types::codec;
use kvorum_types::{
    Decision, Error, LeaderHint, Moved, NodeId, Operation, Outcome, RequestId, Result, TxnCommand, TxnId,
};

const MAX_BATCH_COMMANDS: usize = 1024;
/// The maximum total size of the commands in a batch. A command that exceeds this limit gets its own batch.
const MAX_ENTRY_BYTES: usize = 2 * 1024 * 1024;
/// The maximum number of pending batches of a shard. A log entry costs much more than a command, so it is
/// better to collect commands for a larger batch than to propose several batches concurrently.
const MAX_PENDING_BATCHES: usize = 1;
/// The maximum time that a batch waits for more commands. A batch waits for `1 / LINGER_SHARE` of the
/// duration of the previous batch, but not longer than this.
const MAX_LINGER: Duration = Duration::from_millis(5);
const LINGER_SHARE: u32 = 2;
/// A batch does not wait for more commands if the wait would be shorter than this, because the runtime's
/// timers have a resolution of 1 ms.
const MIN_LINGER: Duration = Duration::from_millis(1);
/// The maximum number of commands in the sequencer's queue. Further commands wait until there is space.
const QUEUE_LENGTH: usize = 4096;
/// The interval of quorum checks while a batch is pending.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this number of consecutive failed quorum checks, the leader is considered to have lost its quorum,
/// and waiting commands are rejected.
const MAX_FAILED_CHECKS: u32 = 3;

/// Limits the total size of the queued commands of all shards on a node, to bound memory under overload.
#[derive(Clone)]
pub struct Admission {
    units: Arc<Semaphore>,
    limit_units: usize,
}

impl Admission {
    const UNIT_BYTES: usize = 1024;

    /// Creates a limit of `limit_bytes` for all queued commands together.
    pub fn new(limit_bytes: usize) -> Self {
        let limit_units = (limit_bytes / Self::UNIT_BYTES).max(1);
        Self { units: Arc::new(Semaphore::new(limit_units)), limit_units }
    }

    async fn admit(&self, size_bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit> {
        // A command that exceeds the whole limit is admitted when no other command is queued.
        let units = (size_bytes / Self::UNIT_BYTES + 1).min(self.limit_units);
        match tokio::time::timeout_at(deadline, self.units.clone().acquire_many_owned(units as u32)).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(Error::unavailable(
                "the node is overloaded, and the command was not admitted before its deadline. Nothing was \
                 done: retry later, or with fewer concurrent requests",
            )),
        }
    }
}

struct QueuedCommand {
    id: RequestId,
    operation: Operation,
    deadline: Instant,
    result: oneshot::Sender<Result<Outcome>>,
    /// Set by the sequencer when it adds the command to a batch, or by the caller when it gives up. The
    /// command is executed only if the sequencer sets the flag first.
    claimed: Arc<AtomicBool>,
    _permit: OwnedSemaphorePermit,
}

impl QueuedCommand {
    fn is_expired(&self, now: Instant) -> bool {
        self.deadline <= now || self.result.is_closed()
    }

    fn fail(self, error: &Error) {
        // An error means that the caller has already given up.
        let _ = self.result.send(Err(error.clone()));
    }
}

/// The sequencer of a shard on this node.
pub struct Sequencer {
    queue: mpsc::Sender<QueuedCommand>,
    admission: Admission,
    barrier: Arc<Barrier>,
}

impl Sequencer {
    /// Starts the task that proposes the batches. It runs until the sequencer is dropped.
    pub fn start(
        group: Arc<Group>,
        timestamps: Timestamps,
        admission: Admission,
        locks: Arc<LockQueue>,
        resolve: impl Fn(NodeId) -> Option<LeaderHint> + Send + Sync + 'static,
    ) -> Self {
        let (queue, commands) = mpsc::channel(QUEUE_LENGTH);
        let barrier = Arc::new(Barrier::default());
        let task = SequencerTask {
            group,
            timestamps,
            locks,
            barrier: barrier.clone(),
            batch_permits: Arc::new(Semaphore::new(MAX_PENDING_BATCHES)),
            last_batch: Arc::default(),
            resolve: Box::new(resolve),
        };
        task::spawn(task.run(commands));
        Self { queue, admission, barrier }
    }

    pub fn barrier(&self) -> &Barrier {
        &self.barrier
    }

    /// Executes a command, and returns its outcome when it has been applied.
    ///
    /// # Errors
    ///
    /// `Moved` if this node does not lead the shard; `Unavailable` if the command was not proposed, so that
    /// it certainly has no effect; `Undetermined` if it was proposed but its outcome is unknown.
    pub async fn execute(&self, id: RequestId, operation: Operation, deadline: Instant) -> Result<Outcome> {
        let permit = self.admission.admit(operation.size_bytes(), deadline).await?;
        let (result, receiver) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let command =
            QueuedCommand { id, operation, deadline, result, claimed: claimed.clone(), _permit: permit };
        let stopping = || Error::unavailable("the node is stopping: retry on another node");
        match tokio::time::timeout_at(deadline, self.queue.send(command)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(stopping()),
            Err(_) => return Err(not_proposed()),
        }
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) if !claimed.swap(true, Ordering::AcqRel) => Err(not_proposed()),
            Ok(Err(_)) => Err(Error::undetermined(
                "the node stopped before the outcome of the command was known: the command may have taken effect",
            )),
            Err(_) if !claimed.swap(true, Ordering::AcqRel) => Err(not_proposed()),
            Err(_) => Err(Error::undetermined(
                "the outcome of the command was not known before the deadline: it may still take effect. \
                 Retry with the same request ID, or read the data before repeating the command",
            )),
        }
    }
}

fn not_proposed() -> Error {
    Error::unavailable("the command was not started before the deadline. Nothing was done: retry")
}

struct SequencerTask {
    group: Arc<Group>,
    timestamps: Timestamps,
    locks: Arc<LockQueue>,
    barrier: Arc<Barrier>,
    batch_permits: Arc<Semaphore>,
    last_batch: Arc<Mutex<LastBatch>>,
    resolve: Box<dyn Fn(NodeId) -> Option<LeaderHint> + Send + Sync>,
}

/// The size and duration of the last batch. They determine how long the next batch waits for more commands.
#[derive(Clone, Copy, Default)]
struct LastBatch {
    commands: usize,
    duration: Duration,
    settled: Option<Instant>,
}

impl LastBatch {
    /// Returns the time until which the next batch waits for more commands, or `None` if it doesn't wait. The
    /// clients of the last batch often send their next commands immediately. Without the wait, the first of
    /// these commands would form one batch, and the rest another batch. The wait combines them, which halves
    /// the number of log entries.
    fn linger_until(&self) -> Option<Instant> {
        let linger = MAX_LINGER.min(self.duration / LINGER_SHARE);
        self.settled.filter(|_| linger >= MIN_LINGER).map(|settled| settled + linger)
    }
}

impl SequencerTask {
    async fn run(self, mut queue: mpsc::Receiver<QueuedCommand>) {
        let mut waiting = VecDeque::new();
        loop {
            // Wait for the permit before collecting the batch. Commands that arrive during this wait are then
            // part of the batch.
            let Some(permit) = self.acquire_permit(&mut queue, &mut waiting).await else { return };
            let Some(()) = self.linger(&mut queue, &mut waiting).await else { return };
            let Some(batch) = collect_batch(&mut queue, &mut waiting).await else { return };
            self.propose(batch, permit).await;
        }
    }

    /// Waits until there is a command. May then wait a short time for more commands; see
    /// `LastBatch::linger_until`.
    async fn linger(
        &self,
        queue: &mut mpsc::Receiver<QueuedCommand>,
        waiting: &mut VecDeque<QueuedCommand>,
    ) -> Option<()> {
        while let Ok(next) = queue.try_recv() {
            waiting.push_back(next);
        }
        let last = *self.last_batch.lock();
        let expected = (waiting.len() + last.commands).min(MAX_BATCH_COMMANDS);
        if waiting.is_empty() {
            waiting.push_back(queue.recv().await?);
        }
        let Some(until) = last.linger_until() else { return Some(()) };
        while waiting.len() < expected {
            match tokio::time::timeout_at(until, queue.recv()).await {
                Ok(next) => waiting.push_back(next?),
                Err(_) => break,
            }
        }
        Some(())
    }

    /// Waits until another batch can be proposed. If the leader has lost its quorum, this can take a long
    /// time. In this case, rejects the waiting commands, so that clients can try another node. Also drops
    /// expired commands to free their memory.
    async fn acquire_permit(
        &self,
        queue: &mut mpsc::Receiver<QueuedCommand>,
        waiting: &mut VecDeque<QueuedCommand>,
    ) -> Option<OwnedSemaphorePermit> {
        let mut quorum_check = QuorumCheck::default();
        loop {
            let permit = self.batch_permits.clone().acquire_owned();
            if let Ok(permit) = tokio::time::timeout(QUORUM_CHECK_INTERVAL, permit).await {
                return permit.ok();
            }
            while let Ok(next) = queue.try_recv() {
                waiting.push_back(next);
            }
            let now = Instant::now();
            waiting.retain(|command| !command.is_expired(now));
            if quorum_check.has_lost_quorum(&self.group).await {
                let error = self.quorum_error();
                waiting.drain(..).for_each(|command| command.fail(&error));
            }
        }
    }

    fn quorum_error(&self) -> Error {
        Error::unavailable(format!(
            "the leader of shard {} can't reach a majority of its replicas. Nothing was done: retry on \
             another node, which may have become the leader",
            self.group.id()
        ))
    }

    async fn propose(&self, mut batch: Vec<QueuedCommand>, permit: OwnedSemaphorePermit) {
        let token = match self.group.leadership() {
            Leadership::Leading(token) => token,
            Leadership::Following { leader } => return fail_all(batch, &self.moved(leader)),
            Leadership::Stopped { fault } => return fail_all(batch, &stopped(&fault)),
        };
        if self.group.replica().has_diverged() {
            let shard = self.group.id();
            let message = format!(
                "the leader of shard {shard} has wrong data, and another node will replace it. Nothing was done: retry"
            );
            return fail_all(batch, &Error::unavailable(message));
        }
        let now = Instant::now();
        // Drop commands that have expired, or whose callers have given up. The callers return the error
        // themselves.
        batch.retain(|command| !command.is_expired(now) && !command.claimed.swap(true, Ordering::AcqRel));
        if batch.is_empty() {
            return;
        }
        let mut touched = TouchedKeys::default();
        batch.iter().for_each(|command| touched.add(&command.operation));
        let mut ticket = self.barrier.open(touched);
        let first = match self.timestamps.take(batch.len() as u64).await {
            Ok(first) => first,
            Err(error) => return fail_all(batch, &error),
        };
        ticket.set_timestamp(first);
        let ids_of = |filter: fn(&Operation) -> bool| {
            batch.iter().filter(|command| filter(&command.operation)).map(|command| command.id).collect()
        };
        let (ended_txns, aborted_txns) = (ids_of(Operation::ends_txn), ids_of(aborts_txn));
        let mut commands = Vec::with_capacity(batch.len());
        for (position, command) in batch.iter_mut().enumerate() {
            let operation =
                std::mem::replace(&mut command.operation, Operation::Delete { key: Bytes::new() });
            commands.push(ShardCommand { id: command.id, timestamp: first.plus(position as u64), operation });
        }
        let body = Bytes::from(codec::encode(&ShardEntry::Commands(commands)));
        ticket.mark_proposed();
        let proposal = self.group.propose(token, body).await;
        let proposed_batch = ProposedBatch {
            group: self.group.clone(),
            token,
            ticket,
            permit,
            proposed: Instant::now(),
            last_batch: self.last_batch.clone(),
            locks: self.locks.clone(),
            ended_txns,
            aborted_txns,
        };
        let moved = self.moved(None);
        task::spawn(proposed_batch.complete(proposal, batch, moved));
    }

    fn moved(&self, leader: Option<NodeId>) -> Error {
        let shard = self.group.state().descriptor.clone();
        let message = match leader {
            Some(node) => format!("shard {} is led by node {node}: send the request there", shard.id),
            None => format!("the leader of shard {} is unknown: retry", shard.id),
        };
        let leader = leader.and_then(|node| (self.resolve)(node));
        Error::moved(message, Moved { shard: Some(shard), leader })
    }
}

/// Removes the commands for the next batch from the queue. Stops at the maximum number or total size of
/// commands in a batch. Returns `None` if the sequencer was dropped.
async fn collect_batch(
    queue: &mut mpsc::Receiver<QueuedCommand>,
    waiting: &mut VecDeque<QueuedCommand>,
) -> Option<Vec<QueuedCommand>> {
    if waiting.is_empty() {
        waiting.push_back(queue.recv().await?);
    }
    let mut size_bytes = 0;
    let mut batch = Vec::new();
    while batch.len() < MAX_BATCH_COMMANDS {
        if waiting.is_empty() {
            let Ok(next) = queue.try_recv() else { break };
            waiting.push_back(next);
        }
        let Some(next) = waiting.front() else { break };
        size_bytes += next.operation.size_bytes();
        if size_bytes > MAX_ENTRY_BYTES && !batch.is_empty() {
            break;
        }
        batch.extend(waiting.pop_front());
    }
    Some(batch)
}

#[derive(Default)]
struct QuorumCheck {
    failures: u32,
}

impl QuorumCheck {
    /// Checks whether the leader can reach a majority of the replicas. Returns `true` after
    /// [`MAX_FAILED_CHECKS`] consecutive failed checks.
    async fn has_lost_quorum(&mut self, group: &Group) -> bool {
        match tokio::time::timeout(QUORUM_CHECK_INTERVAL, group.ensure_leader()).await {
            Ok(Ok(_)) => self.failures = 0,
            Ok(Err(_)) | Err(_) => self.failures += 1,
        }
        self.failures >= MAX_FAILED_CHECKS
    }

    async fn wait_until_lost(group: &Group) {
        let mut check = Self::default();
        loop {
            tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
            if check.has_lost_quorum(group).await {
                return;
            }
        }
    }
}

/// A proposed batch whose outcome is not known yet.
struct ProposedBatch {
    group: Arc<Group>,
    token: LeaderToken,
    ticket: BatchTicket,
    permit: OwnedSemaphorePermit,
    proposed: Instant,
    last_batch: Arc<Mutex<LastBatch>>,
    locks: Arc<LockQueue>,
    /// The transactions that the batch commits or aborts in this shard.
    ended_txns: Vec<TxnId>,
    /// The transactions that the batch aborts in this shard. They are also in `ended_txns`.
    aborted_txns: Vec<TxnId>,
}

impl ProposedBatch {
    /// Waits for the outcomes of the commands, and sends them to the callers.
    async fn complete(self, mut proposal: Proposal, mut batch: Vec<QueuedCommand>, moved: Error) {
        let outcomes = tokio::select! {
            outcomes = &mut proposal => outcomes,
            () = QuorumCheck::wait_until_lost(&self.group) => {
                // Return an error now, so that the callers can retry on the next leader. The batch stays
                // registered in the read barrier until its outcome is known.
                fail_all(std::mem::take(&mut batch), &unknown_outcome("it can't reach a majority of its \
                                                                       replicas"));
                proposal.await
            }
        };
        match outcomes {
            Ok(outcomes) => {
                assert!(
                    batch.is_empty() || batch.len() == outcomes.len(),
                    "there must be an outcome for every command"
                );
                let settled = Instant::now();
                *self.last_batch.lock() = LastBatch {
                    commands: batch.len(),
                    duration: settled - self.proposed,
                    settled: Some(settled),
                };
                self.ticket.settle(BatchSettlement::Settled);
                // The keys may now be in another shard.
                if outcomes
                    .iter()
                    .any(|outcome| matches!(outcome, Outcome::Split { .. } | Outcome::Frozen { .. }))
                {
                    self.locks.wake_all();
                }
                self.aborted_txns.iter().for_each(|txn| self.locks.wake_aborted(*txn));
                self.ended_txns.iter().for_each(|txn| self.locks.release(*txn));
                for (command, outcome) in batch.into_iter().zip(outcomes) {
                    // An error means that the caller has already given up.
                    let _ = command.result.send(Ok(outcome));
                }
            }
            Err(ProposeError::NotLeader { .. }) => {
                self.ticket.settle(BatchSettlement::Settled);
                fail_all(batch, &moved);
            }
            Err(ProposeError::Unknown { reason }) => {
                fail_all(batch, &unknown_outcome(&reason));
                self.hold_until_term_ends().await;
            }
        }
    }

    /// Keeps a batch with an unknown outcome registered in the read barrier until the end of the leader term.
    /// Until then, the batch may still be applied, and reads must not miss its writes (rule R1 in
    /// docs/ARCHITECTURE.md).
    async fn hold_until_term_ends(self) {
        let mut leadership = self.group.watch_leadership();
        let has_ended = |now: &Leadership| !matches!(now, Leadership::Leading(token) if *token == self.token);
        // An error means that the group has stopped, which also ends the term.
        let _ = leadership.wait_for(has_ended).await;
        drop(self.permit);
        self.ticket.settle(BatchSettlement::Unknown);
    }
}

fn aborts_txn(operation: &Operation) -> bool {
    use TxnCommand::{Abort, Finish};
    matches!(operation, Operation::Txn(Abort { .. } | Finish { decision: Decision::Aborted, .. }))
}

fn fail_all(batch: Vec<QueuedCommand>, error: &Error) {
    batch.into_iter().for_each(|command| command.fail(error));
}

fn stopped(fault: &str) -> Error {
    Error::unavailable(format!("this replica has stopped ({fault}): retry on another node"))
}

fn unknown_outcome(reason: &str) -> Error {
    Error::undetermined(format!(
        "the leader of the shard may have changed before the outcome of the command was known ({reason}): \
         the command may have taken effect. Retry with the same request ID, or read the data before \
         repeating it"
    ))
}
