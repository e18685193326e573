//! Reads the checkpoint of an index version, or creates the first one. The *checkpoint* is the row that says up to which
//! position in the changelog the index is complete. The *projector* is the task that advances it.

use bytes::Bytes;
use tokio::time::Instant;

use super::{Projector, StopReason};
use crate::repair;
use crate::tuning::WRITE_TIMEOUT;
use kvorum_changelog::{Cursor, CursorState};
use kvorum_client::SubscribeOptions;
use kvorum_index_core::{IndexCheckpoint, checkpoint_key, definition_key};
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_types::{ReadAt, Record, Result, Timestamp, TxnWrite};

/// The checkpoint at which a projector continues.
pub(super) struct CurrentCheckpoint {
    /// The checkpoint in the index.
    pub stored: IndexCheckpoint,
    /// The commit timestamp of `stored`.
    pub commit_ts: Timestamp,
    /// Like `stored`, but also includes the later batches that had nothing to write.
    pub checkpoint: IndexCheckpoint,
    /// When this node wrote or read `stored`.
    pub known_since: Instant,
    /// Whether this node wrote `stored`. If so, `commit_ts` was assigned shortly before `known_since`.
    pub is_own: bool,
}

impl CurrentCheckpoint {
    /// Returns a checkpoint that this node has just committed.
    pub fn written(checkpoint: IndexCheckpoint, commit_ts: Timestamp) -> Self {
        Self {
            stored: checkpoint.clone(),
            commit_ts,
            checkpoint,
            known_since: Instant::now(),
            is_own: true,
        }
    }

    fn read(record: &Record) -> Result<Self> {
        let checkpoint = IndexCheckpoint::decode(&record.value)?;
        Ok(Self {
            is_own: false,
            ..Self::written(checkpoint, record.commit_ts)
        })
    }
}

impl Projector {
    pub(super) fn checkpoint_key(&self) -> Bytes {
        checkpoint_key(self.definition.version_id())
    }

    pub(super) async fn load_checkpoint(&mut self) -> Result<CurrentCheckpoint, StopReason> {
        let key = self.checkpoint_key();
        let deadline = Instant::now() + WRITE_TIMEOUT;
        let (_, found) = self.store.get(key, ReadAt::Latest, deadline).await?;
        match found {
            Some(record) => Ok(CurrentCheckpoint::read(&record)?),
            None => self.create_checkpoint().await,
        }
    }

    /// Writes the first checkpoint.
    ///
    /// If the version was deleted, its checkpoint is missing too, and must not be written again. So this
    /// method first takes the transaction's start timestamp, and then checks that the catalogue still has the
    /// version. If the version is deleted after the start timestamp, the commit fails, because the deletion
    /// writes a tombstone for the checkpoint.
    async fn create_checkpoint(&mut self) -> Result<CurrentCheckpoint, StopReason> {
        let put_marker = repair::marker(&self.store, self.definition.version_id()).await;

        // Keep the old versions of rows that the initial scan is going to read.
        self.protection.begin().await?;
        let start = self.store.now().await?;
        let key = self.checkpoint_key();
        let deadline = Instant::now() + WRITE_TIMEOUT;

        let at_start = ReadAt::Snapshot(start);
        let (_, existing) = self.store.get(key.clone(), at_start, deadline).await?;
        if existing.is_some() {
            return Err(StopReason::CheckpointChanged);
        }
        if !self.is_in_catalogue().await? {
            return Err(StopReason::Dropped);
        }

        let checkpoint = IndexCheckpoint {
            cursor: self.scan_cursor(start)?,
            ..IndexCheckpoint::default()
        };
        let put_checkpoint = TxnWrite::put(key.clone(), checkpoint.encode());
        let put_definition = TxnWrite::put(
            definition_key(self.definition.version_id()),
            self.definition.encode().into(),
        );
        let mut writes = vec![put_checkpoint, put_definition];
        writes.extend(put_marker);
        let commit_ts = self
            .store
            .commit(start, vec![key], writes, deadline)
            .await?;
        Ok(CurrentCheckpoint::written(checkpoint, commit_ts))
    }

    /// Returns whether this version is active, or is being built.
    async fn is_in_catalogue(&self) -> Result<bool> {
        let find = What::Find(self.definition.name().to_owned());
        let Some(index) = self.ask_catalogue(find).await?.pop() else {
            return Ok(false);
        };
        let mut versions = index.active.iter().chain(&index.building);
        Ok(versions.any(|version| (index.id, version.number) == self.definition.version_id()))
    }

    /// Returns the cursor at the beginning of a scan of the indexed rows.
    fn scan_cursor(&self, at: Timestamp) -> Result<Bytes> {
        let cluster = self.client.connection().cluster()?;
        let ranges = SubscribeOptions::prefix(&self.definition.spec().prefix).key_ranges()?;
        let scan = CursorState::Scanning {
            at,
            next: Bytes::new(),
        };
        Ok(Cursor::new(cluster, &ranges, scan).encode())
    }
}
