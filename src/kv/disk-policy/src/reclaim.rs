//! Decides what a full disk gives up. A deleted value is still in the Raft log, in the history, and in table files that
//! have not been compacted. Each round removes it from all three:
//!
//! ```text
//! shrink the log -> find the old versions -> wait -> the leaders discard them -> delete and compact files
//! ```
//!
//! *Discarding* advances the safe point of a shard before its retention has passed, so all replicas lose this history. If that
//! would not help, a round instead continues the *sweep*: one compaction of the whole store.
//!
//! A deletion that is larger than the free space takes many rounds. All of its versions are superseded at its commit
//! timestamp, so after the first discard, the later ones have *expired* when they are written. A round frees these at once.
//!
//! History is normally discarded only while the disk is *full*, and refuses writes. But the user may still be deleting
//! data when the disk accepts writes again. So a discard on a full disk begins a *follow-up* of ten minutes, in which
//! history is also discarded while the space is merely *low*. With enough space, the follow-up continues the sweep, and
//! discards only the history of shards that have [lost a replica](ReplicaCounts). Otherwise, the deleted rows would
//! still count towards the size of their shard, and could keep a node from receiving a new replica.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use crate::tuning::{MAX_COPY_LOG_BYTES, MIN_GARBAGE_BYTES, RECLAIM_GRACE};
use crate::{DiskLevel, LocalDisk};
use kvorum_types::{KeyRange, ShardId};

/// Determines which steps of a round may run.
#[derive(Clone, Copy)]
pub struct Urgency {
    pub level: DiskLevel,
    /// Whether the last [follow-up](Self::begins_follow_up) began less than `RECLAIM_FOLLOW_UP` ago.
    pub is_following_up: bool,
}

impl Urgency {
    pub fn needs_round(self) -> bool {
        self.is_short() || self.is_following_up
    }

    /// Whether a round begins by [shrinking the log](log_shrink).
    pub fn is_short(self) -> bool {
        self.level != DiskLevel::Normal
    }

    pub fn may_sweep(self) -> bool {
        self.level == DiskLevel::Full || self.is_following_up
    }

    /// Whether any history may be discarded. `has_lost_replica` is whether some shard of the node has lost a replica.
    pub fn may_discard(self, has_lost_replica: impl FnOnce() -> bool) -> bool {
        let min_level = if !self.is_following_up {
            DiskLevel::Full
        } else if has_lost_replica() {
            DiskLevel::Normal
        } else {
            DiskLevel::Low
        };
        self.level >= min_level
    }

    /// Whether a discard may include a certain shard.
    pub fn may_include_shard(self, has_lost_replica: impl FnOnce() -> bool) -> bool {
        self.is_short() || has_lost_replica()
    }

    /// Whether a discard at this level begins a follow-up.
    pub fn begins_follow_up(self) -> bool {
        self.level == DiskLevel::Full
    }
}

/// The limits for shrinking the Raft log.
pub struct LogShrink {
    /// Copies of replicas that keep more log than this must be restarted first.
    pub max_copy_log_bytes: Option<u64>,
    /// The space for moving the remaining entries to new files.
    pub max_copied_bytes: u64,
}

/// Returns how to shrink a log of `log_bytes`, or `None` if it is small compared with the space that is left.
pub fn log_shrink(disk: LocalDisk, log_bytes: u64) -> Option<LogShrink> {
    let usage = disk.usage?;
    if log_bytes <= usage.spare_bytes() / 8 {
        return None;
    }
    Some(LogShrink {
        max_copy_log_bytes: (disk.level == DiskLevel::Full).then_some(MAX_COPY_LOG_BYTES),
        max_copied_bytes: usage.available_bytes() / 4,
    })
}

/// Whether expired versions of this size are worth a round of their own.
pub fn is_worth_freeing(expired_bytes: u64) -> bool {
    expired_bytes > MIN_GARBAGE_BYTES
}

/// Returns the pause after a search that has found too little history. A search reads the whole history, and the next round
/// repeats it. Without a pause, the node would spend all its time on searching.
pub fn pause_after_search(search_time: Duration) -> Duration {
    RECLAIM_GRACE.min(search_time * 4)
}

/// One compaction of the whole store, in steps of a replica. It frees the space of older deletions, and of replicas that have
/// moved away. The default has not begun.
#[derive(Default)]
pub struct Sweep(Option<SweepState>);

struct SweepState {
    /// The sweep begins again if this changes, because rows may then have been deleted behind it.
    replicas: ReplicaSet,
    /// The replicas' total of deleted bytes when the sweep began. A complete sweep is repeated after further deletions: a
    /// compaction may remove their expired versions before a round has seen which keys need one, too.
    deleted_bytes: u64,
    progress: SweepProgress,
}

enum SweepProgress {
    /// The keys before this one have been handled.
    ContinueAt(Bytes),
    Complete,
}

/// Changes when the node gains or loses a replica, or replaces one with a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ReplicaSet {
    pub count: usize,
    pub snapshot_installations: u64,
}

impl Sweep {
    /// Returns the next keys to compact, or `None` if the sweep is complete. `deleted_now` is the replicas' total of deleted
    /// bytes, and `ranges` are their keys, in ascending order.
    pub fn next_part(
        &mut self,
        replicas: ReplicaSet,
        deleted_now: u64,
        ranges: &[KeyRange],
    ) -> Option<KeyRange> {
        let (start, deleted_bytes) = match &self.0 {
            Some(sweep) if sweep.replicas == replicas => match &sweep.progress {
                SweepProgress::ContinueAt(key) => (key.clone(), sweep.deleted_bytes),
                SweepProgress::Complete
                    if deleted_now > sweep.deleted_bytes + MIN_GARBAGE_BYTES =>
                {
                    (Bytes::new(), deleted_now)
                }
                SweepProgress::Complete => return None,
            },
            // No sweep has begun, or the replicas have changed since it began. Start at the first key of the store.
            _ => (Bytes::new(), deleted_now),
        };

        // The part ends where the next replica begins. If no replica follows, it extends to the end of the store.
        let next_replica = ranges.iter().find(|range| range.start > start);
        let end = next_replica.map(|range| range.start.clone());
        let progress = match &end {
            Some(key) => SweepProgress::ContinueAt(key.clone()),
            None => SweepProgress::Complete,
        };
        self.0 = Some(SweepState {
            replicas,
            deleted_bytes,
            progress,
        });
        Some(KeyRange::new(start, end))
    }
}

/// The highest number of replicas that each shard has had.
///
/// If a follower's snapshot fits only in place of its replica, the replica is removed first. The new one may fit only
/// without the old versions of the deletions, so the other nodes must notice the loss.
#[derive(Default)]
pub struct ReplicaCounts(BTreeMap<ShardId, usize>);

impl ReplicaCounts {
    /// During a move, the old and the new replica both vote. The end of a move is not a loss.
    pub fn record_voters(&mut self, shard: ShardId, voters: usize, is_joint: bool) {
        if !is_joint {
            let count = self.0.entry(shard).or_default();
            *count = voters.max(*count);
        }
    }

    pub fn had_more_than(&self, shard: ShardId, voters: usize) -> bool {
        let earlier = self.0.get(&shard);
        earlier.is_some_and(|earlier| voters < *earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_is_a_loss_but_a_move_is_not() {
        let shard = ShardId(1);
        let mut counts = ReplicaCounts::default();
        counts.record_voters(shard, 3, false);
        counts.record_voters(shard, 4, true);
        assert!(!counts.had_more_than(shard, 3));
        counts.record_voters(shard, 2, false);
        assert!(counts.had_more_than(shard, 2));
    }
}
