//! Answers the calls `Offer` and `Compare`, with which the sender of a snapshot finds out what it needn't send.
//!
//! A snapshot is sent in *ranges* of rows. A *position* is a place in the order of all rows. The calls are:
//!
//! ```text
//! Offer     with a position            this node describes its base there
//! Compare   with a range's digest      this node keeps its equal rows in place, or returns the hashes of its blocks
//! Range     unless the range is kept   the sender sends the missing blocks, and this node stages the range
//! Install   after the last range       the kept and staged ranges replace the replica
//! ```
//!
//! The *base* is the rows that this node already has at a position of the snapshot. It is the first of these that exists:
//!
//! ```text
//! a staged range    received from an earlier snapshot, and stored next to the store
//! a kept range      a part of the outdated replica that was equal to an earlier snapshot
//! the replica       outdated, and not compared yet
//! nothing
//! ```
//!
//! With the hashes of the base's [blocks](crate::storage::snapshot_delta), the sender can omit the equal ones.
//!
//! Between the calls, the group's `IncomingCopy` holds two lists in memory. A range that is kept is added to both:
//!
//! ```text
//! kept       The ranges that stay in place when the current snapshot is installed. A different snapshot empties it.
//! received   The ranges that were staged or kept for any snapshot since the last installation, each with the snapshot
//!            that it came from. It only saves work: a later snapshot needn't compare an unchanged range again.
//! ```

use tokio::time::Instant;

use super::SnapshotCall;
use crate::AppliedRecord;
use crate::net::snapshot_protocol::{CompareReply, EarlierRange, OfferReply, RangeBase};
use crate::storage::bootstrap::check_free;
use crate::storage::kept_ranges::KeptRanges;
use crate::storage::snapshot_delta::{RangeBounds, RangeSummary};
use crate::storage::snapshot_ranges::{RowPosition, SnapshotRange, SnapshotSpans, list_digest};
use crate::storage::staged_ranges::{self, StagedRanges};
use crate::tuning::{MAX_BASE_FACTOR, MAX_RANGE_BYTES};
use kvorum_disk_policy::snapshots;
use kvorum_platform::reached;
use kvorum_types::{Error, Result};

/// The rows that the receiver has from some position up to `limit`.
struct BoundedBase {
    base: RangeBase,
    limit: RowPosition,
}

impl SnapshotCall {
    /// Checks that this node can take the snapshot, and describes its base at `start`.
    pub(super) fn offer(
        self,
        start: &RowPosition,
        remaining_bytes: u64,
        is_disk_full: bool,
    ) -> Result<OfferReply> {
        let engine = &**self.group.engine();
        let shard = self.group.id();
        let state = &self.snapshot.state;
        // Check the range now, because the transfer can take a long time. It is checked again before the installation.
        check_free(engine, shard, state.stored_range(), state.closed)?;

        // A full disk doesn't stop a transfer that has begun, or that will free space.
        let staged = staged_ranges::of_group(engine, shard)?;
        let has_begun = !staged.is_empty();
        if is_disk_full && !has_begun && !self.shrinks_replica(remaining_bytes) {
            return Err(Error::unavailable(
                "the disk of this node is too full for a snapshot",
            ));
        }

        self.enforce_space_backoff(remaining_bytes)?;
        reached("snapshot_offered");

        // The sender continues at `start`, and assumes that this node has all ranges before it, staged or kept. It
        // compares their digest with its own, and so notices if this node has lost any.
        let kept = self.rewind_kept(start);
        let mut earlier: Vec<SnapshotRange> = staged.keys().chain(kept.ranges()).cloned().collect();
        earlier.retain(|range| range.end <= *start);
        earlier.sort();

        let BoundedBase { base, limit } = self.base_at(start, &staged);
        Ok(OfferReply {
            earlier_digest: list_digest(&earlier),
            base,
            limit,
        })
    }

    /// Refuses the snapshot during the pause that follows an attempt that has run out of space. A refusal discards the
    /// staged ranges. If the snapshot fits on the disk, this also clears the group's mark as crowded.
    fn enforce_space_backoff(&self, remaining_bytes: u64) -> Result<()> {
        let group = &self.group;
        let missing_bytes = group.env.disk_budget.excess_bytes(remaining_bytes);
        if missing_bytes == 0 {
            // The snapshot fits next to the replica, so the placement driver needn't remove the replica.
            *group.crowded_at.lock() = None;
        }

        let allowed = group
            .space_backoff
            .lock()
            .check(missing_bytes, Instant::now());
        allowed.map_err(|error| self.refuse(error))
    }

    fn shrinks_replica(&self, snapshot_bytes: u64) -> bool {
        self.group.has_data() && snapshots::shrinks_replica(snapshot_bytes, self.replica_bytes())
    }

    /// Returns the rows that this node has at a position. They end at the next bound of a staged or kept range, so that
    /// a new sender divides its snapshot at the same places.
    fn base_at(&self, start: &RowPosition, staged: &StagedRanges) -> BoundedBase {
        let replica_state = self.group.replica().applied();
        let has_data = self.group.has_data();
        let incoming = self.group.incoming_copy.lock();
        let earlier = |range: &SnapshotRange| EarlierRange {
            range: range.clone(),
            snapshot_at: incoming.received.snapshot_of(range),
        };

        // A staged range has priority. If it begins later, it only limits the base.
        let mut limit = RowPosition::end();
        if let Some(next) = staged_ranges::next_after(staged, start) {
            if next.start <= *start {
                return BoundedBase {
                    base: RangeBase::Staged(earlier(next)),
                    limit: next.end.clone(),
                };
            }
            limit = next.start.clone();
        }

        // Next comes a range that was kept for an earlier snapshot.
        if let Some(next) = incoming
            .received
            .next_kept(start, &self.snapshot, &replica_state)
            && next.end <= limit
        {
            if next.start <= *start {
                return BoundedBase {
                    base: RangeBase::Kept(earlier(next)),
                    limit: next.end.clone(),
                };
            }
            limit = next.start.clone();
        }

        let base = if has_data {
            RangeBase::Replica
        } else {
            RangeBase::Nothing
        };
        BoundedBase { base, limit }
    }

    /// Cuts the list `kept` back to the ranges that end at or before `position`, and returns a copy of it. Empties the
    /// list if it was made for another snapshot, or if the replica has applied an entry since the comparisons.
    pub(super) fn rewind_kept(&self, position: &RowPosition) -> KeptRanges {
        let replica_state = self.group.replica().applied();
        let kept = &mut self.group.incoming_copy.lock().kept;
        kept.rewind(&replica_state, &self.snapshot, position);
        kept.clone()
    }

    /// Compares a range of the snapshot with the base. If the replica has the same rows and they can stay in place,
    /// records the range as kept. In all other cases, returns the hashes of the base's blocks.
    pub(super) fn compare(self, range: &SnapshotRange) -> Result<CompareReply> {
        let engine = &**self.group.engine();
        let take_space = |size_bytes| self.group.env.disk_budget.admit_chunk(size_bytes);
        let staged = staged_ranges::view_at(engine, self.group.id(), &range.start, take_space)?;

        // If the replica was equal to this very range of an earlier snapshot, its rows needn't be read again.
        if staged.is_none() {
            let replica_state = self.group.replica().applied();
            if self.was_kept_earlier(range, &replica_state) {
                let is_kept = self.try_keep(range, &replica_state);
                if is_kept {
                    return Ok(CompareReply::Kept);
                }
            }
        }

        // Read the base, which is the staged range if there is one and otherwise the store, and compute its digest.
        let base = staged.unwrap_or_else(|| engine.view());
        let max_bytes = MAX_BASE_FACTOR * range.size_bytes.clamp(1, MAX_RANGE_BYTES);
        let bounds = RangeBounds {
            start: range.start.clone(),
            limit: range.end.clone(),
            max_bytes,
        };
        let spans = SnapshotSpans::new(&*base, &self.snapshot.state)?;
        let summary = RangeSummary::read(&spans, &*base, bounds)?;

        if summary.range != *range {
            return Ok(CompareReply::BlockHashes(summary.block_hashes));
        }

        // The rows are equal, but only rows in the store can stay in place. The replica's applied record says which
        // entry they reflect. The replica may be applying entries, so read it from the same view as the rows.
        let Some(replica_state) = AppliedRecord::read(&*base, self.group.id())? else {
            // The base is a staged range, which contains only rows of the shard, or the replica has no data yet.
            return Ok(CompareReply::BlockHashes(summary.block_hashes));
        };
        let is_kept = self.try_keep(range, &replica_state);
        if is_kept {
            Ok(CompareReply::Kept)
        } else {
            Ok(CompareReply::BlockHashes(summary.block_hashes))
        }
    }

    /// Whether the list `received` shows that the replica was equal to `range`, and has applied no entry since.
    fn was_kept_earlier(&self, range: &SnapshotRange, replica_state: &AppliedRecord) -> bool {
        let incoming = self.group.incoming_copy.lock();
        let next_kept = incoming
            .received
            .next_kept(&range.start, &self.snapshot, replica_state);
        next_kept == Some(range)
    }

    /// Adds a range whose rows the replica already has to the lists `kept` and `received`. Returns `false`, and changes
    /// nothing, if the rows can't stay in place; see [`KeptRanges::try_add`].
    fn try_keep(&self, range: &SnapshotRange, replica_state: &AppliedRecord) -> bool {
        let mut incoming = self.group.incoming_copy.lock();
        let is_added = incoming.kept.try_add(replica_state, &self.snapshot, range);
        if !is_added {
            return false;
        }
        incoming
            .received
            .record_kept(range, &self.snapshot, replica_state);
        drop(incoming);
        reached("snapshot_rows_kept");
        true
    }
}
