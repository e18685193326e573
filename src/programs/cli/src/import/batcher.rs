//! Batches records, so that one request writes many of them. All records of a batch are in the same shard, and
//! are written atomically.
//!
//! ```text
//! records of a shard         k4 k1 k9 k3 k7 k2 ...
//! run, sorted by key         k1 k2 k3 k4 k7 k9 ...
//! batches                   [k1 k2 k3][k4 k7 k9] ...
//! ```
//!
//! A node needs less time to write a batch if its keys are close to each other. For this reason, up to
//! [`RUN_RECORDS`] records are collected and sorted before they are divided into batches. There is one
//! exception: while no batch of a shard is being written, the records collected for this shard are written
//! immediately, even if there are only a few. Records that arrive slowly are therefore not delayed.

use std::collections::{HashMap, VecDeque};

use crate::records::InputRecord;
use crate::tuning::{MAX_BATCH_BYTES, MAX_BATCH_RECORDS, RUN_BYTES, RUN_RECORDS};
use kvorum_types::ShardId;

/// The shard of a record, or `None` if it is unknown.
type Shard = Option<ShardId>;

#[derive(Default, Debug)]
pub(super) struct Batcher {
    complete: VecDeque<(Shard, Vec<InputRecord>)>,
    shards: HashMap<Shard, ShardRecords>,
}

#[derive(Default, Debug)]
struct ShardRecords {
    /// The records that don't belong to a batch yet.
    collected: Vec<InputRecord>,
    collected_bytes: usize,
    /// The number of this shard's batches that are being written.
    in_flight: usize,
}

impl Batcher {
    pub(super) fn add(&mut self, shard: Shard, record: InputRecord) {
        let records = self.shards.entry(shard).or_default();
        records.collected_bytes += record.size_bytes();
        records.collected.push(record);
        if records.collected.len() >= RUN_RECORDS || records.collected_bytes >= RUN_BYTES {
            self.complete_batches(shard);
        }
    }

    /// Removes and returns the next batch to write. Call [`written`](Self::written) when it has been written.
    pub(super) fn next(&mut self) -> Option<(Shard, Vec<InputRecord>)> {
        if self.complete.is_empty() {
            let is_idle =
                |records: &ShardRecords| records.in_flight == 0 && !records.collected.is_empty();
            let shard = self
                .shards
                .iter()
                .find(|(_, records)| is_idle(records))
                .map(|(shard, _)| *shard)?;
            self.complete_batches(shard);
        }
        let (shard, batch) = self.complete.pop_front()?;
        self.shards.entry(shard).or_default().in_flight += 1;
        Some((shard, batch))
    }

    pub(super) fn written(&mut self, shard: Shard) {
        if let Some(records) = self.shards.get_mut(&shard) {
            records.in_flight = records.in_flight.saturating_sub(1);
        }
    }

    /// Sorts the collected records of a shard and divides them into batches.
    fn complete_batches(&mut self, shard: Shard) {
        let Some(records) = self.shards.get_mut(&shard) else {
            return;
        };
        records.collected_bytes = 0;
        let mut run = std::mem::take(&mut records.collected);
        run.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for record in run {
            batch_bytes += record.size_bytes();
            batch.push(record);
            if batch.len() >= MAX_BATCH_RECORDS || batch_bytes >= MAX_BATCH_BYTES {
                batch_bytes = 0;
                self.complete.push_back((shard, std::mem::take(&mut batch)));
            }
        }
        if !batch.is_empty() {
            self.complete.push_back((shard, batch));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Shard = Some(ShardId(1));
    const B: Shard = Some(ShardId(2));

    fn record(line: usize, value_bytes: usize) -> InputRecord {
        // The keys are in the reverse order of the lines.
        let key = format!("{:09}", 1_000_000 - line).into();
        InputRecord {
            line: line as u64,
            key,
            value: vec![0; value_bytes].into(),
            expiry: Default::default(),
        }
    }

    fn next(batcher: &mut Batcher) -> Option<(Shard, u64, usize)> {
        batcher
            .next()
            .map(|(shard, records)| (shard, records[0].line, records.len()))
    }

    #[test]
    fn records_wait_until_they_can_be_sorted_or_their_shard_is_idle() {
        let mut batcher = Batcher::default();
        batcher.add(A, record(1, 10));
        assert_eq!(next(&mut batcher), Some((A, 1, 1)));
        for line in 2..=RUN_RECORDS {
            batcher.add(A, record(line, 10));
        }
        assert_eq!(
            next(&mut batcher),
            None,
            "the first batch is still being written"
        );
        batcher.add(B, record(9_000, 10));
        assert_eq!(next(&mut batcher), Some((B, 9_000, 1)));
        for line in RUN_RECORDS + 1..=RUN_RECORDS + 3 {
            batcher.add(A, record(line, 10));
        }
        // Lines 2 to `RUN_RECORDS + 1` were sorted together by key. The keys are in the reverse order of the
        // lines, so the first batch starts with line `RUN_RECORDS + 1`.
        for batch in 0..RUN_RECORDS / MAX_BATCH_RECORDS {
            let first = RUN_RECORDS + 1 - batch * MAX_BATCH_RECORDS;
            assert_eq!(
                next(&mut batcher),
                Some((A, first as u64, MAX_BATCH_RECORDS))
            );
        }
        assert_eq!(next(&mut batcher), None);
        (0..=RUN_RECORDS / MAX_BATCH_RECORDS).for_each(|_| batcher.written(A));
        assert_eq!(next(&mut batcher), Some((A, RUN_RECORDS as u64 + 3, 2)));
        assert_eq!(next(&mut batcher), None);
    }

    #[test]
    fn batches_have_a_limited_size() {
        let mut batcher = Batcher::default();
        for line in 1..=5 {
            batcher.add(A, record(line, MAX_BATCH_BYTES / 2));
        }
        let sizes: Vec<usize> = std::iter::from_fn(|| batcher.next())
            .map(|(_, batch)| batch.len())
            .collect();
        assert_eq!(sizes, [2, 2, 1]);
    }
}
