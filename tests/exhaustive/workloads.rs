//! The pairs of transactions that are checked. One shard has the keys `a` and `b`, and the other one `c` and `d`.

use bytes::Bytes;
use kvorum_shard::CommandBudget;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{Condition, Expect, Expiry, KeyRange, Timestamp, TxnId, TxnPart, TxnWrite};

#[derive(Clone)]
pub struct Workload {
    pub name: &'static str,
    /// The first transaction is the older one. Both have read the initial state.
    pub txns: Vec<TxnCommit>,
    pub split_key: Bytes,
    pub budget: CommandBudget,
    /// If set, the key `c` exists at first, and expires after this many timestamps. Otherwise, the store is empty.
    pub expires_after: Option<u64>,
}

pub fn all() -> Vec<Workload> {
    // With this budget, a command releases only one lock, as if the values were huge.
    let one_lock = CommandBudget {
        release_bytes: 1,
        range_rows: 1,
        ..CommandBudget::LARGEST
    };
    vec![
        workload("same keys", "put a, put c", "put a, put c", "b"),
        workload("write skew", "get d, put a", "get a, put d", "d"),
        workload("shared read", "get c, put a", "get c, put b", "b"),
        workload("phantom", "scan c e, put a", "put d", "d"),
        workload("one shard", "put a, put b, put c", "get a, put b", "b"),
        workload("counters", "add a, get b, put c", "add a, add c", "b"),
        workload(
            "refused counter",
            "add a, get b, add c, bound c",
            "add c",
            "b",
        ),
        workload("guarded deletion", "delete c e, put a, guard", "put d", "d"),
        Workload {
            budget: one_lock,
            ..workload("large values", "put a, put b, put c", "put b", "b")
        },
        Workload {
            budget: one_lock,
            ..workload("deleted range", "delete c e, put a", "put c, put d", "d")
        },
        Workload {
            expires_after: Some(1),
            ..workload("expiring read", "get c, put a, put c", "put a", "b")
        },
        Workload {
            expires_after: Some(1),
            ..workload("expiring range", "scan c e, put a", "add c", "d")
        },
        Workload {
            expires_after: Some(2),
            ..workload("expiring counter", "add a, add c", "get c, put b", "b")
        },
    ]
}

pub fn key(name: &str) -> Bytes {
    keyspace::user_key(name.as_bytes())
}

fn workload(name: &'static str, older: &str, younger: &str, split_key: &str) -> Workload {
    let txns = vec![transaction(1, older), transaction(2, younger)];
    Workload {
        name,
        txns,
        split_key: key(split_key),
        budget: CommandBudget::LARGEST,
        expires_after: None,
    }
}

fn transaction(number: u64, steps: &str) -> TxnCommit {
    let mut part = TxnPart::default();
    for step in steps.split(", ") {
        match step.split(' ').collect::<Vec<_>>()[..] {
            ["get", name] => part.reads.push(key(name)),
            ["scan", start, end] => part.ranges.push(KeyRange::new(key(start), Some(key(end)))),
            ["put", name] => part
                .writes
                .push(TxnWrite::put(key(name), number.to_string().into())),
            ["add", name] => part.writes.push(TxnWrite::Add {
                key: key(name),
                delta: 10,
                expiry: Expiry::Never,
            }),
            ["delete", start, end] => part
                .deletions
                .push(KeyRange::new(key(start), Some(key(end)))),
            // Holds only after another transaction's addition.
            ["bound", name] => part.conditions.push(Condition {
                key: key(name),
                expect: Expect::Counter { min: 10, max: 10 },
            }),
            ["guard"] => part.conditions.push(Condition {
                key: key(""),
                expect: Expect::NotWrittenAfter(Timestamp(number)),
            }),
            _ => panic!("unknown step {step}"),
        }
    }
    let id = TxnId {
        seen_ts: Timestamp(number),
        unique: number.into(),
    };
    TxnCommit { id, part }
        .normalise()
        .expect("a valid transaction")
}
