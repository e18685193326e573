//! Locates the rows of a replica, so that they can be sent, compared or deleted without reading all shard histories.
//!
//! ```text
//! shard 3, split off from shard 2 at 60, safe point 40
//!
//! history 3         all rows
//! history 2         rows up to 60, mixed with those of shard 2
//! other histories   possibly expired rows up to 40, in histories that are no longer inherited
//! ```
//!
//! Each shard writes its old versions and its changelog to its own [history](crate::shard_history). A split or merge copies
//! none of these rows: the new shard *inherits* the other shard's history up to that time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{GcWatermark, ShardRows};
use crate::engine::{Family, View};
use crate::shard_history::{self, ShardHistories};
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};

/// The parts of the store in which a replica may have rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaSpans {
    /// The range of internal keys.
    pub range: KeyRange,
    /// The last timestamp of the replica's rows in each shard history. It is the maximum for the replica's own history.
    histories: BTreeMap<ShardId, Timestamp>,
    /// Other histories may have rows of the replica up to this timestamp.
    expired: Timestamp,
}

impl ReplicaSpans {
    /// Creates the spans of a replica. Histories that it no longer inherits have none of its rows after `expired`.
    pub fn new(range: KeyRange, histories: ShardHistories<'_>, expired: Timestamp) -> Self {
        let mut last_timestamps = BTreeMap::new();
        for history in histories.inherited {
            last_timestamps.insert(history.shard, history.through);
        }
        last_timestamps.insert(histories.own, Timestamp::MAX);
        Self {
            range,
            histories: last_timestamps,
            expired,
        }
    }

    /// Adds the histories and the ranges of other replicas.
    ///
    /// The result has only one range, so a range is left out if a gap separates it from this one. For example, the union
    /// of `b..d` with `d..f` and `x..z` has the range `b..f`. The histories of all replicas are added.
    pub fn union(mut self, others: impl IntoIterator<Item = Self>) -> Self {
        let mut ranges = vec![self.range.clone()];
        for other in others {
            ranges.push(other.range);
            self.expired = self.expired.max(other.expired);
            for (shard, through) in other.histories {
                let known = self.histories.entry(shard).or_default();
                *known = through.max(*known);
            }
        }

        let mut contiguous = KeyRange::merge(ranges).into_iter();
        if let Some(extended) = contiguous.find(|merged| merged.covers(&self.range)) {
            self.range = extended;
        }
        self
    }

    /// Returns the history that the replica writes. A [`union`](Self::union) can have several.
    pub fn own_histories(&self) -> impl Iterator<Item = ShardId> {
        self.histories
            .iter()
            .filter(|(_, through)| **through == Timestamp::MAX)
            .map(|(shard, _)| *shard)
    }

    /// Returns the timestamp after which the replica has no rows in the history of `shard`.
    pub fn last_in(&self, shard: ShardId) -> Timestamp {
        let through = self.histories.get(&shard).copied().unwrap_or_default();
        through.max(self.expired)
    }

    /// Returns the part of a shard's history in which the replica may have rows after `after`, if there is one.
    fn history_after(&self, shard: ShardId, after: Timestamp) -> Option<KeyRange> {
        let last = self.last_in(shard);
        if last <= after {
            return None;
        }
        Some(shard_history::between(shard, after, last))
    }

    /// Returns all rows of the replica in `family`, in ascending order.
    ///
    /// # Errors
    ///
    /// The errors of [`shard_history::stored`].
    pub fn all_rows(&self, view: &dyn View, family: Family) -> Result<Vec<ShardRows>> {
        self.rows_after(view, family, Timestamp::ZERO)
    }

    /// Like [`all_rows`](Self::all_rows), but without the expired parts of shard histories.
    ///
    /// # Errors
    ///
    /// The errors of [`shard_history::stored`].
    pub fn needed_rows(
        &self,
        view: &dyn View,
        family: Family,
        watermark: GcWatermark,
    ) -> Result<Vec<ShardRows>> {
        // A row of `garbage` never expires: without it, its value would never be deleted.
        let after = if family == Family::Garbage {
            Timestamp::ZERO
        } else {
            watermark.of(family)
        };
        self.rows_after(view, family, after)
    }

    /// Estimates the disk space of the rows after `after` in the replica's histories. An inherited history also contains
    /// rows of other shards.
    pub fn history_bytes(&self, engine: &dyn crate::engine::Engine, after: Timestamp) -> u64 {
        let mut size_bytes = 0;
        for shard in self.histories.keys() {
            let Some(range) = self.history_after(*shard, after) else {
                continue;
            };
            for family in shard_history::FAMILIES {
                size_bytes += engine.approximate_bytes(family, &range);
            }
        }
        size_bytes
    }

    fn rows_after(
        &self,
        view: &dyn View,
        family: Family,
        after: Timestamp,
    ) -> Result<Vec<ShardRows>> {
        let rows = ShardRows::new(family, &self.range);
        if !shard_history::FAMILIES.contains(&family) {
            return Ok(vec![rows]);
        }

        // Expired rows can be in any history.
        let shards: Vec<ShardId> = if after < self.expired {
            shard_history::stored(view, family)?
        } else {
            self.histories.keys().copied().collect()
        };
        let mut parts = Vec::new();
        for shard in shards {
            if let Some(range) = self.history_after(shard, after) {
                parts.push(ShardRows {
                    range,
                    ..rows.clone()
                });
            }
        }
        Ok(parts)
    }
}
