//! Another kvorum cluster as a target. A batch is one transaction, which also replaces the checkpoint.

use std::collections::BTreeMap;

use async_trait::async_trait;
use bytes::Bytes;

use super::batch::{SinkBatch, oversized};
use super::deleted_ranges::DeletedRanges;
use super::event::SinkEvent;
use super::info::SinkInfo;
use super::target::{Target, TargetOptions, TargetState};
use super::verify::Comparison;
use crate::{Client, ClientBuilder, ScanOptions};
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{Error, ErrorKind, Expiry, KeyRange, RequestId, Result, Timestamp, limits};

/// A [`Target`] that copies keys, values and expiry times to another cluster, exactly once. Its readers see only whole transactions.
///
/// The checkpoint is the key `kvorum-sink/NAME` of that cluster. Timestamps, version numbers and leases are not copied.
pub struct ClusterTarget {
    builder: ClientBuilder,
    client: Option<Client>,
    has_warned_about_leases: bool,
}

impl ClusterTarget {
    /// Returns a target that connects with `builder` when it is first used.
    pub fn new(builder: ClientBuilder) -> Self {
        Self {
            builder,
            client: None,
            has_warned_about_leases: false,
        }
    }

    /// Logs a warning for the first key that is copied without its lease.
    fn warn_about_leases(&mut self, sink: &SinkInfo, events: &BTreeMap<Bytes, SinkEvent>) {
        if self.has_warned_about_leases {
            return;
        }
        let mut changes = events.values().map(|event| &event.change);
        let Some(leased) = changes.find(|change| change.value.is_some() && change.lease != 0)
        else {
            return;
        };
        self.has_warned_about_leases = true;
        let key = convert::printable(&leased.key);
        tracing::warn!(
            sink = %sink.name,
            %key,
            "keys are copied without their leases, so they never expire in the target after the sink has stopped: \
             delete them when you switch over to the target"
        );
    }

    /// Connects if necessary, and begins a transaction in the target by reading the checkpoint at a new timestamp.
    async fn begin(&mut self, sink: &SinkInfo) -> Result<TargetTxn> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => self.builder.clone().connect().await.map_err(of_target)?,
        };
        if client.connection.cluster()? == sink.cluster {
            return Err(Error::invalid(
                "the target is the source cluster itself: give the address of another cluster",
            ));
        }
        self.client = Some(client.clone());
        let key = Bytes::from(format!("kvorum-sink/{}", sink.name));
        let ts = client.timestamp().await.map_err(of_target)?;
        let checkpoint = client
            .get_at(&key, ts)
            .await
            .map_err(of_target)?
            .map(|record| record.value);
        Ok(TargetTxn {
            client,
            ts,
            key,
            checkpoint,
        })
    }
}

#[async_trait]
impl Target for ClusterTarget {
    fn describe(&self) -> String {
        format!("kvorum://{}", self.builder.endpoints.join(","))
    }

    fn options(&self) -> TargetOptions {
        // With the overhead of each change, this size keeps a batch below the number of keys that a transaction may have.
        TargetOptions {
            batch_bytes: 1024 * 1024,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        let txn = self.begin(sink).await?;
        if let Some(checkpoint) = txn.checkpoint {
            return Ok(TargetState::Checkpoint(checkpoint));
        }
        for range in txn.ranges(sink) {
            let first = ScanOptions::within(range)
                .at(txn.ts)
                .keys_only()
                .limit_rows(1);
            let rows = txn
                .client
                .scan(first)
                .collect_rows()
                .await
                .map_err(of_target)?;
            if !rows.is_empty() {
                return Ok(TargetState::Occupied);
            }
        }
        Ok(TargetState::Empty)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let txn = self.begin(batch.sink()).await?;
        batch.check(txn.checkpoint.as_deref())?;
        let (mut events, ranges) = txn.collect(batch).await?;
        self.warn_about_leases(batch.sink(), &events);
        let error = match txn.commit(writes(&events), &ranges, batch).await {
            // The batch may exceed a limit of transactions. The driver retries with half of it.
            Err(error) if error.kind == ErrorKind::Invalid && batch.deliveries.len() > 1 => {
                return Err(batch.too_large(error));
            }
            Err(error) if error.is_duplicate() => error,
            result => return result,
        };
        // A unique index of the target has refused the transaction. The error names the existing key, but not which of
        // the written keys collides with it. So all puts become dead letters. `refuse` fails if the sink keeps none.
        for event in events.values().filter(|event| event.change.value.is_some()) {
            batch
                .refuse(
                    event,
                    &format!("its transaction violates a unique index ({error})"),
                )
                .await?;
        }
        // Commit only the deletions.
        events.retain(|_, event| event.change.value.is_none());
        txn.commit(writes(&events), &ranges, batch).await
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        let txn = self.begin(batch.sink()).await?;
        batch.check(txn.checkpoint.as_deref())?;
        txn.commit(Vec::new(), &txn.ranges(batch.sink()), batch)
            .await
    }

    async fn count_rows(&mut self, sink: &SinkInfo) -> Result<Option<u64>> {
        let txn = self.begin(sink).await?;
        let mut count = 0;
        for range in txn.ranges(sink) {
            count += txn
                .client
                .count(ScanOptions::within(range))
                .await
                .map_err(of_target)?;
        }
        Ok(Some(count))
    }

    async fn verify(&mut self, sink: &SinkInfo, comparison: &mut Comparison) -> Result<()> {
        let txn = self.begin(sink).await?;
        comparison.expired_unix_ms = txn.ts.unix_ms();
        comparison.start(txn.checkpoint.as_deref()).await?;
        for range in txn.ranges(sink) {
            let mut rows = txn.client.scan(ScanOptions::within(range).at(txn.ts));
            while let Some(row) = rows.next().await.transpose().map_err(of_target)? {
                comparison
                    .row(&row.key, |value| row.record.value == value)
                    .await?;
            }
        }
        Ok(())
    }
}

/// A transaction of the target that has read the checkpoint. Unlike [`crate::Txn`], it can delete ranges.
struct TargetTxn {
    client: Client,
    ts: Timestamp,
    /// The key of the checkpoint.
    key: Bytes,
    checkpoint: Option<Bytes>,
}

impl TargetTxn {
    /// Returns the sink's ranges without the key of the checkpoint.
    fn ranges(&self, sink: &SinkInfo) -> Vec<KeyRange> {
        let checkpoint = [KeyRange::single(self.key.clone())];
        sink.ranges
            .iter()
            .flat_map(|range| range.without(range.overlapping(&checkpoint)))
            .collect()
    }

    /// Reads the batch, and returns what to commit: the last event of each key, and the ranges to delete.
    ///
    /// There are ranges only for an *oversized* source transaction, which has too many changes to be delivered at once.
    /// It fits into a transaction of the target only if [`DeletedRanges`] can combine its deletions into ranges. The
    /// deletions that these ranges cover are omitted from the events.
    async fn collect(
        &self,
        batch: &mut SinkBatch<'_>,
    ) -> Result<(BTreeMap<Bytes, SinkEvent>, Vec<KeyRange>)> {
        let is_oversized = batch.deliveries.first().and_then(oversized).is_some();
        let mut deleted =
            DeletedRanges::new(self.client.snapshot(self.ts), self.ranges(batch.sink()));
        let mut events = BTreeMap::new();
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
                    if is_in_range {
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

    /// Commits the writes and the batch's checkpoint, unless the stored checkpoint has changed.
    async fn commit(
        &self,
        mut writes: Vec<v1::Write>,
        deleted: &[KeyRange],
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        writes.push(write(&self.key, Some(batch.checkpoint()), Expiry::Never));
        let delete_ranges = deleted
            .iter()
            .cloned()
            .map(convert::range_to_proto)
            .collect();
        let commit = v1::CommitRequest {
            writes,
            delete_ranges,
            ..self.guarded_commit()
        };
        match validate::commit(&commit) {
            Ok(()) => self.send(commit).await,
            // The driver can halve a batch of several source transactions.
            Err(error) if batch.deliveries.len() != 1 => Err(error),
            Err(_) => self.commit_in_two(commit, batch).await,
        }
    }

    /// Returns a commit without writes. It lists the checkpoint's key as read, so it fails if another run of the sink has
    /// written that key since `self.ts`.
    fn guarded_commit(&self) -> v1::CommitRequest {
        v1::CommitRequest {
            start_ts: self.ts.0,
            read_keys: vec![self.key.clone()],
            ..Default::default()
        }
    }

    /// Commits the data first, and then the checkpoint, which must be the last write of `commit`.
    ///
    /// A source transaction may have the maximum number of keys, which leaves no room for the checkpoint. After a crash
    /// between the two commits, the same values are written again.
    async fn commit_in_two(
        &self,
        mut commit: v1::CommitRequest,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        // The first commit must still fail if the checkpoint has changed. It lists that key as a read range instead of
        // a read key, because ranges don't count towards the limit for keys.
        let checkpoint_write = commit.writes.split_off(commit.writes.len() - 1);
        commit.read_keys.clear();
        commit
            .read_ranges
            .push(convert::range_to_proto(KeyRange::single(self.key.clone())));
        validate::commit(&commit).map_err(|error| does_not_fit(batch, &error.message))?;
        self.send(commit).await?;
        self.send(v1::CommitRequest {
            writes: checkpoint_write,
            ..self.guarded_commit()
        })
        .await
    }

    async fn send(&self, commit: v1::CommitRequest) -> Result<()> {
        let connection = &self.client.connection;
        let id = RequestId {
            seen_ts: self.ts,
            unique: rand::random(),
        };
        connection
            .shared
            .commit(commit, id, connection.deadline.until()?)
            .await
            .map(drop)
            .map_err(of_target)
    }
}

fn writes(events: &BTreeMap<Bytes, SinkEvent>) -> Vec<v1::Write> {
    events
        .iter()
        .map(|(key, event)| write(key, event.change.value.clone(), event.change.expiry))
        .collect()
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
fn of_target(error: Error) -> Error {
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
