//! The state of a replica apart from its rows.

use serde::{Deserialize, Serialize};

use super::{GarbageTotals, WriteConstraints};
use kvorum_rows::changelog_row::ChangelogTotals;
use kvorum_rows::mvcc::{GcWatermark, ReplicaSpans, ShardRetention};
use kvorum_rows::shard_history::{InheritedHistory, ShardHistories};
use kvorum_types::{Epoch, KeyRange, ShardDescriptor, ShardId, Timestamp, limits};

/// Identifies a [`ShardState`] among all states that its shard has or might have had.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateVersion {
    /// Identifies the last entry with commands, because no timestamp is issued twice.
    pub closed: Timestamp,
    /// With `replicas_changing`, this covers the changes of the Raft membership, which are not commands.
    pub epoch: Epoch,
    /// See [`ShardState::replicas_changing`].
    pub replicas_changing: bool,
}

/// The numbers of locks and transaction records. If a number is 0, commands and reads don't search for rows
/// of that kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxnCounts {
    /// The number of all locks.
    pub locks: u64,
    /// The number of read locks on keys.
    pub read_locks: u64,
    /// The number of read locks on ranges.
    pub range_locks: u64,
    /// The number of locks on ranges that are being deleted.
    pub deletion_locks: u64,
    /// The number of COMMITTED records, which are kept until all participants have finished (rule R7). A
    /// split copies this count to both shards, so it can be too high. A merge adds the counts of both shards.
    pub committed: u64,
}

impl TxnCounts {
    /// Returns whether any range is locked, for reading or for its deletion.
    pub fn has_locked_ranges(&self) -> bool {
        self.range_locks > 0 || self.deletion_locks > 0
    }

    /// Returns the number of write locks, including deletion locks. Only they affect reads.
    pub fn write_locks(&self) -> u64 {
        self.locks
            .saturating_sub(self.read_locks + self.range_locks)
    }
}

/// The state of a replica apart from its rows. When log entries are applied, the new state and the changed
/// rows are written in the same write batch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardState {
    /// The authoritative descriptor of the shard. All other copies may be out of date.
    pub descriptor: ShardDescriptor,
    /// The last timestamp of the last applied entry. No further command will receive a timestamp at or below it.
    pub closed: Timestamp,
    /// The running checksum of all applied entries. It is the same on all replicas at the same log index.
    pub checksum: u64,
    /// The highest timestamp that the oracle may allocate. Only the system shard stores it; it is zero
    /// elsewhere.
    pub ceiling: Timestamp,
    /// The safe point of garbage collection. Versions that were superseded or deleted at or before it are
    /// treated as absent, whether or not a replica has already removed them. Reads below it are rejected.
    pub safe_point: Timestamp,
    /// The timestamp up to which the changelog is truncated. Changes at or before it are treated as absent.
    /// It is never below the safe point, because older changes may refer to versions that were deleted.
    pub truncated: Timestamp,
    /// The numbers of locks and transaction records.
    pub counts: TxnCounts,
    /// The totals of all changes that were ever added to the changelog. The new shard of a split continues
    /// with the totals of the shard that was split.
    pub changes: ChangelogTotals,
    /// The size of all superseded versions, and the time of the last write.
    pub garbage: GarbageTotals,
    /// The histories of other shards that contain rows of this shard's keys, from before a split or merge. Each is
    /// listed until the safe point has passed its end.
    pub inherited: Vec<InheritedHistory>,
    /// Whether the shard's Raft group has learners, or is in joint consensus. If so, the shard can't be split
    /// or merged.
    pub replicas_changing: bool,
    /// Whether an operator has chosen the boundary at the start of the range, with a manual split or when the
    /// cluster was created. The shard is then never merged into its left neighbour automatically.
    pub is_start_fixed: bool,
    /// Set while the shard waits to be absorbed by its left neighbour.
    pub frozen: Option<FrozenShard>,
    /// The timestamp of the split that created the boundary at the end of the range. Zero if the boundary has
    /// existed since the cluster was created.
    pub end_since: Timestamp,
    /// The timestamp of the split or merge that gave the shard its current range. Zero if the shard has had
    /// this range since the cluster was created.
    pub range_since: Timestamp,
    /// Reads before this timestamp are rejected, because a client may have got their timestamps from the cluster that
    /// this one replaces. In the system shard, it is at least the start of the cluster. Unlike the safe point, it
    /// doesn't affect retries or the recovery of transactions.
    pub history_start: Timestamp,
    /// The ranges whose new values a feature must check.
    pub constraints: WriteConstraints,
}

/// Describes a shard that waits to be absorbed. The range in its [`ShardDescriptor`] is empty, so that it
/// refuses all reads and commands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FrozenShard {
    /// The left neighbour, which absorbs the shard.
    pub into: ShardId,
    /// The range of the shard before the freeze. The replicas still store the rows in this range.
    pub range: KeyRange,
    /// The timestamp of the freeze.
    pub at: Timestamp,
}

impl FrozenShard {
    /// Returns the last timestamp at which the shard can be absorbed.
    pub fn deadline(&self) -> Timestamp {
        Timestamp::from_ms(self.at.ms() + limits::MERGE_TIMEOUT_MS)
    }
}

impl ShardState {
    pub fn version(&self) -> StateVersion {
        StateVersion {
            closed: self.closed,
            epoch: self.descriptor.epoch,
            replicas_changing: self.replicas_changing,
        }
    }

    /// Returns the range of the rows that a replica stores. This is the range of the shard, unless the shard
    /// is frozen.
    pub fn stored_range(&self) -> &KeyRange {
        self.frozen
            .as_ref()
            .map_or(&self.descriptor.range, |frozen| &frozen.range)
    }

    /// Returns the histories that contain the shard's old versions and changes.
    pub fn histories(&self) -> ShardHistories<'_> {
        ShardHistories {
            own: self.descriptor.id,
            inherited: &self.inherited,
        }
    }

    /// Returns the parts of the store in which a replica with this state may have rows.
    pub fn spans(&self) -> ReplicaSpans {
        // A history that is no longer in `inherited` may still contain rows of these keys. The last argument is an
        // upper bound for their timestamps, for which there are two limits. A history leaves the list only when the
        // safe point has passed its end. And no other shard has written these keys since the range last changed.
        ReplicaSpans::new(
            self.stored_range().clone(),
            self.histories(),
            self.safe_point.min(self.range_since),
        )
    }

    /// Returns the timestamps up to which rows may be removed, once this state is durable.
    pub fn gc_watermark(&self) -> GcWatermark {
        GcWatermark {
            safe_point: self.safe_point,
            truncated: self.truncated,
        }
    }

    /// Returns which rows must be kept, once this state is durable.
    pub fn retention(&self) -> ShardRetention {
        ShardRetention {
            range: self.stored_range().clone(),
            watermark: self.gc_watermark(),
            inherited: self.inherited.clone(),
        }
    }

    /// Makes the snapshots before `start`, and the changes up to `start`, unreadable.
    pub fn discard_history(&mut self, start: Timestamp) {
        self.history_start = self.history_start.max(start);
        self.truncated = self.truncated.max(start);
    }

    pub fn new(descriptor: ShardDescriptor) -> Self {
        Self {
            descriptor,
            closed: Timestamp::ZERO,
            checksum: 0,
            ceiling: Timestamp::ZERO,
            safe_point: Timestamp::ZERO,
            truncated: Timestamp::ZERO,
            counts: TxnCounts::default(),
            changes: ChangelogTotals::default(),
            garbage: GarbageTotals::default(),
            inherited: Vec::new(),
            replicas_changing: false,
            is_start_fixed: true,
            frozen: None,
            end_since: Timestamp::ZERO,
            range_since: Timestamp::ZERO,
            history_start: Timestamp::ZERO,
            constraints: WriteConstraints::default(),
        }
    }
}
