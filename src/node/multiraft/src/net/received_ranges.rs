//! What the receiver of a snapshot remembers about its ranges, so that a new sender doesn't compare them again.
//!
//! A range is either *staged* next to the store, or *kept*: the outdated replica already had its rows. A restart of the
//! receiver loses this knowledge, which only costs a comparison.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::storage::snapshot_ranges::{RowPosition, SnapshotRange};
use crate::{AppliedRecord, LogId};
use kvorum_types::KeyRange;

struct ReceivedRange {
    range: SnapshotRange,
    /// The last entry of the snapshot that had these rows.
    snapshot_at: Option<LogId>,
    /// The keys of the shard in that snapshot.
    shard_keys: KeyRange,
    location: RangeLocation,
}

/// Where the receiver has the rows of a range.
enum RangeLocation {
    /// Next to the store.
    Staged,
    /// In the outdated replica, which had applied the entry `replica_at` when it was compared with the snapshot.
    Kept { replica_at: Option<LogId> },
}

/// Ranges that don't overlap, by their ends.
#[derive(Default)]
pub(super) struct ReceivedRanges(BTreeMap<RowPosition, ReceivedRange>);

impl ReceivedRanges {
    pub fn record_staged(&mut self, range: &SnapshotRange, snapshot: &AppliedRecord) {
        self.record(range, snapshot, RangeLocation::Staged);
    }

    pub fn record_kept(
        &mut self,
        range: &SnapshotRange,
        snapshot: &AppliedRecord,
        replica: &AppliedRecord,
    ) {
        let replica_at = replica.last_log_id;
        self.record(range, snapshot, RangeLocation::Kept { replica_at });
    }

    fn record(&mut self, range: &SnapshotRange, snapshot: &AppliedRecord, location: RangeLocation) {
        // Forget the ranges that overlap the new one.
        while let Some(next) = self.next_after(&range.start)
            && next.range.start < range.end
        {
            let overlapping = next.range.end.clone();
            self.0.remove(&overlapping);
        }

        let received = ReceivedRange {
            range: range.clone(),
            snapshot_at: snapshot.last_log_id,
            shard_keys: snapshot.state.stored_range().clone(),
            location,
        };
        self.0.insert(range.end.clone(), received);
    }

    /// Returns the last entry of the snapshot from which a range came, if it is known.
    pub fn snapshot_of(&self, range: &SnapshotRange) -> Option<LogId> {
        let received = self.0.get(&range.end)?;
        if received.range == *range {
            received.snapshot_at
        } else {
            None
        }
    }

    /// Returns the first range that ends after `position`, if it was kept, and the replica's rows needn't be read again to
    /// compare them with `snapshot`. `replica` is the current applied record of the outdated replica.
    ///
    /// The earlier comparison is reusable if the replica has applied nothing since, and if `snapshot` covers the same keys
    /// as the earlier snapshot and is not older.
    pub fn next_kept(
        &self,
        position: &RowPosition,
        snapshot: &AppliedRecord,
        replica: &AppliedRecord,
    ) -> Option<&SnapshotRange> {
        let next = self.next_after(position)?;
        let RangeLocation::Kept { replica_at } = next.location else {
            return None;
        };
        let is_replica_unchanged = replica_at.is_some() && replica_at == replica.last_log_id;
        // An older snapshot could need rows that the earlier comparison has ignored as expired.
        let is_comparable = next.snapshot_at <= snapshot.last_log_id
            && next.shard_keys == *snapshot.state.stored_range();
        if is_replica_unchanged && is_comparable {
            Some(&next.range)
        } else {
            None
        }
    }

    /// Returns the first range that ends after `position`.
    fn next_after(&self, position: &RowPosition) -> Option<&ReceivedRange> {
        let mut later = self.0.range((Bound::Excluded(position), Bound::Unbounded));
        later.next().map(|(_, received)| received)
    }
}
