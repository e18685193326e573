//! Operations and their values.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::saga::SagaValue;
use super::{IndexContents, QueryArgs, RecordedEvent, SubscriptionArgs};

/// The type of a history entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OpType {
    /// The client is about to send the request.
    Invoke,
    /// The operation took effect. The value is the response.
    Ok,
    /// The operation had no effect and never will.
    Fail,
    /// The outcome is unknown, for example after a timeout. The operation may take effect at any time after
    /// its invocation, or never.
    Info,
}

impl OpType {
    pub fn name(self) -> &'static str {
        match self {
            OpType::Invoke => "invoke",
            OpType::Ok => "ok",
            OpType::Fail => "fail",
            OpType::Info => "info",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        [OpType::Invoke, OpType::Ok, OpType::Fail, OpType::Info]
            .into_iter()
            .find(|kind| kind.name() == name)
    }
}

/// What an operation does. Called `:f` in Jepsen's histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Function {
    /// Reads a register, set or counter, all bank balances, all rows, or the state of a workflow.
    Read,
    /// Writes a register, or the opening balances of a bank.
    Write,
    /// Compare-and-swap: writes a register if it has the expected value.
    Cas,
    /// Adds an element to a set or a number to a counter.
    Add,
    /// Transfers money between two accounts.
    Transfer,
    /// Runs several [`MicroOp`]s as one transaction.
    Txn,
    /// Receives events from a changelog subscription. The key is the subscriber's name.
    Consume,
    /// Creates an index. The key is the index name.
    Create,
    /// Queries an index. The key is the index name.
    Query,
    /// Reads the stored contents of an index and computes what they should be. The key is the index name.
    Dump,
    /// Starts a saga or a workflow. The key is its ID.
    Start,
    /// Requests the cancellation of a saga. The key is the saga ID.
    Cancel,
    /// Sends a signal to a saga or a workflow. The key is its ID.
    Signal,
    /// Waits for a saga to finish. The key is the saga ID.
    Await,
    /// Reads a saga and its history. The key is the saga ID.
    Inspect,
    List,
    /// A worker executes a saga task. The key is the saga ID.
    Work,
    /// The result of a saga task is reported to the store, possibly more than once. The key is the saga ID.
    Report,
    /// A saga task calls the external service, which the test harness simulates. The key is the saga ID.
    Effect,
    /// An operator retries or resolves the step that has paused a saga. The key is the saga ID.
    Intervene,
    /// Acquires a lock, and increments a counter if the fencing token is still valid.
    Lock,
    /// Writes two keys with a lease, renews the lease, and reads the keys.
    Lease,
    /// Writes one value to all keys of a range, in a transaction.
    Fill,
    /// Deletes the keys in a range.
    Delete,
    /// Counts the keys in a range.
    Count,
}

impl Function {
    pub const ALL: [Function; 25] = [
        Function::Read,
        Function::Write,
        Function::Cas,
        Function::Add,
        Function::Transfer,
        Function::Txn,
        Function::Consume,
        Function::Create,
        Function::Query,
        Function::Dump,
        Function::Start,
        Function::Cancel,
        Function::Signal,
        Function::Await,
        Function::Inspect,
        Function::List,
        Function::Work,
        Function::Report,
        Function::Effect,
        Function::Intervene,
        Function::Lock,
        Function::Lease,
        Function::Fill,
        Function::Delete,
        Function::Count,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Function::Read => "read",
            Function::Write => "write",
            Function::Cas => "cas",
            Function::Add => "add",
            Function::Transfer => "transfer",
            Function::Txn => "txn",
            Function::Consume => "consume",
            Function::Create => "create",
            Function::Query => "query",
            Function::Dump => "dump",
            Function::Start => "start",
            Function::Cancel => "cancel",
            Function::Signal => "signal",
            Function::Await => "await",
            Function::Inspect => "inspect",
            Function::List => "list",
            Function::Work => "work",
            Function::Report => "report",
            Function::Effect => "effect",
            Function::Intervene => "intervene",
            Function::Lock => "lock",
            Function::Lease => "lease",
            Function::Fill => "fill",
            Function::Delete => "delete",
            Function::Count => "count",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Function::ALL.into_iter().find(|f| f.name() == name)
    }
}

impl fmt::Display for Function {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// The result of reading one key in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ReadValue {
    /// No value. Also used in invocations, where nothing has been read yet.
    #[default]
    Nothing,
    /// The value of a register.
    One(i64),
    /// The elements of a list, oldest first.
    List(Vec<i64>),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MicroOp {
    /// Appends `value` to a list. Each value is appended to a key at most once.
    Append {
        key: String,
        value: i64,
    },
    /// Writes a register. Each value is written to a key at most once.
    Write {
        key: String,
        value: i64,
    },
    /// Adds `delta` to a number. A missing key counts as 0.
    Add {
        key: String,
        delta: i64,
    },
    Delete {
        key: String,
    },
    Read {
        key: String,
        /// The value that was read; [`ReadValue::Nothing`] in an invocation.
        seen: ReadValue,
    },
}

impl MicroOp {
    pub fn append(key: impl Into<String>, value: i64) -> Self {
        MicroOp::Append {
            key: key.into(),
            value,
        }
    }

    pub fn write(key: impl Into<String>, value: i64) -> Self {
        MicroOp::Write {
            key: key.into(),
            value,
        }
    }

    pub fn add(key: impl Into<String>, delta: i64) -> Self {
        MicroOp::Add {
            key: key.into(),
            delta,
        }
    }

    pub fn delete(key: impl Into<String>) -> Self {
        MicroOp::Delete { key: key.into() }
    }

    /// Returns a read that has no result yet, for an invocation.
    pub fn read(key: impl Into<String>) -> Self {
        MicroOp::Read {
            key: key.into(),
            seen: ReadValue::Nothing,
        }
    }

    pub fn read_list(key: impl Into<String>, list: Vec<i64>) -> Self {
        MicroOp::Read {
            key: key.into(),
            seen: ReadValue::List(list),
        }
    }

    pub fn read_one(key: impl Into<String>, value: Option<i64>) -> Self {
        MicroOp::Read {
            key: key.into(),
            seen: value.map_or(ReadValue::Nothing, ReadValue::One),
        }
    }

    pub fn key(&self) -> &str {
        match self {
            MicroOp::Append { key, .. }
            | MicroOp::Write { key, .. }
            | MicroOp::Add { key, .. }
            | MicroOp::Delete { key }
            | MicroOp::Read { key, .. } => key,
        }
    }
}

/// The value of an operation: arguments in an invocation, the response in a completion.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum OpValue {
    /// No arguments, or the value of a key that does not exist.
    #[default]
    Nil,
    /// A register's value, a set element, a counter's value, or the number to add to a counter.
    Int(i64),
    Cas {
        /// The expected value; `None` if the key must not exist.
        old: Option<i64>,
        new: i64,
    },
    /// Set elements, in any order.
    List(Vec<i64>),
    /// Bank balances by account, or rows by key.
    Map(BTreeMap<String, i64>),
    Transfer {
        from: String,
        to: String,
        /// Greater than zero.
        amount: i64,
    },
    /// The micro-operations of a transaction. A response contains the values read.
    Txn(Vec<MicroOp>),
    Subscription(SubscriptionArgs),
    Events(Vec<RecordedEvent>),
    Query(QueryArgs),
    /// The results of an index query, in the order in which the store returned them. Each result is a row key
    /// or a group name, with a number.
    Results(Vec<(String, i64)>),
    Dump(IndexContents),
    Saga(SagaValue),
}

impl OpValue {
    /// Returns a map of named numbers.
    pub fn fields<const N: usize>(fields: [(&str, i64); N]) -> Self {
        OpValue::Map(fields.map(|(name, value)| (name.to_owned(), value)).into())
    }

    /// Returns a named number of a map, or 0 if it is missing.
    pub fn field(&self, name: &str) -> i64 {
        match self {
            OpValue::Map(fields) => fields.get(name).copied().unwrap_or_default(),
            _ => 0,
        }
    }

    /// Returns the value of a register; [`OpValue::Nil`] if it does not exist.
    pub fn register(value: Option<i64>) -> Self {
        value.map_or(OpValue::Nil, OpValue::Int)
    }
}

/// One entry of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The position in the history, starting at 0 and strictly increasing. Set by `Recorder`.
    pub index: u64,
    /// The process number, which identifies the client. A process has at most one operation in progress.
    /// After an [`OpType::Info`], the operation may still be in progress, so the client must continue with a
    /// new process number.
    pub process: u64,
    pub kind: OpType,
    pub f: Function,
    /// The key of the register, set or counter, the name of the index or subscriber, or the ID of the saga.
    /// `None` for all other operations. Their keys, if any, are in the value.
    pub key: Option<String>,
    pub value: OpValue,
    /// Nanoseconds since the start of the history. Set by `Recorder`.
    pub time_ns: u64,
    /// The commit or snapshot timestamp that the store returned. For index queries, the watermark of the
    /// result.
    pub timestamp: Option<u64>,
    /// In an invocation, the node that the client contacts first. In a completion, the nodes that have answered, if known.
    pub node: Option<String>,
    /// The maximum staleness of a read, in milliseconds. The read may return a value that became outdated at
    /// most this long before the read was invoked.
    pub staleness_ms: Option<u64>,
    /// The error message of a failed or unknown operation.
    pub error: Option<String>,
}

impl Op {
    /// Returns an invocation. [`Recorder::record`](super::Recorder::record) sets its index and time.
    pub fn invoke(process: u64, f: Function, value: OpValue) -> Self {
        Op {
            index: 0,
            process,
            kind: OpType::Invoke,
            f,
            key: None,
            value,
            time_ns: 0,
            timestamp: None,
            node: None,
            staleness_ms: None,
            error: None,
        }
    }

    pub fn with_key(self, key: impl Into<String>) -> Self {
        Op {
            key: Some(key.into()),
            ..self
        }
    }

    pub fn with_node(self, node: impl Into<String>) -> Self {
        Op {
            node: Some(node.into()),
            ..self
        }
    }

    pub fn with_staleness_ms(self, staleness_ms: u64) -> Self {
        Op {
            staleness_ms: Some(staleness_ms),
            ..self
        }
    }

    pub fn with_timestamp(self, timestamp: u64) -> Self {
        Op {
            timestamp: Some(timestamp),
            ..self
        }
    }

    /// Returns the completion of this operation, which took effect and returned `value`.
    pub fn ok(&self, value: OpValue) -> Self {
        Op {
            kind: OpType::Ok,
            value,
            ..self.clone()
        }
    }

    /// Returns the completion of this operation, which had no effect.
    pub fn fail(&self, error: impl fmt::Display) -> Self {
        Op {
            kind: OpType::Fail,
            error: Some(error.to_string()),
            ..self.clone()
        }
    }

    /// Returns the completion of this operation with an unknown outcome.
    pub fn info(&self, error: impl fmt::Display) -> Self {
        Op {
            kind: OpType::Info,
            error: Some(error.to_string()),
            ..self.clone()
        }
    }
}
