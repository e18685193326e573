//! Operations that change a shard, and their outcomes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Condition, Expect, Expiry, KeyRange, Record, ShardDescriptor, ShardId, Timestamp, TxnCommand,
    TxnListItem, TxnOutcome, TxnPart, TxnWrite,
};
use crate::constraint::WriteConstraint;
use crate::refusal::Refusal;

/// A step of a batch. Each step sees the writes of the steps before it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BatchStep {
    /// Writes a value.
    Put {
        key: Bytes,
        value: Bytes,
        expiry: Expiry,
    },
    /// Deletes a key.
    Delete { key: Bytes },
    /// Adds to a counter.
    Add {
        key: Bytes,
        /// The number to add, which may be negative.
        delta: i64,
        /// Applies unless the counter already has an expiry.
        expiry: Expiry,
    },
    /// Reads a key.
    Get { key: Bytes },
}

impl BatchStep {
    /// Returns whether the step only reads its key.
    pub fn is_get(&self) -> bool {
        matches!(self, Self::Get { .. })
    }

    /// Returns the key that the step reads or writes.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::Add { key, .. }
            | Self::Get { key } => key,
        }
    }
}

/// An operation on one shard. Its keys are internal keys, which start with a keyspace byte (see
/// [`codec::keyspace`](super::codec::keyspace)).
///
/// Nodes send this type to each other. Add new variants only at the end, and see "A new write command" in
/// docs/architecture/recipes.md.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Writes a value.
    Put {
        key: Bytes,
        value: Bytes,
        expiry: Expiry,
    },
    /// Deletes a key. It is not an error if the key does not exist.
    Delete { key: Bytes },
    /// Writes or deletes a key if it is in the expected state.
    CompareAndSwap {
        key: Bytes,
        expect: Expect,
        /// The value to write, or `None` to delete the key.
        value: Option<Bytes>,
        expiry: Expiry,
    },
    /// Adds to a counter, which is stored as decimal text and ranges from -2^63 to 2^63-1. A missing key
    /// counts as 0.
    Add {
        key: Bytes,
        /// The number to add, which may be negative.
        delta: i64,
        /// Applies unless the counter already has an expiry.
        expiry: Expiry,
    },
    /// Executes the steps in `then` if all conditions hold. Otherwise, executes the steps in `otherwise`. All
    /// keys must be in the same shard.
    Batch {
        /// The conditions. If there are none, `then` is executed.
        conditions: Vec<Condition>,
        /// The steps to execute if all conditions hold.
        then: Vec<BatchStep>,
        /// The steps to execute if any condition does not hold.
        otherwise: Vec<BatchStep>,
    },
    /// A command of the commit protocol. Only nodes send it, never clients.
    Txn(TxnCommand),
    /// Advances the shard's safe point, so that replicas may delete versions that were superseded at or
    /// before the safe point. Only the shard's leader sends it. The safe point never moves backwards.
    AdvanceSafePoint {
        /// The new safe point.
        safe_point: Timestamp,
        /// The timestamp up to which the changelog should be truncated. If there are older write locks, the
        /// changelog is truncated only up to the oldest of them. In any case, it is truncated at least up to
        /// the safe point.
        truncated: Timestamp,
        /// Whether a disk is full. The safe point may then pass the start of running transactions, and their locks.
        is_urgent: bool,
    },
    /// Splits the shard in two. The shard keeps the keys below `at`, and a new shard gets the others.
    Split {
        /// The first key of the new shard. See
        /// [`keyspace::is_split_key`](super::codec::keyspace::is_split_key).
        at: Bytes,
        /// The id of the new shard, which no other shard has or had.
        child: ShardId,
        /// Whether an operator has requested the split. The two shards are then never merged automatically.
        by_operator: bool,
    },
    /// Freezes the shard, so that its left neighbour can absorb it. A frozen shard refuses all reads and all
    /// commands except [`Unfreeze`](Self::Unfreeze).
    Freeze {
        /// The left neighbour.
        into: ShardId,
    },
    /// Lets a frozen shard serve its keys again. The left neighbour must not be able to absorb it any more.
    Unfreeze {
        /// The timestamp of the [`Freeze`](Self::Freeze) command. The command has no effect on any other
        /// freeze.
        frozen_at: Timestamp,
    },
    /// Adds the keys of the frozen right neighbour to the shard.
    Absorb {
        /// The encoded state of the neighbour, with the format version.
        state: Bytes,
    },
    /// Makes everything before the command's timestamp unreadable: snapshots and changes.
    DiscardHistory,
    /// Adds a write constraint, or advances its stage.
    SetConstraint(Box<WriteConstraint>),
    /// Deletes those of the keys that have expired at the command's timestamp, unless a commit has locked them. It is
    /// refused as `Locked` if all expired keys are locked. Only the shard's leader sends it.
    Expire {
        keys: Vec<Bytes>,
        /// Keys that expire later are kept, even if the command's timestamp is ahead of this time.
        now_unix_ms: u64,
    },
    /// Executes the [cleanup commands](TxnCommand::is_cleanup) of many transactions, in order and at one timestamp. Each item succeeds or fails
    /// by itself (rule R15). The id of this operation is not used.
    Cleanup(Vec<TxnListItem>),
}

impl Operation {
    /// Returns all keys in the operation, in the order of its fields. For a range, returns its start key.
    pub fn keys(&self) -> Vec<&Bytes> {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::CompareAndSwap { key, .. }
            | Self::Add { key, .. } => vec![key],
            Self::Batch {
                conditions,
                then,
                otherwise,
            } => conditions
                .iter()
                .map(|condition| &condition.key)
                .chain(then.iter().chain(otherwise).map(BatchStep::key))
                .collect(),
            Self::Txn(command) => command.keys(),
            Self::Cleanup(items) => items.iter().flat_map(|item| item.command.keys()).collect(),
            Self::Split { at, .. } => vec![at],
            Self::Expire { keys, .. } => keys.iter().collect(),
            Self::AdvanceSafePoint { .. }
            | Self::Freeze { .. }
            | Self::Unfreeze { .. }
            | Self::Absorb { .. }
            | Self::DiscardHistory
            | Self::SetConstraint(_) => Vec::new(),
        }
    }

    /// Returns the length of [`keys`](Self::keys).
    pub fn key_count(&self) -> usize {
        match self {
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::CompareAndSwap { .. }
            | Self::Add { .. } => 1,
            Self::Txn(TxnCommand::Prepare { part, .. }) => part.named_keys().count(),
            Self::Txn(command) if command.is_cleanup() => 1,
            Self::Cleanup(items) => items.len(),
            _ => self.keys().len(),
        }
    }

    /// Returns the ranges that the operation changes in addition to [`keys`](Self::keys): ranges in which it
    /// releases locks, and ranges that it moves to another shard.
    pub fn spans(&self) -> Vec<KeyRange> {
        match self {
            Self::Txn(command) => command.spans().to_vec(),
            Self::Cleanup(items) => items
                .iter()
                .flat_map(|item| item.command.spans())
                .cloned()
                .collect(),
            Self::Split { at, .. } => vec![KeyRange::new(at.clone(), None)],
            _ => Vec::new(),
        }
    }

    /// Returns the keys that the operation writes if it succeeds. Returns no keys for a batch or an expiry,
    /// because their writes depend on the stored rows.
    pub fn written_keys(&self) -> Vec<&Bytes> {
        match self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::CompareAndSwap { key, .. }
            | Self::Add { key, .. } => vec![key],
            Self::Txn(_) => self.txn_part().map_or_else(Vec::new, |part| {
                part.writes.iter().map(TxnWrite::key).collect()
            }),
            Self::Batch { .. }
            | Self::Cleanup(_)
            | Self::Expire { .. }
            | Self::AdvanceSafePoint { .. }
            | Self::Split { .. }
            | Self::Freeze { .. }
            | Self::Unfreeze { .. }
            | Self::Absorb { .. }
            | Self::DiscardHistory
            | Self::SetConstraint(_) => Vec::new(),
        }
    }

    /// Returns the reads and writes of a commit or a prepare.
    pub fn txn_part(&self) -> Option<&TxnPart> {
        use TxnCommand::{Commit, CommitPrimary, Prepare};
        match self {
            Self::Txn(Commit { part, .. } | Prepare { part, .. } | CommitPrimary { part, .. }) => {
                Some(part)
            }
            _ => None,
        }
    }

    /// Returns the ranges that the operation checks for changes, because its transaction has read them.
    pub fn read_ranges(&self) -> &[KeyRange] {
        self.txn_part().map_or(&[], |part| &part.ranges)
    }

    /// Returns whether the operation ends a transaction in this shard. The transaction's locks are then
    /// released, and commands that wait for them can continue.
    pub fn ends_txn(&self) -> bool {
        matches!(self, Self::Txn(command) if command.ends_txn())
    }

    /// Returns whether the operation is a batch without writes in either branch.
    pub fn is_read_only(&self) -> bool {
        matches!(self, Self::Batch { then, otherwise, .. } if then.iter().chain(otherwise).all(BatchStep::is_get))
    }

    /// Returns the size of all keys and values in bytes, which counts towards the limits.
    pub fn size_bytes(&self) -> usize {
        let step_bytes = |step: &BatchStep| match step {
            BatchStep::Put { key, value, .. } => key.len() + value.len(),
            BatchStep::Delete { key } | BatchStep::Get { key } => key.len(),
            BatchStep::Add { key, .. } => key.len() + 8,
        };
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Delete { key } => key.len(),
            Self::CompareAndSwap {
                key, expect, value, ..
            } => key.len() + expect.size_bytes() + value.as_ref().map_or(0, Bytes::len),
            Self::Add { key, .. } => key.len() + 8,
            Self::Batch {
                conditions,
                then,
                otherwise,
            } => {
                let conditions: usize = conditions
                    .iter()
                    .map(|c| c.key.len() + c.expect.size_bytes())
                    .sum();
                conditions + then.iter().chain(otherwise).map(step_bytes).sum::<usize>()
            }
            Self::Txn(command) => command.size_bytes(),
            Self::Cleanup(items) => items.iter().map(|item| item.command.size_bytes()).sum(),
            Self::AdvanceSafePoint { .. } => 16,
            Self::Split { at, .. } => at.len() + 9,
            Self::Freeze { .. } | Self::Unfreeze { .. } => 8,
            Self::Absorb { state } => state.len(),
            Self::DiscardHistory => 0,
            Self::Expire { keys, .. } => keys.iter().map(Bytes::len).sum(),
            Self::SetConstraint(constraint) => {
                constraint.rule.len() + constraint.range.size_bytes()
            }
        }
    }
}

/// The result of one batch step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BatchResult {
    /// The result of a put.
    Put {
        /// The version number of the new version.
        version: u64,
        /// The commit timestamp of the key's first version.
        create_ts: Timestamp,
    },
    /// The result of a delete.
    Delete {
        /// Whether the key existed before.
        existed: bool,
    },
    /// The result of an addition.
    Add {
        /// The new value of the counter.
        value: i64,
    },
    /// The result of a read.
    Get {
        /// The value, or `None` if the key does not exist.
        record: Option<Record>,
    },
}

/// The outcome of an operation. A retry receives the outcome of the first attempt (rule R8).
///
/// This type is stored. Add new variants only at the end, and don't reorder or remove any.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// A put or a compare-and-swap wrote a value.
    Put {
        commit_ts: Timestamp,
        /// The version number of the new version.
        version: u64,
        /// The commit timestamp of the key's first version.
        create_ts: Timestamp,
    },
    /// A delete or a compare-and-swap deleted the key, or the key did not exist.
    Deleted {
        /// The commit timestamp. If the key did not exist, the timestamp at which this was checked.
        commit_ts: Timestamp,
        /// Whether the key existed before.
        existed: bool,
    },
    /// A compare-and-swap found the key in another state and wrote nothing.
    NotMatched {
        /// The timestamp of the comparison.
        commit_ts: Timestamp,
        /// The actual state of the key; `None` if it does not exist.
        current: Option<Record>,
    },
    /// An addition changed a counter.
    Added {
        commit_ts: Timestamp,
        /// The new value of the counter.
        value: i64,
    },
    /// A batch executed one of its branches.
    Batch {
        commit_ts: Timestamp,
        /// Whether all conditions held, so that `then` was executed.
        succeeded: bool,
        /// The result of each step that was executed.
        results: Vec<BatchResult>,
    },
    /// The outcome of a command of the commit protocol.
    Txn(TxnOutcome),
    /// The outcome of [`AdvanceSafePoint`](Operation::AdvanceSafePoint).
    SafePoint {
        /// The shard's current safe point.
        safe_point: Timestamp,
    },
    /// The command was refused and had no effect.
    Refused(Refusal),
    /// The outcome of [`Split`](Operation::Split).
    Split {
        /// The new shard.
        child: ShardDescriptor,
    },
    /// The outcome of [`Freeze`](Operation::Freeze).
    Frozen {
        /// The timestamp of the command.
        at: Timestamp,
    },
    /// The outcome of [`Unfreeze`](Operation::Unfreeze).
    Unfrozen,
    /// The outcome of [`Absorb`](Operation::Absorb).
    Absorbed {
        /// The shard with its new range.
        shard: ShardDescriptor,
    },
    /// The outcome of [`DiscardHistory`](Operation::DiscardHistory).
    HistoryDiscarded {
        /// The range of the shard.
        range: KeyRange,
    },
    /// The outcome of [`SetConstraint`](Operation::SetConstraint).
    ConstraintSet {
        /// The range of the shard.
        range: KeyRange,
        /// Whether the shard has write locks from before the constraint's stage.
        has_earlier_locks: bool,
    },
    /// The outcome of [`Expire`](Operation::Expire).
    Expired { deleted_keys: u64 },
    /// The outcome of each item of a [`Cleanup`](Operation::Cleanup). An item without an outcome had no effect, and must
    /// be sent as a command of its own.
    Cleanup(Vec<Option<TxnOutcome>>),
}
