//! A replica of a shard: executes commands, and returns the status of locks and transactions. The modules
//! `readiness` and `reads` add the methods for reads.
//!
//! A command can wait for two kinds of locks. [Unreplicated locks](UnreplicatedLocks) exist only in the leader's memory, and
//! only prevent conflicts. The locks of prepared transactions are rows in the shard, and no command can pass them.
//! A command meets them in this order:
//!
//! ```text
//! wait_for_unreplicated_locks   waits for at most half of the time, and returns a permit if the command is admitted
//! execute_unlocked              passes the command to the sequencer; if the lock of a prepared transaction is in
//!                               the way, waits for its release and tries again
//! permit.end                    releases the transaction's own unreplicated locks, if its writes are now stored
//! ```
//!
//! The *permit* holds the command's place in the queue of unreplicated locks, if it has one, until it is dropped.
//!
//! A coordinator may defer the release of a transaction's locks, to save messages. If a request is waiting for such a lock,
//! the replica *reports* it, and the coordinator then releases it at once.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::barrier::{BarrierWait, ReadBarrier};
use crate::blocking_reads::ReadLimits;
use crate::blocking_reads::key_reads::KeyReads;
use crate::closed_timestamps::{ClosedTimestampTracker, ClosedTimestamps};
use crate::key_sampler::KeySampler;
use crate::lock_report::{WaitingCommands, locked_too_long};
use crate::lock_waits::{BlockingLock, LockDeadlines, halfway_to};
use crate::read_index::ReadIndexClient;
use crate::round_trips::RoundTrips;
use crate::running_commands::RunningCommands;
use crate::sequencer::{
    Sequencer, Submission, UnreplicatedLocks, WaitForGraph, WritePermit, leader_token, not_leader,
};
use crate::timestamps::TimestampBatcher;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::{CarriedVotes, Group, LeaderToken, ReadIndex};
use kvorum_platform::ByteSemaphore;
use kvorum_rows::mvcc::GcWatermarks;
use kvorum_shard as shard;
use kvorum_types::{
    AbortReason, CommitWindow, Error, ErrorKind, Lock, NodeId, Operation, Outcome, Refusal,
    RequestId, Result, Timestamp, TxnCommand, TxnId, TxnOutcome, TxnStatus,
};

/// A replica of a shard on this node.
pub struct Replica {
    pub(crate) group: Arc<Group>,
    pub(crate) sequencer: Sequencer,
    pub unreplicated_locks: UnreplicatedLocks,
    pub running_commands: RunningCommands,
    pub(crate) waiting_commands: WaitingCommands,
    /// The waits for unreplicated locks in all shards. Only used in the system shard.
    pub waits: Mutex<WaitForGraph>,
    pub context: ReplicaContext,
    pub(crate) closed_timestamp_tracker: Mutex<ClosedTimestampTracker>,
    /// The newest timestamp after whose allocation this replica has confirmed its leadership for a read.
    pub(crate) confirmed_ts: AtomicU64,
    /// Held by the waiting request that announces the subscribers of this replica to its leader.
    pub(crate) announcer: tokio::sync::Mutex<()>,
    /// The numbers of keys that earlier counts have found in parts of the shard.
    pub(crate) counted_spans: Arc<Mutex<shard::CountedSpans>>,
    /// The reads of this replica. On the leader, this includes the reads for which followers request a read
    /// index.
    pub recent_reads: KeySampler,
    pub recent_writes: KeySampler,
}

/// The state that all replicas of a node share.
#[derive(Clone)]
pub struct ReplicaContext {
    pub timestamps: TimestampBatcher,
    /// Limits the rows that the large commands of all shards write at the same time. These rows can be much larger than
    /// the requests, because they contain the replaced versions.
    pub row_allowance: ByteSemaphore,
    /// Protects versions from garbage collection while they are read.
    pub gc_watermarks: Arc<GcWatermarks>,
    /// Receives the locks for which requests wait, so that the node can expedite their transactions.
    pub blocking_locks: mpsc::Sender<Lock>,
    pub key_reads: Arc<KeyReads>,
    pub read_indexes: Arc<ReadIndexClient>,
    pub closed_timestamps: Arc<ClosedTimestamps>,
    pub round_trips: Arc<RoundTrips>,
}

impl ReplicaContext {
    pub fn read_limits(&self) -> &ReadLimits {
        &self.key_reads.limits
    }
}

impl Replica {
    /// Starts a replica on a running Raft group.
    pub fn start(group: Arc<Group>, context: ReplicaContext) -> Self {
        let ReplicaContext {
            timestamps,
            round_trips,
            row_allowance,
            ..
        } = context.clone();
        Self {
            sequencer: Sequencer::start(group.clone(), timestamps, round_trips, row_allowance),
            group,
            context,
            unreplicated_locks: UnreplicatedLocks::default(),
            waiting_commands: WaitingCommands::default(),
            running_commands: RunningCommands::default(),
            waits: Mutex::default(),
            closed_timestamp_tracker: Mutex::default(),
            confirmed_ts: AtomicU64::default(),
            announcer: tokio::sync::Mutex::default(),
            counted_spans: Arc::default(),
            recent_reads: KeySampler::default(),
            recent_writes: KeySampler::default(),
        }
    }

    pub fn group(&self) -> &Arc<Group> {
        &self.group
    }

    /// Whether this replica considers itself the leader. It may have been replaced without knowing it.
    pub fn is_leader(&self) -> bool {
        self.group.leadership().token().is_some()
    }

    /// Executes a command. If a key is locked by a transaction, waits until the lock is released, and then
    /// executes the command again (rule R9 in docs/architecture/rules.md).
    ///
    /// # Errors
    ///
    /// The errors of [`Sequencer::execute`]; `Conflict` if a lock is not released in the first three quarters of the time.
    pub async fn execute(
        &self,
        id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Outcome> {
        // An unreplicated lock never makes a single command fail: after half of its time, the command continues anyway.
        let _permit = if self.has_unreplicated_locks() {
            Box::pin(self.wait_for_unreplicated_locks(id, operation, deadline)).await
        } else {
            None
        };

        let deadlines = LockDeadlines::until(deadline);
        match self
            .execute_unlocked(id, operation, None, deadlines)
            .await?
        {
            Outcome::Refused(Refusal::Locked(lock)) => Err(locked_too_long(operation, &lock)),
            outcome => Ok(outcome),
        }
    }

    /// Executes a command of a transaction's commit. If another transaction has locked a key, waits until the lock is
    /// released. The result depends on how the wait ends:
    ///
    /// - The command was executed: returns its outcome.
    /// - The lock of a prepared transaction remained for too long: returns an outcome that names this lock, early
    ///   enough for the coordinator to report it to the client.
    /// - An unreplicated lock remained for too long: returns `None` without executing the command. The transaction
    ///   should then be aborted.
    ///
    /// The coordinator may first have sent the command in a *list* with the commands of other transactions, in which it
    /// can't wait. `blocked_by` is the lock that has refused it there, if any.
    ///
    /// # Errors
    ///
    /// The errors of [`Sequencer::execute`].
    pub async fn execute_txn(
        &self,
        txn: TxnId,
        command: TxnCommand,
        blocked_by: Option<BlockingLock>,
        deadline: Instant,
    ) -> Result<Option<Outcome>> {
        let deadlines = LockDeadlines::until(deadline);
        let operation = Operation::Txn(command);
        let mut permit = None;
        if self.has_unreplicated_locks() {
            permit = Box::pin(self.wait_for_unreplicated_locks(txn, &operation, deadline)).await;

            // Without a permit, the wait has timed out. A commit whose client can't take locks itself would starve at a
            // key that others keep locking. So `overtake` admits it anyway, if only locking reads hold its keys.
            if permit.is_none() {
                permit = self.unreplicated_locks.overtake(txn, &operation);
            }
            if permit.is_none() {
                return Ok(None);
            }
        }

        let outcome = self
            .execute_unlocked(txn, &operation, blocked_by, deadlines)
            .await?;
        self.report_aborting_lock(&outcome);
        if let Some(permit) = permit {
            // Other transactions may be waiting for this one's unreplicated locks, and will next need the keys that it
            // has just prepared. So ask its coordinator in advance not to defer their release.
            self.report_prepared(txn, &operation, &outcome);
            permit.end(&operation, &outcome);
        }
        Ok(Some(outcome))
    }

    /// Reports that a request is waiting for `lock`, so that its coordinator doesn't delay the release.
    pub(crate) fn report_blocking(&self, lock: &Lock) {
        // If the channel is full, the lock is released when the delay is over.
        if let Ok(slot) = self.context.blocking_locks.try_reserve() {
            slot.send(lock.clone());
        }
    }

    /// Like [`report_blocking`](Self::report_blocking), for the lock that has aborted a transaction, if any. Its retry will
    /// need the same key.
    pub(crate) fn report_aborting_lock(&self, outcome: &Outcome) {
        if let Outcome::Txn(TxnOutcome::Aborted { reason }) = outcome
            && let AbortReason::Locked(lock) = reason
        {
            self.report_blocking(lock);
        }
    }

    /// Like [`report_blocking`](Self::report_blocking), for the locks that an operation has just acquired, if any.
    pub(crate) fn report_prepared(&self, txn: TxnId, operation: &Operation, outcome: &Outcome) {
        if let Operation::Txn(TxnCommand::Prepare { primary, part, .. }) = operation
            && let Outcome::Txn(TxnOutcome::Prepared(CommitWindow { prepare_ts, .. })) = *outcome
            && let Some(key) = part.named_keys().next()
        {
            self.report_blocking(&Lock {
                key: key.clone(),
                txn,
                primary: primary.clone(),
                prepare_ts,
            });
        }
    }

    /// Whether commands must wait for unreplicated locks. A former leader ignores them, so that it redirects commands
    /// immediately.
    pub(crate) fn has_unreplicated_locks(&self) -> bool {
        self.unreplicated_locks.is_used() && self.is_leader()
    }

    /// Waits until no unreplicated lock of another transaction blocks the command, and returns its permit to write.
    /// Returns `None` if a lock remains for too long: at most half of the time until `deadline`.
    async fn wait_for_unreplicated_locks(
        &self,
        id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Option<WritePermit<'_>> {
        let _timer = WaitTimer::start(WaitCause::Lock);
        let until = halfway_to(deadline);
        let locks = &self.unreplicated_locks;
        let mut admit = std::pin::pin!(locks.admit(id, operation, until));
        if let std::task::Poll::Ready(permit) = futures::poll!(&mut admit) {
            return permit;
        }

        let obstacle = locks.obstacle_of_command(id, operation);
        let _listed = obstacle.map(|obstacle| self.waiting_commands.enter(id.unique, obstacle));
        admit.await
    }

    /// Executes a command once, without waiting for locks. Does nothing, and returns `None`, if it could overtake a
    /// command that waits for a lock of either kind.
    pub async fn execute_once(
        &self,
        id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Option<Result<Outcome>> {
        // This is the queue of the commands that wait for locks of prepared transactions.
        if !self.sequencer.locks.is_empty() {
            return None;
        }
        let _running = self.running_commands.enter();
        let mut permit = None;
        if self.has_unreplicated_locks() {
            // With this deadline, the command doesn't wait.
            let admit = self.unreplicated_locks.admit(id, operation, Instant::now());
            permit = Some(Box::pin(admit).await?);
        }

        self.recent_writes.record_write(operation);
        self.group.mark_used();
        let submission = Submission::new(id, operation);
        let result = self.sequencer.execute(submission, deadline).await;

        if let Some(permit) = permit
            && let Ok(outcome) = &result
        {
            permit.end(operation, outcome);
        }
        Some(result)
    }

    /// Returns the status of a transaction whose primary key is in this shard (rule R4). If `at` is given,
    /// first waits for all concurrent commands that may get a timestamp at or below `at`.
    ///
    /// # Errors
    ///
    /// The errors of [`confirm_leadership`](Self::confirm_leadership); `Moved` if this shard does not contain
    /// the key.
    pub async fn txn_status(
        &self,
        primary: &Bytes,
        txn: TxnId,
        at: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<TxnStatus> {
        self.confirm_leadership(self.batches_before(primary, at), deadline)
            .await?;
        let replica = self.group.replica();
        let (state, view) = replica.state_and_view(|range| range.contains(primary))?;
        shard::txn_status(&*view, &state, primary, txn)
    }

    /// Returns the timestamps at which a transaction's lock on `key` allows a commit, or `None` if there is no lock.
    /// `at` has the same meaning as in [`txn_status`](Self::txn_status).
    ///
    /// # Errors
    ///
    /// The errors of [`confirm_leadership`](Self::confirm_leadership); `Moved` if this shard does not contain
    /// the key.
    pub async fn locked_at(
        &self,
        key: &Bytes,
        txn: TxnId,
        at: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<Option<CommitWindow>> {
        self.confirm_leadership(self.batches_before(key, at), deadline)
            .await?;
        let replica = self.group.replica();
        let (_, view) = replica.state_and_view(|range| range.contains(key))?;
        shard::locked_at(&*view, key, txn)
    }

    /// Returns the batches of writes that a query about a lock on `key` must wait for (rules R1 and R4). The
    /// outcome of these batches is not known yet. With a timestamp `at`, these are the batches that may have
    /// timestamps at or below `at`. Without it, these are the batches that touch `key`.
    fn batches_before(&self, key: &Bytes, at: Option<Timestamp>) -> BarrierWait {
        match at {
            Some(at) => self.barrier().before_snapshot(at),
            None => self.barrier().before_latest(std::slice::from_ref(key)),
        }
    }

    pub fn barrier(&self) -> &ReadBarrier {
        &self.sequencer.barrier
    }

    /// Whether this replica is the leader and may have locks or status records of transactions.
    pub fn may_hold_locks(&self) -> bool {
        let counts = self.group.state().counts;
        self.is_leader() && (counts.locks > 0 || counts.committed > 0)
    }

    /// Returns the timestamp for a read; see [`read_timestamp`].
    pub async fn read_timestamp(&self, at: Timestamp) -> Result<Timestamp> {
        read_timestamp(&self.context.timestamps, at).await
    }

    /// Waits for the given batches, and then confirms that this replica is still the leader. When this
    /// succeeds, the replica has applied all writes that were acknowledged before the call.
    ///
    /// # Errors
    ///
    /// `Moved` if another node leads the shard; `Unavailable` if the leadership can't be confirmed before the
    /// deadline, or has changed.
    pub async fn confirm_leadership(&self, batches: BarrierWait, deadline: Instant) -> Result<()> {
        self.confirm_leadership_with(batches, None, deadline).await
    }

    /// Like [`confirm_leadership`](Self::confirm_leadership), but first counts on votes that arrive anyway.
    pub(crate) async fn confirm_leadership_with(
        &self,
        batches: BarrierWait,
        carried: Option<&CarriedVotes>,
        deadline: Instant,
    ) -> Result<()> {
        let token = self.leader_token()?;
        batches.wait(deadline).await?;
        match tokio::time::timeout_at(deadline, self.group.ensure_leader_with(carried)).await {
            Ok(Ok(confirmed)) => self.check_same_term(token, &confirmed),
            Ok(Err(error)) => Err(self.with_hint(error)),
            Err(_) => Err(Error::unavailable(
                "the leader of the shard did not receive replies from a majority before the deadline: retry",
            )),
        }
    }

    pub fn leader_token(&self) -> Result<LeaderToken> {
        leader_token(&self.group, |leader| self.moved(leader))
    }

    /// Checks that no new leader term has started since the caller got `token`. The caller has waited only
    /// for the pending writes of that term. In a newer term, there may be others that it must wait for.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the term has changed.
    fn check_same_term(&self, token: LeaderToken, confirmed: &ReadIndex) -> Result<()> {
        if confirmed.token == token {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "the leader of shard {} changed during the read: retry",
            self.group.id()
        )))
    }

    /// Checks that this replica considers itself the leader, without confirming this with the other replicas.
    ///
    /// # Errors
    ///
    /// `Moved`, with the address of the leader if it is known; `Unavailable` if the replica has stopped.
    pub fn check_leads(&self) -> Result<()> {
        self.leader_token().map(drop)
    }

    /// Adds the address of the leader to `error` if it is a `Moved` error.
    pub(crate) fn with_hint(&self, error: Error) -> Error {
        match error.kind {
            ErrorKind::Moved => self.moved(self.group.leadership().other_leader()),
            _ => error,
        }
    }

    /// Returns the error that sends a client to `leader`, or makes it refresh its cluster map.
    pub fn moved(&self, leader: Option<NodeId>) -> Error {
        if leader.is_some() {
            return not_leader(&self.group, leader);
        }
        let message = format!(
            "the leader of shard {} is unknown, or the shard does not contain the key: refresh the cluster map",
            self.group.id()
        );
        self.group.moved(message, None)
    }
}

/// Returns the timestamp for a read: `at`, or a new timestamp if `at` is zero (rule R2).
///
/// # Errors
///
/// `Invalid` if `at` is in the future.
pub async fn read_timestamp(timestamps: &TimestampBatcher, at: Timestamp) -> Result<Timestamp> {
    let _timer = WaitTimer::start(WaitCause::Timestamp);
    // A timestamp that this node has already seen needs no check with the oracle.
    if at != Timestamp::ZERO && at <= timestamps.newest_seen() {
        return Ok(at);
    }

    let now = timestamps.take(1).await?;
    if at == Timestamp::ZERO {
        return Ok(now);
    }
    if at > now {
        return Err(Error::invalid(format!(
            "timestamp {at} is in the future: the newest one is {now}. Use 0 to read the latest values"
        )));
    }
    Ok(at)
}
