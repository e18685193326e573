//! *Evaluates* a batch: computes the results of its commands, and the rows that they write.
//!
//! A switch of threads costs more than a short batch whose rows are in memory. So there are three cases:
//!
//! ```text
//! inline   a short batch            runs on the sequencer's task, and reads only from memory
//! large    any other batch          runs on a thread for blocking work
//! cold     after a miss in memory   runs on such a thread, and first reads its keys together
//! ```
//!
//! If an inline command needs a row from the disk, the sequencer queues it again, and the next batches are cold.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::queue::BoxedCommand;
use crate::failpoint;
use crate::tuning::{COLD_BATCHES_PER_MISS, MAX_COLD_BATCHES, MAX_INLINE_KEYS};
use kvorum_multiraft::{LeaderToken, ReplicaData};
use kvorum_platform::task;
use kvorum_rows::engine::ReadTier;
use kvorum_shard::{
    CommandResult, EvaluatedBatch, Evaluator, ShardCommand, ShardEntry, ShardState,
};
use kvorum_types::{Error, Outcome, Result, Timestamp};

/// Evaluates the batches of one shard, and chooses the thread for each.
#[derive(Default)]
pub struct BatchEvaluator {
    /// Keeps the rows of the batches in flight. It is shared only so that a job can take it to another thread.
    evaluator: Arc<Mutex<Evaluator>>,
    /// How many of the next batches are expected to read from the disk.
    cold_batches: u32,
}

/// An evaluated batch.
pub struct Evaluation {
    pub commands: Vec<BoxedCommand>,
    /// One result for each command.
    pub results: Vec<CommandResult>,
    /// See [`EvaluatedBatch::engine_error`].
    pub engine_error: Option<Error>,
    /// The encoded log entry, or `None` if the batch writes nothing.
    pub payload: Option<Bytes>,
    /// The size with which the entry counts towards the limit of the pipeline.
    pub size_bytes: usize,
}

impl BatchEvaluator {
    /// Evaluates a batch. No command may have a timestamp at or below `newest_read`.
    pub async fn evaluate(
        &mut self,
        replica: Arc<ReplicaData>,
        token: LeaderToken,
        commands: Vec<BoxedCommand>,
        newest_read: Timestamp,
    ) -> Result<Evaluation> {
        // Each miss in memory raises the count, and each batch lowers it. Batches are cold until it reaches zero.
        self.cold_batches = self.cold_batches.saturating_sub(1);
        let is_cold = self.cold_batches > 0;
        let is_inline = !is_cold && is_short(&commands);
        let job = EvaluationJob {
            evaluator: self.evaluator.clone(),
            replica,
            token,
            commands,
            newest_read,
            is_cold,
        };

        if is_inline {
            job.run(ReadTier::Memory)
        } else {
            run_blocking(move || job.run(ReadTier::Disk)).await
        }
    }

    /// Records that a command has needed a row from the disk.
    pub fn record_miss(&mut self) {
        self.cold_batches = MAX_COLD_BATCHES.min(self.cold_batches + COLD_BATCHES_PER_MISS);
    }

    /// See [`Evaluator::reset`].
    pub fn reset(&self) {
        self.evaluator.lock().reset();
    }

    /// See [`Evaluator::forget_applied`].
    pub fn forget_applied(&self, applied: &ShardState) {
        self.evaluator.lock().forget_applied(applied);
    }
}

/// The evaluation of one batch, which may run on another thread.
struct EvaluationJob {
    evaluator: Arc<Mutex<Evaluator>>,
    replica: Arc<ReplicaData>,
    token: LeaderToken,
    commands: Vec<BoxedCommand>,
    newest_read: Timestamp,
    is_cold: bool,
}

impl EvaluationJob {
    fn run(self, tier: ReadTier) -> Result<Evaluation> {
        let state = self.replica.state();
        let timer = &self.replica.write_timer;
        let batch = timer.measure(tier, || self.execute_commands(&state, tier))?;

        metrics::counter!("kvorum_command_rows_read_total").increment(batch.read_rows as u64);
        kvorum_platform::count_work("rows_read", batch.read_rows as u64);
        if let Some(ShardEntry::Writes(_, rows)) = &batch.entry {
            kvorum_platform::count_work("rows_written", rows.batch().entries().len() as u64);
        }

        let payload = batch.entry.map(|entry| entry.encode());
        Ok(Evaluation {
            commands: self.commands,
            results: batch.results,
            engine_error: batch.engine_error,
            size_bytes: payload.as_deref().map_or(0, kvorum_shard::applied_bytes),
            payload,
        })
    }

    fn execute_commands(&self, state: &ShardState, tier: ReadTier) -> Result<EvaluatedBatch> {
        let view = self.replica.view_of(tier)?;

        // A cold batch is expected to need the disk, so read the keys of its small commands together in advance.
        if self.is_cold {
            let small = self
                .commands
                .iter()
                .filter(|command| command.budget.is_small());
            view.prefetch(small.flat_map(|command| command.operation.keys()).collect());
        }

        // The evaluator calls this wrapper for each command, with its position in the batch and a closure that executes it.
        let wrapper = |position: usize, execute: &mut dyn FnMut() -> Result<Outcome>| {
            execute_guarded(&self.commands[position], self.newest_read, execute)
        };
        let mut evaluator = self.evaluator.lock();
        evaluator.evaluate(self.token.term(), (state, &*view), &self.commands, &wrapper)
    }
}

/// Executes a command, and turns a panic into an error. The evaluator then undoes the command's changes.
fn execute_guarded(
    command: &ShardCommand,
    newest_read: Timestamp,
    execute: &mut dyn FnMut() -> Result<Outcome>,
) -> Result<Outcome> {
    let run = || -> Result<Outcome> {
        assert!(
            command.timestamp > newest_read,
            "rule R1: nothing is written below a read"
        );
        let outcome = execute()?;
        failpoint::after_evaluation(&command.operation);
        Ok(outcome)
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        metrics::counter!("kvorum_command_panics_total").increment(1);
        Err(Error::corrupt(
            "the command has failed because of a bug in kvorum. Nothing was done, and no data is damaged: report \
             this with the log of the shard's leader",
        ))
    })
}

/// Whether a batch has only small commands, and few keys.
fn is_short(commands: &[BoxedCommand]) -> bool {
    if !commands.iter().all(|command| command.budget.is_small()) {
        return false;
    }
    let keys: usize = commands
        .iter()
        .map(|command| command.operation.key_count())
        .sum();
    keys <= MAX_INLINE_KEYS
}

/// Runs a step of an evaluation on a thread for blocking work.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let aborted = |error| {
        Error::unavailable(format!(
            "the evaluation was aborted ({error}). Nothing was done: retry"
        ))
    };
    task::spawn_blocking(work).await.map_err(aborted)?
}
