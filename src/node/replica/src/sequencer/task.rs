//! The task of a sequencer: collects the commands of a batch, and evaluates and proposes them.
//!
//! ```text
//! wait_for_next_batch -> register at the read barrier -> take timestamps -> evaluate -> propose -> `InFlightBatch`
//! ```
//!
//! The task doesn't wait for replication, so a batch is [evaluated](super::evaluation) on top of the rows of the batches
//! that are still in flight. If one of these is not applied, the pipeline is *broken*: no batch begins until all have
//! ended, and the evaluator has been reset.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::disk_shortage::{self, ShortageWarnings};
use super::evaluation::{BatchEvaluator, Evaluation, run_blocking};
use super::in_flight::{
    BatchValidity, InFlightBatch, Pipeline, PipelineSlot, QuorumCheck, ended_txns, leader_token,
    not_leader, quorum_error,
};
use super::pacing::BatchPacing;
use super::queue::{
    BoxedCommand, CommandCaller, QueuedCommand, Submitted, WaitingCommands, fail_all,
};
use crate::barrier::{BarrierGuard, ReadBarrier, ReadWriteSet};
use crate::lock_queue::LockQueue;
use crate::round_trips::RoundTrips;
use crate::timestamps::{TimestampBatcher, UnconfirmedTimestamps};
use crate::tuning::{MAX_BATCH_COMMANDS, QUORUM_CHECK_INTERVAL};
use kvorum_multiraft::{Group, LeaderToken};
use kvorum_platform::task;
use kvorum_rows::engine::is_not_cached;
use kvorum_shard::CommandResult;
use kvorum_types::{Error, ErrorKind, Result, ShardId, Timestamp};

pub struct SequencerTask {
    group: Arc<Group>,
    timestamps: TimestampBatcher,
    round_trips: Arc<RoundTrips>,
    pacing: BatchPacing,
    pub locks: Arc<LockQueue>,
    pub barrier: Arc<ReadBarrier>,
    evaluator: BatchEvaluator,
    waiting: WaitingCommands,
    pub pipeline: watch::Sender<Pipeline>,
    /// The newest batch, or `None` once all batches have ended.
    previous: Option<PreviousBatch>,
    /// Runs the batches in flight.
    completions: task::SharedTask,
    shortage_warnings: ShortageWarnings,
}

struct PreviousBatch {
    validity: BatchValidity,
    began: Instant,
}

/// What the task waits for before it can begin a batch.
enum NextBatch {
    /// No command is waiting.
    NeedsCommands,
    /// The pipeline is full or broken, so a batch in flight must end first.
    NeedsRoom,
    /// The batch should begin at this time, which may have passed.
    DueAt(Instant),
}

/// The consecutive timestamps of a batch.
struct BatchTimestamps {
    first: Timestamp,
    /// Set if the timestamps become valid only together with the batch's results.
    unconfirmed: Option<UnconfirmedTimestamps>,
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
            evaluator: BatchEvaluator::default(),
            waiting: WaitingCommands::default(),
            pipeline: watch::Sender::default(),
            previous: None,
            completions: task::SharedTask::default(),
            shortage_warnings: ShortageWarnings::default(),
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
        let mut pipeline_changes = self.pipeline.subscribe();
        let mut quorum_check = QuorumCheck::default();
        let mut next_check_at = None;
        let mut has_cleaned_up = false;
        loop {
            while let Ok(submitted) = queue.try_recv() {
                self.waiting.receive(submitted);
            }
            let pipeline = *pipeline_changes.borrow_and_update();
            let now = Instant::now();

            // Clean up when the last batch has ended. This can repair the pipeline, so look at it again afterwards.
            if pipeline.batches == 0 && !has_cleaned_up {
                self.clean_up_after(pipeline);
                has_cleaned_up = true;
                continue;
            }

            match self.next_batch(&pipeline, now) {
                NextBatch::DueAt(start_at) if start_at <= now => return true,

                // Collect more commands until the batch is due.
                NextBatch::DueAt(start_at) => {
                    tokio::select! {
                        received = queue.recv() => match received {
                            Some(submitted) => self.waiting.receive(submitted),
                            None => return false,
                        },
                        _ = pipeline_changes.changed() => {}
                        () = sleep_until(start_at) => {}
                    }
                }

                // Wait for a command. The end of a batch also wakes the task, for the cleanup above.
                NextBatch::NeedsCommands => {
                    next_check_at = None;
                    tokio::select! {
                        received = queue.recv() => match received {
                            Some(submitted) => self.waiting.receive(submitted),
                            None => return false,
                        },
                        _ = pipeline_changes.changed() => {}
                    }
                }

                // Wait for the end of a batch, and check the quorum regularly. New commands stay in the channel, so
                // that they don't wake this task.
                NextBatch::NeedsRoom => {
                    let check_at = *next_check_at.get_or_insert(now + QUORUM_CHECK_INTERVAL);
                    tokio::select! {
                        _ = pipeline_changes.changed() => {}
                        () = sleep_until(check_at) => {
                            next_check_at = None;
                            self.check_quorum(&mut quorum_check).await;
                        }
                    }
                }
            }
        }
    }

    fn next_batch(&self, pipeline: &Pipeline, now: Instant) -> NextBatch {
        if self.waiting.is_empty() {
            return NextBatch::NeedsCommands;
        }
        let previous_began = self.previous.as_ref().map(|previous| previous.began);
        let waiting = if self.waiting.has_full_batch() {
            MAX_BATCH_COMMANDS
        } else {
            self.waiting.len()
        };
        let start_time = self
            .pacing
            .start_time(pipeline, waiting, previous_began, now);
        match start_time {
            Some(start_at) => NextBatch::DueAt(start_at),
            None => NextBatch::NeedsRoom,
        }
    }

    /// Rejects the waiting commands if the leader has lost its quorum.
    async fn check_quorum(&mut self, check: &mut QuorumCheck) {
        self.waiting.drop_abandoned(Instant::now());
        if check.has_lost_quorum(&self.group).await {
            self.waiting.fail_all(&quorum_error(&self.group));
        }
    }

    /// Frees the rows of the earlier batches, none of which is in flight any more, and repairs a broken pipeline.
    fn clean_up_after(&mut self, pipeline: Pipeline) {
        if pipeline.is_broken {
            self.evaluator.reset();
            self.pipeline
                .send_modify(|pipeline| pipeline.is_broken = false);
        }
        self.evaluator.forget_applied(&self.group.state());
        self.previous = None;
    }

    /// Fails unless this replica is the leader, and its data is intact.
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
        let mut batch = self
            .waiting
            .take_batch(began, || self.group.disk_room_bytes());
        if batch.commands.is_empty() {
            return;
        }
        self.update_pacing();

        // Register the batch before it gets timestamps, so that no read with a later timestamp misses it (rule R1).
        let mut guard = self.register(&batch.commands);
        let newest_read = self.barrier.newest_read();

        let count = batch.commands.len() as u64;
        let timestamps = match self.take_timestamps(token, count, newest_read).await {
            Ok(timestamps) => timestamps,
            Err(error) => return fail_all(batch.callers, &error),
        };

        // Callers may have given up while the oracle was asked. From here on, they can no longer withdraw their commands.
        batch.claim();
        if batch.commands.is_empty() {
            return;
        }
        kvorum_platform::count_work("commands", batch.commands.len() as u64);
        metrics::counter!("kvorum_commands_total").increment(batch.commands.len() as u64);
        guard.set_timestamp(timestamps.first);
        self.assign_timestamps(&mut batch.commands, timestamps.first);

        // Compute the results and the rows.
        let mut evaluation = match self.evaluate(token, batch.commands, newest_read).await {
            Ok(evaluation) => evaluation,
            Err(error) => {
                self.break_pipeline();
                return fail_all(batch.callers, &error);
            }
        };
        let payload = evaluation.payload.take();

        // No later batch may be evaluated on top of rows that are never proposed, so a refusal breaks the pipeline.
        let disk_space = match self.group.reserve_disk_space(evaluation.size_bytes as u64) {
            Ok(disk_space) => disk_space,
            Err(shortage) => {
                self.break_pipeline();
                let shard = self.group.id();
                self.shortage_warnings.warn(shard, shortage);
                return disk_shortage::refuse(shard, shortage, &evaluation.commands, batch.callers);
            }
        };

        // The results may depend on the rows of earlier batches that are still in flight, and this leader may have been
        // replaced. So they are held back until they are *valid*: the batch's entry has been applied, or, if it has
        // none, the previous batch is valid and a majority has confirmed the leadership.
        let in_flight =
            self.add_to_pipeline(token, evaluation, batch.callers, timestamps.unconfirmed);
        let validity = in_flight.slot.validity.clone();
        let previous = self.previous.replace(PreviousBatch { validity, began });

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
            .run(in_flight.complete_write(proposal, guard, disk_space));
    }

    fn break_pipeline(&self) {
        self.pipeline
            .send_modify(|pipeline| pipeline.is_broken = true);
    }

    /// Registers commands at the read barrier.
    fn register(&self, commands: &[BoxedCommand]) -> BarrierGuard {
        let mut read_write_set = ReadWriteSet::default();
        for command in commands {
            read_write_set.add(&command.operation);
        }
        self.barrier.open(read_write_set)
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
        // The oracle normally confirms its leadership with a majority before it issues timestamps. But the oracle is
        // the leader of the system shard, and a batch of that shard confirms the same leadership before its results are
        // released. So such a batch can use *unconfirmed* timestamps, and save a round trip.
        if self.group.id() == ShardId::SYSTEM
            && let Some(unconfirmed) = self.timestamps.take_unconfirmed(token, count)
        {
            // A batch must be above all timestamps that were read at this leader. If this leader has been replaced
            // without knowing it, a read may have brought a larger timestamp from its successor. In that case, discard
            // the unconfirmed timestamps, and take the usual path.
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

    /// Gives the commands consecutive timestamps, beginning with `first`.
    fn assign_timestamps(&self, commands: &mut [BoxedCommand], first: Timestamp) {
        let lead_ms = self.timestamps.lead_ms(first);
        for (position, command) in commands.iter_mut().enumerate() {
            command.timestamp = first.plus(position as u64);
            command.lead_ms = lead_ms;
        }
    }

    /// Evaluates a batch. Fails if this reveals damaged data, and other replicas can take over.
    async fn evaluate(
        &mut self,
        token: LeaderToken,
        commands: Vec<BoxedCommand>,
        newest_read: Timestamp,
    ) -> Result<Evaluation> {
        let replica = self.group.replica();
        let evaluation = self
            .evaluator
            .evaluate(replica, token, commands, newest_read)
            .await?;

        // The other replicas don't read, so they would never notice that the files of their leader are damaged.
        if let Some(error) = &evaluation.engine_error
            && error.kind == ErrorKind::Corrupt
            && self.group.state().descriptor.replicas.len() > 1
        {
            tracing::error!(shard = %self.group.id(), %error, "the data of this replica is damaged; it will be replaced");
            let replica = self.group.replica();
            run_blocking(move || replica.set_diverged()).await?;

            // `leader_token` fails for a diverged replica, so this returns an error, and the batch is not proposed.
            self.leader_token()?;
        }
        Ok(evaluation)
    }

    /// Counts an evaluated batch as in flight, until the result is dropped.
    fn add_to_pipeline(
        &mut self,
        token: LeaderToken,
        evaluation: Evaluation,
        callers: Vec<CommandCaller>,
        unconfirmed: Option<UnconfirmedTimestamps>,
    ) -> InFlightBatch {
        let ended_txns = ended_txns(&evaluation.commands, &evaluation.results);
        let results = self.sort_results(evaluation.commands, callers, evaluation.results);
        InFlightBatch {
            group: self.group.clone(),
            token,
            slot: PipelineSlot::new(&self.pipeline, evaluation.size_bytes),
            locks: self.locks.clone(),
            results,
            ended_txns,
            unconfirmed,
        }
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
                    self.evaluator.record_miss();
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
