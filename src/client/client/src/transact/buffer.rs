//! The reads and buffered writes of a transaction, and how reads see the buffered writes. This module does no
//! I/O.
//!
//! | calls | buffered write | `get` returns |
//! | --- | --- | --- |
//! | `put(k, "7")`, `add(k, 2)` | put "9" | "9" |
//! | `add(k, 2)`, `add(k, 3)` | add 5 | the value at the start timestamp plus 5 |
//! | `delete(k)`, `add(k, 4)` | put "4" | "4" |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::counter;
use kvorum_types::{Error, Expiry, KeyRange, Record, Refusal, Result, Timestamp};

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

/// The reads and writes of a transaction. Keys have no keyspace byte.
#[derive(Debug, Default)]
pub(super) struct TxnBuffer {
    phase: TxnPhase,
    writes: BTreeMap<Bytes, BufferedWrite>,
    reads: BTreeSet<Bytes>,
    /// The number of keys that are in both `reads` and `writes`.
    read_and_written: usize,
    /// For each scan, the part of its range that was returned so far.
    ranges: Vec<KeyRange>,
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

    /// Returns whether there is anything to commit: a write, or an operation on a saga or a workflow.
    fn has_effects(&self) -> bool {
        !self.writes.is_empty() || self.commit != v1::CommitRequest::default()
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
        self.check_writable(|| format!("write key {}", convert::printable(key)))?;
        validate::key(key)?;
        if let BufferedWrite::Put(value, _) | BufferedWrite::LeasedPut(value, _) = &write {
            validate::value(key, value)?;
        }
        let key = Bytes::copy_from_slice(key);
        let write = match (self.writes.get(&key), &write) {
            (Some(before), BufferedWrite::Add(delta, expiry)) => {
                before.plus(&key, *delta, *expiry)?
            }
            _ => write,
        };
        self.bytes += write.size_bytes();
        match self.writes.insert(key.clone(), write) {
            Some(before) => self.bytes -= before.size_bytes(),
            None => {
                self.bytes += key.len();
                self.read_and_written += usize::from(self.reads.contains(&key));
            }
        }
        self.check_limits()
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

    /// For each key, returns the transaction's own write, or `None` if the transaction has not written to the
    /// key.
    pub(super) fn own_writes(&self, keys: &[Bytes]) -> Result<Vec<Option<BufferedWrite>>> {
        self.check_open()?;
        Ok(keys
            .iter()
            .map(|key| self.writes.get(key).cloned())
            .collect())
    }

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
        self.ranges
            .push(KeyRange::new(Bytes::new(), Some(Bytes::new())));
        self.ranges.len() - 1
    }

    /// Records which part of its range a scan has returned so far. The commit checks this part for conflicts.
    pub(super) fn record_scanned(&mut self, scan: usize, range: KeyRange) {
        // Read-only transactions have no conflict check, and ended transactions no longer need one.
        if self.phase == TxnPhase::Open
            && let Some(scanned) = self.ranges.get_mut(scan)
        {
            *scanned = range;
        }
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
    /// [`check_limits`](Self::check_limits), this includes the scanned ranges. Call it only if the
    /// transaction writes, because the limits don't apply to other transactions.
    pub(super) fn check_commit(&self) -> Result<()> {
        let ranges = KeyRange::merge(self.ranges.clone());
        validate::txn_counts(self.key_counts(), ranges.len())?;
        validate::txn_bytes(self.bytes + ranges.iter().map(KeyRange::size_bytes).sum::<usize>())
    }

    /// Ends the transaction. Returns the commit request, without a start timestamp, or `None` if there is
    /// nothing to commit.
    pub(super) fn end(&mut self) -> Option<v1::CommitRequest> {
        let ended = std::mem::take(self);
        self.phase = TxnPhase::Ended;
        if !ended.has_effects() {
            return None;
        }

        let Self {
            writes,
            reads,
            ranges,
            absent_values,
            commit,
            ..
        } = ended;
        let ranges = KeyRange::merge(ranges);
        // A key in a scanned range needs no separate check.
        let is_unscanned = |key: &Bytes| !ranges.iter().any(|range| range.contains(key));
        Some(v1::CommitRequest {
            read_keys: reads.into_iter().filter(is_unscanned).collect(),
            read_ranges: ranges.into_iter().map(convert::range_to_proto).collect(),
            writes: writes
                .into_iter()
                .map(|(key, write)| write.to_proto(key))
                .collect(),
            absent_values,
            ..commit
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{ErrorKind, limits};

    fn key(name: &'static str) -> Bytes {
        name.into()
    }

    fn written(buffer: &TxnBuffer, name: &'static str) -> Option<BufferedWrite> {
        buffer
            .own_writes(&[key(name)])
            .expect("open")
            .pop()
            .flatten()
    }

    #[test]
    fn writes_to_a_key_are_combined() {
        let mut buffer = TxnBuffer::default();
        let put = |value: &'static str| BufferedWrite::Put(value.into(), Expiry::Never);
        buffer
            .write(b"a", BufferedWrite::Add(2, Expiry::Never))
            .expect("buffered");
        buffer
            .write(b"a", BufferedWrite::Add(3, Expiry::Never))
            .expect("buffered");
        assert_eq!(
            written(&buffer, "a"),
            Some(BufferedWrite::Add(5, Expiry::Never))
        );
        buffer.write(b"a", put("7")).expect("buffered");
        buffer
            .write(b"a", BufferedWrite::Add(-9, Expiry::Never))
            .expect("buffered");
        assert_eq!(written(&buffer, "a"), Some(put("-2")));
        buffer.write(b"a", BufferedWrite::Delete).expect("buffered");
        buffer
            .write(b"a", BufferedWrite::Add(4, Expiry::Never))
            .expect("buffered");
        assert_eq!(written(&buffer, "a"), Some(put("4")));
        buffer.write(b"a", put("text")).expect("buffered");
        assert_eq!(
            buffer
                .write(b"a", BufferedWrite::Add(1, Expiry::Never))
                .expect_err("not a counter")
                .kind,
            ErrorKind::Invalid
        );
        buffer
            .write(b"b", BufferedWrite::Add(i64::MAX, Expiry::Never))
            .expect("buffered");
        assert_eq!(
            buffer
                .write(b"b", BufferedWrite::Add(1, Expiry::Never))
                .expect_err("too large")
                .kind,
            ErrorKind::Invalid
        );
        let commit = buffer.end().expect("two writes");
        assert_eq!(commit.writes.len(), 2);
        assert_eq!(
            buffer
                .write(b"c", BufferedWrite::Delete)
                .expect_err("ended")
                .kind,
            ErrorKind::Invalid
        );
    }

    #[test]
    fn reads_see_own_writes() {
        let base = Record {
            value: "5".into(),
            commit_ts: Timestamp(3),
            create_ts: Timestamp(2),
            version: 4,
            lease: 0,
            expiry: Expiry::Never,
        };
        let show = |own: Option<BufferedWrite>, base: Option<&Record>| {
            apply_write(&key("k"), own.as_ref(), base.cloned())
                .map(|record| record.map(|record| record.value))
        };
        assert_eq!(show(None, Some(&base)), Ok(Some("5".into())));
        assert_eq!(show(Some(BufferedWrite::Delete), Some(&base)), Ok(None));
        assert_eq!(
            show(Some(BufferedWrite::Put("x".into(), Expiry::Never)), None),
            Ok(Some("x".into()))
        );
        assert_eq!(
            show(Some(BufferedWrite::Add(2, Expiry::Never)), Some(&base)),
            Ok(Some("7".into()))
        );
        assert_eq!(
            show(Some(BufferedWrite::Add(2, Expiry::Never)), None),
            Ok(Some("2".into()))
        );
        let text = Record {
            value: "five".into(),
            ..base
        };
        assert!(
            show(Some(BufferedWrite::Add(2, Expiry::Never)), Some(&text))
                .expect_err("not a counter")
                .message
                .contains("\"k\"")
        );
    }

    #[test]
    fn commit_requests_have_merged_ranges_and_sorted_keys() {
        let mut buffer = TxnBuffer::default();
        buffer
            .record_reads(&[key("x"), key("b"), key("x")])
            .expect("recorded");
        let one = buffer.begin_scan();
        let two = buffer.begin_scan();
        let three = buffer.begin_scan();
        let range = |start, end| KeyRange::new(key(start), Some(key(end)));
        buffer.record_scanned(two, range("c", "d"));
        buffer.record_scanned(one, range("a", "b"));
        buffer.record_scanned(one, range("a", "c"));
        assert_eq!((one, two, three), (0, 1, 2));
        for name in [&b"z"[..], b"y"] {
            buffer.write(name, BufferedWrite::Delete).expect("buffered");
        }
        let commit = buffer.end().expect("there are writes");
        assert_eq!(commit.read_keys, [key("x")], "b is in a scanned range");
        assert_eq!(
            commit.read_ranges,
            [v1::KeyRange {
                start: key("a"),
                end: Some(key("d"))
            }]
        );
        assert_eq!(commit.writes[0], BufferedWrite::Delete.to_proto(key("y")));
        assert!(buffer.end().is_none());
    }

    #[test]
    fn limits_apply_only_to_transactions_that_write() {
        let keys: Vec<Bytes> = (0..=limits::MAX_TXN_KEYS)
            .map(|n| Bytes::from(format!("k{n:05}")))
            .collect();
        let mut buffer = TxnBuffer::default();
        buffer
            .record_reads(&keys)
            .expect("without writes, there are no limits");
        let error = buffer
            .write(b"w", BufferedWrite::Delete)
            .expect_err("over the limit");
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains("10001"),
            "{error}"
        );
        let mut buffer = TxnBuffer::default();
        let value = Bytes::from(vec![0; limits::MAX_VALUE_BYTES]);
        for n in 0..7 {
            buffer
                .write(
                    format!("{n}").as_bytes(),
                    BufferedWrite::Put(value.clone(), Expiry::Never),
                )
                .expect("14 MiB");
        }
        for _ in 0..20 {
            buffer
                .write(b"0", BufferedWrite::Put(value.clone(), Expiry::Never))
                .expect("replaces the earlier value");
        }
        assert!(
            buffer
                .write(b"z", BufferedWrite::Put(value, Expiry::Never))
                .is_err(),
            "16 MiB of values, plus the keys"
        );
    }

    #[test]
    fn read_only_transactions_record_no_reads_and_reject_writes() {
        let mut buffer = TxnBuffer::default();
        buffer.write(b"a", BufferedWrite::Delete).expect("buffered");
        assert_eq!(
            buffer.read_only().expect_err("written already").kind,
            ErrorKind::Invalid
        );
        let mut buffer = TxnBuffer::default();
        buffer.record_reads(&[key("a")]).expect("recorded");
        buffer.read_only().expect("nothing written");
        buffer.record_reads(&[key("b")]).expect("ignored");
        assert!(buffer.reads.is_empty() && buffer.bytes == 0);
        let error = buffer
            .write(b"a", BufferedWrite::Delete)
            .expect_err("read-only");
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains("\"a\""),
            "{error}"
        );
    }

    #[test]
    fn a_transaction_with_a_saga_or_a_workflow_cannot_become_read_only() {
        let mut saga = TxnBuffer::default();
        let mut workflow = TxnBuffer::default();
        saga.start_saga(v1::SagaStart::default()).expect("buffered");
        workflow
            .add_workflow_operation(v1::WorkflowOperation::default())
            .expect("buffered");
        for mut buffer in [saga, workflow] {
            buffer.read_only().expect_err("the operation would be lost");
            assert!(buffer.end().is_some());
        }
    }
}
