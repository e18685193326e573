//! The reads and buffered writes of a transaction, and how reads see the buffered writes. This module does no
//! I/O.
//!
//! | calls | buffered write | `get` returns |
//! | --- | --- | --- |
//! | `put(k, "7")`, `add(k, 2)` | put "9" | "9" |
//! | `add(k, 2)`, `add(k, 3)` | add 5 | the value at the start timestamp plus 5 |
//! | `delete(k)`, `add(k, 4)` | put "4" | "4" |
//! | `put(k, "7")`, `delete_range(k..)` | none, but the range is recorded | nothing |
//!
//! A write replaces the value of the earlier writes to its key, but not their [requirements](super::requirements).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::deleted_ranges::{self, DeletedRanges};
use super::requirements::Requirements;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::counter::{self, CounterBounds};
use kvorum_types::{Error, Expiry, KeyRange, Record, Refusal, Result, Timestamp, limits};

/// The combined effect of all writes of a transaction to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum BufferedWrite {
    Put(Bytes, Expiry),
    Delete,
    /// The expiry applies unless the counter already has one, or a lease.
    Add(i64, Expiry),
    /// A value, and the id of its lease.
    LeasedPut(Bytes, u64),
}

impl BufferedWrite {
    /// Returns whether the new value depends on the stored value.
    pub(super) fn needs_base(&self) -> bool {
        matches!(self, Self::Add(..))
    }

    /// Returns the combination of this write and a later addition.
    fn plus(&self, key: &Bytes, delta: i64, expiry: Expiry) -> Result<Self> {
        match self {
            Self::Put(value, kept) => Ok(Self::Put(
                add_to_counter(key, Some(value), delta)?,
                kept.or(expiry),
            )),
            Self::LeasedPut(value, lease) => Ok(Self::LeasedPut(
                add_to_counter(key, Some(value), delta)?,
                *lease,
            )),
            Self::Delete => Ok(Self::Put(add_to_counter(key, None, delta)?, expiry)),
            Self::Add(before, kept) => match before.checked_add(delta) {
                Some(sum) => Ok(Self::Add(sum, kept.or(expiry))),
                None => Err(convert::refusal_to_error(&Refusal::CounterOverflow {
                    key: user_key(key),
                    value: *before,
                    delta,
                })),
            },
        }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Self::Put(value, _) | Self::LeasedPut(value, _) => value.len(),
            Self::Delete => 0,
            Self::Add(..) => 8,
        }
    }

    fn to_proto(&self, key: Bytes) -> v1::Write {
        use v1::write::Write;
        let write = match self {
            Self::Put(value, expiry) => Write::Put(v1::PutStep {
                key,
                value: value.clone(),
                expiry: convert::expiry_to_proto(*expiry),
            }),
            Self::Delete => Write::Delete(key),
            Self::Add(delta, expiry) => Write::Add(v1::AddStep {
                key,
                delta: *delta,
                expiry: convert::expiry_to_proto(*expiry),
            }),
            Self::LeasedPut(value, lease) => Write::LeasedPut(v1::LeasedPut {
                key,
                value: value.clone(),
                lease: *lease,
                lease_ts: 0,
            }),
        };
        v1::Write { write: Some(write) }
    }
}

/// Returns the record that the transaction sees for a key. `base` is the stored record at the start
/// timestamp, and `own` is the transaction's own write to the key. If there is such a write, the timestamps
/// and the version of the result are 0.
pub(super) fn apply_write(
    key: &Bytes,
    own: Option<&BufferedWrite>,
    base: Option<Record>,
) -> Result<Option<Record>> {
    // A put replaces the lease and the expiry of the stored record. An addition keeps them, and its own expiry applies
    // only if the record has neither.
    let (value, lease, expiry) = match own {
        None => return Ok(base),
        Some(BufferedWrite::Delete) => return Ok(None),
        Some(BufferedWrite::Put(value, expiry)) => (value.clone(), None, *expiry),
        Some(BufferedWrite::LeasedPut(value, lease)) => {
            (value.clone(), Some(*lease), Expiry::Never)
        }
        Some(BufferedWrite::Add(delta, expiry)) => {
            let sum = add_to_counter(key, base.as_ref().map(|record| &record.value), *delta)?;
            let stored = base.as_ref().map(counter::Lifetime::of).unwrap_or_default();
            let lifetime = stored.or_expiry(*expiry);
            (sum, lifetime.lease, lifetime.expiry)
        }
    };
    Ok(Some(Record {
        value,
        commit_ts: Timestamp::ZERO,
        create_ts: Timestamp::ZERO,
        version: 0,
        lease: lease.unwrap_or_default(),
        expiry,
    }))
}

/// Returns a counter's value after an addition, as text.
fn add_to_counter(key: &Bytes, held: Option<&Bytes>, delta: i64) -> Result<Bytes> {
    let sum = counter::sum(&user_key(key), held.map(|held| &**held), delta);
    sum.map(counter::text)
        .map_err(|refusal| convert::refusal_to_error(&refusal))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum TxnPhase {
    /// Reads are recorded for the conflict check, and writes are buffered.
    #[default]
    Open,
    /// Reads are not recorded, and writes fail.
    ReadOnly,
    /// The transaction was committed or abandoned. All calls fail.
    Ended,
}

/// What a scan has read from the store.
#[derive(Debug)]
struct ScanRead {
    /// The part of the scan's range that was returned so far.
    range: KeyRange,
    /// The ranges that the transaction had deleted before the scan. The scan doesn't depend on their stored rows.
    skipped: DeletedRanges,
}

/// The reads and writes of a transaction. Keys have no keyspace byte.
#[derive(Debug, Default)]
pub(super) struct TxnBuffer {
    phase: TxnPhase,
    writes: BTreeMap<Bytes, BufferedWrite>,
    /// Has only keys that are in `writes`.
    requirements: Requirements,
    /// A key in `writes` that is also in these ranges was written after their deletion, or has requirements.
    deleted: DeletedRanges,
    reads: BTreeSet<Bytes>,
    /// The number of keys that are in both `reads` and `writes`.
    read_and_written: usize,
    scans: Vec<ScanRead>,
    /// The values for which a lookup has found no row.
    absent_values: Vec<v1::UniqueValueRef>,
    /// The operations on sagas and workflows. [`end`](Self::end) adds the reads and writes.
    commit: v1::CommitRequest,
    /// The total size of keys and values in bytes, without the ranges.
    bytes: usize,
}

impl TxnBuffer {
    /// Makes the transaction read-only. Fails with `Invalid` if the transaction has already written.
    pub(super) fn read_only(&mut self) -> Result<()> {
        self.check_open()?;
        if self.has_effects() {
            return Err(Error::invalid(
                "the transaction has already written, so it can't become read-only: call `read_only` before \
                 the first write",
            ));
        }
        *self = Self {
            phase: TxnPhase::ReadOnly,
            ..Self::default()
        };
        Ok(())
    }

    /// Fails with `Invalid` if the transaction has ended.
    pub(super) fn check_open(&self) -> Result<()> {
        match self.phase {
            TxnPhase::Open | TxnPhase::ReadOnly => Ok(()),
            TxnPhase::Ended => Err(Error::invalid(
                "the transaction has ended, because its closure has returned: don't use it afterwards",
            )),
        }
    }

    /// Fails with `Invalid` unless the transaction may write. `action` describes the write.
    fn check_writable(&self, action: impl FnOnce() -> String) -> Result<()> {
        if self.phase == TxnPhase::ReadOnly {
            return Err(Error::invalid(format!(
                "a read-only transaction can't {}: use `transact`",
                action()
            )));
        }
        self.check_open()
    }

    /// Returns whether there is anything to commit: a write, a deleted range, or an operation on a saga or a workflow.
    fn has_effects(&self) -> bool {
        !self.writes.is_empty()
            || !self.deleted.is_empty()
            || self.commit != v1::CommitRequest::default()
    }

    pub(super) fn may_write(&self) -> bool {
        self.phase == TxnPhase::Open
    }

    /// Returns the keys that were read, and the written keys, both sorted.
    pub(super) fn keys(&self) -> (Vec<Bytes>, Vec<Bytes>) {
        (
            self.reads.iter().cloned().collect(),
            self.writes.keys().cloned().collect(),
        )
    }

    /// Buffers a write and combines it with the transaction's earlier writes to the key.
    pub(super) fn write(&mut self, key: &[u8], write: BufferedWrite) -> Result<()> {
        self.write_within(key, write, None)
    }

    /// Buffers an addition whose sum must be within `bounds`. If the transaction has written the value itself, checks this
    /// at once.
    pub(super) fn add_within(
        &mut self,
        key: &[u8],
        delta: i64,
        bounds: CounterBounds,
        expiry: Expiry,
    ) -> Result<()> {
        self.write_within(key, BufferedWrite::Add(delta, expiry), Some(bounds))
    }

    /// Only an addition has `bounds`.
    fn write_within(
        &mut self,
        key: &[u8],
        mut write: BufferedWrite,
        bounds: Option<CounterBounds>,
    ) -> Result<()> {
        self.check_writable(|| format!("write key {}", convert::printable(key)))?;
        validate::key(key)?;
        if let BufferedWrite::Put(value, _) | BufferedWrite::LeasedPut(value, _) = &write {
            validate::value(key, value)?;
        }
        let key = Bytes::copy_from_slice(key);
        match write {
            BufferedWrite::Delete if self.deleted.contains(&key) => {
                self.delete_with_range(key);
                return Ok(());
            }
            BufferedWrite::Add(delta, expiry) => write = self.add(&key, delta, bounds, expiry)?,
            BufferedWrite::LeasedPut(_, lease) => self.requirements.add_lease(&key, lease),
            BufferedWrite::Put(..) | BufferedWrite::Delete => {}
        }
        self.insert_write(key, write);
        self.check_limits()
    }

    /// Returns the write of a key after an addition. If the sum depends on the stored value, leaves its check to the commit.
    fn add(
        &mut self,
        key: &Bytes,
        delta: i64,
        bounds: Option<CounterBounds>,
        expiry: Expiry,
    ) -> Result<BufferedWrite> {
        let (earlier, write) = match self.own_write(key) {
            None => (0, BufferedWrite::Add(delta, expiry)),
            Some(own @ BufferedWrite::Add(earlier, _)) => (*earlier, own.plus(key, delta, expiry)?),
            Some(own) => {
                if let Some(bounds) = bounds {
                    let record = apply_write(key, Some(own), None)?;
                    let held = record.as_ref().map(|record| &*record.value);
                    bounds
                        .before_adding(delta)
                        .check(&user_key(key), held, delta)
                        .map_err(|refusal| convert::refusal_to_error(&refusal))?;
                }
                return own.plus(key, delta, expiry);
            }
        };
        self.requirements.add_addition(key, earlier, delta, bounds);
        Ok(write)
    }

    fn insert_write(&mut self, key: Bytes, write: BufferedWrite) {
        self.bytes += write.size_bytes();
        match self.writes.insert(key.clone(), write) {
            Some(before) => self.bytes -= before.size_bytes(),
            None => {
                self.bytes += key.len();
                self.read_and_written += usize::from(self.reads.contains(&key));
            }
        }
    }

    /// Replaces the write of a key that a range deletes. The range is divided only for a key with requirements, because
    /// a commit can check them only for written keys.
    fn delete_with_range(&mut self, key: Bytes) {
        if self.requirements.contains(&key) {
            self.insert_write(key, BufferedWrite::Delete);
        } else if let Some(write) = self.writes.remove(&key) {
            self.bytes -= key.len() + write.size_bytes();
            self.read_and_written -= usize::from(self.reads.contains(&key));
        }
    }

    /// Returns the counters that the commit checks only against an overflow.
    pub(super) fn overflow_checks(&self) -> Vec<Bytes> {
        self.requirements.overflow_checks(&self.writes)
    }

    /// Buffers the deletion of a range, which replaces the transaction's earlier writes in it.
    pub(super) fn delete_range(&mut self, range: KeyRange) -> Result<()> {
        self.check_writable(|| "delete a range".into())?;
        deleted_ranges::check_bounds(&range)?;
        for (key, _) in self.writes_in(&range) {
            self.delete_with_range(key);
        }
        self.deleted.insert(range);
        Ok(())
    }

    pub(super) fn deleted(&self) -> &DeletedRanges {
        &self.deleted
    }

    /// Prepares the deleted ranges for the commit, which needs a written key. Fails with `Invalid` if the transaction
    /// is too large with them.
    pub(super) fn prepare_deletions(&mut self) -> Result<()> {
        let Some(first_key) = self.deleted.first_key_in(&KeyRange::all()) else {
            return Ok(());
        };
        if self.writes.is_empty() {
            self.insert_write(first_key, BufferedWrite::Delete);
        }
        self.check_commit()
    }

    pub(super) fn start_saga(&mut self, start: v1::SagaStart) -> Result<()> {
        self.check_writable(|| "start a saga".into())?;
        self.bytes += start.id.len() + start.input.len();
        self.commit.saga_starts.push(start);
        self.check_limits()
    }

    pub(super) fn add_workflow_operation(
        &mut self,
        operation: v1::WorkflowOperation,
    ) -> Result<()> {
        self.check_writable(|| "change a workflow".into())?;
        self.bytes += validate::workflow_operation(&operation)?;
        self.commit.workflow_operations.push(operation);
        self.check_limits()
    }

    pub(super) fn set_step(&mut self, step: v1::SagaStepDone) {
        self.bytes += step.output.len();
        self.commit.saga_step = Some(step);
    }

    /// Returns the transaction's own write to a key. A deleted range counts as a deletion of each of its keys.
    fn own_write(&self, key: &Bytes) -> Option<&BufferedWrite> {
        match self.writes.get(key) {
            None if self.deleted.contains(key) => Some(&BufferedWrite::Delete),
            write => write,
        }
    }

    /// For each key, returns the transaction's own write, or `None` if the transaction has not written to the
    /// key.
    pub(super) fn own_writes(&self, keys: &[Bytes]) -> Result<Vec<Option<BufferedWrite>>> {
        self.check_open()?;
        Ok(keys
            .iter()
            .map(|key| self.own_write(key).cloned())
            .collect())
    }

    /// Returns the writes to single keys in a range, in ascending order.
    pub(super) fn writes_in(&self, range: &KeyRange) -> Vec<(Bytes, BufferedWrite)> {
        let from = self.writes.range::<Bytes, _>(&range.start..);
        from.take_while(|(key, _)| range.contains(key))
            .map(|(key, write)| (key.clone(), write.clone()))
            .collect()
    }

    /// Records keys for the conflict check.
    pub(super) fn record_reads(&mut self, keys: &[Bytes]) -> Result<()> {
        if self.phase != TxnPhase::Open {
            return Ok(());
        }
        for key in keys {
            if self.reads.insert(key.clone()) {
                self.bytes += key.len();
                self.read_and_written += usize::from(self.writes.contains_key(key));
            }
        }
        self.check_limits()
    }

    /// Records for the conflict check that no row has a unique value.
    pub(super) fn record_absent_value(&mut self, value: v1::UniqueValueRef) -> Result<()> {
        if self.phase == TxnPhase::Open && !self.absent_values.contains(&value) {
            self.absent_values.push(value);
        }
        self.check_limits()
    }

    /// Registers a scan and returns its index for [`record_scanned`](Self::record_scanned).
    /// The scan has returned nothing yet, so its recorded range starts out empty.
    pub(super) fn begin_scan(&mut self) -> usize {
        self.scans.push(ScanRead {
            range: KeyRange::new(Bytes::new(), Some(Bytes::new())),
            skipped: self.deleted.clone(),
        });
        self.scans.len() - 1
    }

    /// Records which part of its range a scan has returned so far. The commit checks this part for conflicts.
    pub(super) fn record_scanned(&mut self, scan: usize, range: KeyRange) {
        // Read-only transactions have no conflict check, and ended transactions no longer need one.
        if self.phase == TxnPhase::Open
            && let Some(scanned) = self.scans.get_mut(scan)
        {
            scanned.range = range;
        }
    }

    /// Returns the merged ranges that the commit checks for conflicts.
    fn read_ranges(&self) -> Vec<KeyRange> {
        let parts_of = |scan: &ScanRead| scan.skipped.remaining_parts(&scan.range);
        KeyRange::merge(self.scans.iter().flat_map(parts_of).collect())
    }

    /// An operation on a saga or a workflow counts as a write.
    fn key_counts(&self) -> validate::TxnKeyCounts {
        validate::TxnKeyCounts {
            reads: self.reads.len() + self.absent_values.len(),
            writes: self.writes.len().max(1),
            both: self.read_and_written,
        }
    }

    /// Fails with `Invalid` if the keys and values exceed a limit. The limits apply only to transactions that
    /// write.
    fn check_limits(&self) -> Result<()> {
        if self.writes.is_empty() {
            return Ok(());
        }
        // Scans may still grow, and be merged. So their ranges are not counted yet.
        let range_count = 0;
        validate::txn_counts(self.key_counts(), range_count)?;
        validate::txn_bytes(self.bytes)
    }

    /// Fails with `Invalid` if the transaction is too large to be committed. Unlike
    /// [`check_limits`](Self::check_limits), this includes the scanned and deleted ranges. Call it only if the
    /// transaction writes, because the limits don't apply to other transactions.
    pub(super) fn check_commit(&self) -> Result<()> {
        let mut ranges = self.read_ranges();
        let deleted = self.deleted.around(self.writes.keys());
        if !deleted.is_empty() && ranges.len() + deleted.len() > limits::MAX_TXN_RANGES {
            return Err(Error::invalid(format!(
                "the transaction deletes {} ranges and reads {}, but the limit is {} in total. Each key that is written \
                 into a deleted range divides that range, and so does an earlier addition or put with a lease. Nothing was written: split the transaction, or delete single keys",
                deleted.len(),
                ranges.len(),
                limits::MAX_TXN_RANGES
            )));
        }
        ranges.extend(deleted);
        validate::txn_counts(self.key_counts(), ranges.len())?;
        let range_bytes: usize = ranges.iter().map(KeyRange::size_bytes).sum();
        validate::txn_bytes(self.bytes + range_bytes + self.requirements.size_bytes(&self.writes))
    }

    /// Ends the transaction. Returns the commit request, without a start timestamp, or `None` if there is
    /// nothing to commit.
    pub(super) fn end(&mut self) -> Option<v1::CommitRequest> {
        let ended = std::mem::take(self);
        self.phase = TxnPhase::Ended;
        if !ended.has_effects() {
            return None;
        }

        let ranges = ended.read_ranges();
        let deleted = ended.deleted.around(ended.writes.keys());
        let Self {
            writes,
            requirements,
            reads,
            absent_values,
            commit,
            ..
        } = ended;
        // A key in a scanned range needs no separate check.
        let is_unscanned = |key: &Bytes| !ranges.iter().any(|range| range.contains(key));
        Some(v1::CommitRequest {
            conditions: requirements.conditions(&writes),
            replaced_puts: requirements.replaced_puts(&writes),
            read_keys: reads.into_iter().filter(is_unscanned).collect(),
            read_ranges: ranges.into_iter().map(convert::range_to_proto).collect(),
            writes: writes
                .into_iter()
                .map(|(key, write)| write.to_proto(key))
                .collect(),
            delete_ranges: deleted.into_iter().map(convert::range_to_proto).collect(),
            absent_values,
            ..commit
        })
    }
}

#[cfg(test)]
#[path = "tests/buffer.rs"]
mod tests;
