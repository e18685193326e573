//! Tests that conversions round-trip and never expose internal keys.

use bytes::Bytes;
use proptest::prelude::*;
use tonic::{Code, Status};

use super::test_requests::{commit_to_proto, operation_to_proto};
use super::*;
use crate::v1;
use crate::v1::session_request::Request;
use kvorum_types::codec::keyspace::{TIMESTAMP_CEILING, user_key};
use kvorum_types::{
    AbortReason, BatchResult, BatchStep, Condition, Conflict, ConflictReason, Epoch, Error,
    ErrorKind, Expect, Expiry, KeyRange, LeaderHint, Lock, Moved, NodeId, Operation, Outcome,
    Record, Refusal, RequestId, ShardDescriptor, ShardId, Timestamp, TxnOutcome, TxnPart, TxnWrite,
};

fn key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 1..6).prop_map(|key| user_key(&key))
}

fn value() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..6).prop_map(Bytes::from)
}

fn ts() -> impl Strategy<Value = Timestamp> {
    (1..=Timestamp::MAX.0).prop_map(Timestamp)
}

fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![
        Just(Expect::Absent),
        Just(Expect::Present),
        any::<u64>().prop_map(Expect::Version),
        ts().prop_map(Expect::CommitTs),
        value().prop_map(Expect::Value),
    ]
}

fn step() -> impl Strategy<Value = BatchStep> {
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| BatchStep::Put {
            key,
            value,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| BatchStep::Delete { key }),
        (key(), any::<i64>()).prop_map(|(key, delta)| BatchStep::Add {
            key,
            delta,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| BatchStep::Get { key }),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let conditions = proptest::collection::vec(
        (key(), expect()).prop_map(|(key, expect)| Condition { key, expect }),
        0..3,
    );
    let steps = || proptest::collection::vec(step(), 1..4);
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Operation::Put {
            key,
            value,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| Operation::Delete { key }),
        (key(), expect(), proptest::option::of(value())).prop_map(|(key, expect, value)| {
            Operation::CompareAndSwap {
                key,
                expect,
                value,
                expiry: Expiry::Never,
            }
        }),
        (key(), any::<i64>()).prop_map(|(key, delta)| Operation::Add {
            key,
            delta,
            expiry: Expiry::Never
        }),
        (conditions, steps(), steps()).prop_map(|(conditions, then, otherwise)| Operation::Batch {
            conditions,
            then,
            otherwise
        }),
    ]
}

fn record() -> impl Strategy<Value = Record> {
    (value(), ts(), ts(), 1..u64::MAX).prop_map(|(value, commit_ts, create_ts, version)| Record {
        value,
        commit_ts,
        create_ts,
        version,
        lease: 0,
        expiry: Expiry::Never,
    })
}

fn result() -> impl Strategy<Value = BatchResult> {
    prop_oneof![
        (any::<u64>(), ts())
            .prop_map(|(version, create_ts)| BatchResult::Put { version, create_ts }),
        any::<bool>().prop_map(|existed| BatchResult::Delete { existed }),
        any::<i64>().prop_map(|value| BatchResult::Add { value }),
        proptest::option::of(record()).prop_map(|record| BatchResult::Get { record }),
    ]
}

fn empty_put() -> Operation {
    Operation::Put {
        key: Bytes::new(),
        value: Bytes::new(),
        expiry: Expiry::Never,
    }
}

fn empty_swap() -> Operation {
    Operation::CompareAndSwap {
        key: Bytes::new(),
        expect: Expect::Absent,
        value: None,
        expiry: Expiry::Never,
    }
}

fn outcome() -> impl Strategy<Value = (Operation, Outcome)> {
    let put = || {
        (ts(), 1..u64::MAX, ts()).prop_map(|(commit_ts, version, create_ts)| Outcome::Put {
            commit_ts,
            version,
            create_ts,
        })
    };
    prop_oneof![
        put().prop_map(|outcome| (empty_put(), outcome)),
        put().prop_map(|outcome| (empty_swap(), outcome)),
        (ts(), any::<bool>()).prop_map(|(commit_ts, existed)| (
            Operation::Delete { key: Bytes::new() },
            Outcome::Deleted { commit_ts, existed }
        )),
        ts().prop_map(|commit_ts| (
            empty_swap(),
            Outcome::Deleted {
                commit_ts,
                existed: true
            }
        )),
        (ts(), proptest::option::of(record())).prop_map(|(commit_ts, current)| (
            empty_swap(),
            Outcome::NotMatched { commit_ts, current }
        )),
        (ts(), any::<i64>()).prop_map(|(commit_ts, value)| (
            Operation::Add {
                key: Bytes::new(),
                delta: 1,
                expiry: Expiry::Never
            },
            Outcome::Added { commit_ts, value }
        )),
        (
            ts(),
            any::<bool>(),
            proptest::collection::vec(result(), 0..4)
        )
            .prop_map(|(commit_ts, succeeded, results)| (
                Operation::Batch {
                    conditions: Vec::new(),
                    then: Vec::new(),
                    otherwise: Vec::new()
                },
                Outcome::Batch {
                    commit_ts,
                    succeeded,
                    results
                }
            )),
    ]
}

fn part() -> impl Strategy<Value = TxnPart> {
    let write = |key: Bytes| {
        prop_oneof![
            value().prop_map({
                let key = key.clone();
                move |value| TxnWrite::put(key.clone(), value)
            }),
            Just(TxnWrite::Delete { key: key.clone() }),
            any::<i64>().prop_map(move |delta| TxnWrite::Add {
                key: key.clone(),
                delta,
                expiry: Expiry::Never
            }),
        ]
    };
    let writes = proptest::collection::btree_set(key(), 1..5)
        .prop_flat_map(move |keys| keys.into_iter().map(write).collect::<Vec<_>>());
    let reads = proptest::collection::btree_set(key(), 0..5);
    let end = prop_oneof![
        key(),
        Just(Bytes::from_static(&[
            kvorum_types::codec::keyspace::USER + 1
        ]))
    ];
    let ranges = proptest::collection::vec((key(), end), 0..5);
    (reads, ranges, writes).prop_map(|(reads, ranges, writes)| TxnPart {
        reads: reads.into_iter().collect(),
        ranges: KeyRange::merge(
            ranges
                .into_iter()
                .map(|(a, b)| KeyRange::new(a, Some(b)))
                .collect(),
        ),
        writes,
        ..TxnPart::default()
    })
}

proptest! {
    #[test]
    fn transactions_round_trip_in_sorted_order(part in part(), start in ts(), unique in any::<u128>()) {
        let id = RequestId { seen_ts: start, unique };
        let header = v1::Header { request_id: Some(request_id_to_proto(id)), ..Default::default() };
        let mut commit = commit_to_proto(part.clone(), start, Some(header)).expect("only user keys");
        commit.read_keys.reverse();
        commit.read_ranges.reverse();
        commit.writes.reverse();
        let back = validate_request(Request::Commit(commit)).expect("valid");
        let operations = crate::feature::FeatureOperations::default();
        prop_assert_eq!(back, ValidatedRequest::Commit { id, part, operations });
    }

    #[test]
    fn operations_round_trip(operation in operation(), seen in ts(), unique in any::<u128>()) {
        let id = RequestId { seen_ts: seen, unique };
        let header = v1::Header { request_id: Some(request_id_to_proto(id)), ..Default::default() };
        let request = operation_to_proto(operation.clone(), header).expect("only user keys");
        prop_assert_eq!(header_of(&request).expect("valid").id, Some(id));
        match validate_request(request).expect("valid") {
            ValidatedRequest::Write(back) => prop_assert_eq!(back, operation),
            other => prop_assert!(false, "{other:?}"),
        }
    }

    #[test]
    fn outcomes_round_trip((operation, outcome) in outcome()) {
        let reply = write_reply(&operation, outcome.clone()).expect("the reply has the right type");
        prop_assert_eq!(outcome_from_reply(reply).expect("the reply of a write"), outcome);
    }

    #[test]
    fn any_key_can_be_printed(key in proptest::collection::vec(any::<u8>(), 0..200)) {
        let shown = printable(&key);
        prop_assert!(shown.is_ascii() || shown.chars().all(|c| !c.is_control()));
        prop_assert!(shown.len() < 1000);
    }
}

#[test]
fn keys_are_printed_readably() {
    assert_eq!(printable(b"fruit/7"), "\"fruit/7\"");
    assert_eq!(printable("gr\u{fc}n".as_bytes()), "\"gr\u{fc}n\"");
    assert_eq!(printable(b"a\xff\n"), "\"a\\xff\\n\"");
    assert!(printable(&[b'x'; 100]).ends_with("... (100 bytes)"));
    assert_eq!(printable_internal(&user_key(b"k")), "\"k\"");
}

#[test]
fn refusals_contain_the_user_key_and_have_the_right_kind() {
    let not_a_counter = refusal_to_error(&Refusal::NotACounter {
        key: user_key(b"stock"),
    });
    assert_eq!(not_a_counter.kind, ErrorKind::Invalid);
    assert!(not_a_counter.message.contains("\"stock\""));
    let overflow = Refusal::CounterOverflow {
        key: user_key(b"stock"),
        value: i64::MAX,
        delta: 1,
    };
    assert!(
        refusal_to_error(&overflow)
            .message
            .contains("9223372036854775807")
    );
    for (refusal, kind) in [
        (Refusal::OutOfRange, ErrorKind::Moved),
        (Refusal::TooOld { age_ms: 700_000 }, ErrorKind::TooOld),
        (
            Refusal::StaleTimestamp {
                closed: Timestamp(9),
            },
            ErrorKind::Unavailable,
        ),
    ] {
        assert_eq!(refusal_to_error(&refusal).kind, kind);
        let reply = write_reply(&empty_put(), Outcome::Refused(refusal));
        assert_eq!(reply.expect_err("refused").kind, kind);
    }

    let mixed = write_reply(
        &empty_put(),
        Outcome::Added {
            commit_ts: Timestamp(1),
            value: 1,
        },
    );
    assert_eq!(
        mixed.expect_err("an id used twice").kind,
        ErrorKind::Invalid
    );
}

fn descriptor() -> ShardDescriptor {
    ShardDescriptor {
        id: ShardId(4),
        range: KeyRange::new(user_key(b"a"), Some(user_key(b"b"))),
        epoch: Epoch(3),
        replicas: vec![NodeId(1), NodeId(2)],
    }
}

#[test]
fn errors_round_trip_through_messages_and_statuses() {
    let leader = Some(LeaderHint {
        node: NodeId(2),
        grpc_addr: "db2:7400".into(),
    });
    let errors = [
        Error::moved(
            "elsewhere",
            Moved {
                shard: Some(descriptor()),
                leader,
            },
        ),
        Error::moved("who knows where", Moved::default()),
        Error::invalid("key \"gr\u{fc}n\u{2026}\" is wrong,\nin two lines"),
        Error::unavailable("no quorum"),
        Error::undetermined("who knows"),
        Error::denied("no"),
        Error::corrupt("bad"),
        Error::new(ErrorKind::TooOld, "gone"),
        Error::new(ErrorKind::Conflict, "locked"),
        abort_to_error(&AbortReason::Changed {
            key: user_key(b"k"),
            commit_ts: Timestamp(7),
        }),
        abort_to_error(&AbortReason::Locked(lock())),
        abort_to_error(&AbortReason::RolledBack),
        abort_to_error(&AbortReason::Counter(Box::new(Refusal::NotACounter {
            key: user_key(b"k"),
        }))),
        refusal_to_error(&Refusal::Locked(lock())),
    ];
    for error in errors {
        assert_eq!(error_from_proto(error_to_proto(&error)), error);
        let status = error_to_status(&error);
        assert_eq!(
            status.metadata().get(ERROR_METADATA).expect("named"),
            error.kind.name()
        );
        assert_ne!(status.code(), Code::Ok);
        assert_eq!(error_from_status(&status), error);
        // Parse the status from HTTP headers, as a client does.
        let headers = status.clone().into_http::<()>().into_parts().0.headers;
        let parsed = Status::from_header_map(&headers).expect("a status");
        assert_eq!(error_from_status(&parsed), error);
    }
}

#[test]
fn large_hints_are_omitted_from_a_status() {
    let mut shard = descriptor();
    shard.range = KeyRange::new(user_key(&[b'a'; 4096]), Some(user_key(&[b'b'; 4096])));
    let error = Error::moved(
        "elsewhere",
        Moved {
            shard: Some(shard),
            leader: None,
        },
    );
    let back = error_from_status(&error_to_status(&error));
    assert_eq!((back.kind, back.moved), (ErrorKind::Moved, None));
}

#[test]
fn long_keys_are_omitted_from_a_conflict() {
    let key = user_key(&[b'a'; 4096]);
    let error = abort_to_error(&AbortReason::Changed {
        key,
        commit_ts: Timestamp(7),
    });
    let back = error_from_status(&error_to_status(&error));
    let conflict = back.conflict.expect("has details");
    assert_eq!(
        (conflict.reason, conflict.key, conflict.is_final),
        (ConflictReason::Changed, None, true)
    );
}

fn lock() -> Lock {
    let txn = RequestId {
        seen_ts: Timestamp(5),
        unique: 6,
    };
    Lock {
        key: user_key(b"held"),
        txn,
        primary: user_key(b"p"),
        prepare_ts: Timestamp(9),
    }
}

#[test]
fn commit_outcomes_are_converted_to_errors() {
    let committed = Outcome::Txn(TxnOutcome::Committed {
        commit_ts: Timestamp(8),
    });
    assert_eq!(commit_reply(committed).expect("committed").commit_ts, 8);
    let error_of = |outcome| commit_reply(outcome).expect_err("not committed");
    let aborted = |reason| error_of(Outcome::Txn(TxnOutcome::Aborted { reason }));
    let counter = Refusal::NotACounter {
        key: user_key(b"text"),
    };
    for (error, kind, reason, key, is_final) in [
        (
            aborted(AbortReason::Changed {
                key: user_key(b"k"),
                commit_ts: Timestamp(7),
            }),
            ErrorKind::Conflict,
            ConflictReason::Changed,
            Some("k"),
            true,
        ),
        (
            aborted(AbortReason::Locked(lock())),
            ErrorKind::Conflict,
            ConflictReason::Locked,
            Some("held"),
            true,
        ),
        (
            error_of(Outcome::Refused(Refusal::Locked(lock()))),
            ErrorKind::Conflict,
            ConflictReason::Locked,
            Some("held"),
            false,
        ),
        (
            aborted(AbortReason::RolledBack),
            ErrorKind::Conflict,
            ConflictReason::RolledBack,
            None,
            true,
        ),
        (
            aborted(AbortReason::Counter(Box::new(counter))),
            ErrorKind::Invalid,
            ConflictReason::Counter,
            Some("text"),
            true,
        ),
    ] {
        assert_eq!(error.kind, kind, "{error}");
        let Conflict {
            reason: found,
            key: named,
            is_final: kept,
            ..
        } = *error.conflict.expect("a detail");
        assert_eq!((found, kept), (reason, is_final));
        assert_eq!(named, key.map(Bytes::from));
    }

    assert_eq!(
        error_of(Outcome::Txn(TxnOutcome::AbortedLate)).kind,
        ErrorKind::Undetermined
    );
    assert_eq!(
        error_of(Outcome::Refused(Refusal::TooOld { age_ms: 700_000 })).kind,
        ErrorKind::TooOld
    );
    let future = error_of(Outcome::Refused(Refusal::FutureId {
        seen_ts: Timestamp(77),
    }));
    assert!(
        future.kind == ErrorKind::Invalid && future.message.contains("start_ts 77"),
        "{future}"
    );
    let mixed = error_of(Outcome::Added {
        commit_ts: Timestamp(1),
        value: 1,
    });
    assert_eq!(mixed.kind, ErrorKind::Invalid);
}

#[test]
fn the_id_of_a_commit_contains_its_start_timestamp() {
    let commit = |request_id| {
        let write = v1::Write {
            write: Some(v1::write::Write::Delete("k".into())),
        };
        let header = Some(v1::Header {
            request_id,
            ..Default::default()
        });
        let commit = v1::CommitRequest {
            header,
            start_ts: 9,
            writes: vec![write],
            ..Default::default()
        };
        validate_request(Request::Commit(commit))
    };
    let unique_of = |call| match call {
        Ok(ValidatedRequest::Commit {
            id:
                RequestId {
                    seen_ts: Timestamp(9),
                    unique,
                },
            ..
        }) => unique,
        other => panic!("{other:?}"),
    };
    let id = |seen| {
        Some(request_id_to_proto(RequestId {
            seen_ts: Timestamp(seen),
            unique: 3,
        }))
    };
    assert_eq!((unique_of(commit(id(9))), unique_of(commit(id(0)))), (3, 3));
    assert_ne!(
        unique_of(commit(None)),
        unique_of(commit(None)),
        "each without an id is another transaction"
    );
    let error = commit(id(8)).expect_err("another timestamp");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("start_ts is 9"),
        "{error}"
    );
}

#[test]
fn unknown_errors_are_undetermined() {
    let odd = v1::Error {
        kind: "quantum".into(),
        message: "hm".into(),
        ..Default::default()
    };
    assert_eq!(error_from_proto(odd).kind, ErrorKind::Undetermined);
    assert_eq!(
        error_from_status(&Status::internal("x")).kind,
        ErrorKind::Undetermined
    );
    assert_eq!(
        error_from_status(&Status::deadline_exceeded("x")).kind,
        ErrorKind::Undetermined
    );
    assert_eq!(
        error_from_status(&Status::unavailable("x")).kind,
        ErrorKind::Unavailable
    );
    assert_eq!(
        error_from_status(&Status::invalid_argument("x")).kind,
        ErrorKind::Invalid
    );
}

#[test]
fn shards_round_trip_and_empty_ones_are_rejected() {
    let shard = descriptor();
    assert_eq!(
        descriptor_from_proto(descriptor_to_proto(&shard)).expect("valid"),
        shard
    );
    let whole = ShardDescriptor {
        range: KeyRange::all(),
        ..shard
    };
    assert_eq!(
        descriptor_from_proto(descriptor_to_proto(&whole)).expect("valid"),
        whole
    );
    let backwards = v1::Shard {
        start: "b".into(),
        end: Some("a".into()),
        ..Default::default()
    };
    assert_eq!(
        descriptor_from_proto(backwards).expect_err("empty").kind,
        ErrorKind::Invalid
    );
}

#[test]
fn the_system_keyspace_is_not_accessible() {
    let operation = Operation::Delete {
        key: Bytes::from_static(TIMESTAMP_CEILING),
    };
    let error = operation_to_proto(operation, v1::Header::default()).expect_err("not a user's");
    assert_eq!(error.kind, ErrorKind::Corrupt);
    let record = Record {
        value: Bytes::new(),
        commit_ts: Timestamp(1),
        create_ts: Timestamp(1),
        version: 1,
        lease: 0,
        expiry: Expiry::Never,
    };
    assert!(row_to_proto(Bytes::from_static(TIMESTAMP_CEILING), record).is_err());

    // No user key can refer to the system keyspace.
    let delete = v1::DeleteRequest {
        header: None,
        key: Bytes::from_static(TIMESTAMP_CEILING),
    };
    match validate_request(Request::Delete(delete)).expect("any bytes are a key") {
        ValidatedRequest::Write(operation) => {
            assert_eq!(operation.keys()[0][0], kvorum_types::codec::keyspace::USER)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn scans_are_limited_to_user_keys() {
    let scan = |start: &str, end: Option<&str>, prefix: &str| {
        scan_from_proto(v1::ScanRequest {
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: end.map(|end| Bytes::copy_from_slice(end.as_bytes())),
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            ..Default::default()
        })
        .expect("valid")
        .range
    };
    assert_eq!(
        scan("", None, ""),
        kvorum_types::codec::keyspace::user_range(&KeyRange::all())
    );
    assert_eq!(
        scan("", None, "ab"),
        KeyRange::new(user_key(b"ab"), Some(user_key(b"ac")))
    );
    assert_eq!(
        scan("abc", None, "ab"),
        KeyRange::new(user_key(b"abc"), Some(user_key(b"ac")))
    );
    assert_eq!(
        scan("a", Some("abc"), "ab"),
        KeyRange::new(user_key(b"ab"), Some(user_key(b"abc")))
    );
    assert!(scan("x", None, "ab").is_empty() && scan("a", Some("a"), "").is_empty());
}

#[test]
fn incomplete_requests_are_rejected() {
    for request in [
        Request::ScanPage(v1::ScanPageRequest::default()),
        Request::Put(v1::PutRequest::default()),
        Request::Get(v1::GetRequest::default()),
        Request::GetMany(v1::GetManyRequest::default()),
        Request::Delete(v1::DeleteRequest::default()),
        Request::Add(v1::AddRequest::default()),
        Request::Batch(v1::BatchRequest::default()),
        Request::Commit(v1::CommitRequest::default()),
        Request::CompareAndSwap(v1::CompareAndSwapRequest {
            key: "k".into(),
            ..Default::default()
        }),
    ] {
        assert_eq!(
            validate_request(request).expect_err("malformed").kind,
            ErrorKind::Invalid
        );
    }

    assert_eq!(
        validate_request(Request::Empty(v1::EmptyRequest::default())),
        Ok(ValidatedRequest::Empty)
    );
    assert_eq!(
        validate_request(Request::Timestamp(v1::TimestampRequest::default())),
        Ok(ValidatedRequest::Timestamp)
    );
}
