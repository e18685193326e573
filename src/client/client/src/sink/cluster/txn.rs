//! A transaction of a sink in its target cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use super::deleted_ranges::DeletedRanges;
use super::record::{Authorship, SinkRecord};
use crate::sink::batch::{SinkBatch, oversized};
use crate::sink::event::SinkEvent;
use crate::sink::foreign_rows::ForeignRows;
use crate::sink::info::SinkInfo;
use crate::{Client, Row, Scan, ScanOptions};
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{Error, ErrorKind, Expiry, KeyRange, RequestId, Result, Timestamp, limits};

/// The number of shards whose changelogs are read at a time.
const CONCURRENT_SHARDS: usize = 16;

/// The last event of each key.
pub(super) type Events = BTreeMap<Bytes, SinkEvent>;

/// A transaction of the target that has read the sink's record. Unlike [`crate::Txn`], it can delete ranges.
pub(super) struct TargetTxn {
    client: Client,
    pub ts: Timestamp,
    /// The key of the sink's record.
    key: Bytes,
    /// The sink's ranges without that key.
    pub ranges: Vec<KeyRange>,
    pub record: Option<SinkRecord>,
}

impl TargetTxn {
    /// The size of the rows in a transaction whose size the sink can choose.
    pub const STEP_BYTES: usize = 1024 * 1024;

    /// Reads the sink's record at a new timestamp.
    pub async fn begin(client: Client, sink: &SinkInfo) -> Result<Self> {
        let key = Bytes::from(format!("kvorum-sink/{}", sink.name));
        let ts = client.timestamp().await.map_err(of_target)?;
        let stored = client.get_at(&key, ts).await.map_err(of_target)?;
        let record_key = [KeyRange::single(key.clone())];
        let ranges = sink.ranges.iter();
        Ok(Self {
            client,
            ts,
            key,
            ranges: ranges
                .flat_map(|range| range.without(range.overlapping(&record_key)))
                .collect(),
            record: stored.map(|stored| SinkRecord::decode(&stored, &sink.ranges)),
        })
    }

    pub fn checkpoint(&self) -> Option<&[u8]> {
        self.record.as_ref().map(|record| &record.checkpoint[..])
    }

    pub fn authorship(&self) -> Authorship {
        let stored = self.record.as_ref().map(|record| record.authorship);
        stored.unwrap_or_default()
    }

    pub fn scan(&self, options: ScanOptions) -> Scan {
        self.client.scan(options.at(self.ts))
    }

    pub async fn count_rows(&self) -> Result<u64> {
        let mut count = 0;
        for range in &self.ranges {
            let options = ScanOptions::within(range.clone());
            count += self.client.count(options).await.map_err(of_target)?;
        }
        Ok(count)
    }

    /// Returns false if the target's changelog proves that nobody else has written rows since the last check.
    async fn may_have_new_foreign_rows(&self) -> Result<bool> {
        let Authorship {
            checked, written, ..
        } = self.authorship();
        if checked == Timestamp::ZERO {
            return Ok(true);
        }

        // Read the changes before and after the sink's own commit.
        let periods = [(checked, written.prev()), (written.max(checked), self.ts)];
        let router = self.client.connection.shared.map.router();
        let mut reads = Vec::new();
        for range in self
            .ranges
            .iter()
            .flat_map(|all| router.split_by_shard(all))
        {
            for (after, up_to) in periods {
                reads.push(self.client.has_puts(range.clone(), after, up_to));
            }
        }
        let results = futures::stream::iter(reads).buffer_unordered(CONCURRENT_SHARDS);
        match results.try_any(std::future::ready).await {
            Err(error) if error.kind == ErrorKind::TooOld => Ok(true),
            result => result.map_err(of_target),
        }
    }

    /// Fails if others have written rows in the sink's ranges. A row that equals its event is harmless: an earlier
    /// attempt may have written it.
    pub async fn check_no_foreign_rows(&self, events: &Events) -> Result<()> {
        const KEPT_KEYS: usize = 10;
        if !self.may_have_new_foreign_rows().await? {
            return Ok(());
        }
        let authorship = self.authorship();
        let mut count = 0;
        let mut keys = Vec::new();
        for range in &self.ranges {
            let mut rows = self.scan(ScanOptions::within(range.clone()));
            while let Some(Row { key, record }) =
                rows.next().await.transpose().map_err(of_target)?
            {
                let new_value = events
                    .get(&key)
                    .and_then(|event| event.change.value.as_ref());
                if authorship.may_change(record.commit_ts) || new_value == Some(&record.value) {
                    continue;
                }
                count += 1;
                if keys.len() < KEPT_KEYS {
                    keys.push(key);
                }
            }
        }
        ForeignRows::refuse(count, &keys)
    }

    /// Passes the rows that the sink may not have written to `foreign`.
    pub async fn find_foreign_rows(&self, foreign: &mut ForeignRows) -> Result<()> {
        let authorship = self.authorship();
        if authorship.assumed == Timestamp::ZERO && !self.may_have_new_foreign_rows().await? {
            return Ok(());
        }
        for range in &self.ranges {
            let mut rows = self.scan(ScanOptions::within(range.clone()));
            while let Some(Row { key, record }) =
                rows.next().await.transpose().map_err(of_target)?
            {
                if !authorship.has_written(record.commit_ts) {
                    foreign.row(&key, |value| record.value == value).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads the batch, and returns what to commit: the last event of each key, and the ranges to delete.
    ///
    /// There are ranges only for an *oversized* source transaction, which has too many changes to be delivered at once.
    /// It fits into a transaction of the target only if [`DeletedRanges`] can combine its deletions into ranges. The
    /// deletions that these ranges cover are omitted from the events.
    pub async fn collect(&self, batch: &mut SinkBatch<'_>) -> Result<(Events, Vec<KeyRange>)> {
        let is_oversized = batch.deliveries.first().and_then(oversized).is_some();
        let mut deleted = DeletedRanges::new(self.client.snapshot(self.ts), self.ranges.clone());
        let mut events = Events::new();
        while let Some(part) = batch.next_events().await? {
            for event in part {
                if event.change.key == self.key {
                    if event.change.value.is_some() {
                        let reason = "the target stores this sink's checkpoint under that key";
                        batch.refuse(&event, reason).await?;
                    }
                    continue;
                }
                if is_oversized {
                    // `covers` also records the change, to find the ranges.
                    let is_in_range = deleted.covers(&event.change).await.map_err(of_target)?;
                    // An expired key needs no room in the transaction, because its copy expires too.
                    if is_in_range || event.change.is_expiry() {
                        continue;
                    }
                }
                events.insert(event.change.key.clone(), event);
            }

            // Give up early to bound the memory. This limit is higher than the one in the message, which `commit`
            // enforces, because ranges may still replace some of these events.
            if is_oversized && events.len() > limits::MAX_INTERNAL_TXN_KEYS {
                return Err(does_not_fit(
                    batch,
                    &format!("it has more than {} separate keys", limits::MAX_TXN_KEYS),
                ));
            }
        }
        // A range can also cover deletions that were collected before it was recognized.
        let ranges = deleted.into_ranges();
        if !ranges.is_empty() {
            events.retain(|key, _| {
                KeyRange::single(key.clone())
                    .overlapping(&ranges)
                    .is_empty()
            });
        }
        Ok((events, ranges))
    }

    /// Commits events and the batch's checkpoint, unless the sink's record has changed. If there are events or ranges,
    /// [`check_no_foreign_rows`](Self::check_no_foreign_rows) must have succeeded.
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
        commit.delete_ranges = deleted
            .iter()
            .cloned()
            .map(convert::range_to_proto)
            .collect();
        for (key, SinkEvent { change, .. }) in events {
            commit
                .writes
                .push(write(key, change.value.clone(), change.expiry));
            // The commit must fail if someone else has written the key since the check. The target deletes expired keys
            // at the same time as the source, so reading these would cause frequent conflicts.
            if !change.is_expiry() {
                commit.read_keys.push(key.clone());
            }
        }
        commit.writes.push(self.record_write(&record, batch));
        match validate::commit(&commit) {
            Ok(()) => self.send(commit).await.map(drop),
            // The driver can halve a batch of several source transactions.
            Err(error) if batch.deliveries.len() != 1 => Err(error),
            Err(_) => self.commit_large(commit, record, batch).await,
        }
    }

    /// Commits a source transaction that leaves no room to read its keys. The last write of `commit` is `record`.
    ///
    /// If there is no room for the record either, it follows in a second commit. After a crash between the two, the same
    /// values are written again.
    async fn commit_large(
        &self,
        mut commit: v1::CommitRequest,
        mut record: SinkRecord,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        commit.read_keys = vec![self.key.clone()];
        if validate::commit(&commit).is_ok() {
            return self.send(commit).await.map(drop);
        }

        // The first commit must still fail if the record has changed. It lists that key as a read range instead of
        // a read key, because ranges don't count towards the limit for keys.
        commit.writes.pop();
        commit.read_keys.clear();
        commit.read_ranges = vec![convert::range_to_proto(KeyRange::single(self.key.clone()))];
        validate::commit(&commit).map_err(|error| does_not_fit(batch, &error.message))?;
        record.authorship.written = self.send(commit).await?;
        self.store(&record, batch).await
    }

    /// Replaces the sink's record, unless it has changed.
    pub async fn store(&self, record: &SinkRecord, batch: &SinkBatch<'_>) -> Result<()> {
        let mut commit = self.guarded_commit();
        commit.writes.push(self.record_write(record, batch));
        self.send(commit).await.map(drop)
    }

    /// Deletes rows, unless one of them or the sink's record has changed.
    pub async fn delete(&self, rows: &[Row]) -> Result<()> {
        let mut commit = self.guarded_commit();
        for Row { key, .. } in rows {
            commit.read_keys.push(key.clone());
            commit.writes.push(write(key, None, Expiry::Never));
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
            unique: rand::random(),
        };
        connection
            .shared
            .commit(commit, id, connection.deadline.until()?)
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

/// Returns the error for a source transaction that can't be copied atomically. For a sink, `TooOld` means that it must
/// stop, and that the target needs a rebuild.
fn does_not_fit(batch: &SinkBatch<'_>, reason: &str) -> Error {
    let message = format!(
        "the transaction at {} doesn't fit into a transaction of the target ({reason})",
        batch.ts()
    );
    Error::new(ErrorKind::TooOld, message)
}

/// Names the cluster that an error came from. `TooOld` becomes `Unavailable`: an outdated timestamp of the target only
/// requires another attempt, and not a rebuild.
pub(super) fn of_target(error: Error) -> Error {
    let kind = if error.kind == ErrorKind::TooOld {
        ErrorKind::Unavailable
    } else {
        error.kind
    };
    Error {
        kind,
        message: format!("the target cluster: {}", error.message),
        ..error
    }
}
