//! A transaction of a sink in its target cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use super::deleted_ranges::DeletedRanges;
use super::record::{Authorship, SinkRecord};
use crate::sink::batch::SinkBatch;
use crate::sink::event::SinkEvent;
use crate::sink::foreign_rows::ForeignRows;
use crate::sink::info::SinkInfo;
use crate::tuning::{KEYS_PER_STEP, SINK_CONCURRENT_SHARDS};
use crate::{Client, Row, Scan, ScanOptions};
use kvorum_types::{Error, ErrorKind, KeyRange, Record, Result, Timestamp, limits};

/// The last event of each key.
pub(super) type Events = BTreeMap<Bytes, SinkEvent>;

/// A transaction of the target that has read the sink's record. Unlike [`crate::Txn`], it can delete ranges.
pub(super) struct TargetTxn {
    pub client: Client,
    pub ts: Timestamp,
    /// The key of the sink's record.
    pub key: Bytes,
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
        let results = futures::stream::iter(reads).buffer_unordered(SINK_CONCURRENT_SHARDS);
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
        let is_oversized = batch.omitted_ts().is_some();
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
}

/// Reads keys at a timestamp, and passes each one to `visit` with its record. Only a few values are in memory at a time.
pub(super) async fn read_each(
    client: &Client,
    mut keys: &[Bytes],
    at: Timestamp,
    mut visit: impl FnMut(&Bytes, Option<Record>),
) -> Result<()> {
    while !keys.is_empty() {
        let step = &keys[..keys.len().min(KEYS_PER_STEP)];
        let connection = &client.connection;
        let records = connection
            .get_first_at(step, at, TargetTxn::STEP_BYTES)
            .await?;
        keys = &keys[records.len()..];
        for (key, record) in step.iter().zip(records) {
            visit(key, record);
        }
    }
    Ok(())
}

/// Returns the error for a source transaction that can't be copied atomically. For a sink, `TooOld` means that it must
/// stop, and that the target needs a rebuild.
pub(super) fn does_not_fit(batch: &SinkBatch<'_>, reason: &str) -> Error {
    let message = format!(
        "the transaction at {} doesn't fit into a transaction of the target ({reason})",
        batch.ts()
    );
    Error::new(ErrorKind::TooOld, message)
}

/// Names the cluster that an error came from. `TooOld` becomes `Unavailable`: an outdated timestamp of the target only
/// requires another attempt, and not a rebuild. The error is logged, so values are removed from it.
pub(super) fn of_target(error: Error) -> Error {
    let error = error.without_values();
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
