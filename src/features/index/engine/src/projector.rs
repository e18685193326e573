//! The projector, which keeps one version of an index up to date.
//!
//! An index is a read model in the sense of [CQRS], and is updated asynchronously. A query can wait until the
//! index has reached a timestamp, and thus see the caller's own writes.
//!
//! It receives the changes of the indexed rows from a [`ProjectorStream`], and combines several changes into
//! one [`ProjectionBatch`]. One transaction then writes the resulting changes of the index, and a checkpoint
//! with the position in the changelog:
//!
//! ```text
//! checkpoint: after 100                        commit at 250: index rows, checkpoint: after 230
//!      |                                            ^  reads the old checkpoint
//!      +-> changes at 120, 180, 230 -> one batch ---+
//! ```
//!
//! The transaction also reads the previous checkpoint, so it fails if another projector has replaced that
//! checkpoint. A batch is never written a second time: if the outcome of a transaction is unknown, the
//! projector reads the checkpoint again and continues from there. So each change takes effect once.
//!
//! [CQRS]: https://martinfowler.com/bliki/CQRS.html

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use derive_more::From;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::collect::BatchCollector;
use crate::extraction::DistributedExtraction;
use crate::feed::{ChangeFeeds, ProjectorStream};
use crate::store::IndexStore;
use crate::wire;
use kvorum_changelog::{Cursor, CursorState};
use kvorum_client::{Client, Delivery, Since, SubscribeOptions};
use kvorum_index_core::{
    DeadLetter, IndexCheckpoint, IndexDefinition, IndexKind, IndexState, ProjectionBatch,
    checkpoint_key, dead_letter_range, definition_key, manifest_key, text_format_mismatch,
};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    ConflictReason, Direction, Error, ErrorKind, ReadAt, Record, Result, Timestamp, TxnWrite,
};

/// How long the projector collects changes before it writes them: this time, multiplied by the number of rows
/// that changed in the previous batch, but at most [`MAX_BATCH_WAIT`]. So if many rows change, the projector
/// writes fewer and larger transactions. These write fewer index rows in total, because changes to the same
/// group are combined. If a caller waits for the index, the projector writes earlier.
const BATCH_WAIT_PER_CHANGE: Duration = Duration::from_millis(2);
const MAX_BATCH_WAIT: Duration = Duration::from_millis(100);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the checkpoint is written while no indexed row changes. An old checkpoint is useless once the
/// changelog has been truncated past it: the next projector would have to rebuild the index.
const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// The same interval while rows change without changing the index. Queries return the rows as of the checkpoint.
const UNAFFECTED_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(400);
/// How long the commit timestamp of the last checkpoint can serve as the start timestamp of the next
/// transaction. A transaction with an older start timestamp may be rejected.
const MAX_START_AGE: Duration = Duration::from_secs(30);
/// How often a halted projector reads the checkpoint again, in case another node has continued the index.
const HALTED_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
const TRUNCATED: &str = "the changelog no longer contains the changes that the index needs next, or one \
                         deletion has too many: the index is rebuilt \
                         as soon as no other version of it is being built or held; until then, queries return the \
                         data as of its watermark";
const OTHER_TEXT_FORMAT: &str = "the index was built with other rules for words: it is rebuilt as soon as no other \
                                 version of it is being built or held; until then, searches fail";
/// How long the batches stay smaller after one of them was rolled back.
const SMALL_BATCHES_TIME: Duration = Duration::from_secs(60);
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The number of rows per read in the search for the next expiry.
const EXPIRY_PAGE_ROWS: usize = 256;

/// The progress of a projector.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProjectorStatus {
    /// The commit timestamp of the current checkpoint.
    pub checkpoint_ts: Timestamp,
    /// The index contains all changes up to this timestamp if it is read at `checkpoint_ts` or later. 0 until
    /// the index is built.
    pub watermark: Timestamp,
    /// The watermark in the stored checkpoint.
    pub stored_watermark: Timestamp,
    /// Why the index has halted, and how to continue it.
    pub halted: Option<String>,
    /// The last error, if the projector has failed and is retrying.
    pub failing: Option<String>,
}

pub enum ProjectorCommand {
    /// Continue an index, if it has halted at the given row.
    Resume(v1::ResumeVersion),
    /// Retry the rows that could not be indexed, which are stored as dead letters.
    Replay,
}

pub type AwaitedCommand = (ProjectorCommand, oneshot::Sender<Result<()>>);

/// Keeps one version of an index up to date.
pub struct Projector {
    pub store: IndexStore,
    /// Used to subscribe to changes, and for requests to the catalogue.
    pub client: Client,
    /// The subscriptions that the projectors of this node share.
    pub feeds: Arc<ChangeFeeds>,
    pub definition: IndexDefinition,
    /// The highest timestamp that the index should reach, because a caller waits for it.
    pub target: watch::Receiver<Timestamp>,
    pub status: watch::Sender<ProjectorStatus>,
    pub commands: mpsc::Receiver<AwaitedCommand>,
    /// When the recent batches that took too long were rolled back. Each of them halves the size of the next batches.
    pub rollbacks: Vec<Instant>,
    /// Keeps the history from the start of the initial scan until the index has caught up.
    pub protection: HistoryProtection,
}

struct CurrentCheckpoint {
    commit_ts: Timestamp,
    /// Also includes the later batches that had nothing to write.
    checkpoint: IndexCheckpoint,
    stored: IndexCheckpoint,
    /// When this node wrote or read the checkpoint.
    at: Instant,
    /// Whether this node wrote the checkpoint. If so, `commit_ts` was assigned shortly before `at`.
    is_own: bool,
}

/// Detects whether the data after the checkpoint has been deleted. This data consists of changes
/// in the changelog or, during the initial scan, of old versions of the rows.
fn stream_failure(error: Error, checkpoint: &IndexCheckpoint) -> ProjectorStopReason {
    let is_scanning = checkpoint.watermark == Timestamp::ZERO;
    let is_truncated = error.kind == ErrorKind::TooOld && (error.oldest.is_some() || is_scanning);
    if is_truncated {
        ProjectorStopReason::ChangelogTruncated(error)
    } else {
        error.into()
    }
}

/// Whether a batch across shards took so long that its locks expired.
fn is_rolled_back(error: &Error) -> bool {
    error
        .conflict
        .as_ref()
        .is_some_and(|conflict| conflict.reason == ConflictReason::RolledBack)
}

/// Why a projector stopped consuming changes.
#[derive(From)]
enum ProjectorStopReason {
    /// Another writer may have changed the stored checkpoint, so the projector must read it again.
    CheckpointChanged,
    /// The version was dropped or replaced.
    Dropped,
    /// The changes after the checkpoint no longer exist.
    ChangelogTruncated(Error),
    #[from]
    Failed(Error),
}

impl Projector {
    /// Runs until the version is dropped. The caller aborts the task when this node no longer leads the
    /// shard.
    pub async fn run(mut self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let name = self.definition.name().to_owned();
        let version = self.definition.version();
        loop {
            let began = Instant::now();
            let Err(end) = self.project().await else {
                continue;
            };
            match end {
                ProjectorStopReason::CheckpointChanged => sleep(MIN_BACKOFF).await,
                ProjectorStopReason::Dropped => return,
                ProjectorStopReason::ChangelogTruncated(error) => {
                    self.restart(&error.message, TRUNCATED).await
                }
                ProjectorStopReason::Failed(error) => {
                    tracing::warn!(index = name, version, %error, "can't update an index now; retrying");
                    self.status
                        .send_modify(|status| status.failing = Some(error.message.clone()));
                    self.rollbacks
                        .extend(is_rolled_back(&error).then(Instant::now));
                    if began.elapsed() > MAX_BACKOFF {
                        backoff.reset();
                    }
                    backoff.wait().await;
                }
            }
        }
    }

    /// Requests a rebuild of the index as a new version, because this version can't continue.
    async fn restart(&mut self, reason: &str, failing: &str) {
        let index = self.definition.name();
        let version = self.definition.version();
        tracing::warn!(
            index,
            version,
            reason,
            "an index can't continue from its checkpoint, and is rebuilt"
        );
        self.status
            .send_modify(|status| status.failing = Some(failing.to_owned()));
        let restart = |version| {
            What::Restart(v1::IndexVersionRef {
                reason: reason.to_owned(),
                ..version
            })
        };
        if let Err(error) = self.ask_catalogue(restart).await {
            tracing::warn!(index, version, %error, "can't start the rebuild of an index; retrying");
        }
        let next = Instant::now() + MAX_BACKOFF;
        // This version will be replaced, so there is nothing to resume or replay. Confirm these commands
        // anyway, so that their callers don't wait until the deadline.
        while let Ok(Some((_, answer))) = tokio::time::timeout_at(next, self.commands.recv()).await
        {
            // The caller may have disconnected.
            let _ = answer.send(Ok(()));
        }
        sleep_until(next).await;
    }

    /// Sends a request about this version to the catalogue.
    async fn ask_catalogue(
        &self,
        what: impl Fn(v1::IndexVersionRef) -> What,
    ) -> Result<Vec<v1::IndexRecord>> {
        let version = wire::version_ref(self.definition.name(), self.definition.version_id());
        self.client
            .connection()
            .index_catalogue_request(what(version))
            .await
    }

    async fn project(&mut self) -> Result<(), ProjectorStopReason> {
        let mut current = self.load_checkpoint().await?;
        self.publish_status(&current);
        if let Some(mismatch) = self.text_format_mismatch().await? {
            self.restart(&mismatch, OTHER_TEXT_FORMAT).await;
            return Ok(());
        }
        self.update_protection(&current.stored).await?;
        while let IndexState::Halted { .. } = current.checkpoint.state {
            match tokio::time::timeout(HALTED_RECHECK_INTERVAL, self.commands.recv()).await {
                Ok(Some(command)) => self.handle_command(&mut current, command).await?,
                Ok(None) => return Err(ProjectorStopReason::Dropped),
                // Another node may have continued the index, so read the checkpoint again.
                Err(_) => return Err(ProjectorStopReason::CheckpointChanged),
            }
        }
        if current.checkpoint.state == IndexState::Ready {
            self.report_built().await?;
        }
        self.consume_changes(current).await
    }

    async fn update_protection(&mut self, stored: &IndexCheckpoint) -> Result<()> {
        let is_halted = matches!(stored.state, IndexState::Halted { .. });
        match *Cursor::decode(&stored.cursor)?.state() {
            // The protection expires if nobody resumes the scan.
            CursorState::Scanning { .. } if is_halted => Ok(()),
            CursorState::Scanning { at, .. } => self.protection.hold(at).await,
            CursorState::Streaming { after } if is_halted => {
                self.protection.release(after).await.map(drop)
            }
            CursorState::Streaming { after } => self.protection.follow(after).await,
        }
    }

    async fn text_format_mismatch(&self) -> Result<Option<String>> {
        if self.definition.spec().kind != IndexKind::Text {
            return Ok(None);
        }
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (_, manifest) = self
            .store
            .get(manifest_key(&self.definition), ReadAt::Latest, deadline)
            .await?;
        manifest.map_or(Ok(None), |manifest| {
            text_format_mismatch(&self.definition, &manifest.value)
        })
    }

    async fn load_checkpoint(&mut self) -> Result<CurrentCheckpoint, ProjectorStopReason> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (_, found) = self
            .store
            .get(self.checkpoint_key(), ReadAt::Latest, deadline)
            .await?;
        let Some(Record {
            commit_ts, value, ..
        }) = found
        else {
            return self.create_checkpoint().await;
        };
        let checkpoint = IndexCheckpoint::decode(&value)?;
        Ok(CurrentCheckpoint {
            commit_ts,
            stored: checkpoint.clone(),
            checkpoint,
            at: Instant::now(),
            is_own: false,
        })
    }

    fn checkpoint_key(&self) -> Bytes {
        checkpoint_key(self.definition.version_id())
    }

    /// Writes the first checkpoint.
    ///
    /// If the version was deleted, its checkpoint is missing too, and must not be written again. So this
    /// method first takes the transaction's start timestamp, and then checks that the catalogue still has the
    /// version. If the version is deleted after the start timestamp, the commit fails, because the deletion
    /// writes a tombstone for the checkpoint.
    async fn create_checkpoint(&mut self) -> Result<CurrentCheckpoint, ProjectorStopReason> {
        self.protection.begin().await?;
        let start = self.store.now().await?;
        let key = self.checkpoint_key();
        let deadline = Instant::now() + WRITE_TIMEOUT;
        if let (_, Some(_)) = self
            .store
            .get(key.clone(), ReadAt::Snapshot(start), deadline)
            .await?
        {
            return Err(ProjectorStopReason::CheckpointChanged);
        }
        let records = self
            .ask_catalogue(|version| What::Find(version.name))
            .await?;
        let is_wanted = records.iter().any(|record| {
            let mut versions = record.active.iter().chain(&record.building);
            versions.any(|version| (record.id, version.number) == self.definition.version_id())
        });
        if !is_wanted {
            return Err(ProjectorStopReason::Dropped);
        }
        let cluster = self.client.connection().cluster()?;
        let delivery = SubscribeOptions::prefix(&self.definition.spec().prefix).key_ranges()?;
        let scan = CursorState::Scanning {
            at: start,
            next: Bytes::new(),
        };
        let cursor = Cursor::new(cluster, &delivery, scan).encode();
        let checkpoint = IndexCheckpoint {
            cursor,
            ..IndexCheckpoint::default()
        };
        let definition = definition_key(self.definition.version_id());
        let writes = vec![
            TxnWrite::put(key.clone(), checkpoint.encode()),
            TxnWrite::put(definition, self.definition.encode().into()),
        ];
        let commit_ts = self
            .store
            .commit(start, vec![key], writes, deadline)
            .await?;
        Ok(CurrentCheckpoint {
            commit_ts,
            stored: checkpoint.clone(),
            checkpoint,
            at: Instant::now(),
            is_own: true,
        })
    }

    async fn report_built(&self) -> Result<()> {
        // Its builder reports a unique index, once there are no duplicates.
        if self.definition.spec().kind == IndexKind::Unique {
            return Ok(());
        }
        self.ask_catalogue(What::Built).await.map(drop)
    }

    async fn consume_changes(
        &mut self,
        mut current: CurrentCheckpoint,
    ) -> Result<(), ProjectorStopReason> {
        let cursor = Cursor::decode(&current.checkpoint.cursor)?;
        let client = self.client.clone();
        let prefix = self.definition.spec().prefix.clone();
        let mut stream =
            ProjectorStream::new(client, self.feeds.clone(), prefix, Since::Cursor(cursor))?;
        stream.request_progress(*self.target.borrow_and_update());
        let mut extraction =
            DistributedExtraction::new(self.store.clone(), self.definition.clone());
        let mut pending = None;
        let mut next_batch = Instant::now();
        loop {
            let first = match pending.take() {
                Some(delivery) => delivery,
                None => self.next(&mut stream, &mut current).await?,
            };
            stream.request_progress(*self.target.borrow_and_update());
            let mut batch =
                ProjectionBatch::new(self.definition.clone(), current.checkpoint.clone());
            let was_ready = current.checkpoint.state == IndexState::Ready;
            self.rollbacks
                .retain(|at| at.elapsed() < SMALL_BATCHES_TIME);
            batch.halve_limits(self.rollbacks.len() as u32);
            extraction.find_helpers().await?;
            let mut collector = BatchCollector {
                client: &self.client,
                store: &self.store,
                extraction: &mut extraction,
                from: &current.checkpoint,
                target: self.target.clone(),
                until: next_batch,
            };
            pending = collector.collect(&mut batch, first, &mut stream).await?;
            let changed = batch
                .checkpoint()
                .changed_rows
                .saturating_sub(current.checkpoint.changed_rows);
            let wait =
                BATCH_WAIT_PER_CHANGE.saturating_mul(u32::try_from(changed).unwrap_or(u32::MAX));
            next_batch = Instant::now() + wait.min(MAX_BATCH_WAIT);
            let previous_ts = current.commit_ts;
            self.apply_batch(&mut current, batch).await?;
            if current.commit_ts != previous_ts {
                self.update_protection(&current.stored).await?;
            }
            match &current.checkpoint.state {
                IndexState::Halted { .. } => return Err(ProjectorStopReason::CheckpointChanged),
                IndexState::Ready if !was_ready => self.report_built().await?,
                IndexState::Ready | IndexState::Building | IndexState::Partial { .. } => {}
            }
        }
    }

    /// Returns the next event of the stream. Handles commands while there is no event. When `target` changes,
    /// asks the stream to report its progress up to that timestamp.
    async fn next(
        &mut self,
        stream: &mut ProjectorStream,
        current: &mut CurrentCheckpoint,
    ) -> Result<Arc<Delivery>, ProjectorStopReason> {
        loop {
            tokio::select! {
                delivery = stream.next() => return delivery.map_err(|error| stream_failure(error, &current.checkpoint)),
                changed = self.target.changed() => match changed {
                    Ok(()) => stream.request_progress(*self.target.borrow_and_update()),
                    Err(_) => return Err(ProjectorStopReason::Dropped),
                },
                Some(command) = self.commands.recv() => self.handle_command(current, command).await?,
            }
        }
    }

    /// Writes a batch to the index. If the batch only advances the watermark, it is written only every
    /// [`IDLE_CHECKPOINT_INTERVAL`] or [`UNAFFECTED_CHECKPOINT_INTERVAL`].
    async fn apply_batch(
        &self,
        current: &mut CurrentCheckpoint,
        batch: ProjectionBatch,
    ) -> Result<(), ProjectorStopReason> {
        let is_same_state = batch.checkpoint().state == current.checkpoint.state
            && current.checkpoint.state == IndexState::Ready;
        let is_idle = batch.checkpoint().changed_rows == current.stored.changed_rows;
        let interval = if is_idle {
            IDLE_CHECKPOINT_INTERVAL
        } else {
            UNAFFECTED_CHECKPOINT_INTERVAL
        };
        if batch.is_empty() && is_same_state && current.at.elapsed() < interval {
            current.checkpoint = batch.checkpoint().clone();
            self.publish_status(current);
            return Ok(());
        }
        self.write(current, batch).await
    }

    async fn write(
        &self,
        current: &mut CurrentCheckpoint,
        batch: ProjectionBatch,
    ) -> Result<(), ProjectorStopReason> {
        let deadline = Instant::now() + WRITE_TIMEOUT;
        // On a full disk, a built index still follows the deletions, but the initial scan must wait.
        if current.checkpoint.watermark == Timestamp::ZERO {
            self.store.check_space(&self.checkpoint_key()).await?;
            let shards = self.store.shards(self.definition.version_id()).await?;
            for (shard, _) in shards.iter().skip(1) {
                self.store.check_space(&shard.range.start).await?;
            }
        }
        let start = self.start(current, deadline).await?;
        let (writes, checkpoint) = self.writes(batch, start, deadline).await?;
        let mut reads = vec![self.checkpoint_key()];
        if bugs::on(Bug::IndexIgnoresCheckpoint) {
            reads.clear();
        }
        match self.store.commit(start, reads, writes, deadline).await {
            Ok(commit_ts) => {
                *current = CurrentCheckpoint {
                    commit_ts,
                    stored: checkpoint.clone(),
                    checkpoint,
                    at: Instant::now(),
                    is_own: true,
                };
                self.publish_status(current);
                Ok(())
            }
            // Another projector has written a checkpoint. Or an earlier transaction of this projector, whose
            // outcome was unknown, has been committed.
            Err(error) if error.kind == ErrorKind::Conflict && !is_rolled_back(&error) => {
                Err(ProjectorStopReason::CheckpointChanged)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the index rows that a batch depends on, and returns its writes.
    async fn writes(
        &self,
        mut batch: ProjectionBatch,
        start: Timestamp,
        deadline: Instant,
    ) -> Result<(Vec<TxnWrite>, IndexCheckpoint)> {
        self.find_next_expiry(&mut batch, start, deadline).await?;
        let mut stored = self
            .store
            .values(&batch.needed_keys()?, start, deadline)
            .await?;
        if self.definition.spec().kind != IndexKind::Text {
            return batch.into_writes(&stored);
        }
        stored.extend(
            self.store
                .values(&batch.segment_keys(&stored)?, start, deadline)
                .await?,
        );
        let size_bytes = batch.size_bytes() + stored.values().map(Bytes::len).sum::<usize>();
        self.store
            .parse(size_bytes, || batch.into_writes(&stored))
            .await
    }

    async fn find_next_expiry(
        &self,
        batch: &mut ProjectionBatch,
        start: Timestamp,
        deadline: Instant,
    ) -> Result<()> {
        let Some(mut range) = batch.begin_expiry_search() else {
            return Ok(());
        };
        let at = ReadAt::Snapshot(start);
        loop {
            let page = self
                .store
                .page(
                    range.clone(),
                    Direction::Forward,
                    at,
                    EXPIRY_PAGE_ROWS,
                    deadline,
                )
                .await?;
            for (row, _) in &page.rows {
                if batch.offer_expiry(row)? {
                    return Ok(());
                }
            }
            let Some(next) = page.next else { return Ok(()) };
            range.start = next;
        }
    }

    /// Returns the start timestamp of the next transaction. Fails with `CheckpointChanged` if the stored
    /// checkpoint is no longer `current` at this timestamp.
    async fn start(
        &self,
        current: &CurrentCheckpoint,
        deadline: Instant,
    ) -> Result<Timestamp, ProjectorStopReason> {
        if current.is_own && current.at.elapsed() < MAX_START_AGE {
            return Ok(current.commit_ts);
        }
        let recent = self
            .store
            .recent(Duration::from_secs(1))
            .await?
            .max(current.commit_ts);
        match self
            .store
            .get(self.checkpoint_key(), ReadAt::Snapshot(recent), deadline)
            .await?
        {
            (start, Some(record)) if record.commit_ts == current.commit_ts => Ok(start),
            _ => Err(ProjectorStopReason::CheckpointChanged),
        }
    }

    fn publish_status(&self, current: &CurrentCheckpoint) {
        let halted = wire::halted(self.definition.name(), &current.checkpoint.state);
        let checkpoint_ts = current.commit_ts;
        let mut watermark = current.checkpoint.watermark;
        if bugs::on(Bug::IndexWatermarkAhead) {
            watermark = watermark.max(*self.target.borrow());
        }
        let stored_watermark = current.stored.watermark;
        self.status.send_replace(ProjectorStatus {
            checkpoint_ts,
            watermark,
            stored_watermark,
            halted,
            failing: None,
        });
    }

    async fn handle_command(
        &self,
        current: &mut CurrentCheckpoint,
        (command, answer): AwaitedCommand,
    ) -> Result<(), ProjectorStopReason> {
        if answer.is_closed() {
            // Skip the command, because its caller no longer waits for the result.
            return Ok(());
        }
        let done = match command {
            ProjectorCommand::Resume(resume) => self.resume(current, &resume).await,
            ProjectorCommand::Replay => self.replay(current).await,
        };
        let (status, end) = match done {
            Ok(()) => (Ok(()), Ok(())),
            // The command may or may not have taken effect, so read the checkpoint again.
            Err(ProjectorStopReason::Failed(error)) if error.kind == ErrorKind::Undetermined => {
                (Err(error), Err(ProjectorStopReason::CheckpointChanged))
            }
            Err(
                ProjectorStopReason::Failed(error) | ProjectorStopReason::ChangelogTruncated(error),
            ) => (Err(error), Ok(())),
            Err(end @ (ProjectorStopReason::CheckpointChanged | ProjectorStopReason::Dropped)) => (
                Err(Error::unavailable(
                    "another node is updating the index now; try again",
                )),
                Err(end),
            ),
        };
        // The caller may have disconnected.
        let _ = answer.send(status);
        end
    }

    /// Continues an index that has halted. Does nothing if the index is not halted at the row that `resume`
    /// names.
    async fn resume(
        &self,
        current: &mut CurrentCheckpoint,
        resume: &v1::ResumeVersion,
    ) -> Result<(), ProjectorStopReason> {
        let mut checkpoint = current.checkpoint.clone();
        match &checkpoint.state {
            IndexState::Halted { key, commit_ts, .. }
                if *key == resume.halted_key && commit_ts.0 == resume.halted_ts => {}
            _ => return Ok(()),
        }
        checkpoint.resume(resume.skip_row);
        self.write(
            current,
            ProjectionBatch::new(self.definition.clone(), checkpoint),
        )
        .await
    }

    /// Retries the rows that could not be indexed (dead letters), with their values at the watermark.
    async fn replay(&self, current: &mut CurrentCheckpoint) -> Result<(), ProjectorStopReason> {
        let watermark = current.checkpoint.watermark;
        if watermark == Timestamp::ZERO {
            return Err(Error::unavailable(
                "the index is still being built; try again when it is ready",
            )
            .into());
        }
        if let IndexState::Partial { .. } = current.checkpoint.state {
            return Err(Error::unavailable(
                "the index is processing a large transaction; try again",
            )
            .into());
        }
        let mut range = dead_letter_range(self.definition.version_id());
        let prefix_bytes = range.start.len();
        let at = ReadAt::Snapshot(current.commit_ts);
        loop {
            let deadline = Instant::now() + WRITE_TIMEOUT;
            let page = self
                .store
                .page(range.clone(), Direction::Forward, at, 500, deadline)
                .await?;
            let mut batch =
                ProjectionBatch::new(self.definition.clone(), current.checkpoint.clone());
            for (key, record) in &page.rows {
                DeadLetter::decode(&record.value)?;
                let key = key.slice(prefix_bytes..);
                let value = self.client.value_after_changes(&key, watermark).await?;
                let size_bytes = value.as_ref().map_or(0, Bytes::len);
                self.store
                    .parse(size_bytes, || batch.retry_dead_letter(&key, value.as_ref()))
                    .await;
                if batch.is_full() {
                    self.write(current, batch).await?;
                    batch =
                        ProjectionBatch::new(self.definition.clone(), current.checkpoint.clone());
                }
            }
            if !batch.is_empty() {
                self.write(current, batch).await?;
            }
            match page.next {
                Some(next) => range.start = next,
                None => return Ok(()),
            }
        }
    }
}
