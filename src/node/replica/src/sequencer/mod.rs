//! The sequencer of a shard: collects concurrent commands into a batch, gets timestamps for them, evaluates them,
//! and proposes their rows as one log entry. Several entries can be in flight:
//!
//! ```text
//! commands a, b, c   timestamps 11-13 ── evaluate ── propose ───────── applied ── reply
//! commands d, e                            timestamps 17-18 ── evaluate ── propose ───────── applied ── reply
//! ```
//!
//! Batches are proposed in the order of their timestamps, and only in the leader term in which the timestamps
//! were requested. So the timestamps in a shard's log are strictly increasing, even when the leader changes.
//!
//! A command's *budget* limits the rows that it may read and write. Most commands have the *small* budget. One that
//! exceeds its budget is evaluated again with a larger one.
//!
//! The sequencer does a limited amount of work for each command. The caller's task waits for everything else: for
//! the memory of a large command, and for the *validation* of long ranges, which checks that a transaction's range reads
//! are still current. A command with such ranges needs at least three attempts:
//!
//! ```text
//! attempt   the sequencer                                 result                 then the caller
//! 1         finds that the ranges are too long            NeedsRangeValidation   begins a validation
//! 2         begins to check new writes against them       NeedsRangeValidation   reads the ranges, page by page
//! 3         executes or refuses the command               Outcome                ends the validation
//! ```

mod deadlocks;
mod disk_shortage;
mod evaluation;
mod in_flight;
mod pacing;
mod queue;
mod range_validation;
mod task;
mod unreplicated_locks;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use crate::barrier::ReadBarrier;
use crate::lock_queue::LockQueue;
use crate::round_trips::RoundTrips;
use crate::timestamps::TimestampBatcher;
use crate::tuning;
use crate::wait_times::{WaitCause, WaitTimer};
pub use deadlocks::WaitForGraph;
pub use in_flight::Pipeline;
pub(crate) use in_flight::{leader_token, not_leader};
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_multiraft::Group;
use kvorum_platform::{BytePermit, ByteSemaphore};
use kvorum_shard::{CommandBudget, CommandResult, RangeValidation, ShardCommand};
use kvorum_types::{Error, Operation, Outcome, RequestId, Result, Timestamp, limits};
pub use pacing::BatchPacing;
pub use queue::ListResults;
use queue::{QueuedCommand, Submitted, not_proposed};
use range_validation::{RangeValidator, ValidationPermit};
use task::SequencerTask;
pub use unreplicated_locks::{AcquireResult, LockOptions, UnreplicatedLocks, WritePermit};

/// A command before it has a timestamp and a budget.
#[derive(Clone, Copy)]
pub struct Submission<'a> {
    pub id: RequestId,
    pub operation: &'a Operation,
    /// Whether a transaction that holds locks in other shards may wait for a younger one, instead of being aborted.
    /// See [`ShardCommand::may_wait_for_younger`].
    pub may_wait_for_younger: bool,
}

impl<'a> Submission<'a> {
    pub fn new(id: RequestId, operation: &'a Operation) -> Self {
        Self {
            id,
            operation,
            may_wait_for_younger: false,
        }
    }
}

/// The sequencer of a shard on this node.
pub struct Sequencer {
    group: Arc<Group>,
    queue: mpsc::Sender<Submitted>,
    pipeline: watch::Receiver<in_flight::Pipeline>,
    /// Limits the bytes that the large commands of all shards on this node write at the same time.
    row_allowance: ByteSemaphore,
    validations: RangeValidator,
    pub barrier: Arc<ReadBarrier>,
    pub locks: Arc<LockQueue>,
}

impl Sequencer {
    /// Starts the task that proposes the batches. It runs until the sequencer is dropped.
    pub fn start(
        group: Arc<Group>,
        timestamps: TimestampBatcher,
        round_trips: Arc<RoundTrips>,
        row_allowance: ByteSemaphore,
    ) -> Self {
        let (queue, commands) = mpsc::channel(tuning::SEQUENCER_QUEUE_LENGTH);
        let task = SequencerTask::new(group.clone(), timestamps, round_trips);
        let barrier = task.barrier.clone();
        let locks = task.locks.clone();
        let pipeline = task.pipeline.subscribe();
        kvorum_platform::task::spawn(task.run(commands));
        Self {
            queue,
            pipeline,
            row_allowance,
            validations: RangeValidator::new(group.clone()),
            group,
            barrier,
            locks,
        }
    }

    /// The time between proposing and applying the last entry.
    pub fn last_entry_time(&self) -> Duration {
        self.pipeline.borrow().last_duration
    }

    /// Executes a command, and returns its outcome when its rows have been applied.
    ///
    /// # Errors
    ///
    /// `Moved` if this node does not lead the shard; `Unavailable` if the command was not proposed, so that
    /// it certainly has no effect; `Undetermined` if it was proposed but its outcome is unknown; `Corrupt` if its
    /// evaluation has failed.
    pub async fn execute(&self, submission: Submission<'_>, deadline: Instant) -> Result<Outcome> {
        let _timer = WaitTimer::start(WaitCause::Replication);
        let budget = initial_budget(submission.operation);
        let further_attempts = match self.attempt(submission, budget, None, deadline).await? {
            CommandResult::Outcome(outcome) => return Ok(outcome),
            // Most commands need one attempt. The future of further attempts is large, so it is boxed.
            result => Box::pin(self.attempt_again(submission, result, deadline)),
        };
        further_attempts.await
    }

    /// Makes one attempt to execute each command. Their budgets must be small, and the sequencer sets their timestamps.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the results are not known by the deadline. Any of the commands may still take effect.
    pub async fn execute_list(
        &self,
        commands: Vec<ShardCommand>,
        deadline: Instant,
    ) -> Result<ListResults> {
        assert!(
            commands.iter().all(|command| command.budget.is_small()),
            "a list reserves no memory for rows"
        );
        let slot = match self.queue.try_reserve() {
            Ok(slot) => slot,
            Err(_) => Box::pin(self.wait_for_capacity(deadline)).await?,
        };
        let (queued, results) = QueuedCommand::list(commands, deadline);
        slot.send(Submitted::List(queued));
        match timeout_at(deadline, results).await {
            Ok(Ok(results)) => Ok(results),
            Ok(Err(_)) | Err(_) => Err(Error::unavailable(
                "the outcomes of a list were not known in time: send it again",
            )),
        }
    }

    /// Continues a command after the `result` of its first attempt.
    async fn attempt_again(
        &self,
        submission: Submission<'_>,
        mut result: CommandResult,
        deadline: Instant,
    ) -> Result<Outcome> {
        let Submission { id, operation, .. } = submission;
        let mut budget = initial_budget(operation);
        let mut validation_permit: Option<ValidationPermit> = None;
        loop {
            match result {
                CommandResult::Outcome(outcome) => {
                    if let Some(permit) = validation_permit {
                        permit.end();
                    }
                    return Ok(outcome);
                }
                CommandResult::Failed(error) => return Err(error),
                // The batch was full, so submit the command again unchanged.
                CommandResult::Deferred => {}
                CommandResult::NeedsLargerBudget => budget = budget.larger(),
                // This result comes twice: see the table at the top of this file.
                CommandResult::NeedsRangeValidation => match &validation_permit {
                    None => {
                        let permit = self.validations.begin(id, operation, deadline).await?;
                        validation_permit = Some(permit);
                    }
                    Some(permit) => self.validations.read_all(permit, deadline).await?,
                },
            }

            let validation = validation_permit.as_ref().map(ValidationPermit::validation);
            result = self
                .attempt(submission, budget, validation, deadline)
                .await?;
        }
    }

    async fn wait_for_capacity(&self, deadline: Instant) -> Result<mpsc::Permit<'_, Submitted>> {
        let slot = timeout_at(deadline, self.queue.reserve())
            .await
            .map_err(|_| not_proposed())?;
        slot.map_err(|_| Error::unavailable("the node is stopping: retry on another node"))
    }

    /// Waits until the node and its store have room for a large command.
    async fn admit(&self, operation: &Operation, budget: CommandBudget) -> Result<BytePermit> {
        let size_bytes = allowance_bytes(operation, budget, self.row_allowance.capacity_bytes());
        let permit = match self.row_allowance.try_acquire(size_bytes) {
            Some(permit) => permit,
            // Only large commands that queue up can saturate the disk. If there are few, a slow disk is no reason to pause.
            None => {
                let permit = self.row_allowance.acquire(size_bytes).await;
                self.group.yield_to_small_writes().await;
                permit
            }
        };
        let replica = self.group.replica();
        replica
            .pause_before_proposal(operation.size_bytes())
            .await?;
        Ok(permit)
    }

    /// Reserves the memory that the budget allows, and has the command evaluated once.
    async fn attempt(
        &self,
        submission: Submission<'_>,
        budget: CommandBudget,
        validation: Option<Arc<RangeValidation>>,
        deadline: Instant,
    ) -> Result<CommandResult> {
        let Submission {
            id,
            operation,
            may_wait_for_younger,
        } = submission;

        // A large command waits for its memory here, so that the sequencer's task never does.
        let mut _outcome_memory = None;
        let mut row_permit = None;
        if !budget.is_small() {
            _outcome_memory = Box::pin(reserve_outcome(operation, budget)).await?;
            let admitted = Box::pin(timeout_at(deadline, self.admit(operation, budget))).await;
            row_permit = Some(admitted.map_err(|_| too_many_rows())??);
        }

        let slot = match self.queue.try_reserve() {
            Ok(slot) => slot,
            Err(_) => Box::pin(self.wait_for_capacity(deadline)).await?,
        };
        // The sequencer sets the timestamp, and `lead_ms`: how far that timestamp is ahead of the cluster's clock.
        let command = ShardCommand {
            id,
            timestamp: Timestamp::ZERO,
            lead_ms: 0,
            operation: operation.clone(),
            budget,
            validation,
            may_wait_for_younger,
        };
        let (queued, mut pending) = QueuedCommand::new(command, deadline, row_permit);
        slot.send(Submitted::Single(queued));

        let received = timeout_at(deadline, &mut pending.receiver).await;
        pending.result(received)
    }
}

/// Reserves the memory for the value that a compare-and-swap returns. The value is rarely large, so nothing was reserved
/// for it when the request arrived. Returns `None` for other operations.
async fn reserve_outcome(
    operation: &Operation,
    budget: CommandBudget,
) -> Result<Option<Reservation>> {
    if !matches!(operation, Operation::CompareAndSwap { .. }) {
        return Ok(None);
    }
    let size_bytes = budget.returned_bytes.min(limits::MAX_VALUE_BYTES);
    let call = CallMemory::current();
    let memory = call
        .reserve_within(Purpose::Results, size_bytes, tuning::OUTCOME_MEMORY_TIMEOUT)
        .await?;
    Ok(Some(memory))
}

/// Returns the budget for the first attempt of a command. The simulation makes it tiny, so
/// that small commands also need validations and further attempts.
pub(crate) fn initial_budget(operation: &Operation) -> CommandBudget {
    let usual = CommandBudget::initial(operation);
    if !usual.is_small() {
        return usual;
    }
    let tuned = |name, value: usize| kvorum_platform::tunable(name, value as u64) as usize;
    CommandBudget {
        read_rows: tuned("command_read_rows", usual.read_rows),
        range_rows: tuned("command_range_rows", usual.range_rows),
        release_bytes: tuned("command_release_bytes", usual.release_bytes),
        ..usual
    }
}

/// Returns the part of the node's allowance that a large command takes.
///
/// The allowance limits the memory, but also the queues of the log, the connections and the store, which all shards of a
/// node share. A small command waits behind everything in them. So the request counts several times, which keeps these
/// queues short. For this purpose, it takes at most half, so that one slow shard doesn't stop the others.
fn allowance_bytes(operation: &Operation, budget: CommandBudget, capacity_bytes: u64) -> u64 {
    let queued_bytes = (tuning::QUEUED_BYTES_WEIGHT * operation.size_bytes()) as u64;
    queued_bytes
        .min(capacity_bytes / 2)
        .max(budget.written_bytes as u64)
}

fn too_many_rows() -> Error {
    Error::overloaded(
        "the node was busy with other large writes until the deadline. Nothing was done: retry later, or write fewer \
         keys at once",
    )
    .retry_after(tuning::BUSY_RETRY_PAUSE)
}
