//! The keys that an attempt of a transaction has read, and the budgets for them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{OrStatus, to_status};
use crate::keys::{detached, is_single, memory_bytes};
use crate::pb::{KeyValue, RangeRequest, RangeResponse};
use crate::range;
use crate::semantics::{ChosenBranch, KeyValues, NeededRange, TxnCost, TxnEffects, check_budget};
use kvorum_client::{Row, ScanOptions, Txn};
use kvorum_memory::{Purpose, Reservation};
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{Error, KeyRange, key_after};

/// The memory for the entries of a key in the map, in its copy during the execution, and in the list of writes.
const ENTRY_BYTES: usize = 3 * size_of::<KeyValue>();
/// A get always returns the value. After this many bytes of values that were not needed, single keys are scanned instead.
const MAX_UNNEEDED_BYTES: usize = 4 * 1024 * 1024;

pub enum AttemptError {
    Store(Error),
    Rejected(Status),
}

impl AttemptError {
    pub fn into_status(self) -> Status {
        match self {
            Self::Store(error) => to_status(error),
            Self::Rejected(status) => status,
        }
    }
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Self::Rejected(status)
    }
}

/// Estimates the work for a transaction: each operation may examine all keys that were read or written.
pub fn work_bytes(operations: usize, held_bytes: usize) -> usize {
    operations.saturating_mul(held_bytes + operations * ENTRY_BYTES) / 4
}

/// The state of a snapshot before the ranges that are read again after the commit.
struct SnapshotSavepoint {
    cost: TxnCost,
    held_bytes: usize,
    added_keys: Vec<Bytes>,
}

pub struct TxnSnapshot {
    pub kvs: KeyValues,
    pub cost: TxnCost,
    operations: usize,
    /// The keys that were read one by one, and whether their values were kept.
    single_keys: BTreeMap<Bytes, bool>,
    unneeded_bytes: usize,
    historical: Vec<RangeResponse>,
    historical_bytes: usize,
    /// The size of `kvs`.
    held_bytes: usize,
    max_held_bytes: usize,
    memory: Reservation,
    savepoint: Option<SnapshotSavepoint>,
}

impl TxnSnapshot {
    pub fn new(call: &EtcdCall, operations: usize) -> Self {
        Self {
            kvs: KeyValues::new(),
            cost: TxnCost::new(call.api.max_response_bytes),
            operations,
            single_keys: BTreeMap::new(),
            unneeded_bytes: 0,
            historical: Vec::new(),
            historical_bytes: 0,
            held_bytes: 0,
            max_held_bytes: call.api.max_response_bytes,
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
        let size_bytes = work_bytes(self.operations, self.held_bytes + self.historical_bytes);
        call.work(size_bytes, move || step(&mut self).map(|result| (self, result))).await
    }

    pub fn execute(&mut self, branch: &ChosenBranch, revision: i64) -> Result<TxnEffects, Status> {
        branch.execute(&self.kvs, &self.historical, revision, &mut self.cost)
    }

    pub fn set_savepoint(&mut self) {
        let (cost, held_bytes) = (self.cost, self.held_bytes);
        self.savepoint = Some(SnapshotSavepoint { cost, held_bytes, added_keys: Vec::new() });
    }

    /// Forgets the keys and the work since the savepoint. Their memory stays reserved.
    pub fn roll_back(&mut self) {
        if let Some(SnapshotSavepoint { cost, held_bytes, added_keys }) = self.savepoint.take() {
            (self.cost, self.held_bytes) = (cost, held_bytes);
            for key in &added_keys {
                self.kvs.remove(key);
            }
        }
    }

    /// Adds a key that was read. Without `with_value`, its value is dropped.
    fn add(&mut self, mut kv: KeyValue, with_value: bool) -> Result<(), Status> {
        self.cost.examine(1, kv.key.len() + kv.value.len())?;
        if !with_value {
            self.unneeded_bytes += std::mem::take(&mut kv.value).len();
        }
        let known = self.kvs.get(&kv.key);
        if known.is_some_and(|known| known.value.len() >= kv.value.len()) {
            return Ok(());
        }
        let is_new = known.is_none();
        // The key is also copied into the writes of the commit.
        self.held_bytes += memory_bytes(&kv) + kv.key.len() + ENTRY_BYTES;
        let advice = "use smaller ranges, omit prev_kv, read outside of a transaction, or use `kvorum delete --prefix`";
        check_budget("bytes that a transaction reads", self.held_bytes, self.max_held_bytes, advice)?;
        self.memory.grow(self.held_bytes.saturating_sub(self.memory.size_bytes())).or_status()?;
        let kv = detached(&kv);
        if let Some(savepoint) = self.savepoint.as_mut().filter(|_| is_new) {
            savepoint.added_keys.push(kv.key.clone());
        }
        self.kvs.insert(kv.key.clone(), kv);
        Ok(())
    }

    /// Reads keys in the transaction, so that its commit fails if they have changed.
    pub async fn read(
        &mut self,
        call: &EtcdCall,
        txn: &Txn,
        needed: Vec<NeededRange>,
    ) -> Result<(), AttemptError> {
        let (single, mut ranges): (Vec<_>, Vec<_>) =
            needed.into_iter().partition(|one| is_single(&one.range));
        let mut wanted = BTreeMap::new();
        for NeededRange { range, with_values, .. } in single {
            *wanted.entry(range.start).or_default() |= with_values;
        }
        wanted.retain(|key, with_value| {
            self.single_keys.get(key).is_none_or(|had_value| *with_value && !had_value)
        });
        let mut chunk = Vec::new();
        for (key, with_value) in wanted {
            self.single_keys.insert(key.clone(), with_value);
            if with_value || self.unneeded_bytes <= MAX_UNNEEDED_BYTES {
                chunk.push((key, with_value));
            } else {
                let range = KeyRange::new(key.clone(), Some(key_after(&key)));
                ranges.push(NeededRange { range, with_values: false, is_for_response: false });
            }
            if chunk.len() == KEYS_PER_READ {
                self.get(call, txn, std::mem::take(&mut chunk)).await?;
            }
        }
        if !chunk.is_empty() {
            self.get(call, txn, chunk).await?;
        }
        self.scan(call, &ranges, |options| txn.scan(options)).await
    }

    async fn get(
        &mut self,
        call: &EtcdCall,
        txn: &Txn,
        keys: Vec<(Bytes, bool)>,
    ) -> Result<(), AttemptError> {
        let stored: Vec<Bytes> = keys.iter().map(|(key, _)| call.prefix().stored(key)).collect();
        for ((key, record), (_, with_value)) in stored.iter().zip(txn.get_many(&stored).await?).zip(keys) {
            record.map_or(Ok(()), |record| self.add(call.prefix().key_value(key, record), with_value))?;
        }
        Ok(())
    }

    /// Reads each key of the ranges at most twice: with its value, and without.
    pub async fn scan<S: Stream<Item = Result<Row, Error>> + Unpin>(
        &mut self,
        call: &EtcdCall,
        ranges: &[NeededRange],
        scan: impl Fn(ScanOptions) -> S,
    ) -> Result<(), AttemptError> {
        for with_values in [true, false] {
            let wanted = ranges.iter().filter(|one| one.with_values == with_values);
            for range in KeyRange::merge(wanted.map(|one| one.range.clone()).collect()) {
                let KeyRange { start, end } = call.prefix().stored_range(&range);
                let mut rows =
                    scan(ScanOptions { start, end, keys_only: !with_values, ..ScanOptions::all() });
                while let Some(row) = rows.next().await.transpose()? {
                    self.add(call.prefix().key_value(&row.key, row.record), with_values)?;
                }
            }
        }
        Ok(())
    }

    /// Executes a read at an earlier revision.
    pub async fn read_historical(&mut self, call: &EtcdCall, read: &RangeRequest) -> Result<(), Status> {
        let response = range::collect(call, read, self.historical_bytes).await?;
        self.historical_bytes += response.kvs.iter().map(memory_bytes).sum::<usize>();
        self.cost.examine(usize::try_from(response.count).unwrap_or_default(), 0)?;
        self.historical.push(response);
        Ok(())
    }
}
