//! GC watermarks: the timestamps up to which the engine of this node may delete old rows of each shard.
//!
//! A shard rejects reads below its *safe point*, so it no longer needs the versions that were superseded before it.
//!
//! The engine deletes old rows during compactions. Without watermarks, this would be unsafe for two reasons:
//!
//! - A compaction ignores open views, so a deleted row also disappears from reads in progress.
//! - A compaction does not wait for syncs. After a crash, a replica may recover an older state, which still
//!   needs the deleted rows.
//!
//! So rows are deleted only up to the lower of two timestamps: the shard's latest safe point that is
//! *durable* on this node, and the lowest timestamp of all reads in progress on the node.
//!
//! ```text
//! safe point, applied    100
//! safe point, durable     80
//! reads in progress       70, 95
//!                         → rows that were superseded at or before 70 may be deleted
//! ```
//!
//! A shard's *history* is the rows that it has written to four families: `history` (old versions), `request`,
//! `changelog`, and `garbage` (a list of superseded large values). Their keys have the form `shard | timestamp | key`,
//! and `request` also has an id before `key`.
//!
//! A split or merge copies none of these rows. The shard that takes over keys *inherits* the history of the other one,
//! and is its *heir*. So a history can *mix* the rows of several shards: a row belongs to the shard that now contains
//! `key`. An inherited history is *orphaned* if the shard that wrote it has no replica on this node.
//!
//! The watermarks are used in three ways:
//!
//! ```text
//! filter_for       a compaction deletes single rows, each by the watermark of the shard that contains its key
//! deletable        the engine deletes whole files of a history, except for the parts that an heir still needs
//! garbage_ranges   the caller searches `garbage` for large values that may be deleted
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::ShardRows;
use super::family::mixed_key;
use crate::engine::{Family, GcFilter, GcPolicy, View};
use crate::shard_history::{self, InheritedHistory};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, ShardId, Timestamp};

/// Returns whether a row may be deleted. The arguments are the family, key and value of the row, and the GC
/// watermark of its shard. Implemented by `shard::may_drop`.
pub type MayDrop = fn(Family, &[u8], &[u8], Timestamp) -> bool;

/// The timestamps up to which rows of a shard may be deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GcWatermark {
    /// Old versions, transaction records and recorded outcomes may be deleted up to this timestamp.
    pub safe_point: Timestamp,
    /// Changelog rows may be deleted up to this timestamp. Never lower than the safe point.
    pub truncated: Timestamp,
}

impl GcWatermark {
    pub fn of(self, family: Family) -> Timestamp {
        match family {
            Family::Changelog => self.truncated,
            _ => self.safe_point,
        }
    }
}

/// The GC watermarks of all replicas on a node. This is the GC policy of its engine.
pub struct GcWatermarks {
    may_drop: MayDrop,
    known: Mutex<ShardWatermarks>,
}

#[derive(Default)]
struct ShardWatermarks {
    /// The shards with a replica on this node.
    shards: BTreeMap<ShardId, ShardRetention>,
    /// The histories that are, or may become, orphaned, each with the timestamp up to which it was inherited. `publish`
    /// adds every inherited history. `deletable` removes those whose own shard has a replica here, and those that are
    /// no longer needed. An orphan has no watermark of its own, so this timestamp takes its place.
    orphaned_histories: BTreeMap<ShardId, Timestamp>,
    /// The number of reads in progress at each timestamp.
    reads: BTreeMap<Timestamp, usize>,
}

/// Which rows of a shard must be kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRetention {
    pub range: KeyRange,
    pub watermark: GcWatermark,
    /// The histories of other shards that contain rows of this shard.
    pub inherited: Vec<InheritedHistory>,
}

impl GcWatermarks {
    /// Creates an empty set of watermarks, with which no rows are deleted.
    pub fn new(may_drop: MayDrop) -> Arc<Self> {
        Arc::new(Self {
            may_drop,
            known: Mutex::new(ShardWatermarks::default()),
        })
    }

    /// Sets which rows of a shard must be kept. Call this after opening a replica, and after each sync of its
    /// applied state. `durable` must come from a state that is already synced.
    pub fn publish(&self, shard: ShardId, durable: ShardRetention) {
        let mut known = self.known.lock();
        for history in &durable.inherited {
            let through = known.orphaned_histories.entry(history.shard).or_default();
            *through = history.through.max(*through);
        }
        known.shards.insert(shard, durable);
    }

    /// Prepares for a new replica: all rows that it receives are kept until its own watermark is published.
    pub fn protect_new(&self, shard: ShardId) {
        // The empty range shows that rows are expected; see `expects_rows`.
        let retention = ShardRetention {
            range: KeyRange::new(Bytes::new(), Some(Bytes::new())),
            watermark: GcWatermark::default(),
            inherited: Vec::new(),
        };
        self.publish(shard, retention);
    }

    /// Forgets a shard whose replica was removed from this node.
    pub fn forget(&self, shard: ShardId) {
        self.known.lock().shards.remove(&shard);
    }

    /// Returns the parts of shard histories that no shard on this node needs, and no read in progress. The result has no
    /// ranges of `garbage`, whose rows are deleted together with their values.
    ///
    /// Compactions rarely rewrite the old files of a shard history, and would delete old rows late or never. With these
    /// ranges, the engine can delete whole files.
    ///
    /// The call also forgets the orphaned histories that nobody needs any more, so later calls omit their ranges.
    pub fn deletable(&self) -> Vec<(Family, KeyRange)> {
        let mut known = self.known.lock();
        if known.expects_rows() {
            return Vec::new();
        }

        // Check the history of each local shard, and each history that exists here only because it was inherited.
        let oldest_read = known.oldest_read();
        let orphans = known
            .orphaned_histories
            .keys()
            .filter(|shard| !known.shards.contains_key(*shard));
        let mut deletable = Vec::new();
        for shard in known.shards.keys().chain(orphans) {
            for family in [Family::History, Family::Request, Family::Changelog] {
                for range in known.unneeded(*shard, family, oldest_read) {
                    deletable.push((family, range));
                }
            }
        }

        // The ranges of these orphans are in the result for the last time. If the engine can't delete some of their rows
        // now, a compaction deletes them later.
        known.forget_unneeded_orphans(oldest_read);
        deletable
    }

    /// Returns the ranges of `garbage` in which values may have become deletable.
    ///
    /// # Errors
    ///
    /// The errors of [`shard_history::stored`].
    pub fn garbage_ranges(&self, view: &dyn View) -> Result<Vec<KeyRange>> {
        let newest = self.known.lock().newest_safe_point();
        let histories = shard_history::stored(view, Family::Garbage)?;
        let expired = |shard| shard_history::between(shard, Timestamp::ZERO, newest);
        Ok(histories.into_iter().map(expired).collect())
    }

    /// Protects the versions that a read at `at` needs, until the guard is dropped. Call this before creating
    /// the view.
    ///
    /// # Errors
    ///
    /// `TooOld` if some of the versions may already have been deleted.
    pub fn protect(self: &Arc<Self>, shard: ShardId, at: Timestamp) -> Result<ProtectedRead> {
        let mut known = self.known.lock();
        let watermark = match known.shards.get(&shard) {
            Some(retention) => retention.watermark.safe_point,
            None => Timestamp::ZERO,
        };
        if at < watermark {
            return Err(Error::new(
                ErrorKind::TooOld,
                format!(
                    "the versions at {at} may have been deleted: shard {shard} keeps them from {watermark} \
                     on; start again at a newer timestamp"
                ),
            ));
        }

        *known.reads.entry(at).or_default() += 1;
        Ok(ProtectedRead {
            watermarks: self.clone(),
            at,
        })
    }
}

impl ShardWatermarks {
    /// Whether a replica is about to receive rows, which `protect_new` marks with an empty range. It is not known yet
    /// which histories it will inherit, and its rows may share files with old data. So no file may be deleted.
    fn expects_rows(&self) -> bool {
        self.shards.values().any(|shard| shard.range.is_empty())
    }

    /// Returns the lowest timestamp of all reads in progress.
    fn oldest_read(&self) -> Timestamp {
        self.reads.keys().next().copied().unwrap_or(Timestamp::MAX)
    }

    fn newest_safe_point(&self) -> Timestamp {
        let safe_points = self.shards.values().map(|shard| shard.watermark.safe_point);
        safe_points.max().unwrap_or_default()
    }

    /// Forgets the orphaned histories that no shard inherits any more, and that no read in progress needs. Also
    /// forgets those whose shards have a replica here.
    fn forget_unneeded_orphans(&mut self, oldest_read: Timestamp) {
        let shards = &self.shards;
        self.orphaned_histories.retain(|shard, through| {
            if shards.contains_key(shard) {
                return false;
            }
            let mut inherited = shards.values().flat_map(|heir| &heir.inherited);
            let is_inherited = inherited.any(|history| history.shard == *shard);
            is_inherited || *through > oldest_read
        });
    }

    /// Returns the ranges of a family in which rows may be deleted.
    fn collectable_ranges(&self, family: Family) -> Vec<CollectableRange> {
        let oldest_read = self.oldest_read();
        let mut ranges = Vec::new();
        for shard in self.shards.values() {
            let watermark = shard.watermark.of(family).min(oldest_read);
            if watermark > Timestamp::ZERO {
                // Some families mix the rows of several shards. Their rows are matched by the key that they contain.
                let rows = ShardRows::new(family, &shard.range);
                let keys = rows.mixed.unwrap_or(rows.range);
                ranges.push(CollectableRange { keys, watermark });
            }
        }
        ranges
    }

    /// Returns the parts of the history written by `shard` that no shard needs any more. After a split, the
    /// new shard may need older rows than the other one:
    ///
    /// ```text
    /// history of shard 1        watermark 90
    /// inherited by shard 2      up to 60, the time of the split; watermark 20
    ///                           → not needed: 0 to 20, and 60 to 90
    /// ```
    fn unneeded(&self, shard: ShardId, family: Family, oldest_read: Timestamp) -> Vec<KeyRange> {
        let unneeded_through = if let Some(own) = self.shards.get(&shard) {
            own.watermark.of(family)
        } else if let Some(through) = self.orphaned_histories.get(&shard) {
            *through
        } else {
            return Vec::new();
        };
        let unneeded =
            shard_history::between(shard, Timestamp::ZERO, unneeded_through.min(oldest_read));

        // Keep the parts that other shards have inherited, and still need.
        let mut needed = Vec::new();
        for heir in self.shards.values() {
            let watermark = heir.watermark.of(family);
            for history in &heir.inherited {
                if history.shard == shard {
                    needed.push(shard_history::between(shard, watermark, history.through));
                }
            }
        }
        unneeded.without(&KeyRange::merge(needed))
    }
}

/// The rows of one shard in one family, and the timestamp up to which they may be deleted.
struct CollectableRange {
    /// If the family mixes the rows of shards, this is the shard's range, which is compared with the key inside of a
    /// row's key (see `mixed_key`). Otherwise, it is compared with the whole key of a row.
    keys: KeyRange,
    watermark: Timestamp,
}

/// Protects the versions of a read from garbage collection; see [`GcWatermarks::protect`].
pub struct ProtectedRead {
    watermarks: Arc<GcWatermarks>,
    at: Timestamp,
}

impl Drop for ProtectedRead {
    fn drop(&mut self) {
        let mut known = self.watermarks.known.lock();
        if let Some(count) = known.reads.get_mut(&self.at) {
            *count -= 1;
            if *count == 0 {
                known.reads.remove(&self.at);
            }
        }
    }
}

impl GcPolicy for GcWatermarks {
    /// The filter remains valid until the compaction ends: watermarks never decrease, and
    /// [`protect`](GcWatermarks::protect) rejects new reads below the watermark of their shard.
    fn filter_for(&self, family: Family) -> Option<GcFilter> {
        // The compaction filter never deletes rows of these families.
        if matches!(
            family,
            Family::Group | Family::Lock | Family::Value | Family::Garbage | Family::Expiry
        ) {
            return None;
        }

        let mut ranges = self.known.lock().collectable_ranges(family);
        if ranges.is_empty() {
            return None;
        }
        ranges.sort_by(|a, b| a.keys.start.cmp(&b.keys.start));

        let may_drop = self.may_drop;
        Some(Box::new(move |row, value| {
            // Only the last range that starts at or before the key can contain it.
            let key = mixed_key(family, row).unwrap_or(row);
            let count = ranges.partition_point(|range| range.keys.start <= key);
            let Some(range) = ranges[..count].last() else {
                return false;
            };
            range.keys.contains(key) && may_drop(family, row, value, range.watermark)
        }))
    }
}
