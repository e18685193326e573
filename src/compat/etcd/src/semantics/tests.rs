//! The budgets of transactions. The conformance test compares the results of transactions with etcd's.

use bytes::Bytes;
use prost::Message;

use super::*;
use crate::pb::compare::{CompareTarget, TargetUnion};
use crate::pb::request_op::Request;
use crate::pb::{self, KeyValue, RangeRequest, TxnRequest};

const MIB: usize = 1024 * 1024;

/// Returns a transaction that has these operations in nested transactions.
fn nested(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let flat = |operations: Vec<Request>| TxnRequest {
        success: operations
            .into_iter()
            .map(|request| pb::RequestOp {
                request: Some(request),
            })
            .collect(),
        ..TxnRequest::default()
    };
    let mut operations = Vec::from_iter(operations);
    while operations.len() > 32 {
        operations = operations
            .chunks(32)
            .map(|chunk| Request::RequestTxn(flat(chunk.to_vec())))
            .collect();
    }
    flat(operations)
}

fn put(number: usize) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: format!("k{number}").into(),
        ..Default::default()
    })
}

fn read_all() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    }
}

fn stored(count: usize, value_bytes: usize) -> KeyValues {
    let value = Bytes::from(vec![0; value_bytes]);
    let kv = |key: Bytes| {
        (
            key.clone(),
            KeyValue {
                key,
                value: value.clone(),
                ..Default::default()
            },
        )
    };
    (0..count)
        .map(|number| kv(format!("k{number}").into()))
        .collect()
}

/// Returns the error, or an empty text, and the cost up to it.
fn execute(txn: &TxnRequest, kvs: &KeyValues) -> (String, TxnCost) {
    check_txn(txn).expect("valid");
    let mut cost = TxnCost::new(16 * MIB);
    let effects = choose(txn, kvs, &mut cost)
        .and_then(|branch| branch.execute(kvs, &OmittedKeys::new(), &[], 2, &mut cost));
    (
        effects
            .err()
            .map(|status| status.message().to_owned())
            .unwrap_or_default(),
        cost,
    )
}

#[test]
fn counts_over_the_keys_of_the_same_transaction_end_at_the_budget() {
    let count = Request::RequestRange(RangeRequest {
        count_only: true,
        ..read_all()
    });
    let (error, cost) = execute(
        &nested((0..7000).map(put).chain(vec![count; 7000])),
        &KeyValues::new(),
    );
    assert!(
        error.contains("keys that a transaction examines") && error.contains("Nothing was done"),
        "{error}"
    );
    assert_eq!(cost.examined_keys, 1_000_001);
}

#[test]
fn large_responses_end_at_the_budget() {
    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
    };
    let overwrite = |number| pb::PutRequest {
        key: format!("k{number}").into(),
        prev_kv: true,
        ..Default::default()
    };
    for (txn, keys) in [
        (nested(vec![Request::RequestRange(read_all()); 1000]), 1),
        (nested([Request::RequestDeleteRange(delete.clone())]), 1400),
        (
            nested((0..100).map(overwrite).map(Request::RequestPut)),
            100,
        ),
    ] {
        let (error, cost) = execute(&txn, &stored(keys, MIB));
        assert!(
            error.contains("bytes in a response") && cost.response_bytes < 18 * MIB,
            "{error} {cost:?}"
        );
    }

    let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest {
        prev_kv: false,
        ..delete
    });
    assert_eq!(execute(&nested([delete]), &stored(1400, MIB)).0, "");
}

#[test]
fn comparisons_end_at_the_budget() {
    let over_range = pb::Compare {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let target_union = Some(TargetUnion::Value(vec![0; 10_000].into()));
    let of_values = pb::Compare {
        target: CompareTarget::Value.into(),
        target_union,
        ..over_range.clone()
    };
    for (compare, budget) in [(over_range, "keys"), (of_values, "bytes")] {
        let txn = TxnRequest {
            compare: vec![compare; 128],
            ..Default::default()
        };
        let (error, _) = execute(&txn, &stored(10_000, 10_000));
        assert!(
            error.contains(&format!("{budget} that a transaction examines")),
            "{error}"
        );
    }
}

#[test]
fn operations_are_counted_before_decoding() {
    assert_eq!(
        count_operations(&nested((0..1024).map(put)).encode_to_vec()).expect("valid"),
        1024 + 32
    );
    let empty = TxnRequest {
        failure: vec![pb::RequestOp::default(); 20_000],
        ..Default::default()
    };
    let error = count_operations(&nested([Request::RequestTxn(empty)]).encode_to_vec())
        .expect_err("too many");
    assert!(
        error.message().contains("operations in a transaction"),
        "{error}"
    );
    let deep = (0..60).fold(TxnRequest::default(), |inner, _| {
        nested([Request::RequestTxn(inner)])
    });
    assert!(count_operations(&deep.encode_to_vec()).is_err());
}

#[test]
fn duplicate_keys_and_accessed_keys_are_found_in_all_branches() {
    let delete = |key: &'static str| {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    for (last, is_valid) in [
        (put(5000), true),
        (put(7), false),
        (delete("k7"), false),
        (delete("x"), true),
    ] {
        for operations in [
            [
                Request::RequestTxn(nested((0..2000).map(put))),
                last.clone(),
            ],
            [last, put(7)],
        ] {
            assert_eq!(check_txn(&nested(operations)).is_ok(), is_valid);
        }
    }

    let txn = TxnRequest {
        failure: nested((0..100).map(put)).success,
        ..nested([Request::RequestRange(read_all())])
    };
    let keys = accessed_keys(&txn);
    assert_eq!((keys.reads.len(), keys.writes.len()), (1, 100));
}
