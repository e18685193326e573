//! The key ranges in which this node is installing snapshots. Each range is reserved for one shard, so that
//! two replicas on the node never contain the same rows.

use std::sync::Arc;

use parking_lot::Mutex;

use super::bootstrap::check_free;
use kvorum_rows::engine::Engine;
use kvorum_rows::mvcc::ReplicaSpans;
use kvorum_types::{Error, KeyRange, Result, ShardId, Timestamp};

#[derive(Default, Debug)]
pub(crate) struct ReservedRanges(Mutex<Vec<(ShardId, KeyRange)>>);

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
        if let Some((other, _)) = reserved
            .iter()
            .find(|(_, other)| other.intersect(range).is_some())
        {
            return Err(Error::unavailable(format!(
                "this node is already installing a snapshot of shard {other} that contains some of these keys: retry later"
            )));
        }
        let absorbed = check_free(engine, shard, range, closed)?;
        reserved.push((shard, range.clone()));
        reserved.extend(
            absorbed
                .iter()
                .map(|(_, spans)| (shard, spans.range.clone())),
        );
        Ok((
            ReservedRange {
                all: Arc::clone(self),
                shard,
            },
            absorbed,
        ))
    }

    /// Calls `remove` to remove a replica with the given range. If a snapshot is being installed in this
    /// range, returns `None` instead.
    pub fn unless_reserved<T>(&self, range: &KeyRange, remove: impl FnOnce() -> T) -> Option<T> {
        let reserved = self.0.lock();
        reserved
            .iter()
            .all(|(_, other)| other.intersect(range).is_none())
            .then(remove)
    }
}

#[derive(Debug)]
pub(crate) struct ReservedRange {
    all: Arc<ReservedRanges>,
    shard: ShardId,
}

impl Drop for ReservedRange {
    fn drop(&mut self) {
        self.all.0.lock().retain(|(shard, _)| *shard != self.shard);
    }
}
