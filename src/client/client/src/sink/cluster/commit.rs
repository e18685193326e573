//! The commits of a sink in its target cluster.
//!
//! The check for foreign rows reads a snapshot. So each commit that changes rows has an overwrite guard (rule R20), which
//! makes it fail if someone else has since written a value that it would replace or delete. The commit doesn't read these
//! rows, because it would then conflict with their expiries, too.

use bytes::Bytes;
use tokio::time::Instant;

use super::record::SinkRecord;
use super::txn::{Events, TargetTxn, does_not_fit, of_target};
use crate::sink::batch::SinkBatch;
use crate::sink::event::SinkEvent;
use crate::tuning::COMMIT_RANGE_TIMEOUT;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{
    ClusterVersion, Error, ErrorKind, Expect, Expiry, KeyRange, RequestId, Result, Timestamp,
};

impl TargetTxn {
    /// Commits events and the batch's checkpoint, unless the sink's record has changed, or one of the keys has a newer
    /// value. If there are events or ranges, [`check_no_foreign_rows`](Self::check_no_foreign_rows) must have succeeded.
    pub async fn commit(
        &self,
        events: &Events,
        deleted: &[KeyRange],
        batch: &SinkBatch<'_>,
        has_leases: bool,
    ) -> Result<()> {
        let mut record = SinkRecord {
            authorship: self.authorship(),
            has_leases,
            checkpoint: batch.checkpoint(),
        };
        let mut commit = self.empty_commit();
        if !events.is_empty() || !deleted.is_empty() {
            record.authorship.checked = self.ts;
            record.authorship.written = Timestamp::ZERO;
            commit.conditions.push(self.overwrite_guard());
        }
        let ranges = deleted.iter().cloned();
        commit.delete_ranges = ranges.map(convert::range_to_proto).collect();
        for (key, SinkEvent { change, .. }) in events {
            commit
                .writes
                .push(write(key, change.value.clone(), change.expiry));
        }
        commit.writes.push(self.record_write(&record, batch));
        match validate::commit(&commit) {
            Ok(()) => return self.send(commit).await.map(drop),
            // The driver can halve a batch of several source transactions.
            Err(error) if batch.deliveries.len() != 1 => return Err(error),
            Err(_) => {}
        }

        // The source transaction leaves no room for the record, which follows in a second commit. After a crash between the
        // two, the same values are written again.
        let first = self.without_record(commit);
        validate::commit(&first).map_err(|error| does_not_fit(batch, &error.message))?;
        record.authorship.written = self.send(first).await?;
        self.store(&record, batch).await
    }

    /// Returns a commit without its last write. It still fails if the record has changed, but lists that key as a read
    /// range, because ranges don't count towards the limit for keys.
    fn without_record(&self, mut commit: v1::CommitRequest) -> v1::CommitRequest {
        commit.writes.pop();
        commit.read_keys.clear();
        let record = KeyRange::single(self.key.clone());
        commit.read_ranges.push(convert::range_to_proto(record));
        commit
    }

    /// Replaces the sink's record, unless it has changed.
    pub async fn store(&self, record: &SinkRecord, batch: &SinkBatch<'_>) -> Result<()> {
        let mut commit = self.empty_commit();
        commit.writes.push(self.record_write(record, batch));
        self.send(commit).await.map(drop)
    }

    /// Deletes keys, unless the sink's record has changed, or one of them has a newer value.
    pub async fn delete(&self, keys: Vec<Bytes>) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let mut commit = self.empty_commit();
        commit.conditions.push(self.overwrite_guard());
        for key in keys {
            commit.writes.push(write(&key, None, Expiry::Never));
        }
        self.send(commit).await.map(drop)
    }

    fn record_write(&self, record: &SinkRecord, batch: &SinkBatch<'_>) -> v1::Write {
        let value = record.encode(&batch.sink().ranges);
        write(&self.key, Some(value), Expiry::Never)
    }

    /// Returns a commit without writes. It lists the record's key as read, so it fails if another run of the sink has
    /// written that key since `self.ts`.
    fn empty_commit(&self) -> v1::CommitRequest {
        v1::CommitRequest {
            start_ts: self.ts.0,
            read_keys: vec![self.key.clone()],
            ..Default::default()
        }
    }

    fn overwrite_guard(&self) -> v1::Condition {
        v1::Condition {
            key: Bytes::new(),
            expect: Some(convert::expect_to_proto(Expect::NotWrittenAfter(self.ts))),
        }
    }

    async fn send(&self, commit: v1::CommitRequest) -> Result<Timestamp> {
        let connection = &self.client.connection;
        let id = RequestId {
            seen_ts: self.ts,
            unique: kvorum_platform::random(),
        };
        let mut until = connection.deadline.until()?;
        if !commit.delete_ranges.is_empty() || !commit.read_ranges.is_empty() {
            until = until.max(Instant::now() + COMMIT_RANGE_TIMEOUT);
        }
        connection
            .shared
            .commit(commit, id, until)
            .await
            .map_err(|error| of_target(explain_old_release(error)))
    }
}

/// Replaces the error with which the releases up to version 4 reject an overwrite guard. The sink may not be allowed to
/// read the target's version.
fn explain_old_release(error: Error) -> Error {
    const REJECTION: &str = "only written keys can have a condition";
    if error.kind != ErrorKind::Invalid || !error.message.contains(REJECTION) {
        return error;
    }
    Error::unavailable(format!(
        "a sink needs cluster version {} in its target, but a node runs an older release. Nothing was written: \
         upgrade all nodes of the target",
        ClusterVersion::OVERWRITE_GUARDS
    ))
}

fn write(key: &Bytes, value: Option<Bytes>, expiry: Expiry) -> v1::Write {
    let write = match value {
        Some(value) => v1::write::Write::Put(v1::PutStep {
            key: key.clone(),
            value,
            expiry: convert::expiry_to_proto(expiry),
        }),
        None => v1::write::Write::Delete(key.clone()),
    };
    v1::Write { write: Some(write) }
}
