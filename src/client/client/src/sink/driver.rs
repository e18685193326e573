//! The driver of sinks and projections: takes events from the changelog, and writes them to a target in batches.
//!
//! Each write is a compare-and-swap of the checkpoint. Of all writes that start at the same checkpoint, only one can
//! succeed, whether they come from retries or from other processes:
//!
//! ```text
//! checkpoint 10 --- write the events at 11, 12, 13 ---> checkpoint 13
//!      |
//!      +--- the same write again, after a lost reply ---> rejected: the checkpoint is not 10
//! ```
//!
//! After any temporary failure, the driver reads the checkpoint again and continues there. This one rule covers lost
//! replies, takeovers and restored targets. A failure also halves the size of batches, and a success doubles it.
//!
//! ```text
//! open: read the stored checkpoint, and write the first one of this run
//! loop, depending on the checkpoint's position:
//!     Clearing     clear:  empty the target, and write a checkpoint at the start position
//!     At(cursor)   follow: subscribe at the cursor, and for each batch: process_queue -> apply -> write -> adopt
//! after a temporary error, recover: wait, and open again
//! ```
//!
//! Terms:
//!
//! - A *run* is the work of one process on a target. Each checkpoint names the run that has written it, its *owner*.
//! - The *snapshot* is the initial scan of the existing rows. The changes follow it.
//! - A *rebuild* clears the target, and then starts over.
//! - The *registration* of a sink is its record and lease in the source cluster. A projection has none.
//! - An *untracked* target can't store a checkpoint, so the registration stores it instead.
//! - A *receipt* describes an untracked target after a write, for example with a sequence number. It is stored with the
//!   checkpoint, so that the target can later detect that it has lost data.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::batch::{Reader, SinkBatch, count_rows};
use super::checkpoint::{Checkpoint, Position};
use super::dead_letters::DeadLetters;
use super::foreign_rows::ForeignRows;
use super::info::SinkInfo;
use super::last_copy;
use super::read_ahead::ReadAhead;
use super::registration::{Registration, SavedProgress};
use super::status::{Progress, SinkState};
use super::target::{Target, TargetOptions, TargetState};
use crate::tuning::SINK_WARN_INTERVAL;
use crate::{ChangeEvent, Client, Cursor, Delivery, Oversized, Since, SubscribeOptions};
use kvorum_pacing::Backoff;
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The settings in which sinks and projections differ.
pub(crate) struct DriverOptions {
    /// The position at which an empty target starts.
    pub(crate) since: Since,
    /// The interval of checkpoints if there are no changes.
    pub(crate) idle: Duration,
    /// Transactions with more changes are read in parts.
    pub(crate) max_changes: Option<usize>,
    pub(crate) backoff: Backoff,
}

pub(crate) struct Driver {
    pub(super) client: Client,
    pub(super) sink: SinkInfo,
    pub(crate) options: DriverOptions,
    pub(crate) progress: Progress,
    pub(super) registration: Option<Arc<Registration>>,
    pub(super) dead_letters: Option<Arc<DeadLetters>>,
    pub(super) allows_empty_source: bool,
    /// Keeps the history from the start of a sink's snapshot until the sink has caught up.
    pub(super) protection: Option<HistoryProtection>,
    target: Box<dyn Target>,
    limits: TargetOptions,
    /// The checkpoint that this run has last adopted. Its owner is always this run.
    pub(crate) checkpoint: Checkpoint,
    /// The encoded checkpoint that the next write expects to replace, or `None` if none is stored. Unlike `checkpoint`,
    /// it may belong to another run, or be damaged, until `open` has succeeded.
    expected: Option<Bytes>,
    /// Whether the target stores no checkpoint, so that the registration in the source cluster keeps it.
    is_untracked: bool,
    /// The current maximum number of events in a batch.
    batch_events: usize,
    last_write: Instant,
    warned: Option<Instant>,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum BatchStatus {
    /// This number of events was applied.
    Committed(usize),
    /// Nothing was applied. Try the same events again.
    Retry,
    /// The stored checkpoint has another position: subscribe again from there.
    PositionChanged,
}

#[derive(Debug, derive_more::From)]
pub(crate) enum BatchError {
    /// The batch exceeds a limit of the target.
    TooLarge(Error),
    #[from]
    Other(Error),
}

impl From<BatchError> for Error {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::TooLarge(error) | BatchError::Other(error) => error,
        }
    }
}

/// Where a run begins.
enum RunStart {
    /// The stored checkpoint is that of an interrupted rebuild: continue to clear the target.
    InterruptedRebuild(Position),
    /// The user has requested a rebuild: begin to clear the target.
    RequestedRebuild,
    /// Continue at the stored checkpoint.
    Stored(Checkpoint),
    /// The target is new: begin at [`DriverOptions::since`].
    NewTarget,
}

impl Driver {
    pub(crate) fn new(
        client: Client,
        sink: SinkInfo,
        target: Box<dyn Target>,
        owner: u128,
        options: DriverOptions,
    ) -> Self {
        let limits = target.options();
        Self {
            client,
            sink,
            options,
            progress: Progress::default(),
            registration: None,
            dead_letters: None,
            allows_empty_source: false,
            protection: None,
            target,
            limits,
            // Only the owner has a meaning yet. `open` sets the other fields.
            checkpoint: Checkpoint {
                owner,
                rows: 0,
                omitted: 0,
                position: Position::Clearing(Timestamp::ZERO),
            },
            expected: None,
            is_untracked: false,
            batch_events: limits.batch_events,
            last_write: Instant::now(),
            warned: None,
        }
    }

    /// Runs until there is a permanent error. May be dropped at any time, and called again.
    pub(super) async fn run(&mut self) -> Result<!> {
        if let Some(protection) = &mut self.protection {
            protection.forget_state();
        }
        let mut result = self.open().await;
        loop {
            if let Err(error) = result {
                self.recover(error).await?;
            }
            result = match self.checkpoint.position.clone() {
                Position::Clearing(_) => self.clear().await,
                Position::At(cursor) => self.follow(cursor).await,
            };
        }
    }

    /// Reads the checkpoint, and makes this run its owner.
    pub(crate) async fn open(&mut self) -> Result<()> {
        let state = self.open_target().await?;
        let checkpoint = self.first_checkpoint(&state).await?;
        let is_already_stored = self.expected == Some(checkpoint.encode());
        if is_already_stored {
            // This run owns the checkpoint, and is only opening the target again.
            self.adopt(checkpoint).await?;
        } else {
            // Storing the checkpoint makes the writes of all other runs fail. So a sink first confirms that it still
            // has the lease. Otherwise, a process that has lost the lease would interrupt its successor.
            if let Some(registration) = &self.registration {
                registration.confirm().await?;
            }
            self.write(&[], checkpoint).await?;
        }
        self.sink.is_first_run = false;
        Ok(())
    }

    /// Connects to the target, and sets `expected` to the stored checkpoint.
    async fn open_target(&mut self) -> Result<TargetState> {
        let saved = self.registration.as_deref().and_then(Registration::saved);
        self.sink.is_new = saved.is_none();
        self.sink.receipt = match &saved {
            Some(saved) if !self.may_change_destination(saved)? => saved.receipt.clone(),
            _ => Bytes::new(),
        };
        let state = self.target.open(&self.sink).await?;

        // An untracked target has no checkpoint with which to reject the writes of another process. So if a rebuild has
        // replaced a process, wait until its lease has expired.
        self.is_untracked = state == TargetState::Untracked;
        if self.is_untracked
            && let Some(registration) = &self.registration
        {
            registration.wait_for_replaced().await;
        }
        if let Some(dead_letters) = &self.dead_letters {
            // Another process, or a write whose reply was lost, may have added some.
            dead_letters.count().await?;
        }

        self.expected = match &state {
            TargetState::Checkpoint(stored) => Some(stored.clone()),
            TargetState::Untracked => saved.map(|saved| saved.checkpoint),
            TargetState::Empty | TargetState::Occupied => None,
        };
        Ok(state)
    }

    /// Returns whether an untracked target may be another system than the one that earlier runs have written to.
    ///
    /// Such a target normally compares its state with the saved receipt, to detect that it lacks rows. The receipt is
    /// withheld if the target is about to get all rows and has no others: either it will be cleared, or the user has
    /// confirmed with `--first-run` that it is empty. Fails for `--first-run` if the sink has already sent rows.
    fn may_change_destination(&self, saved: &SavedProgress) -> Result<bool> {
        if self.sink.rebuild {
            return Ok(true);
        }
        let checkpoint = Checkpoint::decode(&saved.checkpoint)?;
        if self.sink.is_first_run && !checkpoint.is_blank() {
            return Err(Error::invalid(format!(
                "the sink {:?} has already sent rows, so nothing was done: remove --first-run",
                self.sink.name
            )));
        }
        Ok(self.sink.is_first_run || checkpoint.position.is_clearing())
    }

    /// Decides where this run begins. Fails if it can't continue at the stored checkpoint, or if the target has rows but
    /// no checkpoint.
    fn choose_start(&self, state: &TargetState) -> Result<RunStart> {
        let stored = self.expected.as_deref().map(Checkpoint::decode);
        if let Some(Ok(stored)) = &stored
            && stored.position.is_clearing()
        {
            return Ok(RunStart::InterruptedRebuild(stored.position.clone()));
        }
        // A rebuild also replaces a damaged checkpoint, so this precedes the error of decoding.
        if self.sink.rebuild {
            return Ok(RunStart::RequestedRebuild);
        }

        if let Some(stored) = stored.transpose()? {
            self.check_settings(&stored)?;
            return Ok(RunStart::Stored(stored));
        }
        if *state == TargetState::Occupied {
            return Err(Error::new(
                ErrorKind::TooOld,
                "the target has rows, but no checkpoint of this sink",
            ));
        }
        Ok(RunStart::NewTarget)
    }

    /// Fails if a stored checkpoint doesn't match the sink's settings.
    fn check_settings(&self, stored: &Checkpoint) -> Result<()> {
        // An untracked target may have received rows that its checkpoint doesn't show.
        let has_no_rows = stored.is_blank() && !self.is_untracked;
        if has_no_rows {
            // The fields that the sink omits from rows may still change, so check only the cluster and the keys.
            stored.position.check(&self.sink)
        } else {
            stored.check(&self.sink)
        }
    }

    /// Returns the checkpoint at which this run begins.
    async fn first_checkpoint(&mut self, state: &TargetState) -> Result<Checkpoint> {
        let start = self.choose_start(state)?;
        let mut rows = 0;
        let position = match start {
            RunStart::InterruptedRebuild(position) => {
                // The run that began the rebuild may have had another source cluster. So check that this source has
                // the rows, before more of them are deleted from the target.
                if self.registration.is_some() && !self.sink.rebuild {
                    self.check_source_can_replace_target().await?;
                }
                position
            }
            RunStart::RequestedRebuild => Position::Clearing(self.client.timestamp().await?),
            RunStart::Stored(stored) => {
                rows = stored.rows;
                stored.position
            }
            RunStart::NewTarget => self.start_position().await?,
        };
        Ok(Checkpoint {
            owner: self.checkpoint.owner,
            rows,
            omitted: self.sink.omitted.fingerprint(),
            position,
        })
    }

    /// Fails if clearing the target would lose rows that others have written.
    pub(super) async fn check_no_foreign_rows(&mut self) -> Result<()> {
        let mut rows = ForeignRows::new(&self.client, &self.sink);
        self.target.find_foreign_rows(&self.sink, &mut rows).await?;
        rows.finish()
    }

    /// Fails if clearing the target could delete the last copy of rows: others have written them, or the source has too few.
    pub(super) async fn check_source_can_replace_target(&mut self) -> Result<()> {
        self.check_no_foreign_rows().await?;
        if self.allows_empty_source {
            return Ok(());
        }
        let target_rows = self.target.count_rows(&self.sink).await?;
        last_copy::check(&self.client, &self.sink, target_rows).await
    }

    async fn start_position(&mut self) -> Result<Position> {
        if let Some(protection) = &mut self.protection {
            protection.begin().await?;
        }
        let state = self
            .client
            .resolve_start(&self.sink.ranges, &self.options.since)
            .await?;
        Ok(Position::new(&self.sink, state))
    }

    /// Returns a permanent error. After a temporary one, waits until the target can be opened again.
    async fn recover(&mut self, mut error: Error) -> Result<()> {
        while is_transient(&error) {
            if self
                .warned
                .is_none_or(|warned| warned.elapsed() >= SINK_WARN_INTERVAL)
            {
                tracing::warn!(name = self.sink.name, %error, "changes can't be applied; retrying");
                self.warned = Some(Instant::now());
            }
            let requested_delay = Duration::from_millis(error.retry_after_ms.into());
            let delay = self.options.backoff.next_delay().max(requested_delay);
            self.progress.status.lock().retry_error = Some(error);
            tokio::time::sleep(delay).await;
            let Err(next) = self.open().await else {
                return Ok(());
            };
            error = next;
        }
        Err(error)
    }

    pub(crate) async fn clear(&mut self) -> Result<()> {
        let checkpoint = self.checkpoint.clone();
        let (target, batch) = self.batch(&[], &checkpoint);
        target.clear(&batch).await?;

        let position = self.start_position().await?;
        self.sink.rebuild = false;
        let cleared = Checkpoint {
            position,
            ..checkpoint
        };
        Ok(self.write(&[], cleared).await?)
    }

    /// Applies the events after a cursor. Returns `Ok` if the checkpoint has changed unexpectedly.
    async fn follow(&mut self, cursor: Cursor) -> Result<()> {
        let mut options =
            SubscribeOptions::ranges(self.sink.ranges.clone()).since(Since::Cursor(cursor));
        options.before_images = self.limits.before_images;
        let stream = match self.options.max_changes {
            Some(max_changes) => {
                self.client
                    .subscribe_bounded(options, max_changes, Oversized::Omit)?
            }
            None => self.client.subscribe(options)?,
        };
        let mut ahead = ReadAhead::new(stream, self.progress.requested.subscribe(), self.limits);
        loop {
            let queue = ahead.take().await?;
            let mut done = 0;
            while done < queue.len() {
                let status = tokio::select! {
                    biased;
                    status = self.process_queue(&queue[done..]) => status?,
                    never = ahead.fill() => match never {},
                };
                match status {
                    BatchStatus::Committed(count) => done += count,
                    BatchStatus::Retry => {}
                    BatchStatus::PositionChanged => return Ok(()),
                }
            }
        }
    }

    /// Writes the first events of a queue that is not empty. Mere progress is written only from time to time.
    pub(crate) async fn process_queue(&mut self, queue: &[Delivery]) -> Result<BatchStatus> {
        if let Some(last) = queue.last()
            && self.may_skip_write(queue)
        {
            let watermark = Position::At(last.cursor()).ts();
            crate::changes::advance(&self.progress.watermark, watermark);
            return Ok(BatchStatus::Committed(queue.len()));
        }

        let before = self.checkpoint.position.clone();
        let count = self.batch_length(queue);
        let Err(error) = self.apply(&queue[..count]).await else {
            let doubled = self.batch_events.saturating_mul(2);
            self.batch_events = doubled.min(self.limits.batch_events);
            return Ok(BatchStatus::Committed(count));
        };

        // A smaller batch also has fewer conflicts, and takes less time.
        self.batch_events = (count / 2).max(1);
        let only_needs_splitting = count > 1 && matches!(error, BatchError::TooLarge(_));
        if !only_needs_splitting {
            self.recover(error.into()).await?;
        }
        if self.checkpoint.position == before {
            Ok(BatchStatus::Retry)
        } else {
            Ok(BatchStatus::PositionChanged)
        }
    }

    /// Returns whether the events are mere progress after the snapshot, and the checkpoint is recent.
    fn may_skip_write(&self, queue: &[Delivery]) -> bool {
        let is_progress = |delivery: &Delivery| matches!(delivery.event, ChangeEvent::Progress(_));
        queue.iter().all(is_progress)
            && self.checkpoint.position.watermark().is_some()
            && self.last_write.elapsed() < self.options.idle
    }

    /// Returns the number of events for the next batch. An oversized transaction is a batch of its own.
    fn batch_length(&self, queue: &[Delivery]) -> usize {
        let allowed = queue.iter().take(self.batch_events);
        let ordinary = allowed.take_while(|delivery| delivery.event.omitted_ts().is_none());
        ordinary.count().max(1)
    }

    pub(crate) async fn apply(&mut self, deliveries: &[Delivery]) -> Result<(), BatchError> {
        let Some(last) = deliveries.last() else {
            return Ok(());
        };
        let rows = self.checkpoint.rows + count_rows(deliveries);
        let next = Checkpoint {
            rows,
            position: Position::At(last.cursor()),
            ..self.checkpoint
        };
        if next == self.checkpoint {
            return Ok(());
        }
        self.write(deliveries, next).await?;
        self.options.backoff.reset();
        let mut status = self.progress.status.lock();
        status.events += deliveries.len() as u64;
        status.commits += 1;
        status.retry_error = None;
        Ok(())
    }

    async fn write(&mut self, deliveries: &[Delivery], next: Checkpoint) -> Result<(), BatchError> {
        let (target, mut batch) = self.batch(deliveries, &next);
        match target.write(&mut batch).await {
            Err(error) if batch.is_too_large => return Err(BatchError::TooLarge(error)),
            written => written?,
        }
        self.last_write = Instant::now();
        if let Some(registration) = &self.registration {
            let mut progress = None;
            if self.is_untracked {
                progress = Some(SavedProgress {
                    checkpoint: next.encode(),
                    receipt: self.target.receipt(),
                });
            }
            registration.save(progress);
        }
        Ok(self.adopt(next).await?)
    }

    /// Continues at a checkpoint that the target has reached.
    async fn adopt(&mut self, checkpoint: Checkpoint) -> Result<()> {
        if let Some(registration) = &self.registration {
            registration.set_position(&self.sink, &checkpoint.position);
            // `Registration::save` changes only the memory. This call stores the checkpoint in the source cluster, and
            // fails if another process has taken over.
            if self.is_untracked {
                registration.confirm().await?;
            }
        }
        if let Some(protection) = &mut self.protection
            && !checkpoint.position.is_clearing()
        {
            // During the snapshot, there is no watermark, and the history from the snapshot's timestamp on is needed.
            // Afterwards, the protection moves with the watermark, and is released when the sink has caught up.
            match checkpoint.position.watermark() {
                None => protection.hold(checkpoint.position.ts()).await?,
                Some(watermark) => protection.follow(watermark).await?,
            }
        }
        self.publish_progress(&checkpoint);
        self.expected = Some(checkpoint.encode());
        self.checkpoint = checkpoint;
        Ok(())
    }

    fn publish_progress(&self, checkpoint: &Checkpoint) {
        let watermark = checkpoint.position.watermark();
        let mut status = self.progress.status.lock();
        status.snapshot_rows = checkpoint.rows;
        status.state = match (&checkpoint.position, watermark) {
            (Position::Clearing(_), _) => SinkState::Clearing,
            (Position::At(_), None) => SinkState::Scanning,
            (Position::At(_), Some(_)) => SinkState::Streaming,
        };
        drop(status);

        if checkpoint.position != self.checkpoint.position {
            // The watermark decreases if the target was restored.
            self.progress
                .watermark
                .send_replace(watermark.unwrap_or_default());
        }
    }

    fn batch<'a>(
        &'a mut self,
        deliveries: &'a [Delivery],
        next: &'a Checkpoint,
    ) -> (&'a mut dyn Target, SinkBatch<'a>) {
        let batch = SinkBatch {
            source: &self.client,
            sink: &self.sink,
            dead_letters: self.dead_letters.as_deref(),
            before_images: self.limits.before_images,
            expected: self.expected.as_deref(),
            next,
            deliveries,
            reader: Reader::Start,
            is_too_large: false,
        };
        (&mut *self.target, batch)
    }
}
