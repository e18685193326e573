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
    /// The last entry that the replica had applied when it was compared. `None` if the range is staged.
    kept_at: Option<LogId>,
}

/// Ranges that don't overlap, by their ends.
#[derive(Default)]
pub(super) struct ReceivedRanges(BTreeMap<RowPosition, ReceivedRange>);

impl ReceivedRanges {
    pub fn record_staged(&mut self, range: &SnapshotRange, snapshot: &AppliedRecord) {
        self.record(range, snapshot, None);
    }

    pub fn record_kept(
        &mut self,
        range: &SnapshotRange,
        snapshot: &AppliedRecord,
        replica: &AppliedRecord,
    ) {
        self.record(range, snapshot, replica.last_log_id);
    }

    fn record(&mut self, range: &SnapshotRange, snapshot: &AppliedRecord, kept_at: Option<LogId>) {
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
            kept_at,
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

    /// Returns the first range that ends after `position`, if it was kept, and a comparison for `snapshot` would find the
    /// same rows in the replica.
    pub fn next_kept(
        &self,
        position: &RowPosition,
        snapshot: &AppliedRecord,
        replica: &AppliedRecord,
    ) -> Option<&SnapshotRange> {
        let next = self.next_after(position)?;
        let is_replica_unchanged = next.kept_at.is_some() && next.kept_at == replica.last_log_id;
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
