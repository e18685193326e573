//! The history of an execution: the operations of all clients, and their results.

use bytes::Bytes;
use kvorum_two_phase_commit::TxnResult;
use kvorum_types::{KeyRange, Operation, Outcome, Record, RequestId, Timestamp, TxnPart};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationKind {
    /// A transaction that reads and writes.
    Transaction,
    /// A read-only transaction at one timestamp.
    Snapshot,
    /// A single-key command.
    Single,
}

#[derive(Clone, Debug)]
pub enum Observation {
    Key {
        key: Bytes,
        record: Option<Record>,
    },
    Range {
        range: KeyRange,
        rows: Vec<(Bytes, Record)>,
    },
}

#[derive(Clone, Debug)]
pub struct OperationRecord {
    pub kind: OperationKind,
    /// The timestamp of the reads.
    pub at: Timestamp,
    pub seen: Vec<Observation>,
    /// The request id of the writes.
    pub id: Option<RequestId>,
    /// The read set and write set of a transaction.
    pub part: TxnPart,
    pub operation: Option<Operation>,
    pub result: Option<TxnResult>,
    pub outcome: Option<Outcome>,
}

impl OperationRecord {
    pub fn new(kind: OperationKind) -> Self {
        Self {
            kind,
            at: Timestamp::ZERO,
            seen: Vec::new(),
            id: None,
            part: TxnPart::default(),
            operation: None,
            result: None,
            outcome: None,
        }
    }
}
