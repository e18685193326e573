//! The key ranges in which this node is installing snapshots. Each range is reserved for one shard, so that
//! two replicas on the node never contain the same rows.
//!
//! If the shard has *absorbed* a neighbour in a merge, its snapshot also replaces this node's replica of that neighbour.

use std::sync::Arc;

use parking_lot::Mutex;

use super::bootstrap::check_free;
use kvorum_rows::engine::Engine;
use kvorum_rows::mvcc::ReplicaSpans;
use kvorum_types::{Error, KeyRange, Result, ShardId, Timestamp};

#[derive(Debug)]
struct Reservation {
    shard: ShardId,
    range: KeyRange,
}

impl Reservation {
    fn overlaps(&self, range: &KeyRange) -> bool {
        self.range.intersect(range).is_some()
    }
}

#[derive(Default, Debug)]
pub(crate) struct ReservedRanges(Mutex<Vec<Reservation>>);

impl ReservedRanges {
    /// Reserves a range for the snapshot of a shard, until the result is dropped. Also returns the shards
    /// whose replicas on this node are replaced by the snapshot; see [`check_free`]. `closed` is the closed
    /// timestamp of the snapshot.
    ///
    /// # Errors
    ///
    /// `Unavailable` if this node has rows of another shard in the range, or is receiving some.
    pub fn reserve(
        self: &Arc<Self>,
        engine: &dyn Engine,
        shard: ShardId,
        range: &KeyRange,
        closed: Timestamp,
    ) -> Result<(ReservedRange, Vec<(ShardId, ReplicaSpans)>)> {
        let mut reserved = self.0.lock();
        if let Some(other) = reserved.iter().find(|other| other.overlaps(range)) {
            return Err(Error::unavailable(format!(
                "this node is already installing a snapshot of shard {} that contains some of these keys: retry later",
                other.shard
            )));
        }
        let absorbed = check_free(engine, shard, range, closed)?;

        // The snapshot also replaces all rows of the absorbed replicas.
        reserved.push(Reservation {
            shard,
            range: range.clone(),
        });
        for (_, spans) in &absorbed {
            reserved.push(Reservation {
                shard,
                range: spans.range.clone(),
            });
        }
        let guard = ReservedRange {
            all: Arc::clone(self),
            shard,
        };
        Ok((guard, absorbed))
    }

    /// Calls `remove` to remove a replica with the given range. If a snapshot is being installed in this
    /// range, returns `None` instead.
    pub fn unless_reserved<T>(&self, range: &KeyRange, remove: impl FnOnce() -> T) -> Option<T> {
        let reserved = self.0.lock();
        if reserved.iter().any(|other| other.overlaps(range)) {
            return None;
        }
        Some(remove())
    }
}

/// Ends the reservations of a shard when it is dropped.
#[derive(Debug)]
pub(crate) struct ReservedRange {
    all: Arc<ReservedRanges>,
    shard: ShardId,
}

impl Drop for ReservedRange {
    fn drop(&mut self) {
        self.all.0.lock().retain(|other| other.shard != self.shard);
    }
}
