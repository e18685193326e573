//! The commands that are checked. The shard is empty at first, and the reader reads the key `a`.

use kvorum_types::{
    Expect, Expiry, KeyRange, Operation, RequestId, Timestamp, TxnCommand, TxnPart, TxnWrite,
};

use crate::workloads::key;

/// The timestamp at which the transaction has read its range.
pub const START_TS: Timestamp = Timestamp(1);

pub struct Workload {
    pub name: &'static str,
    pub commands: Vec<Operation>,
    pub has_reader: bool,
    /// The maximum number of faults in one execution.
    pub faults: u8,
}

pub fn all() -> Vec<Workload> {
    let add = Operation::Add {
        key: key("a"),
        delta: 10,
        expiry: Expiry::Never,
    };
    let create = Operation::CompareAndSwap {
        key: key("a"),
        expect: Expect::Absent,
        value: Some("1".into()),
        expiry: Expiry::Never,
    };
    let scan_and_put = Operation::Txn(TxnCommand::Commit {
        primary: key("d"),
        part: TxnPart {
            ranges: vec![KeyRange::new(key("a"), Some(key("c")))],
            writes: vec![TxnWrite::put(key("d"), "1".into())],
            ..TxnPart::default()
        },
    });
    vec![
        Workload {
            name: "two additions and a reader",
            commands: vec![add.clone(), add.clone()],
            has_reader: true,
            faults: 1,
        },
        Workload {
            name: "an addition and a swap",
            commands: vec![add.clone(), create],
            has_reader: false,
            faults: 2,
        },
        Workload {
            name: "a phantom in a long range",
            commands: vec![scan_and_put, add],
            has_reader: false,
            faults: 1,
        },
    ]
}

/// Returns the request id of the command at this position.
pub fn id_of(command: usize) -> RequestId {
    RequestId {
        seen_ts: START_TS,
        unique: command as u128,
    }
}
