//! The keys that an attempt of a transaction has read, and the budgets for them.
//!
//! The module `attempts` makes these calls:
//!
//! ```text
//! read                 the compared keys, and then the single keys of the chosen branch
//! set_savepoint
//! read_scans           the ranges that the operations return or delete
//! execute              finds the writes, and the size of the response
//! (the commit)         fails if a key in `validated` has changed
//! roll_back_and_move   only if a scan was not validated: forgets the scans,
//! read_scans           and repeats them just before the commit timestamp
//! count_omitted
//! execute              builds the response
//! ```
//!
//! A range that is only returned can't affect the writes. It is read again instead of being validated, so it causes no
//! conflicts. A scan keeps only the keys that the response may contain. The others are *omitted*, and only counted.
//!
//! A *selection* is a `RangeRequest` whose limit, order and filters say which keys of a range a scan must keep.
//!
//! The keys of a deleted range are either *listed*, and deleted one by one, or the range is deleted as a whole.
//!
//! Two budgets can make a read fail. `TxnCost::examine` limits the keys and bytes that the transaction looks at, even if
//! it drops them again. `reserve` limits the bytes that stay in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::OrStatus;
use crate::keys::{detached, is_single, memory_bytes};
use crate::pb::{KeyValue, RangeRequest, RangeResponse};
use crate::range;
use crate::semantics::{
    ChosenBranch, KeyValues, NeededRange, OmittedKeys, RangeCollector, RangeScan, TxnCost,
    TxnEffects, check_budget,
};
use crate::tuning::{MAX_LISTED_DELETIONS, MAX_UNNEEDED_BYTES};
use kvorum_memory::{Purpose, Reservation};
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{KeyRange, Timestamp};

/// The memory for the entries of a key in the map, in its copy during the execution, and in the list of writes.
const ENTRY_BYTES: usize = 3 * size_of::<KeyValue>();
/// What a range adds to the number of examined keys if it needs a separate request to count its keys.
const COUNT_COST_KEYS: usize = 2_000;

/// Estimates the work for a transaction: each operation may examine all keys that were read or written.
pub fn work_bytes(operations: usize, kvs_bytes: usize) -> usize {
    operations.saturating_mul(kvs_bytes + operations * ENTRY_BYTES) / 4
}

/// The state of a snapshot before the ranges that are read again after the commit.
struct SnapshotSavepoint {
    cost: TxnCost,
    kvs_bytes: usize,
    added_keys: Vec<Bytes>,
}

/// A range that was scanned for an operation.
struct ScannedRange {
    /// See [`RangeScan::operation`].
    operation: usize,
    range: KeyRange,
    count: KeyCount,
}

/// What a scan has learned about the number of keys in its range.
#[derive(Clone, Copy)]
enum KeyCount {
    /// The scan has seen all keys.
    Exact(u64),
    /// The scan has ended once its selection was complete, or has read nothing because the selection is `count_only`.
    /// [`TxnSnapshot::count_omitted`] needs a separate request to count the keys.
    Unknown,
}

/// A single key to read.
struct NeededKey {
    key: Bytes,
    with_value: bool,
}

pub struct TxnSnapshot {
    /// The keys that were read and kept. The comparisons and operations are evaluated on them.
    pub kvs: KeyValues,
    pub cost: TxnCost,
    /// The timestamp of the reads.
    pub at: Timestamp,
    /// The keys that must not change before the commit.
    pub validated: Vec<KeyRange>,
    /// The ranges that the commit deletes as a whole.
    pub large_deletions: Vec<KeyRange>,
    scanned: Vec<ScannedRange>,
    omitted: OmittedKeys,
    /// The number of comparisons and operations in the request, for estimates of the work.
    operations: usize,
    /// The keys that were read one by one, and whether their values were kept.
    single_keys: BTreeMap<Bytes, bool>,
    /// The size of the values that were read and then dropped.
    unneeded_bytes: usize,
    /// The responses to the reads at earlier revisions.
    historical: Vec<RangeResponse>,
    historical_bytes: usize,
    /// The estimated memory for the keys in `kvs`, including their later copies.
    kvs_bytes: usize,
    memory: Reservation,
    savepoint: Option<SnapshotSavepoint>,
}

impl TxnSnapshot {
    pub fn new(call: &EtcdCall, operations: usize, at: Timestamp) -> Self {
        Self {
            kvs: KeyValues::new(),
            cost: TxnCost::new(call.api.max_response_bytes),
            at,
            validated: Vec::new(),
            large_deletions: Vec::new(),
            scanned: Vec::new(),
            omitted: OmittedKeys::new(),
            operations,
            single_keys: BTreeMap::new(),
            unneeded_bytes: 0,
            historical: Vec::new(),
            historical_bytes: 0,
            kvs_bytes: 0,
            memory: call.memory.reservation(Purpose::Results),
            savepoint: None,
        }
    }

    /// Runs a step of the evaluation, on another thread unless the transaction is small.
    pub async fn work<T: Send + 'static>(
        mut self,
        call: &EtcdCall,
        step: impl FnOnce(&mut Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<(Self, T), Status> {
        let size_bytes = work_bytes(self.operations, self.kvs_bytes + self.historical_bytes);
        call.work(size_bytes, move || {
            let result = step(&mut self)?;
            Ok((self, result))
        })
        .await
    }

    /// Returns the effects of a branch at a revision, and the size of its response.
    pub fn execute(
        &self,
        branch: &ChosenBranch,
        revision: Timestamp,
    ) -> Result<(TxnEffects, usize), Status> {
        let mut cost = self.cost;
        let revision = revision.0.cast_signed();
        let effects = branch.execute(
            &self.kvs,
            &self.omitted,
            &self.historical,
            revision,
            &mut cost,
        )?;
        Ok((effects, cost.response_bytes))
    }

    pub fn set_savepoint(&mut self) {
        self.savepoint = Some(SnapshotSavepoint {
            cost: self.cost,
            kvs_bytes: self.kvs_bytes,
            added_keys: Vec::new(),
        });
    }

    /// Forgets the keys and the work since the savepoint, and reads at `at` from now on. The memory of the forgotten keys
    /// stays reserved.
    pub fn roll_back_and_move(&mut self, at: Timestamp) {
        self.at = at;
        self.scanned = Vec::new();
        if let Some(savepoint) = self.savepoint.take() {
            self.cost = savepoint.cost;
            self.kvs_bytes = savepoint.kvs_bytes;
            for key in &savepoint.added_keys {
                self.kvs.remove(key);
            }
        }
    }

    /// Checks the budget, and reserves the memory for `kvs` and for `other_bytes`.
    fn reserve(&mut self, other_bytes: usize) -> Result<(), Status> {
        let size_bytes = self.kvs_bytes + other_bytes;
        let advice =
            "set a limit, compare smaller ranges, omit prev_kv, or read outside of a transaction";
        check_budget(
            "bytes that a transaction reads",
            size_bytes,
            self.cost.max_response_bytes,
            advice,
        )?;
        let missing_bytes = size_bytes.saturating_sub(self.memory.size_bytes());
        self.memory.grow(missing_bytes).or_status()
    }

    /// Adds a key that was read.
    fn add(&mut self, kv: KeyValue) -> Result<(), Status> {
        let known = self.kvs.get(&kv.key);
        // A key can be read several times, with or without its value. A dropped value is empty, so the new copy is only
        // useful if its value is longer than the known one.
        if known.is_some_and(|known| known.value.len() >= kv.value.len()) {
            return Ok(());
        }

        let is_new = known.is_none();
        // The key is also copied into the writes of the commit.
        self.kvs_bytes += memory_bytes(&kv) + kv.key.len() + ENTRY_BYTES;
        self.reserve(0)?;
        let kv = detached(&kv);
        if is_new && let Some(savepoint) = &mut self.savepoint {
            savepoint.added_keys.push(kv.key.clone());
        }
        self.kvs.insert(kv.key.clone(), kv);
        Ok(())
    }

    /// Reads keys in the transaction, so that its commit fails if they have changed.
    pub async fn read(&mut self, call: &EtcdCall, needed: Vec<NeededRange>) -> Result<(), Status> {
        let mut keys = BTreeMap::new();
        let mut ranges = Vec::new();
        for part in needed {
            self.validated.push(part.range.clone());
            if is_single(&part.range) {
                let with_value = keys.entry(part.range.start).or_insert(false);
                *with_value |= part.with_values;
            } else {
                ranges.push(part);
            }
        }

        self.read_keys(call, keys, &mut ranges).await?;
        self.read_ranges(call, &ranges).await
    }

    /// Gets single keys in chunks. `keys` says for each whether its value is needed. The keys that are cheaper to scan
    /// are added to `ranges` instead: see [`MAX_UNNEEDED_BYTES`].
    async fn read_keys(
        &mut self,
        call: &EtcdCall,
        keys: BTreeMap<Bytes, bool>,
        ranges: &mut Vec<NeededRange>,
    ) -> Result<(), Status> {
        let mut chunk = Vec::new();
        for (key, with_value) in keys {
            // Skip a key that was already read, unless its value was dropped and is needed now.
            if let Some(&has_value) = self.single_keys.get(&key)
                && (has_value || !with_value)
            {
                continue;
            }

            self.single_keys.insert(key.clone(), with_value);
            if with_value || self.unneeded_bytes <= MAX_UNNEEDED_BYTES {
                chunk.push(NeededKey { key, with_value });
            } else {
                ranges.push(NeededRange {
                    range: KeyRange::single(key),
                    with_values: false,
                });
            }
            if chunk.len() == KEYS_PER_READ {
                self.get(call, std::mem::take(&mut chunk)).await?;
            }
        }

        if !chunk.is_empty() {
            self.get(call, chunk).await?;
        }
        Ok(())
    }

    /// Scans ranges. Overlapping ones are merged, so each key is read at most twice: with its value, and without.
    async fn read_ranges(&mut self, call: &EtcdCall, ranges: &[NeededRange]) -> Result<(), Status> {
        for with_values in [true, false] {
            let mut unmerged = Vec::new();
            for needed in ranges {
                if needed.with_values == with_values {
                    unmerged.push(needed.range.clone());
                }
            }

            let selection = RangeRequest {
                keys_only: !with_values,
                ..RangeRequest::default()
            };
            for range in KeyRange::merge(unmerged) {
                self.scan(call, &range, &selection).await?;
            }
        }
        Ok(())
    }

    /// Reads single keys with one request.
    async fn get(&mut self, call: &EtcdCall, keys: Vec<NeededKey>) -> Result<(), Status> {
        let stored_keys: Vec<Bytes> = keys
            .iter()
            .map(|needed| call.prefix().stored(&needed.key))
            .collect();
        let reply = call
            .client
            .get_many_at(&stored_keys, self.at)
            .await
            .or_status()?;
        for ((needed, key), record) in keys.iter().zip(&stored_keys).zip(reply.records) {
            let Some(record) = record else { continue };
            self.cost.examine(1, key.len() + record.value.len())?;
            let mut kv = call.prefix().key_value(key, record);
            if !needed.with_value {
                self.unneeded_bytes += kv.value.len();
                kv.value = Bytes::new();
            }
            self.add(kv)?;
        }
        Ok(())
    }

    /// Adds the keys of a range that `selection` selects.
    async fn scan(
        &mut self,
        call: &EtcdCall,
        range: &KeyRange,
        selection: &RangeRequest,
    ) -> Result<KeyCount, Status> {
        if selection.count_only {
            return Ok(KeyCount::Unknown);
        }

        let mut collector = RangeCollector::new(selection);
        let stored = call.prefix().stored_range(range);
        let mut rows = range::scan(call, stored, &collector, self.at);

        // A key that waits to be sorted is copied, so that it doesn't keep its whole page in memory.
        let keep: fn(&KeyValue) -> KeyValue = if collector.is_in_key_order() {
            KeyValue::clone
        } else {
            detached
        };
        while collector.needs_more() {
            let Some(row) = rows.next().await.transpose().or_status()? else {
                break;
            };
            self.cost
                .examine(1, row.key.len() + row.record.value.len())?;
            collector.add(&call.prefix().key_value(&row.key, row.record), keep);
            for kv in collector.take_ready() {
                self.add(kv)?;
            }
            self.reserve(collector.size_bytes())?;
        }

        // If the collector still wants keys, the loop has ended because the range has no more.
        let has_seen_all = collector.needs_more();
        let unscanned_keys = 0;
        let response = collector.finish(unscanned_keys);
        for kv in response.kvs {
            self.add(kv)?;
        }
        if !has_seen_all {
            return Ok(KeyCount::Unknown);
        }
        Ok(KeyCount::Exact(response.count.cast_unsigned()))
    }

    /// Adds the keys that the response may contain, and decides how the ranges are deleted. At least one key of each
    /// deleted range is added, unless it is empty, because a commit needs a written key that stores its outcome.
    pub async fn read_scans(&mut self, call: &EtcdCall, scans: &[RangeScan]) -> Result<(), Status> {
        // The number of keys that the transaction may still delete one by one.
        let mut listable_keys = MAX_LISTED_DELETIONS;
        for scan in scans {
            // A deletion that returns no previous values reads only as many keys as it could delete one by one.
            let mut selection = scan.selection.clone();
            if scan.deletes && selection.keys_only {
                selection.limit = listable_keys.max(1).cast_signed();
            }
            let range = &scan.range;
            let count = self.scan(call, range, &selection).await?;

            let count_cost = match count {
                KeyCount::Exact(_) => 0,
                KeyCount::Unknown => COUNT_COST_KEYS,
            };
            self.cost.examine(count_cost, 0)?;
            self.scanned.push(ScannedRange {
                operation: scan.operation,
                range: range.clone(),
                count,
            });
            if !scan.deletes {
                continue;
            }

            // A few keys are deleted one by one. That would miss a key which is inserted before the commit, so the commit
            // must validate the range. Many keys are deleted as a range instead.
            match count {
                KeyCount::Exact(count) if count <= listable_keys => {
                    listable_keys -= count;
                    self.validated.push(range.clone());
                }
                _ => self.large_deletions.push(range.clone()),
            }
        }
        Ok(())
    }

    /// Counts the keys that the scans have not added.
    pub async fn count_omitted(&mut self, call: &EtcdCall) -> Result<(), Status> {
        for scanned in std::mem::take(&mut self.scanned) {
            let range = scanned.range;
            let count = match scanned.count {
                KeyCount::Exact(count) => count,
                KeyCount::Unknown => {
                    range::count(call, call.prefix().stored_range(&range), self.at).await?
                }
            };
            let added = self
                .kvs
                .range::<Bytes, _>(&range.start..)
                .take_while(|(key, _)| range.contains(key))
                .count();
            let omitted = self.omitted.entry(scanned.operation).or_default();
            *omitted += count.saturating_sub(added as u64);
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Executes a read at an earlier revision.
    pub async fn read_historical(
        &mut self,
        call: &EtcdCall,
        read: &RangeRequest,
    ) -> Result<(), Status> {
        let response = range::collect(call, read, self.historical_bytes).await?;
        self.historical_bytes += response.kvs.iter().map(memory_bytes).sum::<usize>();
        self.cost
            .examine(usize::try_from(response.count).unwrap_or_default(), 0)?;
        self.historical.push(response);
        Ok(())
    }
}
