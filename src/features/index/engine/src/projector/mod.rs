//! The projector, which keeps one version of an index up to date.
//!
//! An index is a read model in the sense of [CQRS], and is updated asynchronously. A query can wait until the
//! index has reached a timestamp, and thus see the caller's own writes.
//!
//! It receives the changes of the indexed rows from a [`ProjectorStream`](crate::stream::ProjectorStream), and combines several changes into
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
//! A new version is built by an *initial scan* of the existing rows, and then *streams* the later changes. Its *watermark*
//! is the timestamp up to which it contains all changes. It *halts* before a row that it can't process, until an operator
//! resumes it.
//!
//! | Module | Subject |
//! | --- | --- |
//! | this one | starting, retrying and rebuilding |
//! | [`checkpoint`] | reading and creating the checkpoint |
//! | [`consume`] | the loop from changes to batches |
//! | [`write`](mod@write) | the transaction for a batch |
//! | [`commands`] | an operator's `resume` and `replay` |
//!
//! [CQRS]: https://martinfowler.com/bliki/CQRS.html

mod checkpoint;
mod commands;
mod consume;
mod write;

use std::sync::Arc;

use derive_more::From;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::feed::ChangeFeeds;
use crate::store::IndexStore;
use crate::tuning;
use crate::turns::Turns;
use crate::wire;
use checkpoint::CurrentCheckpoint;
use kvorum_changelog::{Cursor, CursorState};
use kvorum_client::Client;
use kvorum_index_core::{
    IndexCheckpoint, IndexDefinition, IndexKind, IndexState, manifest_key, text_format_mismatch,
};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_types::bugs;
use kvorum_types::{Error, ReadAt, Result, Timestamp};

pub use commands::{AwaitedCommand, ProjectorCommand};

const TRUNCATED: &str = "the changelog no longer contains the changes that the index needs next, or one \
                         deletion has too many: the index is rebuilt \
                         as soon as no other version of it is being built or held; until then, only stale \
                         queries succeed";
const OTHER_TEXT_FORMAT: &str = "the index was built with other rules for words: it is rebuilt as soon as no other \
                                 version of it is being built or held; until then, searches fail";
const BARE_LETTERS: &str = "the index can't examine the rows of its dead letters after an upgrade: it is rebuilt as soon as no \
                            other version of it is being built or held; until then, queries fail";

/// The progress of a projector.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProjectorStatus {
    /// The commit timestamp of the current checkpoint.
    pub checkpoint_ts: Timestamp,
    /// The index contains all changes up to this timestamp if it is read at `checkpoint_ts` or later. 0 until
    /// the index is built.
    pub watermark: Timestamp,
    /// The watermark in the stored checkpoint. It can be behind `watermark`, which also includes the later batches that
    /// had nothing to write.
    pub stored_watermark: Timestamp,
    /// Why the index has halted, and how to continue it.
    pub halted: Option<String>,
    /// The last error, if the projector has failed and is retrying.
    pub failing: Option<String>,
}

/// Keeps one version of an index up to date.
pub struct Projector {
    pub store: IndexStore,
    /// Used to subscribe to changes, and for requests to the catalogue.
    pub client: Client,
    /// The subscriptions that the projectors of this node share.
    pub feeds: Arc<ChangeFeeds>,
    /// The turns for the large batches of all projectors of this node.
    pub large_batches: Turns,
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

/// Why a projector stopped consuming changes.
#[derive(From)]
enum StopReason {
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
        let mut backoff =
            Backoff::new(tuning::MIN_PROJECTOR_BACKOFF, tuning::MAX_PROJECTOR_BACKOFF);
        loop {
            let began = Instant::now();
            match self.project().await {
                Ok(()) => {}
                Err(StopReason::CheckpointChanged) => sleep(tuning::MIN_PROJECTOR_BACKOFF).await,
                Err(StopReason::Dropped) => return,
                Err(StopReason::ChangelogTruncated(error)) => {
                    self.restart(&error.message, TRUNCATED).await;
                }
                Err(StopReason::Failed(error)) => {
                    self.record_failure(&error);
                    // After a long run, a failure starts the backoff from the beginning.
                    if began.elapsed() > tuning::MAX_PROJECTOR_BACKOFF {
                        backoff.reset();
                    }
                    backoff.wait().await;
                }
            }
        }
    }

    /// Continues at the stored checkpoint. Returns `Ok` only after it has requested a rebuild.
    async fn project(&mut self) -> Result<(), StopReason> {
        let mut current = self.load_checkpoint().await?;
        self.publish_status(&current);
        if let Some(mismatch) = self.text_format_mismatch().await? {
            self.restart(&mismatch, OTHER_TEXT_FORMAT).await;
            return Ok(());
        }

        if current.checkpoint.bare_letters_from.is_some()
            && !self.replay_bare_letters(&mut current).await?
        {
            self.restart("an earlier release has left out rows", BARE_LETTERS)
                .await;
            return Ok(());
        }

        self.update_protection(&current.stored).await?;
        self.repeat_skip(&mut current).await?;
        self.wait_while_halted(&mut current).await?;

        // The previous projector may have stopped before it could report the end of the build.
        if current.checkpoint.state == IndexState::Ready {
            self.report_built().await?;
        }
        self.consume_changes(current).await
    }

    /// Handles commands until one of them resumes the index.
    async fn wait_while_halted(
        &mut self,
        current: &mut CurrentCheckpoint,
    ) -> Result<(), StopReason> {
        while current.checkpoint.is_halted() {
            match timeout(tuning::HALTED_RECHECK_INTERVAL, self.commands.recv()).await {
                Ok(Some(command)) => self.handle_command(current, command).await?,
                Ok(None) => return Err(StopReason::Dropped),
                // Another node may have continued the index, so read the checkpoint again.
                Err(_) => return Err(StopReason::CheckpointChanged),
            }
        }
        Ok(())
    }

    fn record_failure(&mut self, error: &Error) {
        let index = self.definition.name();
        let version = self.definition.version();
        tracing::warn!(index, version, %error, "can't update an index now; retrying");
        self.status
            .send_modify(|status| status.failing = Some(error.message.clone()));
        if write::is_rolled_back(error) {
            self.rollbacks.push(Instant::now());
        }
    }

    /// Requests a rebuild of the index as a new version, because this version can't continue. `reason` is stored in the
    /// catalogue, and `failing` is shown in the status.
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

        let restart = What::Restart(v1::IndexVersionRef {
            reason: reason.to_owned(),
            ..self.version_ref()
        });
        if let Err(error) = self.ask_catalogue(restart).await {
            tracing::warn!(index, version, %error, "can't start the rebuild of an index; retrying");
        }

        // This version will be replaced, so there is nothing to resume or replay. Confirm these commands
        // anyway, so that their callers don't wait until the deadline.
        let next_attempt = Instant::now() + tuning::MAX_PROJECTOR_BACKOFF;
        while let Ok(Some(awaited)) = timeout_at(next_attempt, self.commands.recv()).await {
            awaited.answer(Ok(()));
        }
        sleep_until(next_attempt).await;
    }

    async fn report_built(&self) -> Result<()> {
        // A unique index is reported by its `UniqueIndexBuilder` instead, once there are no duplicates.
        if self.definition.spec().kind != IndexKind::Unique {
            self.ask_catalogue(What::Built(self.version_ref())).await?;
        }
        Ok(())
    }

    fn version_ref(&self) -> v1::IndexVersionRef {
        wire::version_ref(self.definition.name(), self.definition.version_id())
    }

    async fn ask_catalogue(&self, request: What) -> Result<Vec<v1::IndexRecord>> {
        self.client
            .connection()
            .index_catalogue_request(request)
            .await
    }

    /// Keeps the history that is needed to continue at the stored checkpoint.
    ///
    /// The *protection* is a timestamp, stored in the cluster, that holds back the garbage collection of old versions and
    /// changes. It expires unless it is renewed.
    ///
    /// | The index | The protection |
    /// | --- | --- |
    /// | is scanning | is created or renewed at the timestamp of the scan |
    /// | has halted while scanning | is left alone, so that a timely `resume` can continue the scan |
    /// | is streaming | follows the index's position, and is deleted once the index has caught up |
    /// | has halted while streaming | is deleted |
    async fn update_protection(&mut self, stored: &IndexCheckpoint) -> Result<()> {
        match *Cursor::decode(&stored.cursor)?.state() {
            // The protection expires if nobody resumes the scan.
            CursorState::Scanning { .. } if stored.is_halted() => Ok(()),
            CursorState::Scanning { at, .. } => self.protection.hold(at).await,
            CursorState::Streaming { after } if stored.is_halted() => {
                self.protection.release(after).await.map(drop)
            }
            CursorState::Streaming { after } => self.protection.follow(after).await,
        }
    }

    /// Describes the difference if a text index was built with other rules for words than this node's.
    async fn text_format_mismatch(&self) -> Result<Option<String>> {
        if self.definition.spec().kind != IndexKind::Text {
            return Ok(None);
        }
        let key = manifest_key(&self.definition);
        let deadline = Instant::now() + tuning::WRITE_TIMEOUT;
        let (_, manifest) = self.store.get(key, ReadAt::Latest, deadline).await?;
        match manifest {
            Some(manifest) => text_format_mismatch(&self.definition, &manifest.value),
            None => Ok(None),
        }
    }

    /// `current.stored` is the checkpoint in the index. `current.checkpoint` also includes the later batches that had
    /// nothing to write.
    fn publish_status(&self, current: &CurrentCheckpoint) {
        let mut watermark = current.checkpoint.watermark;
        if bugs::on(crate::injected_bugs::WATERMARK_AHEAD) {
            watermark = watermark.max(*self.target.borrow());
        }
        self.status.send_replace(ProjectorStatus {
            checkpoint_ts: current.commit_ts,
            watermark,
            stored_watermark: current.stored.watermark,
            halted: wire::halted(self.definition.name(), &current.checkpoint.state),
            failing: None,
        });
    }
}
