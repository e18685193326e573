//! Commits clients' transactions. The coordinator of a transaction runs on the node that leads the shard of
//! the smallest written key.
//!
//! A commit passes each of these steps once:
//!
//! ```text
//! constraints         features check the new values, and add their reads and writes
//! check_disk_space    refuses the commit if a shard has no space for it
//! CommitMemory        keeps its memory reserved until its locks are released
//! commit_locally      tries a single command at a leader on this node; if that decides the commit, it ends here
//! start_coordinator   divides the keys by shard, and hands the commit to the driver
//!
//! time:  start ---------- give_up ---------- reply ---------------------- end
//!                         roll back if       the client's                 recovery takes over
//!                         undecided          deadline                     the remaining locks
//! ```
//!
//! A coordinator exists only in memory. If its node dies, [`recover`](super::recover) completes the transaction.

use std::sync::{Arc, Weak};

use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument, Span};

use super::constraints;
use super::host::TxnHost;
use super::memory::CommitMemory;
use super::router::{TxnRouter, transfer_time};
use super::running_txn::{TxnJob, TxnMachine};
use super::wire;
use crate::tuning::{COMPLETION_TIMEOUT, ROLLBACK_MARGIN, ROUTER_ATTEMPT_TIMEOUT};
use kvorum_context::NodeContext;
use kvorum_disk_policy::writes::{SpaceNeed, needs_of_writes};
use kvorum_protocol::convert;
use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_replica::wait_times::WaitTimes;
use kvorum_two_phase_commit::{Coordinator, TxnCommit, TxnResult};
use kvorum_types::{
    Error, KeyRange, Operation, Outcome, Result, Timestamp, TxnCommand, TxnId, TxnOutcome, limits,
};

/// Commits a transaction, which must have been normalised with [`TxnCommit::normalise`]. If it needs locks or
/// retries, a coordinator runs in the background, and completes it even if the caller disconnects.
///
/// # Errors
///
/// `Conflict` if the transaction was aborted. `Invalid` if the commit is invalid. `Unavailable` if the commit
/// was not started. `Undetermined` if the transaction may have been committed.
pub async fn commit(
    router: &TxnRouter,
    mut commit: TxnCommit,
    deadline: Instant,
) -> Result<Timestamp> {
    let deadlines = CommitDeadlines::until(deadline);

    // Features add reads and writes for constrained keys.
    let rules = constraints::rules_for(router, &commit, deadlines.give_up).await?;
    if !rules.is_empty() {
        let checked = constraints::check_and_confirm(router, commit, &rules, deadlines.give_up);
        commit = Box::pin(checked).await?;
    }

    commit_checked(router, commit, deadlines).await
}

/// Like [`commit`], for a single command, such as a put, whose keys have a write constraint. The node
/// turns such a command into a transaction, so that the constraint's reads and writes can be added to it.
///
/// There are two differences. The transaction needn't be normalised, as long as its writes are sorted. And constraints
/// are checked only at the start timestamp, so all attempts of the command get the same result from them. [`commit`]
/// checks a duplicate value again at a new timestamp, and reports an ordinary conflict if it has been deleted since.
pub async fn commit_command(
    router: &TxnRouter,
    commit: TxnCommit,
    deadline: Instant,
) -> Result<Timestamp> {
    let deadlines = CommitDeadlines::until(deadline);
    let rules = constraints::rules_for(router, &commit, deadlines.give_up).await?;
    let commit = constraints::check(router, commit, &rules, deadlines.give_up).await?;
    commit_checked(router, commit, deadlines).await
}

#[derive(Clone, Copy)]
struct CommitDeadlines {
    /// An undecided transaction is rolled back at this time.
    give_up: Instant,
    /// The client waits for its reply until this time.
    reply: Instant,
}

impl CommitDeadlines {
    fn until(reply: Instant) -> Self {
        let time_left = reply.saturating_duration_since(Instant::now());
        let margin = ROLLBACK_MARGIN.min(time_left / 4);
        Self {
            give_up: reply - margin,
            reply,
        }
    }
}

/// Commits a transaction that satisfies its constraints.
async fn commit_checked(
    router: &TxnRouter,
    commit: TxnCommit,
    deadlines: CommitDeadlines,
) -> Result<Timestamp> {
    let host = router.host()?;
    check_disk_space(&host, router, &commit).await?;
    let memory = CommitMemory::hold(&host, &commit.part, deadlines.give_up).await?;
    let txn = commit.id;
    let span = trace::child(|| tracing::info_span!(target: TRACE_TARGET, "coordinator", %txn));

    // Try a single command first. It leaves nothing to clean up, so it needs no coordinator.
    let attempt =
        commit_locally(&host.context, &commit, deadlines.give_up).instrument(span.clone());

    // `was_sent` means that the command may have taken effect, so no later error may claim that nothing was done.
    let was_sent = match attempt.await {
        Some(Ok(Outcome::Txn(TxnOutcome::Committed { commit_ts }))) => return Ok(commit_ts),
        Some(Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))) => {
            return to_reply(router, TxnResult::Aborted { reason }).await;
        }
        // The leader has refused to propose the command, and would refuse it again.
        Some(Err(error)) if error.disk_full => return Err(error),
        // The command was sent, but has failed or has left the transaction undecided. The coordinator sends it again, and
        // the shard recognises the retry.
        Some(_) => true,
        None => false,
    };

    // The coordinator divides the keys by shard.
    let shards = match router.shard_ranges(&spans(&commit)).await {
        Ok(shards) => shards,
        Err(error) if was_sent => return Err(failed_retry(&error)),
        Err(error) => return Err(error),
    };

    // The coordinator runs in the driver, so it continues if this future is dropped.
    let result = start_coordinator(host, commit, &shards, deadlines, memory, span);
    match tokio::time::timeout_at(deadlines.reply, result).await {
        Ok(Ok(result)) => to_reply(router, result).await,
        // The driver has dropped the coordinator, or the deadline has passed.
        Ok(Err(_)) | Err(_) => Err(unknown_outcome()),
    }
}

/// Refuses a commit for which a shard has no space, before any other shard has locked keys.
async fn check_disk_space(host: &TxnHost, router: &TxnRouter, commit: &TxnCommit) -> Result<()> {
    let needs = || needs_of_writes(&commit.part.writes);
    host.disk.admit(&host.context, needs).await?;

    let deletions = &commit.part.deletions;
    if deletions.is_empty() {
        return Ok(());
    }

    // A deleted range needs space for tombstones in each of its shards.
    let mut first_keys = Vec::new();
    for shard in router.shard_ranges(deletions).await? {
        if let Some(deletion) = shard.overlapping(deletions).first()
            && let Some(in_shard) = deletion.intersect(&shard)
        {
            first_keys.push(in_shard.start);
        }
    }
    let needs = || {
        first_keys
            .iter()
            .map(|key| (key, SpaceNeed::Temporary))
            .collect()
    };
    host.disk.admit(&host.context, needs).await
}

/// Makes one attempt to commit with a single command. Returns `None`, and sends nothing, unless this node leads a shard
/// that has all the keys and no locks, and the commit deletes no ranges and overtakes no waiting command.
async fn commit_locally(
    context: &NodeContext,
    commit: &TxnCommit,
    deadline: Instant,
) -> Option<Result<Outcome>> {
    if !commit.part.deletions.is_empty() {
        return None;
    }
    let primary = commit.primary()?;
    let replica = context.replicas().containing(primary)?;

    let state = replica.group().state();
    let range = &state.descriptor.range;
    let is_in_shard = commit.part.named_keys().all(|key| range.contains(key))
        && commit.part.ranges.iter().all(|read| range.covers(read));
    if !is_in_shard || state.counts.locks > 0 || !replica.is_leader() {
        return None;
    }

    let command = TxnCommand::Commit {
        primary: primary.clone(),
        part: commit.part.clone(),
    };
    let shard = replica.group().id();
    let span = trace::child(|| wire::shard_span(wire::command_name(&command), Some(shard)));
    let operation = Operation::Txn(command);
    let deadline =
        deadline.min(Instant::now() + ROUTER_ATTEMPT_TIMEOUT + transfer_time(&commit.part));
    replica
        .execute_once(commit.id, &operation, deadline)
        .instrument(span)
        .await
}

/// Hands a commit to the driver. Returns the channel that receives its result. Consumes `host`, so that the wait for the
/// result doesn't keep a stopping node alive.
fn start_coordinator(
    host: Arc<TxnHost>,
    commit: TxnCommit,
    shards: &[KeyRange],
    deadlines: CommitDeadlines,
    memory: CommitMemory,
    span: Span,
) -> oneshot::Receiver<TxnResult> {
    let txn = commit.id;

    // The *cleanup* releases the locks after the commit. Deferring it lets it share log entries with other commands.
    // A large commit should free its memory soon, so it doesn't defer its cleanup.
    let is_large = !transfer_time(&commit.part).is_zero();
    let defers_cleanup =
        commit.may_defer_cleanup() && !is_large && leads_primary(&host.context, &commit);

    // A range may contain any number of rows, and its shard checks them all before it prepares.
    let part = &commit.part;
    let guards_ranges = !part.deletions.is_empty() && part.overwrite_guard().is_some();
    let may_be_slow = is_large || !part.ranges.is_empty() || guards_ranges;
    let slow_commit = if may_be_slow {
        SlowCommit::register(&host, txn)
    } else {
        None
    };
    let resources = CoordinatorResources {
        _memory: memory,
        _running: host.coordinators.token(),
        _slow_commit: slow_commit,
    };

    let (coordinator, first_actions) = Coordinator::start(commit, shards);
    let (sender, receiver) = oneshot::channel();
    let job = TxnJob {
        txn,
        machine: TxnMachine::Coordinator(coordinator),
        give_up: deadlines.give_up,
        end: deadlines.reply + COMPLETION_TIMEOUT,
        defers_cleanup,
        result: Some(sender),
        span,
        wait_times: WaitTimes::current(),
        _resources: Box::new(resources),
    };
    host.driver.start(job, first_actions);
    receiver
}

fn failed_retry(error: &Error) -> Error {
    Error::undetermined(format!(
        "the transaction may have been committed, and a retry has failed ({error}); send the same commit again"
    ))
}

fn unknown_outcome() -> Error {
    Error::undetermined(
        "the transaction's outcome was not known at the deadline: it may have been committed, or may \
         still be committed later; send the same commit again, or read the data before you repeat the \
         transaction",
    )
}

/// Whether this node leads the shard of the primary key. Only then may a coordinator defer its cleanup, because
/// requests that wait for its locks ask that leader to end the delay.
fn leads_primary(context: &NodeContext, commit: &TxnCommit) -> bool {
    let Some(primary) = commit.primary() else {
        return false;
    };
    let replica = context.replicas().containing(primary);
    replica.is_some_and(|replica| replica.is_leader())
}

/// What a coordinator holds until it has ended.
struct CoordinatorResources {
    _memory: CommitMemory,
    _running: TaskTrackerToken,
    _slow_commit: Option<SlowCommit>,
}

/// An entry in [`TxnHost::slow_commits`], which is removed when this value is dropped. The first locks of a commit may
/// expire while its data is still being sent, or its ranges are being validated. The entry keeps recovery from treating
/// the commit as abandoned.
struct SlowCommit {
    host: Weak<TxnHost>,
    txn: TxnId,
}

impl SlowCommit {
    /// Returns `None` if another coordinator of the transaction has the entry.
    fn register(host: &Arc<TxnHost>, txn: TxnId) -> Option<Self> {
        let is_new = host.slow_commits.lock().insert(txn);
        if !is_new {
            return None;
        }
        let host = Arc::downgrade(host);
        Some(Self { host, txn })
    }
}

impl Drop for SlowCommit {
    fn drop(&mut self) {
        if let Some(host) = self.host.upgrade() {
            host.slow_commits.lock().remove(&self.txn);
        }
    }
}

/// Returns all keys and ranges that a commit reads or writes.
fn spans(commit: &TxnCommit) -> Vec<KeyRange> {
    let keys = commit.part.keys().into_iter().map(KeyRange::single);
    keys.chain(commit.part.all_ranges().cloned()).collect()
}

async fn to_reply(router: &TxnRouter, result: TxnResult) -> Result<Timestamp> {
    let outcome = match result {
        TxnResult::Committed { commit_ts } => return Ok(commit_ts),
        TxnResult::Aborted { reason } => Outcome::Txn(TxnOutcome::Aborted { reason }),
        TxnResult::AdditionFailed(failed) => {
            let timestamps = router.host()?.context.timestamps.clone();
            let reason = failed.reason_at(Box::pin(timestamps.take(1)).await?);
            Outcome::Txn(TxnOutcome::Aborted { reason })
        }
        TxnResult::Refused(refusal) => Outcome::Refused(refusal),
        TxnResult::Undetermined => {
            return Err(Error::undetermined(format!(
                "the transaction started more than {} ms ago, or its old versions were discarded to free a full disk, \
                 so it can't be determined any more whether an \
                 earlier attempt was committed; read the data before you repeat the transaction",
                limits::MAX_COMMAND_AGE_MS
            )));
        }
    };
    convert::commit_reply(outcome).map(|reply| Timestamp(reply.commit_ts))
}
