//! The requests with which `kvorum backup` reads and restores rows. All keys are internal keys.

use bytes::Bytes;

use crate::Connection;
use crate::request::{RequestSpec, SendMode, expect_reply};
use crate::retry::Attempts;
use crate::router::{Destination, RequestTarget};
use kvorum_rpc::v1;
use kvorum_rpc::v1::backup_request::What;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, RequestId, Result, Timestamp, key_after};

impl Connection {
    /// Reads the first page of a range. With [`Timestamp::ZERO`], reads the latest values.
    pub async fn read_for_backup(&self, range: &KeyRange, at: Timestamp) -> Result<v1::BackupReply> {
        let end = range.end.clone().unwrap_or_default();
        let read = v1::BackupRead { start: range.start.clone(), end, at_ts: at.0 };
        let build = |header, _: &RequestTarget| {
            Ok(Request::Backup(v1::BackupRequest { header, what: Some(What::Read(read.clone())) }))
        };
        let (mode, destination) =
            (SendMode::ReplicaRead(self.routing()), Destination::Internal(&range.start));
        expect_reply!(self.send(mode, destination, &build).await?, Reply::Backup)
    }

    /// Writes rows atomically. They must be sorted by key, and their keys must be unique. Fails with `Conflict`
    /// if the record at `guard` has changed since `start_ts`.
    pub async fn write_for_restore(
        &self,
        rows: &[v1::BackupRow],
        start_ts: Timestamp,
        guard: Option<&Bytes>,
    ) -> Result<()> {
        let Some(first) = rows.first() else { return Ok(()) };
        let build = |header, _: &RequestTarget| {
            let what = Some(What::Write(v1::RestoreWrite { rows: rows.to_vec(), guard: guard.cloned() }));
            Ok(Request::Backup(v1::BackupRequest { header, what }))
        };
        let id = RequestId { seen_ts: start_ts, unique: rand::random() };
        let reply = self.send(SendMode::Commit(id), Destination::Internal(&first.key), &build).await?;
        expect_reply!(reply, Reply::Commit).map(drop)
    }

    /// Makes sure that all new timestamps of the cluster are above `ts`.
    pub async fn advance_time_past(&self, ts: Timestamp) -> Result<()> {
        self.send_restore_step(Destination::System, What::AdvancePastTs(ts.0), None).await.map(drop)
    }

    /// Makes all earlier snapshots and changes of user keys unreadable.
    pub async fn discard_history(&self) -> Result<()> {
        self.discard_history_through(self.timestamp().await?).await
    }

    /// Like [`discard_history`](Self::discard_history), but skips the shards whose history starts after `ts`.
    pub async fn discard_history_through(&self, ts: Timestamp) -> Result<()> {
        let id = Some(RequestId { seen_ts: ts, unique: rand::random() });
        let mut next = Some(Bytes::from_static(&[keyspace::USER]));
        while let Some(key) = next.filter(|key| key.first() == Some(&keyspace::USER)) {
            next = self
                .send_restore_step(Destination::Internal(&key), What::DiscardHistoryAt(key.clone()), id)
                .await?
                .next;
        }
        // A transaction may start at the newest timestamp that this client has seen.
        self.timestamp().await.map(drop)
    }

    async fn send_restore_step(
        &self,
        destination: Destination<'_>,
        what: What,
        id: Option<RequestId>,
    ) -> Result<v1::BackupReply> {
        let build = |header, _: &RequestTarget| {
            Ok(Request::Backup(v1::BackupRequest { header, what: Some(what.clone()) }))
        };
        let spec = RequestSpec { destination, build: &build, fresh: false, read: None };
        let reply =
            self.shared.run_attempts(Attempts::idempotent(), spec, id, self.deadline.until()?).await?;
        expect_reply!(reply, Reply::Backup)
    }

    /// Returns the record of the unfinished restore, or `None` if no restore is unfinished.
    pub async fn restore_progress(&self) -> Result<Option<Bytes>> {
        let range = KeyRange::new(keyspace::RESTORE_PROGRESS, Some(key_after(keyspace::RESTORE_PROGRESS)));
        Ok(self.read_for_backup(&range, Timestamp::ZERO).await?.rows.pop().and_then(|row| row.value))
    }
}
