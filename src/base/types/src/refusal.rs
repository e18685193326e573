//! The reasons why a shard refuses a command.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::TxnId;
use crate::{BudgetExceeded, Timestamp};

/// The reason why a command was refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// A key is outside the shard's range: the request was sent to the wrong shard.
    OutOfRange,
    /// The value is not a counter.
    NotACounter {
        /// The internal key.
        key: Bytes,
    },
    /// The sum does not fit in 64 bits.
    CounterOverflow {
        /// The internal key.
        key: Bytes,
        /// The current value of the counter.
        value: i64,
        delta: i64,
    },
    /// The request id is so old that the records of earlier attempts may have been deleted. It is therefore
    /// unknown whether an earlier attempt took effect (rule R7).
    TooOld { age_ms: u64 },
    /// The request id or the command contains a timestamp that the oracle had not issued when the command
    /// arrived. No kvorum client or node sends such a command. If a request id with such a timestamp were
    /// accepted, retries of the request could not be recognised (rule R8).
    FutureId {
        /// The timestamp that had not been issued.
        seen_ts: Timestamp,
    },
    /// The command would read, write or return too much.
    OverBudget(BudgetExceeded),
    /// A transaction holds a conflicting lock (rule R9). This refusal is not recorded: the command is retried
    /// when the lock is released.
    Locked(Lock),
    /// The batch that contains the command was rejected, because its timestamps are not above those of
    /// earlier log entries.
    StaleTimestamp {
        /// The highest timestamp in the log.
        closed: Timestamp,
    },
    /// The shard can't be split at this key: it is already the first key of the shard, or the rows around it
    /// must stay together.
    InvalidSplitKey {
        /// The internal key.
        at: Bytes,
    },
    /// The shard can't be split or merged while its replicas are being changed.
    ReplicasChanging,
    /// The shard can't absorb its right neighbour.
    CannotAbsorb(MergeRefusalReason),
    /// The command would write a value to a constrained key, so the node must execute it as a transaction.
    Constrained {
        /// The timestamp at which the shard has evaluated the command.
        at: Timestamp,
        /// Whether the conditions of the command were met.
        succeeded: bool,
    },
    /// The shard can't have another write constraint until an ended one has expired.
    TooManyConstraints,
    /// A restore or an import has taken one of the keys offline. This refusal is not recorded.
    Offline,
    /// The sum would be beyond a bound that the client has set.
    OutOfBounds {
        /// The internal key.
        key: Bytes,
        /// The current value of the counter.
        value: i64,
        delta: i64,
        /// The minimum or the maximum that the sum would pass.
        bound: i64,
    },
}

impl Refusal {
    /// Returns the internal key of the counter, if an addition has failed.
    pub fn counter_key(&self) -> Option<&Bytes> {
        match self {
            Self::NotACounter { key }
            | Self::CounterOverflow { key, .. }
            | Self::OutOfBounds { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// The reason why a shard can't absorb another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MergeRefusalReason {
    /// The other shard is not the right neighbour, or the boundary between the shards has changed since the
    /// other shard was frozen.
    NotAdjacent,
    /// The replicas of the shards are on different nodes.
    DifferentReplicas,
    /// The command arrived after the deadline, which is a few seconds after the freeze. The other shard may
    /// already serve its keys again.
    TooLate,
}

/// A lock that blocks a read or a command, and the transaction that holds it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// The locked key, or the start of the locked range.
    pub key: Bytes,
    /// The transaction that holds the lock.
    pub txn: TxnId,
    /// The transaction's primary key, where its record is stored.
    pub primary: Bytes,
    /// The timestamp at which the lock was acquired. The transaction's commit timestamp is never smaller.
    pub prepare_ts: Timestamp,
}
