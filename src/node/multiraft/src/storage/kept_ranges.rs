//! The ranges in which an outdated replica already equals a snapshot. Their rows stay in place during the installation.
//!
//! The comparison remains valid while the replica applies no entry. Garbage collection can still delete rows, but only
//! those that the snapshot doesn't need either, because its safe point is not lower.
//!
//! Only ranges of `current` and `value` are kept, which contain most of the data. The other families are always replaced, so
//! each superseded value has its row in `garbage` afterwards. Kept ranges are not stored, because a crash can bring back
//! values that garbage collection had deleted before the comparison.

use serde::{Deserialize, Serialize};

use super::records::AppliedRecord;
use super::snapshot_ranges::{RowPosition, SnapshotRange};
use crate::LogId;
use kvorum_rows::engine::Family;
use kvorum_rows::mvcc::family_range;
use kvorum_types::KeyRange;

#[derive(Clone, Default, Debug)]
pub(crate) struct KeptRanges {
    /// The last entry that the replica had applied when it was compared.
    replica_at: Option<LogId>,
    /// The last entry of the snapshot.
    snapshot_at: Option<LogId>,
    /// In ascending order.
    ranges: Vec<SnapshotRange>,
}

impl KeptRanges {
    pub fn ranges(&self) -> &[SnapshotRange] {
        &self.ranges
    }

    /// Whether the ranges were compared between exactly these states of the replica and the snapshot.
    pub fn is_valid_for(&self, replica: &AppliedRecord, snapshot: &AppliedRecord) -> bool {
        self.ranges.is_empty()
            || (self.replica_at == replica.last_log_id && self.snapshot_at == snapshot.last_log_id)
    }

    /// Forgets the ranges after `position`, and all ranges if they are no longer valid.
    pub fn rewind(
        &mut self,
        replica: &AppliedRecord,
        snapshot: &AppliedRecord,
        position: &RowPosition,
    ) {
        if !self.is_valid_for(replica, snapshot) {
            self.ranges.clear();
        }
        let earlier_count = self.ranges.partition_point(|range| range.end <= *position);
        self.ranges.truncate(earlier_count);
        self.replica_at = replica.last_log_id;
        self.snapshot_at = snapshot.last_log_id;
    }

    /// Adds a range in which the store has the rows of the snapshot, and forgets any ranges that end after its start.
    ///
    /// Returns `false`, and changes nothing, if the rows can't stay in place. They can only if:
    ///
    /// - the range lies within `current` or within `value`, and the replica owns all of its keys;
    /// - the replica's safe point is not above the snapshot's. Otherwise, garbage collection could delete rows that the
    ///   snapshot needs between the comparison and the installation.
    pub fn try_add(
        &mut self,
        replica: &AppliedRecord,
        snapshot: &AppliedRecord,
        range: &SnapshotRange,
    ) -> bool {
        // If the shard has absorbed its neighbour, the snapshot has more keys than the outdated replica. The store's rows
        // for these keys belong to the neighbour's replica, which may be removed at any time, together with its rows.
        let is_own = |family| {
            let own_keys = family_range(family, replica.state.stored_range());
            compared_keys(range, snapshot, family).is_some_and(|keys| own_keys.covers(&keys))
        };
        let can_stay = is_own(Family::Current) || is_own(Family::Value);
        if !can_stay || replica.state.safe_point > snapshot.state.safe_point {
            return false;
        }
        self.rewind(replica, snapshot, &range.start);
        self.ranges.push(range.clone());
        true
    }

    /// Returns the keys of the kept rows, for the record of the installation.
    pub fn keys(&self, snapshot: &AppliedRecord) -> KeptKeys {
        let keys_of = |family| {
            let keys = self
                .ranges
                .iter()
                .filter_map(|range| compared_keys(range, snapshot, family));
            KeyRange::merge(keys.collect())
        };
        KeptKeys {
            current: keys_of(Family::Current),
            value: keys_of(Family::Value),
        }
    }
}

/// Returns the keys of `family` that the comparison of a range has covered, or `None` if the range is not within this family.
/// The bounds of a range can lie outside of the shard, but only the shard's rows are compared.
fn compared_keys(
    range: &SnapshotRange,
    snapshot: &AppliedRecord,
    family: Family,
) -> Option<KeyRange> {
    let keys = range.keys_within(family)?;
    let shard_keys = family_range(family, snapshot.state.stored_range());
    keys.intersect(&shard_keys)
}

/// The rows that an installation doesn't delete, in ascending order.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KeptKeys {
    current: Vec<KeyRange>,
    value: Vec<KeyRange>,
}

impl KeptKeys {
    pub fn of(&self, family: Family) -> &[KeyRange] {
        match family {
            Family::Current => &self.current,
            Family::Value => &self.value,
            _ => &[],
        }
    }
}
