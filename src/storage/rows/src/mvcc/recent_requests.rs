//! Saves a leader most reads of the family `request`.
//!
//! If a key was written after a request began, the leader must look in this family for an earlier attempt of the request.
//! There is hardly ever one, but the read makes the engine index all recent rows. So the leader remembers the hashes of
//! the rows that it has written lately, in two *generations*. When the newer one is full, it replaces the older one.
//!
//! Here, a *row* stands for its key, which has this layout:
//!
//! ```text
//! shard that wrote it | earliest commit timestamp of the request | unique part of the request's id | written key
//! ```
//!
//! A row is never written before the timestamp in its key. For example, suppose that the generations have all rows written
//! after 100. A row with the timestamp 120 can only have been written in that time. So if neither generation has its hash,
//! it doesn't exist. A row with the timestamp 90 may have been written earlier, and must be read from the engine.

use std::collections::HashSet;
use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::{FixedState, RandomState};

use crate::engine::{Family, RowIter, View, WriteBatch};
use crate::shard_history;
use crate::tuning::GENERATION_ROWS;
use kvorum_types::{Direction, KeyRange, Result, ShardId, Timestamp};

struct Generation {
    /// Every row that was written after this timestamp is in this generation, or in the newer one.
    since: Timestamp,
    hashes: HashSet<u32, RandomState>,
}

impl Generation {
    fn new(since: Timestamp) -> Self {
        Self {
            since,
            hashes: HashSet::default(),
        }
    }
}

/// The rows that a shard has added to the `request` family since some time.
pub struct RecentRequests {
    shard: ShardId,
    older: Generation,
    newer: Generation,
}

fn hash(row: &[u8]) -> u32 {
    FixedState::default().hash_one(row) as u32
}

impl RecentRequests {
    /// The caller must [record](Self::record) every batch of the shard after the timestamp `closed`.
    pub fn new(shard: ShardId, closed: Timestamp) -> Self {
        Self {
            shard,
            older: Generation::new(closed),
            newer: Generation::new(closed),
        }
    }

    /// Adds the rows of a batch whose last timestamp is `closed`.
    pub fn record(&mut self, batch: &WriteBatch, closed: Timestamp) {
        for (row, _) in batch.puts(Family::Request) {
            if self.newer.hashes.len() == GENERATION_ROWS {
                // The full generation becomes the older one, and the previous older one is emptied for reuse. This can
                // happen in the middle of the batch, whose first rows are then in the full generation. So the new one is
                // complete only for the rows after this batch, that is, after `closed`.
                std::mem::swap(&mut self.older, &mut self.newer);
                self.newer.since = closed;
                self.newer.hashes.clear();
            }
            self.newer.hashes.insert(hash(row));
        }
    }

    /// Returns a view with the rows of `base`, which doesn't read rows that can't exist.
    pub fn filter<'v>(&'v self, base: &'v dyn View) -> impl View + 'v {
        RequestFilter { recent: self, base }
    }

    /// Whether `row` is certain not to exist.
    fn excludes(&self, row: &[u8]) -> bool {
        // The generations have only the rows that this shard has written recently. After a split or a merge, the shard also
        // reads rows that another shard wrote. Their keys begin with the id of that shard.
        let is_own = row.starts_with(&self.shard.0.to_be_bytes());
        let is_recent = shard_history::timestamp(row).is_some_and(|ts| ts > self.older.since);
        if !is_own || !is_recent {
            return false;
        }
        let hash = hash(row);
        !self.older.hashes.contains(&hash) && !self.newer.hashes.contains(&hash)
    }
}

struct RequestFilter<'v> {
    recent: &'v RecentRequests,
    base: &'v dyn View,
}

impl View for RequestFilter<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        if family == Family::Request && self.recent.excludes(key) {
            Ok(None)
        } else {
            self.base.get(family, key)
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        self.base.scan(family, range, direction)
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        self.base.scan_current(range, direction, at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_rows_that_were_never_written_are_excluded() {
        let row = |shard, ts, rest: &str| {
            shard_history::key(ShardId(shard), Timestamp(ts), rest.as_bytes())
        };
        let mut recent = RecentRequests::new(ShardId(1), Timestamp(10));
        let mut closed = 10;
        for rows in [1, 1500, 1500, 7, 9000, 1, 1792, 1792, 1] {
            let mut batch = WriteBatch::new();
            for ts in closed + 1..=closed + rows {
                batch.put(Family::Request, row(1, ts, "written"), "");
            }
            closed += rows;
            recent.record(&batch, Timestamp(closed));
            assert!(
                (1..=closed).all(|ts| !recent.excludes(&row(1, ts, "written"))),
                "at {closed}"
            );
            assert!(
                rows > 1792 || recent.excludes(&row(1, closed, "other")),
                "at {closed}"
            );
            assert!(!recent.excludes(&row(2, closed, "inherited")));
        }
    }
}
