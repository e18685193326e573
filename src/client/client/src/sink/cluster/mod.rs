//! Another kvorum cluster as a target. A batch is one transaction, which also replaces the checkpoint.

mod deleted_ranges;
mod record;

mod txn;

mod assumed_rows;
mod commit;

mod leases;

use async_trait::async_trait;

use super::batch::SinkBatch;
use super::foreign_rows::ForeignRows;
use super::info::SinkInfo;
use super::target::{Target, TargetOptions, TargetState};
use super::verify::Comparison;
use crate::tuning::{CLEARED_ROWS, KEYS_PER_STEP};
use crate::{Client, ClientBuilder, ScanOptions};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp, key_after, printable};
use leases::{LeaseTimes, LeasedKeys};
use record::{Authorship, SinkRecord};
use txn::{Events, TargetTxn, of_target};

/// A [`Target`] that copies keys, values and expiry times to another cluster, exactly once. Its readers see only whole transactions.
/// That cluster needs cluster version 5. Until it has this version, the sink reports an error, and retries.
///
/// The copy of a key with a lease expires shortly after that lease, and the sink extends it while the lease is renewed.
/// The sink stops if others write keys in its ranges. The checkpoint is in the key `kvorum-sink/NAME` of that cluster.
/// Timestamps and version numbers are not copied.
pub struct ClusterTarget {
    builder: ClientBuilder,
    client: Option<Client>,
    leased: LeasedKeys,
}

impl ClusterTarget {
    /// Returns a target that connects with `builder` when it is first used.
    pub fn new(builder: ClientBuilder) -> Self {
        Self {
            builder,
            client: None,
            leased: LeasedKeys::default(),
        }
    }

    /// Connects if necessary, and begins a transaction in the target.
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
        TargetTxn::begin(client, sink).await
    }

    /// Begins a transaction, unless the checkpoint differs from the one before `batch`.
    async fn begin_batch(&mut self, batch: &SinkBatch<'_>) -> Result<TargetTxn> {
        let txn = self.begin(batch.sink()).await?;
        batch.check(txn.checkpoint())?;
        Ok(txn)
    }

    async fn write_events(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let txn = self.begin_batch(batch).await?;
        let had_leases = txn.record.as_ref().is_some_and(|record| record.has_leases);
        self.leased.begin_batch(batch, had_leases);
        let (mut events, ranges) = txn.collect(batch).await?;
        if !events.is_empty() || !ranges.is_empty() {
            txn.check_no_foreign_rows(&events).await?;
            assumed_rows::check(&txn, &events, &ranges, batch).await?;
        }

        let times = self.leased.prepare(batch.source, &mut events).await?;
        let has_leases = self.leased.has_any();
        match txn.commit(&events, &ranges, batch, has_leases).await {
            // The batch may exceed a limit of transactions. The driver retries with half of it.
            Err(error) if error.kind == ErrorKind::Invalid && batch.deliveries.len() > 1 => {
                return Err(batch.too_large(error));
            }
            // A unique index of the target has refused the transaction. The error names the existing key, but not which of
            // the written keys collides with it. So all puts become dead letters. `refuse` fails if the sink keeps none.
            Err(error) if error.is_duplicate() => {
                let reason = format!("its transaction violates a unique index ({error})");
                for event in events.values().filter(|event| event.change.value.is_some()) {
                    batch.refuse(event, &reason).await?;
                    self.leased.forget(&event.change.key);
                }
                // Commit only the deletions.
                events.retain(|_, event| event.change.value.is_none());
                txn.commit(&events, &ranges, batch, has_leases).await?;
            }
            result => result?,
        }
        self.leased.written(&events, &times);
        Ok(())
    }

    /// Extends the keys whose leases have been renewed. The target must have committed `batch`.
    async fn extend_leased_keys(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        for due in self.leased.due(batch).await?.chunks(KEYS_PER_STEP) {
            let (mut keys, times) = self.leased.renewed(batch.source, due).await?;
            while !keys.is_empty() {
                let events = self.leased.read_renewed(batch, &mut keys, &times).await?;
                self.write_again(events, &times, batch).await?;
            }
        }
        Ok(())
    }

    /// Writes rows that the target has had before, without changing the checkpoint.
    async fn write_again(
        &mut self,
        events: Events,
        times: &LeaseTimes,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        let mut pending = vec![events];
        while let Some(mut events) = pending.pop() {
            let Some(middle) = events.keys().nth(events.len() / 2).cloned() else {
                continue;
            };
            let txn = self.begin(batch.sink()).await?;
            if txn.checkpoint() != Some(&batch.checkpoint()[..]) {
                let message = "the checkpoint was changed by another process or a restore";
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            txn.check_no_foreign_rows(&events).await?;
            assumed_rows::check(&txn, &events, &[], batch).await?;
            match txn.commit(&events, &[], batch, true).await {
                Ok(()) => self.leased.written(&events, times),
                // Find the refused rows by bisection.
                Err(error) if error.kind == ErrorKind::Invalid && events.len() > 1 => {
                    pending.extend([events.split_off(&middle), events]);
                }
                // A scan of the source also finds the rows that have become dead letters.
                Err(error) if error.is_duplicate() && batch.dead_letters.is_some() => {
                    let key = printable(&middle);
                    tracing::warn!(%key, %error, "the target refuses a key with a lease, so it is not extended");
                    self.leased.forget(&middle);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the rows in a range. Fails at a row that was written after `checked`.
    async fn delete_rows(
        &mut self,
        range: KeyRange,
        checked: Timestamp,
        batch: &SinkBatch<'_>,
    ) -> Result<()> {
        let mut rest = Some(range);
        while let Some(range) = rest.clone() {
            let txn = self.begin_batch(batch).await?;
            let options = ScanOptions::within(range.clone())
                .keys_only()
                .limit_rows(CLEARED_ROWS)
                .limit_bytes(TargetTxn::STEP_BYTES as u64);
            let rows = txn.scan(options).collect_rows().await.map_err(of_target)?;
            let Some(last) = rows.last() else { break };
            let following = KeyRange::new(key_after(&last.key), None);

            let newer = rows.iter().filter(|row| row.record.commit_ts > checked);
            let newer: Vec<_> = newer.map(|row| &row.key).collect();
            ForeignRows::refuse(newer.len() as u64, &newer)?;
            let keys = rows.into_iter().map(|row| row.key).collect();
            match txn.delete(keys).await {
                Ok(()) => rest = range.intersect(&following),
                // A row was written, so read them again.
                Err(error) if error.kind == ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Target for ClusterTarget {
    fn describe(&self) -> String {
        format!("kvorum://{}", self.builder.endpoints.join(","))
    }

    fn options(&self) -> TargetOptions {
        // With the overhead of each change, this size keeps a batch well below the limit for the keys of a transaction.
        TargetOptions {
            batch_bytes: 600 * 1024,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        let txn = self.begin(sink).await?;
        if let Some(record) = txn.record {
            return Ok(TargetState::Checkpoint(record.checkpoint));
        }
        for range in &txn.ranges {
            let first = ScanOptions::within(range.clone()).keys_only().limit_rows(1);
            let rows = txn.scan(first).collect_rows().await.map_err(of_target)?;
            if !rows.is_empty() {
                return Ok(TargetState::Occupied);
            }
        }
        Ok(TargetState::Empty)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        self.write_events(batch).await?;
        if batch.next.position.is_clearing() {
            return Ok(());
        }
        match self.extend_leased_keys(batch).await {
            // The source can't be read at this batch's timestamp. The keys stay due until the sink has caught up.
            Err(error) if error.kind == ErrorKind::TooOld => Ok(()),
            result => result,
        }
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        let checked = self.begin_batch(batch).await?;
        for range in &checked.ranges {
            let connection = &checked.client.connection;
            connection.check_writable(range).await.map_err(of_target)?;
        }
        let mut foreign = batch.foreign_rows();
        checked.find_foreign_rows(&mut foreign).await?;
        foreign.finish()?;
        for range in &checked.ranges {
            self.delete_rows(range.clone(), checked.ts, batch).await?;
        }

        self.leased = LeasedKeys::default();
        let record = SinkRecord {
            authorship: Authorship {
                checked: checked.ts,
                ..Authorship::default()
            },
            has_leases: false,
            checkpoint: batch.checkpoint(),
        };
        self.begin_batch(batch).await?.store(&record, batch).await
    }

    async fn find_foreign_rows(&mut self, sink: &SinkInfo, rows: &mut ForeignRows) -> Result<()> {
        self.begin(sink).await?.find_foreign_rows(rows).await
    }

    async fn count_rows(&mut self, sink: &SinkInfo) -> Result<Option<u64>> {
        self.begin(sink).await?.count_rows().await.map(Some)
    }

    async fn verify(&mut self, sink: &SinkInfo, comparison: &mut Comparison) -> Result<()> {
        let txn = self.begin(sink).await?;
        comparison.expired_unix_ms = Some(txn.ts.unix_ms());
        comparison.start(txn.checkpoint()).await?;
        for range in &txn.ranges {
            let mut rows = txn.scan(ScanOptions::within(range.clone()));
            while let Some(row) = rows.next().await.transpose().map_err(of_target)? {
                comparison.copied_row(&row).await?;
            }
        }
        Ok(())
    }
}
