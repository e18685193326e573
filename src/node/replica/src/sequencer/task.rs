//! The task of a sequencer: collects the commands of a batch, and evaluates and proposes them.
//!
//! To *evaluate* a batch is to compute its results and the rows that it writes. The evaluator keeps the rows of the batches
//! in flight, so that the next batch can build on them. If one of these batches is not applied, the pipeline is *broken*:
//! no batch begins until all have ended, and the evaluator has been reset.
//!
//! ```text
//! wait_for_next_batch -> register at the read barrier -> take timestamps -> evaluate -> propose -> `InFlightBatch`
//! ```
//!
//! A short batch is evaluated *inline*: on this task, and only from memory. A command that needs a row from the disk is
//! queued again, and the next batches are *cold*: they run on a thread for blocking work.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::in_flight::{
    BatchValidity, EndedTxn, InFlightBatch, Pipeline, PipelineSlot, QUORUM_CHECK_INTERVAL,
    QuorumCheck, leader_token, not_leader, quorum_error,
};
use super::pacing::BatchPacing;
use super::queue::{
    BoxedCommand, CommandBatch, CommandCaller, QueuedCommand, Submitted, WaitingCommands, fail_all,
};
use crate::barrier::{ReadBarrier, ReadWriteSet};
use crate::failpoint;
use crate::lock_queue::LockQueue;
use crate::round_trips::RoundTrips;
use crate::timestamps::{TimestampBatcher, UnconfirmedTimestamps};
use kvorum_multiraft::{Group, LeaderToken, ReplicaData};
use kvorum_platform::task;
use kvorum_rows::engine::{ReadTier, is_not_cached};
use kvorum_shard::{CommandResult, EvaluatedBatch, Evaluator, ShardCommand, ShardEntry};
use kvorum_types::{
    Decision, Error, ErrorKind, Operation, Outcome, Result, ShardId, Timestamp, TxnCommand, TxnId,
};

/// A batch with more keys, or with a large command, is evaluated on a thread for blocking work.
const MAX_INLINE_KEYS: usize = 512;
/// After a command needed a row from the disk, this many more batches are evaluated on a thread for blocking work. So a
/// single miss has little effect, and a shard with mostly cold rows rarely evaluates a command twice.
const COLD_BATCHES_PER_MISS: u32 = 16;
const MAX_COLD_BATCHES: u32 = 256;

pub struct SequencerTask {
    group: Arc<Group>,
    timestamps: TimestampBatcher,
    round_trips: Arc<RoundTrips>,
    pacing: BatchPacing,
    pub locks: Arc<LockQueue>,
    pub barrier: Arc<ReadBarrier>,
    /// Only this task uses the evaluator, but sometimes on another thread.
    evaluator: Arc<Mutex<Evaluator>>,
    waiting: WaitingCommands,
    /// How many of the next batches are expected to read from the disk.
    cold_batches: u32,
    pub pipeline: watch::Sender<Pipeline>,
    /// The newest batch that was evaluated since the evaluator was reset.
    previous: Option<PreviousBatch>,
    /// Runs the batches in flight.
    completions: task::SharedTask,
}

struct PreviousBatch {
    validity: BatchValidity,
    began: Instant,
}

/// The consecutive timestamps of a batch.
struct BatchTimestamps {
    first: Timestamp,
    /// Set if the timestamps become valid only together with the batch's results.
    unconfirmed: Option<UnconfirmedTimestamps>,
}

/// The evaluation of one batch, which may run on another thread.
struct EvaluationJob {
    evaluator: Arc<Mutex<Evaluator>>,
    replica: Arc<ReplicaData>,
    token: LeaderToken,
    commands: Vec<BoxedCommand>,
    /// No command may have a timestamp at or below this one.
    newest_read: Timestamp,
    tier: ReadTier,
    /// Whether the rows are expected to be on the disk, so that reading them together is faster.
    prefetches: bool,
}

/// A batch with its results, and its encoded entry if it has one.
struct Evaluation {
    commands: Vec<BoxedCommand>,
    batch: EvaluatedBatch,
    payload: Option<Bytes>,
}

impl SequencerTask {
    pub fn new(
        group: Arc<Group>,
        timestamps: TimestampBatcher,
        round_trips: Arc<RoundTrips>,
    ) -> Self {
        Self {
            group,
            timestamps,
            round_trips,
            pacing: BatchPacing::new(None),
            locks: Arc::default(),
            barrier: Arc::default(),
            evaluator: Arc::default(),
            waiting: WaitingCommands::default(),
            pipeline: watch::Sender::default(),
            cold_batches: 0,
            previous: None,
            completions: task::SharedTask::default(),
        }
    }

    pub async fn run(mut self, mut queue: mpsc::Receiver<Submitted>) {
        while self.wait_for_next_batch(&mut queue).await {
            match self.leader_token() {
                Ok(token) => self.run_batch(token).await,
                Err(error) => self.waiting.fail_all(&error),
            }
        }
    }

    /// Receives commands until the next batch should begin. Returns false if the sequencer was dropped.
    ///
    /// If the leader has lost its quorum, this can take a long time. In this case, rejects the waiting commands, so
    /// that clients can try another node.
    async fn wait_for_next_batch(&mut self, queue: &mut mpsc::Receiver<Submitted>) -> bool {
        let mut changes = self.pipeline.subscribe();
        let mut quorum_check = QuorumCheck::default();
        let mut next_check_at = None;

        // Whether `forget_batches` has run. Once is enough, because no batch begins during this call.
        let mut has_forgotten = false;
        loop {
            while let Ok(next) = queue.try_recv() {
                self.waiting.receive(next);
            }
            let pipeline = *changes.borrow_and_update();
            let now = Instant::now();

            // This can repair the pipeline, so look at it again afterwards.
            if pipeline.batches == 0 && !has_forgotten {
                self.forget_batches(pipeline.is_broken);
                has_forgotten = true;
                continue;
            }

            // Without commands, only a new command or the end of a batch matters.
            if self.waiting.is_empty() {
                next_check_at = None;
                tokio::select! {
                    next = queue.recv() => match next {
                        Some(next) => self.waiting.receive(next),
                        None => return false,
                    },
                    _ = changes.changed() => {}
                }
                continue;
            }

            let previous = self.previous.as_ref().map(|previous| previous.began);
            match self
                .pacing
                .start_time(&pipeline, self.waiting.len(), previous, now)
            {
                Some(start_at) if start_at <= now => return true,
                // Collect more commands until the batch is due.
                Some(start_at) => tokio::select! {
                    next = queue.recv() => match next {
                        Some(next) => self.waiting.receive(next),
                        None => return false,
                    },
                    _ = changes.changed() => {}
                    () = sleep_until(start_at) => {}
                },
                // A batch in flight must end first. New commands stay in the channel, so that they don't wake this task.
                None => {
                    let check_at = *next_check_at.get_or_insert(now + QUORUM_CHECK_INTERVAL);
                    tokio::select! {
                        _ = changes.changed() => continue,
                        () = sleep_until(check_at) => next_check_at = None,
                    }
                    self.waiting.drop_abandoned(Instant::now());
                    if quorum_check.has_lost_quorum(&self.group).await {
                        self.waiting.fail_all(&quorum_error(&self.group));
                    }
                }
            }
        }
    }

    /// Frees the rows of the earlier batches, none of which is in flight any more.
    fn forget_batches(&mut self, is_broken: bool) {
        if is_broken {
            self.evaluator.lock().reset();
            self.pipeline
                .send_modify(|pipeline| pipeline.is_broken = false);
        }
        self.evaluator.lock().forget_applied(&self.group.state());
        self.previous = None;
    }

    fn leader_token(&self) -> Result<LeaderToken> {
        let token = leader_token(&self.group, |leader| not_leader(&self.group, leader))?;
        if self.group.replica().has_diverged() {
            return Err(Error::unavailable(format!(
                "the leader of shard {} has wrong data, and another node will replace it. Nothing was done: retry",
                self.group.id()
            )));
        }
        Ok(token)
    }

    /// Gives the next commands their timestamps, evaluates them, and proposes their rows. Doesn't wait for replication.
    async fn run_batch(&mut self, token: LeaderToken) {
        let began = Instant::now();
        let mut batch = self.waiting.take_batch(began);
        if batch.commands.is_empty() {
            return;
        }
        self.update_pacing();

        // Register the batch before it gets timestamps, so that no read with a later timestamp misses it (rule R1).
        let mut read_write_set = ReadWriteSet::default();
        for command in &batch.commands {
            read_write_set.add(&command.operation);
        }
        let mut guard = self.barrier.open(read_write_set);
        let newest_read = self.barrier.newest_read();

        let count = batch.commands.len() as u64;
        let timestamps = match self.take_timestamps(token, count, newest_read).await {
            Ok(timestamps) => timestamps,
            Err(error) => return fail_all(batch.callers, &error),
        };

        // Callers may have given up while the oracle was asked. From here on, they can no longer withdraw their commands.
        batch.claim();
        let CommandBatch {
            mut commands,
            callers,
        } = batch;
        if commands.is_empty() {
            return;
        }
        kvorum_platform::count_work("commands", commands.len() as u64);
        metrics::counter!("kvorum_commands_total").increment(commands.len() as u64);

        guard.set_timestamp(timestamps.first);
        let lead_ms = self.timestamps.lead_ms(timestamps.first);
        for (command, position) in commands.iter_mut().zip(0..) {
            command.timestamp = timestamps.first.plus(position);
            command.lead_ms = lead_ms;
        }

        let Evaluation {
            commands,
            batch,
            payload,
        } = match self.evaluate(token, commands, newest_read).await {
            Ok(evaluation) => evaluation,
            Err(error) => {
                self.pipeline
                    .send_modify(|pipeline| pipeline.is_broken = true);
                return fail_all(callers, &error);
            }
        };

        // Hold the results back until they are valid.
        let ended_txns = ended_txns(&commands, &batch.results);
        let results = self.sort_results(commands, callers, batch.results);
        let size_bytes = payload.as_deref().map_or(0, kvorum_shard::applied_bytes);
        let slot = PipelineSlot::new(&self.pipeline, size_bytes);
        let validity = slot.validity.clone();
        let previous = self.previous.replace(PreviousBatch { validity, began });
        let in_flight = InFlightBatch {
            group: self.group.clone(),
            token,
            slot,
            locks: self.locks.clone(),
            results,
            ended_txns,
            unconfirmed: timestamps.unconfirmed,
        };

        // A batch that writes nothing needs no log entry.
        let Some(payload) = payload else {
            let previous = previous.map(|previous| previous.validity);
            self.completions.run(in_flight.complete_read(previous));
            return;
        };

        kvorum_platform::reached("batch_evaluated");
        guard.mark_proposed();
        let proposal = self.group.propose(token, payload).await;
        kvorum_platform::reached("batch_proposed");
        self.completions
            .run(in_flight.complete_write(proposal, guard));
    }

    /// Adapts the pacing to the current distance of the replicas.
    fn update_pacing(&mut self) {
        let state = self.group.state();
        let round_trip = self.round_trips.of_majority(&state.descriptor.replicas);
        self.pacing = BatchPacing::new(round_trip);
    }

    /// Returns `count` consecutive timestamps for a batch. `newest_read` is the newest timestamp read at this leader.
    async fn take_timestamps(
        &mut self,
        token: LeaderToken,
        count: u64,
        newest_read: Timestamp,
    ) -> Result<BatchTimestamps> {
        // The leader of the system shard is the oracle. Its batch confirms the leadership, so the timestamps needn't.
        if self.group.id() == ShardId::SYSTEM
            && let Some(unconfirmed) = self.timestamps.take_unconfirmed(token, count)
        {
            // If this leader has been replaced, reads can already have timestamps from its successor.
            let first = unconfirmed.first();
            if first > newest_read {
                return Ok(BatchTimestamps {
                    first,
                    unconfirmed: Some(unconfirmed),
                });
            }
        }

        let first = self.timestamps.take(count).await?;
        Ok(BatchTimestamps {
            first,
            unconfirmed: None,
        })
    }

    /// Evaluates a batch, inline or on a thread for blocking work.
    async fn evaluate(
        &mut self,
        token: LeaderToken,
        commands: Vec<BoxedCommand>,
        newest_read: Timestamp,
    ) -> Result<Evaluation> {
        self.cold_batches = self.cold_batches.saturating_sub(1);
        let is_cold = self.cold_batches > 0;

        // A switch of threads would cost more than a short batch whose rows are in memory.
        let is_inline = !is_cold && is_short(&commands);
        let job = EvaluationJob {
            evaluator: self.evaluator.clone(),
            replica: self.group.replica(),
            token,
            commands,
            newest_read,
            tier: if is_inline {
                ReadTier::Memory
            } else {
                ReadTier::Disk
            },
            prefetches: is_cold,
        };
        let evaluation = if is_inline {
            job.run()?
        } else {
            blocking(move || job.run()).await?
        };

        // The other replicas don't read, so they would never notice that the files of their leader are damaged.
        if let Some(error) = &evaluation.batch.engine_error
            && error.kind == ErrorKind::Corrupt
            && self.group.state().descriptor.replicas.len() > 1
        {
            tracing::error!(shard = %self.group.id(), %error, "the data of this replica is damaged; it will be replaced");
            let replica = self.group.replica();
            blocking(move || replica.set_diverged()).await?;

            // This fails now, so that the batch is not proposed.
            self.leader_token()?;
        }
        Ok(evaluation)
    }

    /// Returns the results that must wait until the batch is valid. The other commands had no effect: they are queued
    /// again, or returned to their callers at once.
    fn sort_results(
        &mut self,
        commands: Vec<BoxedCommand>,
        callers: Vec<CommandCaller>,
        results: Vec<CommandResult>,
    ) -> Vec<(CommandCaller, CommandResult)> {
        let mut held = Vec::with_capacity(results.len());
        let mut deferred = Vec::new();
        for ((command, caller), result) in commands.into_iter().zip(callers).zip(results) {
            match result {
                CommandResult::Outcome(_) | CommandResult::NeedsRangeValidation => {
                    held.push((caller, result))
                }

                // The command needs a row from the disk. It is repeated in a batch that may wait for the disk.
                CommandResult::Failed(ref error) if is_not_cached(error) => {
                    self.cold_batches =
                        MAX_COLD_BATCHES.min(self.cold_batches + COLD_BATCHES_PER_MISS);
                    deferred.push(QueuedCommand { command, caller });
                }
                CommandResult::NeedsLargerBudget | CommandResult::Failed(_) => {
                    caller.reply(Ok(result))
                }
                CommandResult::Deferred => deferred.push(QueuedCommand { command, caller }),
            }
        }
        self.waiting.put_back(deferred);
        held
    }
}

impl EvaluationJob {
    fn run(self) -> Result<Evaluation> {
        let commands = self.commands;
        let state = self.replica.state();
        let run_command = |position: usize, execute: &mut dyn FnMut() -> Result<Outcome>| {
            let command = &commands[position];
            contain_panic(command, &mut || {
                assert!(
                    command.timestamp > self.newest_read,
                    "rule R1: nothing is written below a read"
                );
                execute()
            })
        };

        let mut batch = self.replica.write_timer.measure(|| {
            let view = self.replica.view_of(self.tier)?;
            if self.prefetches {
                let small = commands.iter().filter(|command| command.budget.is_small());
                view.prefetch(small.flat_map(|command| command.operation.keys()).collect());
            }
            self.evaluator.lock().evaluate(
                self.token.term(),
                (&state, &*view),
                &commands,
                &run_command,
            )
        })?;

        metrics::counter!("kvorum_command_rows_read_total").increment(batch.read_rows as u64);
        kvorum_platform::count_work("rows_read", batch.read_rows as u64);
        if let Some(ShardEntry::Writes(_, rows)) = &batch.entry {
            kvorum_platform::count_work("rows_written", rows.batch().entries().len() as u64);
        }

        let payload = batch.entry.take().map(|entry| entry.encode());
        Ok(Evaluation {
            commands,
            batch,
            payload,
        })
    }
}

/// Whether a batch has only small commands, and few keys.
fn is_short(commands: &[BoxedCommand]) -> bool {
    let key_counts = commands.iter().map(|command| command.operation.key_count());
    commands.iter().all(|command| command.budget.is_small())
        && key_counts.sum::<usize>() <= MAX_INLINE_KEYS
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let aborted = |error| {
        Error::unavailable(format!(
            "the evaluation was aborted ({error}). Nothing was done: retry"
        ))
    };
    task::spawn_blocking(work).await.map_err(aborted)?
}

/// Executes a command, and turns a panic into an error. The evaluator then undoes the command's changes.
fn contain_panic(
    command: &ShardCommand,
    execute: &mut dyn FnMut() -> Result<Outcome>,
) -> Result<Outcome> {
    let run = || execute().inspect(|_| failpoint::after_evaluation(&command.operation));
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        metrics::counter!("kvorum_command_panics_total").increment(1);
        Err(Error::corrupt(
            "the command has failed because of a bug in kvorum. Nothing was done, and no data is damaged: report \
             this with the log of the shard's leader",
        ))
    })
}

/// Returns the transactions that a batch ends in its shard.
fn ended_txns(commands: &[BoxedCommand], results: &[CommandResult]) -> Vec<EndedTxn> {
    let mut ended = Vec::new();
    for (command, result) in commands.iter().zip(results) {
        match (&command.operation, result) {
            (Operation::Txn(txn_command), CommandResult::Outcome(_)) => {
                ended.extend(ended_by(command.id, txn_command));
            }
            (Operation::Cleanup(items), CommandResult::Outcome(Outcome::Cleanup(outcomes))) => {
                for (item, outcome) in items.iter().zip(outcomes) {
                    if outcome.is_some() {
                        ended.extend(ended_by(item.txn, &item.command));
                    }
                }
            }
            _ => {}
        }
    }
    ended
}

fn ended_by(txn: TxnId, command: &TxnCommand) -> Option<EndedTxn> {
    if !command.ends_txn() {
        return None;
    }
    let is_aborted = match command {
        TxnCommand::Abort { .. } => true,
        TxnCommand::ResolveLocks { decision, .. } => matches!(decision, Decision::Aborted),
        _ => false,
    };
    Some(EndedTxn { txn, is_aborted })
}
