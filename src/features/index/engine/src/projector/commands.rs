//! The commands with which an operator handles rows that can't be indexed.
//!
//! Such a row either *halts* the index, or is recorded as a *dead letter*. The commands run in the
//! *projector*, the task that updates the index.

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::checkpoint::CurrentCheckpoint;
use super::{Projector, StopReason};
use crate::tuning::{REPLAY_PAGE_ROWS, WRITE_TIMEOUT};
use kvorum_index_core::{DeadLetter, IndexState, ProjectionBatch, dead_letter_range};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_types::{Direction, Error, ErrorKind, ReadAt, Result};

pub enum ProjectorCommand {
    /// Continue an index, if it has halted at the given row.
    Resume(v1::ResumeVersion),
    /// Retry the rows that could not be indexed, which are stored as dead letters.
    Replay,
}

/// A command whose caller waits for the result.
pub struct AwaitedCommand {
    pub command: ProjectorCommand,
    pub result: oneshot::Sender<Result<()>>,
}

impl AwaitedCommand {
    pub(super) fn answer(self, result: Result<()>) {
        // The caller may have disconnected.
        let _ = self.result.send(result);
    }
}

impl Projector {
    /// Executes and answers a command. Fails only if the projector can't continue at `current`.
    pub(super) async fn handle_command(
        &self,
        current: &mut CurrentCheckpoint,
        awaited: AwaitedCommand,
    ) -> Result<(), StopReason> {
        if awaited.result.is_closed() {
            // Skip the command, because its caller no longer waits for the result.
            return Ok(());
        }
        let result = match &awaited.command {
            ProjectorCommand::Resume(resume) => self.resume(current, resume).await,
            ProjectorCommand::Replay => self.replay(current).await,
        };

        match result {
            Ok(()) => awaited.answer(Ok(())),
            Err(StopReason::Failed(error)) if error.kind == ErrorKind::Undetermined => {
                // The command may or may not have taken effect, so read the checkpoint again.
                awaited.answer(Err(error));
                return Err(StopReason::CheckpointChanged);
            }
            Err(StopReason::Failed(error) | StopReason::ChangelogTruncated(error)) => {
                awaited.answer(Err(error));
            }
            Err(reason @ (StopReason::CheckpointChanged | StopReason::Dropped)) => {
                let error = Error::unavailable("another node is updating the index now; try again");
                awaited.answer(Err(error));
                return Err(reason);
            }
        }
        Ok(())
    }

    /// Continues an index that has halted. Does nothing if the index is not halted at the row that `resume`
    /// names.
    async fn resume(
        &self,
        current: &mut CurrentCheckpoint,
        resume: &v1::ResumeVersion,
    ) -> Result<(), StopReason> {
        let IndexState::Halted { key, commit_ts, .. } = &current.checkpoint.state else {
            return Ok(());
        };
        if *key != resume.halted_key || commit_ts.0 != resume.halted_ts {
            return Ok(());
        }

        let mut resumed = current.checkpoint.clone();
        resumed.resume(resume.skip_row);
        let batch = ProjectionBatch::new(self.definition.clone(), resumed);
        self.write(current, batch, None).await
    }

    /// Resumes a rebuild that has halted at a row that an operator has skipped in the active version, if both versions
    /// have the same definition. The row becomes a dead letter again.
    pub(super) async fn repeat_skip(
        &self,
        current: &mut CurrentCheckpoint,
    ) -> Result<(), StopReason> {
        let IndexState::Halted { key, commit_ts, .. } = &current.checkpoint.state else {
            return Ok(());
        };
        if !current.checkpoint.is_scanning() {
            return Ok(());
        }
        let find = What::Find(self.definition.name().to_owned());
        let Some(index) = self.ask_catalogue(find).await?.pop() else {
            return Ok(());
        };
        let (Some(active), Some(building)) = (&index.active, &index.building) else {
            return Ok(());
        };
        if (index.id, building.number) != self.definition.version_id()
            || active.spec != building.spec
        {
            return Ok(());
        }

        let letters = dead_letter_range((index.id, active.number));
        let letter_key = [&letters.start[..], key].concat().into();
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (_, letter) = self.store.get(letter_key, ReadAt::Latest, deadline).await?;
        if letter.is_none() {
            return Ok(());
        }
        let skip = v1::ResumeVersion {
            skip_row: true,
            halted_key: key.clone(),
            halted_ts: commit_ts.0,
        };
        self.resume(current, &skip).await
    }

    /// Retries the [bare](kvorum_index_core::IndexCheckpoint::bare_letters_from) dead letters. Returns false if that is
    /// impossible, because the rows have no common timestamp, or their versions at the watermark are gone.
    pub(super) async fn replay_bare_letters(
        &self,
        current: &mut CurrentCheckpoint,
    ) -> Result<bool, StopReason> {
        let checkpoint = &current.checkpoint;
        if checkpoint.is_scanning() || matches!(checkpoint.state, IndexState::Partial { .. }) {
            return Ok(false);
        }
        match self.replay(current).await {
            Err(StopReason::Failed(error)) if error.kind == ErrorKind::TooOld => return Ok(false),
            replayed => replayed?,
        }
        let mut batch = self.new_batch(current);
        batch.end_bare_letters();
        self.write(current, batch, None).await?;
        Ok(true)
    }

    /// Retries the rows that could not be indexed (dead letters), with their values at the watermark.
    async fn replay(&self, current: &mut CurrentCheckpoint) -> Result<(), StopReason> {
        if current.checkpoint.is_scanning() {
            let message = "the index is still being built; try again when it is ready";
            return Err(Error::unavailable(message).into());
        }
        if let IndexState::Partial { .. } = current.checkpoint.state {
            let message = "the index is processing a large transaction; try again";
            return Err(Error::unavailable(message).into());
        }

        let mut range = dead_letter_range(self.definition.version_id());
        let prefix_bytes = range.start.len();
        if let Some(from) = &current.checkpoint.bare_letters_from {
            range.start = [&range.start[..], from].concat().into();
        }
        loop {
            let deadline = Instant::now() + WRITE_TIMEOUT;
            let page = self
                .store
                .page(
                    range.clone(),
                    Direction::Forward,
                    ReadAt::Latest,
                    REPLAY_PAGE_ROWS,
                    deadline,
                )
                .await?;
            let mut user_keys = Vec::new();
            for (key, record) in &page.rows {
                // Damage must be reported, and not be deleted.
                DeadLetter::decode(&record.value)?;
                user_keys.push(key.slice(prefix_bytes..));
            }
            self.retry_rows(current, &user_keys).await?;

            let Some(next) = page.next else {
                return Ok(());
            };
            range.start = next;
        }
    }

    async fn retry_rows(
        &self,
        current: &mut CurrentCheckpoint,
        user_keys: &[Bytes],
    ) -> Result<(), StopReason> {
        let watermark = current.checkpoint.watermark;
        let mut batch = self.new_batch(current);
        for key in user_keys {
            let record = self.client.record_after_changes(key, watermark).await?;
            let size_bytes = record.as_ref().map_or(0, |record| record.value.len());
            let retry = || batch.retry_dead_letter(key, record.as_ref());
            self.store.parse(size_bytes, retry).await;

            if batch.is_full() {
                self.write(current, batch, None).await?;
                batch = self.new_batch(current);
            }
        }
        if !batch.is_empty() {
            self.write(current, batch, None).await?;
        }
        Ok(())
    }
}
