//! The commits of a sink in its target cluster.
//!
//! The check for foreign rows reads a snapshot. So each commit has a *guard*, which makes it fail if someone else has
//! since written a key that it changes:
//!
//! | The commit | Its guard |
//! | --- | --- |
//! | writes keys | It also reads them. |
//! | writes too many keys to read them too | Each has a condition on its commit timestamp. Conditions don't count as keys. |
//! | deletes ranges | It also reads them. |
//! | has no room for these guards | It reads all of the sink's ranges in which it changes keys. |

use std::collections::HashMap;

use bytes::Bytes;
use tokio::time::Instant;

use super::record::SinkRecord;
use super::txn::{Events, TargetTxn, does_not_fit, of_target, read_each};
use crate::sink::batch::SinkBatch;
use crate::sink::event::SinkEvent;
use crate::tuning::COMMIT_RANGE_TIMEOUT;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{Expiry, KeyRange, RequestId, Result, Timestamp, limits};

impl TargetTxn {
    /// Commits events and the batch's checkpoint, unless the sink's record or one of the changed keys has changed. If there
    /// are events or ranges, [`check_no_foreign_rows`](Self::check_no_foreign_rows) must have succeeded.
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
        if !events.is_empty() || !deleted.is_empty() {
            record.authorship.checked = self.ts;
            record.authorship.written = Timestamp::ZERO;
        }

        let mut commit = self.guarded_commit();
        commit.delete_ranges = to_proto(deleted);
        commit.read_ranges = if 2 * deleted.len() < limits::MAX_TXN_RANGES {
            to_proto(deleted)
        } else {
            self.ranges_with(&Events::new(), deleted)
        };

        // The target deletes the copies of most expired keys by itself, which would conflict with a guard.
        let expired = events.iter().filter(|(_, event)| event.change.is_expiry());
        let expired: Vec<Bytes> = expired.map(|(key, _)| key.clone()).collect();
        let remaining = self.commit_times(&expired).await?;
        for (key, SinkEvent { change, .. }) in events {
            if !change.is_expiry() || remaining.contains_key(key) {
                commit.read_keys.push(key.clone());
                commit
                    .writes
                    .push(write(key, change.value.clone(), change.expiry));
            }
        }
        commit.writes.push(self.record_write(&record, batch));
        match validate::commit(&commit) {
            Ok(()) => return self.send(commit).await.map(drop),
            // The driver can halve a batch of several source transactions.
            Err(error) if batch.deliveries.len() != 1 => return Err(error),
            Err(_) => {}
        }

        // Only the sink's record remains a read key.
        let keys = commit.read_keys.split_off(1);
        let with_conditions = v1::CommitRequest {
            conditions: self.conditions(keys).await?,
            ..commit.clone()
        };
        commit.read_ranges = self.ranges_with(events, deleted);
        if validate::commit(&self.without_record(&with_conditions)).is_ok() {
            commit = with_conditions;
        }
        self.commit_large(commit, record, batch).await
    }

    /// Commits a large source transaction. The last write of `commit` is `record`.
    ///
    /// If there is no room for the record, it follows in a second commit. After a crash between the two, the same values are
    /// written again.
    async fn commit_large(
        &self,
        commit: v1::CommitRequest,
        mut record: SinkRecord,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        if validate::commit(&commit).is_ok() {
            return self.send(commit).await.map(drop);
        }
        let first = self.without_record(&commit);
        validate::commit(&first).map_err(|error| does_not_fit(batch, &error.message))?;
        record.authorship.written = self.send(first).await?;
        self.store(&record, batch).await
    }

    /// Returns a commit without its last write. It still fails if the record has changed, but lists that key as a read
    /// range, because ranges don't count towards the limit for keys.
    fn without_record(&self, commit: &v1::CommitRequest) -> v1::CommitRequest {
        let mut commit = commit.clone();
        commit.writes.pop();
        commit.read_keys.clear();
        let record = KeyRange::single(self.key.clone());
        commit.read_ranges.push(convert::range_to_proto(record));
        commit
    }

    /// Returns those of the sink's ranges that contain one of these changes.
    fn ranges_with(&self, events: &Events, deleted: &[KeyRange]) -> Vec<v1::KeyRange> {
        let is_changed = |range: &&KeyRange| {
            let first = events.range(range.start.clone()..).next();
            first.is_some_and(|(key, _)| range.contains(key))
                || !range.overlapping(deleted).is_empty()
        };
        to_proto(self.ranges.iter().filter(is_changed))
    }

    /// Returns the commit timestamps of those keys that exist.
    async fn commit_times(&self, keys: &[Bytes]) -> Result<HashMap<Bytes, Timestamp>> {
        let mut times = HashMap::new();
        let read = read_each(&self.client, keys, self.ts, |key, record| {
            times.extend(record.map(|record| (key.clone(), record.commit_ts)));
        });
        read.await.map_err(of_target)?;
        Ok(times)
    }

    /// Returns conditions that hold while the keys are unchanged.
    async fn conditions(&self, keys: Vec<Bytes>) -> Result<Vec<v1::Condition>> {
        let times = self.commit_times(&keys).await?;
        let unchanged = |key: Bytes| {
            let expect = match times.get(&key) {
                Some(ts) => v1::expect::Expect::CommitTs(ts.0),
                None => v1::expect::Expect::Absent(true),
            };
            v1::Condition {
                key,
                expect: Some(v1::Expect {
                    expect: Some(expect),
                }),
            }
        };
        Ok(keys.into_iter().map(unchanged).collect())
    }

    /// Replaces the sink's record, unless it has changed.
    pub async fn store(&self, record: &SinkRecord, batch: &SinkBatch<'_>) -> Result<()> {
        let mut commit = self.guarded_commit();
        commit.writes.push(self.record_write(record, batch));
        self.send(commit).await.map(drop)
    }

    /// Deletes keys, unless one of them or the sink's record has changed.
    pub async fn delete(&self, keys: Vec<Bytes>) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let mut commit = self.guarded_commit();
        for key in keys {
            commit.writes.push(write(&key, None, Expiry::Never));
            commit.read_keys.push(key);
        }
        self.send(commit).await.map(drop)
    }

    fn record_write(&self, record: &SinkRecord, batch: &SinkBatch<'_>) -> v1::Write {
        let value = record.encode(&batch.sink().ranges);
        write(&self.key, Some(value), Expiry::Never)
    }

    /// Returns a commit without writes. It lists the record's key as read, so it fails if another run of the sink has
    /// written that key since `self.ts`.
    fn guarded_commit(&self) -> v1::CommitRequest {
        v1::CommitRequest {
            start_ts: self.ts.0,
            read_keys: vec![self.key.clone()],
            ..Default::default()
        }
    }

    async fn send(&self, commit: v1::CommitRequest) -> Result<Timestamp> {
        let connection = &self.client.connection;
        let id = RequestId {
            seen_ts: self.ts,
            unique: kvorum_platform::random(),
        };
        let mut until = connection.deadline.until()?;
        if !commit.read_ranges.is_empty() {
            until = until.max(Instant::now() + COMMIT_RANGE_TIMEOUT);
        }
        connection
            .shared
            .commit(commit, id, until)
            .await
            .map_err(of_target)
    }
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

fn to_proto<'r>(ranges: impl IntoIterator<Item = &'r KeyRange>) -> Vec<v1::KeyRange> {
    ranges
        .into_iter()
        .cloned()
        .map(convert::range_to_proto)
        .collect()
}
