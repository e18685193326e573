//! Tests of the buffer of a transaction.

use super::*;
use kvorum_types::ErrorKind;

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

/// A call of a transaction on the key `k`.
#[derive(Clone, Copy, Debug)]
enum Call {
    Add(i64),
    AddWithin(i64, CounterBounds),
    Put(&'static str),
    Delete,
    DeleteRange,
}

impl Call {
    /// Returns the value after the call, as if it were a transaction of its own.
    fn execute(self, held: Option<Bytes>) -> Result<Option<Bytes>, ()> {
        let (delta, bounds) = match self {
            Self::Add(delta) => (delta, CounterBounds::ALL),
            Self::AddWithin(delta, bounds) => (delta, bounds),
            Self::Put(value) => return Ok(Some(value.into())),
            Self::Delete | Self::DeleteRange => return Ok(None),
        };
        match counter::sum(&key("k"), held.as_deref(), delta) {
            Ok(sum) if (bounds.min..=bounds.max).contains(&sum) => Ok(Some(counter::text(sum))),
            _ => Err(()),
        }
    }

    fn buffer(self, buffer: &mut TxnBuffer) -> Result<()> {
        match self {
            Self::Add(delta) => buffer.write(b"k", BufferedWrite::Add(delta, Expiry::Never)),
            Self::AddWithin(delta, bounds) => buffer.add_within(b"k", delta, bounds, Expiry::Never),
            Self::Put(value) => buffer.write(b"k", BufferedWrite::Put(value.into(), Expiry::Never)),
            Self::Delete => buffer.write(b"k", BufferedWrite::Delete),
            Self::DeleteRange => buffer.delete_range(KeyRange::all()),
        }
    }
}

/// Returns the value of `k` after the commit of some calls.
fn commit_calls(calls: &[Call], held: Option<Bytes>) -> Result<Option<Bytes>, ()> {
    use v1::write::Write;
    let mut buffer = TxnBuffer::default();
    for call in calls {
        call.buffer(&mut buffer).map_err(drop)?;
    }
    buffer.prepare_deletions().expect("within the limits");
    let mut commit = buffer.end().expect("there are writes");
    commit.start_ts = 1;
    validate::commit(&commit).expect("a valid commit");

    for condition in commit.conditions {
        let expect = convert::expect_from_proto(b"k", condition.expect);
        let Ok(kvorum_types::Expect::Counter { min, max }) = expect else {
            panic!("unexpected condition: {expect:?}");
        };
        Call::AddWithin(0, CounterBounds { min, max }).execute(held.clone())?;
    }
    match commit.writes.pop().and_then(|write| write.write) {
        Some(Write::Add(add)) => Call::Add(add.delta).execute(held),
        Some(Write::Put(put)) => Ok(Some(put.value)),
        Some(Write::Delete(_)) => Ok(None),
        other => panic!("unexpected write: {other:?}"),
    }
}

#[test]
fn a_commit_fails_exactly_if_one_of_its_calls_would_have_failed() {
    let within = |delta, min, max| Call::AddWithin(delta, CounterBounds { min, max });
    let all = [
        Call::Add(2),
        Call::Add(-2),
        within(-5, 0, i64::MAX),
        within(4, i64::MIN, 8),
        Call::Put("6"),
        Call::Put("text"),
        Call::Delete,
        Call::DeleteRange,
    ];
    let numbers = [i64::MIN, 3, 5, 9, i64::MAX].map(|number| Some(counter::text(number)));
    let stored = [&numbers[..], &[None, Some(key("text"))]].concat();
    let mut programs = vec![Vec::new()];
    for _ in 0..4 {
        let extend = |calls: &Vec<Call>| all.map(|call| [&calls[..], &[call]].concat());
        programs = programs.iter().flat_map(extend).collect();
        for calls in &programs {
            for held in &stored {
                let expected = calls
                    .iter()
                    .try_fold(held.clone(), |held, call| call.execute(held));
                assert_eq!(
                    commit_calls(calls, held.clone()),
                    expected,
                    "{calls:?} on {held:?}"
                );
            }
        }
    }
}

#[test]
fn additions_in_one_direction_need_no_condition() {
    let mut buffer = TxnBuffer::default();
    for delta in [2, 0, 3] {
        Call::Add(delta).buffer(&mut buffer).expect("buffered");
    }
    assert_eq!(buffer.end().expect("a write").conditions, []);
}

#[test]
fn a_commit_lists_the_leases_of_replaced_puts() {
    let mut buffer = TxnBuffer::default();
    for (name, lease) in [("a", 1), ("a", 2), ("a", 1), ("b", 3)] {
        let put = BufferedWrite::LeasedPut(Bytes::new(), lease);
        buffer.write(name.as_bytes(), put).expect("buffered");
    }
    buffer
        .delete_range(KeyRange::prefix("b"))
        .expect("buffered");
    let mut commit = buffer.end().expect("there are writes");
    let replaced = commit
        .replaced_puts
        .iter()
        .map(|put| (put.key.clone(), put.lease));
    assert_eq!(replaced.collect::<Vec<_>>(), [(key("a"), 2), (key("b"), 3)]);
    commit.start_ts = 1;
    assert_eq!(validate::commit(&commit), Ok(()));
}
