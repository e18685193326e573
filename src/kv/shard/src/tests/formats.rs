//! A golden file of whole log entries. It covers the formats that are written without serde: write batches, and the
//! keys and values of versions, locks and changes.

use kvorum_types::VersionOrigin;
use kvorum_types::codec::keyspace::user_key;

use super::*;

#[test]
fn the_format_of_entries_and_rows_is_unchanged() {
    let key = || user_key(b"k\0ey");
    let put = |length| Operation::Put {
        key: key(),
        value: vec![b'v'; length].into(),
        expiry: Default::default(),
    };
    let origin = VersionOrigin {
        commit_ts: Timestamp(3),
        create_ts: Timestamp(2),
        version: 4,
    }
    .into();
    let part = TxnPart {
        reads: vec![user_key(b"read")],
        ranges: vec![KeyRange::prefix(user_key(b"scan"))],
        writes: vec![TxnWrite::Put {
            key: user_key(b"write"),
            value: "v".into(),
            options: kvorum_types::PutOptions {
                expiry: Default::default(),
                lease: Some(kvorum_types::PutLease::new(9)),
                origin: Some(origin),
            },
        }],
        ..TxnPart::default()
    };
    let decision = Decision::Committed {
        commit_ts: Timestamp(50),
    };
    let operations = [
        ("put", 1, put(1)),
        ("large put", 2, put(limits::MAX_INLINE_VALUE_BYTES + 1)),
        ("third version", 3, put(2)),
        ("delete", 4, Operation::Delete { key: key() }),
        (
            "prepare",
            5,
            Operation::Txn(TxnCommand::Prepare {
                primary: key(),
                part,
                listed: None,
            }),
        ),
        (
            "resolve-locks",
            5,
            Operation::Txn(TxnCommand::ResolveLocks {
                span: KeyRange::all(),
                decision,
            }),
        ),
    ];
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut state = new_state();
    let mut overlay = Overlay::new(view.as_ref());
    let mut now = 0;
    let samples = operations.map(|(label, unique, operation)| {
        now += 10;
        let command = ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(1),
                unique,
            },
            Timestamp(now),
            operation,
        );
        let batch =
            Evaluator::default()
                .evaluate(1, (&state, &overlay), &[command], &|_, execute| execute());
        let entry = batch.expect("evaluates").entry.expect("writes rows");
        apply_to(&mut state, &mut overlay, &entry).expect("applies");
        (label, entry.encode().to_vec())
    });
    kvorum_test_support::formats::check_samples("shard-entries", &samples);
}
