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
