//! The messages of the simulated network. They can be lost, duplicated, delayed and reordered.

use bytes::Bytes;
use kvorum_shard::{ReadAttempt, ResolvedTxns, ScanPage};
use kvorum_two_phase_commit::TxnResult;
use kvorum_types::{KeyRange, Operation, Outcome, Record, RequestId, Timestamp, TxnId, TxnStatus};

/// The destination of a reply. A task ignores replies with a token that it no longer waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplyTo {
    pub task: usize,
    pub token: u32,
}

#[derive(Clone, Debug)]
pub enum QueryKind {
    /// Reads the value of a key.
    Key(Bytes),
    /// Reads the first rows of a range.
    Page(KeyRange),
    /// Returns the status of a transaction.
    Status { primary: Bytes, txn: TxnId },
    /// Returns whether a transaction has a lock on a key.
    LockOf { key: Bytes, txn: TxnId },
}

impl QueryKind {
    /// Returns the key that determines which shard receives the query. A query of the latest state also waits
    /// for earlier writes to this key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Key(key) | Self::LockOf { key, .. } | Self::Status { primary: key, .. } => key,
            Self::Page(range) => &range.start,
        }
    }
}

#[derive(Clone, Debug)]
pub struct ShardQuery {
    pub from: ReplyTo,
    pub kind: QueryKind,
    /// The read timestamp. [`Timestamp::MAX`] reads the latest state.
    pub at: Timestamp,
    pub resolved: ResolvedTxns,
    pub path: ReadPath,
}

/// How a query is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadPath {
    /// The leader serves the query. It first waits for earlier batches if necessary.
    Leader,
    /// The leader returns a read index, with which the follower can serve the query.
    Index,
    /// The follower serves the query after it has applied this number of log entries.
    Follower { entries: usize },
    /// The follower serves the query after its closed timestamp has reached the read timestamp.
    Closed,
}

#[derive(Clone, Debug)]
pub enum QueryReply {
    Key(ReadAttempt<Option<Record>>),
    Page(ReadAttempt<ScanPage>),
    Status(TxnStatus),
    LockOf(Option<kvorum_types::CommitWindow>),
    /// The reply to [`ReadPath::Index`]: the follower can serve the query after it has applied this number of
    /// entries.
    Index {
        query: ShardQuery,
        entries: usize,
    },
    /// The read timestamp is below the safe point.
    TooOld,
    /// The replica is no longer the leader.
    Failed,
}

#[derive(Clone, Debug)]
pub enum SimMessage {
    Command {
        shard: usize,
        id: RequestId,
        operation: Operation,
        from: ReplyTo,
    },
    Outcome {
        to: ReplyTo,
        outcome: Outcome,
    },
    /// A command was rejected and had no effect.
    Rejected {
        to: ReplyTo,
    },
    RequestTimestamp {
        from: ReplyTo,
    },
    Timestamp {
        to: ReplyTo,
        ts: Timestamp,
    },
    Query {
        shard: usize,
        query: ShardQuery,
    },
    Reply {
        to: ReplyTo,
        reply: QueryReply,
    },
    /// The result of a commit, from the coordinator to its client.
    Result {
        to: ReplyTo,
        result: TxnResult,
    },
    /// A closed-timestamp update from the leader.
    Closed {
        shard: usize,
        ts: Timestamp,
        entries: usize,
    },
}
