//! The requests with which `kvorum backup` reads and restores rows. All keys are internal keys.

use bytes::Bytes;

use crate::Connection;
use crate::request::{SendMode, expect_reply};
use crate::router::Destination;
use kvorum_protocol::v1::backup_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{ClusterVersion, KeyRange, RangeAccess, RequestId, Result, Timestamp, limits};

impl Connection {
    /// Reads the first page of a range. With [`Timestamp::ZERO`], reads the latest values.
    pub async fn read_for_backup(
        &self,
        range: &KeyRange,
        at: Timestamp,
    ) -> Result<v1::BackupReply> {
        self.read_bytes_for_backup(range, at, limits::MAX_PAGE_BYTES)
            .await
    }

    /// Like [`read_for_backup`](Self::read_for_backup), but the page ends with the row that reaches `max_bytes`.
    pub async fn read_bytes_for_backup(
        &self,
        range: &KeyRange,
        at: Timestamp,
        max_bytes: usize,
    ) -> Result<v1::BackupReply> {
        let end = range.end.clone().unwrap_or_default();
        let max_bytes = max_bytes.min(limits::MAX_PAGE_BYTES) as u32;
        let read = v1::BackupRead {
            start: range.start.clone(),
            end,
            at_ts: at.0,
            max_bytes,
        };
        let mode = SendMode::ReplicaRead(self.routing());
        let destination = Destination::Internal(&range.start);
        expect_reply!(
            self.backup_request(mode, destination, What::Read(read))
                .await?,
            Reply::Backup
        )
    }

    /// Reads the first changes of a range of system records after `after`, up to `up_to`. The reply has the timestamp
    /// through which it is complete.
    pub async fn changes_for_backup(
        &self,
        range: &KeyRange,
        after: Timestamp,
        up_to: Timestamp,
    ) -> Result<v1::BackupReply> {
        let changes = What::Changes(v1::BackupChanges {
            range: Some(convert::range_to_proto(range.clone())),
            after_ts: after.0,
            up_to_ts: up_to.0,
        });
        let reply = self.backup_request(SendMode::LeaderRead, Destination::System, changes);
        expect_reply!(reply.await?, Reply::Backup)
    }

    /// Divides the keys that a range has in its first shard into parts of similar size.
    pub async fn divide_for_backup(&self, range: &KeyRange) -> Result<Vec<v1::BackupPart>> {
        let divide = What::Divide(convert::range_to_proto(range.clone()));
        let reply = self
            .backup_request(
                SendMode::LeaderRead,
                Destination::Internal(&range.start),
                divide,
            )
            .await?;
        Ok(expect_reply!(reply, Reply::Backup)?.parts)
    }

    /// Returns the current cluster version. All nodes support its formats, and it never decreases.
    pub async fn cluster_version(&self) -> Result<ClusterVersion> {
        match self.latest_value(keyspace::CLUSTER_VERSION.into()).await? {
            Some(value) => codec::decode(&value, "the cluster version"),
            // The nodes of the first version have no record of it.
            None => Ok(ClusterVersion::FIRST),
        }
    }

    async fn latest_value(&self, key: Bytes) -> Result<Option<Bytes>> {
        let range = KeyRange::single(key);
        let mut page = self.read_for_backup(&range, Timestamp::ZERO).await?;
        Ok(page.rows.pop().and_then(|row| row.value))
    }

    /// Writes rows atomically. They must be sorted by key, and their keys must be unique. Fails with `Conflict`
    /// if the restore's own record, whose key is `guard`, has changed since `start_ts`.
    pub async fn write_for_restore(
        &self,
        rows: &[v1::BackupRow],
        start_ts: Timestamp,
        guard: Option<&Bytes>,
    ) -> Result<()> {
        let Some(first) = rows.first() else {
            return Ok(());
        };
        let write = What::Write(v1::RestoreWrite {
            rows: rows.to_vec(),
            guard: guard.cloned(),
        });
        let mode = SendMode::Commit(RequestId {
            seen_ts: start_ts,
            unique: kvorum_platform::random(),
        });
        let reply = self
            .backup_request(mode, Destination::Internal(&first.key), write)
            .await?;
        expect_reply!(reply, Reply::Commit).map(drop)
    }

    /// Sets the access of clients to a range in all its shards. `record` is the key of the restore's record, and `epoch`
    /// the commit timestamp with which the caller has last written it. Unless the range goes online, waits until the
    /// transactions that had locked keys in it have ended.
    ///
    /// Fails with `TooOld` if a shard has applied a request with a later epoch, or may have forgotten one.
    pub async fn set_range_access(
        &self,
        record: &Bytes,
        mut range: KeyRange,
        access: RangeAccess,
        epoch: Timestamp,
    ) -> Result<()> {
        while !range.is_empty() {
            let request = What::SetAccess(v1::RestoreAccess {
                record: record.clone(),
                range: Some(convert::range_to_proto(range.clone())),
                may_read: access != RangeAccess::Offline,
                may_write: access == RangeAccess::Online,
                epoch_ts: epoch.0,
            });
            let destination = Destination::Internal(&range.start);
            let reply = self.backup_request(SendMode::Idempotent, destination, request);
            match expect_reply!(reply.await?, Reply::Backup)?.next {
                Some(next) => range.start = next,
                None => break,
            }
        }
        Ok(())
    }

    /// Stores a new *mark* in the cluster, and returns it. A mark is a random number. If the cluster still has it later,
    /// the cluster has not been reset to an earlier state.
    ///
    /// `after` is the mark of an earlier backup that the caller wants to continue. Fails with `TooOld` if it is missing.
    pub async fn mark_backup(&self, after: Option<u64>) -> Result<u64> {
        let mark = v1::BackupMark {
            id: kvorum_platform::random(),
            after,
        };
        let reply = self
            .backup_request(SendMode::Idempotent, Destination::System, What::Mark(mark))
            .await?;
        expect_reply!(reply, Reply::Backup).map(|_| mark.id)
    }

    /// Reports that the backup with this timestamp is complete, so that the nodes can show its age.
    pub async fn record_backup(&self, ts: Timestamp) -> Result<()> {
        let reply = self.backup_request(
            SendMode::Idempotent,
            Destination::System,
            What::CompletedTs(ts.0),
        );
        expect_reply!(reply.await?, Reply::Backup).map(drop)
    }

    /// Makes sure that all new timestamps of the cluster are above `ts`.
    pub async fn advance_time_past(&self, ts: Timestamp) -> Result<()> {
        let reply = self.backup_request(
            SendMode::Idempotent,
            Destination::System,
            What::AdvancePastTs(ts.0),
        );
        expect_reply!(reply.await?, Reply::Backup).map(drop)
    }

    /// Makes all earlier snapshots and changes of user keys unreadable.
    pub async fn discard_history(&self) -> Result<()> {
        self.discard_history_through(self.timestamp().await?).await
    }

    /// Like [`discard_history`](Self::discard_history), but skips the shards whose history starts after `ts`.
    pub async fn discard_history_through(&self, ts: Timestamp) -> Result<()> {
        // `ts` is sent in the request id. A shard that discards its history restarts it at the current time, which is
        // after `ts`. So a retry skips that shard, and doesn't discard the history that it has gained since.
        let mode = SendMode::IdempotentAs(RequestId {
            seen_ts: ts,
            unique: kvorum_platform::random(),
        });
        // Visit one shard after another, up to the end of the user keys.
        let mut next = Some(Bytes::from_static(&[keyspace::USER]));
        while let Some(key) = next
            && key.first() == Some(&keyspace::USER)
        {
            let discard = What::DiscardHistoryAt(key.clone());
            let reply = self
                .backup_request(mode, Destination::Internal(&key), discard)
                .await?;
            next = expect_reply!(reply, Reply::Backup)?.next;
        }
        // A transaction may start at the newest timestamp that this client has seen, and that one may now be unreadable.
        // Requesting a timestamp makes the client see a newer one.
        self.timestamp().await.map(drop)
    }

    pub(super) async fn backup_request(
        &self,
        mode: SendMode<'_>,
        to: Destination<'_>,
        what: What,
    ) -> Result<Reply> {
        self.send(
            mode,
            to,
            &Request::Backup(v1::BackupRequest {
                header: None,
                what: Some(what),
            }),
        )
        .await
    }

    /// Returns the record of the unfinished restore, or `None` if no restore is unfinished.
    pub async fn restore_progress(&self) -> Result<Option<Bytes>> {
        self.latest_value(keyspace::RESTORE_PROGRESS.into()).await
    }
}
