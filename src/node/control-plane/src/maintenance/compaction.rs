//! Compacts files to free the space of expired data: in the background, for an operator, and on a full disk.
//!
//! A deleted row takes space until the engine *compacts* its file, which means rewriting it. [`garbage`] decides when this is
//! worth its cost, with a *tracker* of each shard's garbage. The engine removes only rows below the *GC watermarks*: the safe
//! points that [`Compactor::publish`] has made durable. A shard's *safe point* is the timestamp before which it needs no old
//! versions.
//!
//! Each background round has three steps:
//!
//! ```text
//! due shards        compact the keys of each replica that has enough expired garbage
//! unneeded ranges   compact the rows that no replica needs: expired history, and replicas that have moved away
//! Raft log          shrink it if enough of it has expired
//! ```

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Mutex;

use crate::store;
use kvorum_context::disk_space::DiskSpace;
use kvorum_disk_policy::DiskLevel;
use kvorum_disk_policy::garbage::{self, GarbageTracker, ReclaimableSpace};
use kvorum_disk_policy::tuning::MIN_GARBAGE_BYTES;
use kvorum_member::Member;
use kvorum_multiraft::{Group, MultiRaft, keys};
use kvorum_platform::{AlignedTimer, task};
use kvorum_rows::engine::{Durability, Engine, Family, GcPolicy, SharedEngine, WriteBatch};
use kvorum_rows::mvcc::{self, GcWatermarks};
use kvorum_rows::shard_history;
use kvorum_shard::tuning::PART_BYTES;
use kvorum_shard::{self as shard, ShardState};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, ShardId, Timestamp};

/// Identifies the node's stored record with the trackers; see [`keys::read_node_record`].
const TRACKERS_RECORD: u8 = 32;
/// The families whose rows are sorted by key, and not by time.
const FAMILIES_BY_KEY: [Family; 4] = [Family::Value, Family::Current, Family::Lock, Family::Txn];

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct GarbageTrackers(BTreeMap<ShardId, GarbageTracker>);

kvorum_types::stored!(GarbageTrackers);

pub struct Compactor {
    engine: SharedEngine,
    gc_watermarks: Arc<GcWatermarks>,
    /// Held during a compaction, because each one needs a core and free space.
    compaction_lock: Arc<Mutex<()>>,
    /// Held during an operator's request.
    request: Mutex<()>,
}

impl Compactor {
    pub fn new(engine: SharedEngine, gc_watermarks: Arc<GcWatermarks>) -> Arc<Self> {
        Arc::new(Self {
            engine,
            gc_watermarks,
            compaction_lock: Arc::default(),
            request: Mutex::default(),
        })
    }

    /// Compacts in the background until the member is dropped.
    pub async fn run(self: Arc<Self>, member: Weak<Member>, interval: Duration) {
        let mut trackers = self.on_engine(load_trackers).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read which shards were compacted; some will be compacted again");
            GarbageTrackers::default()
        });
        let mut timer = AlignedTimer::new(interval);
        // For each family, the result of the last compaction of the ranges that no replica needs.
        let mut reclaimable_by_family = HashMap::new();
        loop {
            timer.tick().await;
            let Some(member) = member.upgrade() else {
                return;
            };
            // On a full disk, `disk::reclaim` decides what the remaining space is used for.
            if member.disk.own().level != DiskLevel::Full
                && let Err(error) = self
                    .round(&member, &mut trackers, &mut reclaimable_by_family)
                    .await
            {
                tracing::warn!(%error, "can't free the space of expired data; retrying");
            }
        }
    }

    /// Compacts the replicas that are due, then the ranges that no replica needs, and then shrinks the log.
    async fn round(
        &self,
        member: &Member,
        trackers: &mut GarbageTrackers,
        reclaimable_by_family: &mut HashMap<Family, ReclaimableSpace>,
    ) -> Result<()> {
        let has_compacted = self.compact_due_shards(member, trackers).await?;
        let multiraft = member.multiraft();

        for family in Family::SHARD_DATA {
            // The rows of a replica that is not running yet would look unneeded.
            let all_are_running = !multiraft.has_new_shards()
                && multiraft.all_groups().iter().all(|group| group.has_data());
            if all_are_running {
                // If shards were just compacted, also free their history without waiting.
                let reclaimable = reclaimable_by_family.entry(family).or_default();
                self.compact_unneeded(member, family, reclaimable, has_compacted)
                    .await?;
            }
        }

        shrink_expired_log(multiraft).await
    }

    /// Compacts the replicas that have enough expired garbage. Returns whether there were any.
    async fn compact_due_shards(
        &self,
        member: &Member,
        trackers: &mut GarbageTrackers,
    ) -> Result<bool> {
        let states = shard_states(member.multiraft());
        let known = std::mem::take(trackers);
        let check = move |engine: &dyn Engine| Ok(check_garbage(engine, states, known));
        let checked = self.on_engine(check).await?;
        *trackers = checked.trackers;
        if checked.due.is_empty() {
            return Ok(false);
        }

        // The engine removes only rows below the published safe points.
        self.publish(member).await?;
        for state in checked.due {
            let is_complete = self.compact_shard(&member.disk, &state).await?;
            let tracker = trackers.0.entry(state.descriptor.id).or_default();
            tracker.record(is_complete);
        }

        // Store the trackers, so that a restart doesn't repeat the compactions.
        let mut batch = WriteBatch::new();
        keys::put_node_record(&mut batch, TRACKERS_RECORD, &*trackers);
        self.on_engine(move |engine| engine.write(batch, Durability::Buffered))
            .await?;
        Ok(true)
    }

    /// Compacts the keys of a replica. Returns whether all of its expired data is gone. Otherwise, the compaction must be
    /// repeated: space was missing, or a snapshot or a long read has held back garbage collection.
    async fn compact_shard(&self, disk: &DiskSpace, state: &ShardState) -> Result<bool> {
        let range = state.stored_range().clone();
        let safe_point = state.safe_point;
        tracing::info!(shard = %state.descriptor.id, "compacting a replica to free the space of expired data");

        // Large values are stored separately, and a compaction doesn't drop them by itself: `delete_values` must delete
        // them first. So if expired values are still undeleted now, this compaction leaves them, and must be repeated.
        let keys = range.clone();
        let had_expired_values = self
            .on_engine(move |engine| has_expired_values(engine, &keys, safe_point))
            .await?;
        let had_space = self.compact_keys(disk, &range, 0).await?;
        if !had_space || had_expired_values {
            return Ok(false);
        }

        let has_tombstones = self
            .on_engine(move |engine| has_expired_tombstones(engine, &range, safe_point))
            .await?;
        Ok(!has_tombstones)
    }

    /// Compacts the ranges of a family that no replica needs, if they are [large enough](garbage::min_unneeded_bytes).
    async fn compact_unneeded(
        &self,
        member: &Member,
        family: Family,
        reclaimable: &mut ReclaimableSpace,
        is_eager: bool,
    ) -> Result<()> {
        let family_bytes = self.size_bytes(family, vec![KeyRange::all()]).await?;
        if family_bytes < MIN_GARBAGE_BYTES {
            return Ok(());
        }

        let ranges = unneeded_ranges(member.multiraft(), family);
        let before_bytes = self.size_bytes(family, ranges.clone()).await?;
        let min_bytes = garbage::min_unneeded_bytes(family, family_bytes, is_eager);

        // `is_due` also updates `reclaimable`: it counts the rounds until a compaction that has freed little is tried again.
        let is_due = reclaimable.is_due(before_bytes, min_bytes);
        if is_due {
            self.publish(member).await?;
            self.compact_ranges(&member.disk, family, &ranges).await?;
            let after_bytes = self.size_bytes(family, ranges).await?;
            reclaimable.record(before_bytes, after_bytes);
        }
        Ok(())
    }

    /// Compacts the keys of a shard, or with `None`, everything that belongs to no replica.
    ///
    /// # Errors
    ///
    /// `Conflict` during another request. `Unavailable` if there is too little space, or if the disk fails.
    pub async fn compact_now(&self, member: &Member, shard: Option<ShardId>) -> Result<()> {
        let node = member.record.id;
        let _request = self.request.try_lock().map_err(|_| {
            let message = format!(
                "node {node} is compacting for another request. Nothing was done: retry later"
            );
            Error::new(ErrorKind::Conflict, message)
        })?;
        self.publish(member).await?;

        let had_space = match shard {
            Some(shard) => {
                let Some(state) = member.multiraft().group(shard).map(|group| group.state()) else {
                    return Ok(());
                };
                self.compact_keys(&member.disk, state.stored_range(), 0)
                    .await?
            }
            None => self.compact_leftovers(member).await?,
        };
        if had_space {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "node {node} has too little free disk space for the new files, so the compaction is incomplete: free some \
             space, and retry"
        )))
    }

    /// Shrinks the log, and compacts everything that belongs to no replica. Returns false if space was missing.
    async fn compact_leftovers(&self, member: &Member) -> Result<bool> {
        let multiraft = member.multiraft();
        multiraft
            .shrink_log(multiraft.groups(), MIN_GARBAGE_BYTES)
            .await?;

        let mut had_space = true;
        for family in Family::SHARD_DATA {
            let ranges = unneeded_ranges(member.multiraft(), family);
            had_space &= self.compact_ranges(&member.disk, family, &ranges).await?;
        }
        Ok(had_space)
    }

    /// Syncs the applied state of all replicas to disk. Then lets the storage engine delete the data that is
    /// older than the replicas' safe points.
    pub async fn publish(&self, member: &Member) -> Result<()> {
        // No replica may be created meanwhile. Otherwise, it could receive rows in a range that is about to be deleted.
        let _no_new_replicas = member.replica_changes.lock().await;
        let applied: Vec<_> = member
            .multiraft()
            .all_groups()
            .into_iter()
            .map(|group| (group.id(), group.state()))
            .collect();
        store::sync(&self.engine).await?;
        for (shard, state) in applied {
            self.gc_watermarks.publish(shard, state.retention());
        }

        // Delete the files and the large values below the watermarks.
        //
        // A shard that was just split off may need old data, but its watermark is not published yet. Until then,
        // don't delete any files.
        if member.multiraft().has_new_shards() {
            return Ok(());
        }
        let engine = self.engine.clone();
        let multiraft = member.multiraft().clone();
        let gc_watermarks = self.gc_watermarks.clone();
        let delete_files = move || {
            for (family, range) in gc_watermarks.deletable() {
                engine.delete_files_in_range(family, &range)?;
            }
            delete_values(&multiraft, &engine, &gc_watermarks)
        };
        match task::spawn_blocking(delete_files).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "can't delete old data; retrying"),
            Err(error) => {
                tracing::debug!(%error, "the thread that deletes files with old data failed")
            }
        }
        Ok(())
    }

    /// Compacts a range of keys, of which `deleted_bytes` are known to be garbage. Returns false if there is no space for
    /// the new files.
    pub async fn compact_keys(
        &self,
        disk: &DiskSpace,
        range: &KeyRange,
        deleted_bytes: u64,
    ) -> Result<bool> {
        let keys = range.clone();
        let size_bytes = self
            .on_engine(move |engine| Ok(mvcc::approximate_bytes(engine, &keys)))
            .await?;

        let kept_bytes = garbage::rewritten_bytes(size_bytes, deleted_bytes);
        if !disk.own().fits_compaction(kept_bytes) {
            return Ok(false);
        }

        // Between two parts, the node can stop, or run a more urgent compaction.
        let keys = range.clone();
        let parts = self
            .on_engine(move |engine| Ok(parts(engine, &keys)))
            .await?;
        for part in parts {
            for family in FAMILIES_BY_KEY {
                self.compact(family, mvcc::family_range(family, &part))
                    .await?;
            }
        }
        Ok(true)
    }

    /// Compacts `ranges`, whose rows no replica needs. Skips those that are tiny compared with their mean size. Returns
    /// false if there is no space for the new files.
    async fn compact_ranges(
        &self,
        disk: &DiskSpace,
        family: Family,
        ranges: &[KeyRange],
    ) -> Result<bool> {
        let total_bytes = self.size_bytes(family, ranges.to_vec()).await?;
        let family_bytes = self.size_bytes(family, vec![KeyRange::all()]).await?;
        // The new files contain only the needed rows that share files with the ranges: at most the rest of the family.
        let kept_bytes = family_bytes.saturating_sub(total_bytes);

        for range in ranges {
            // Measure again: the previous compaction may have rewritten the same files.
            let range_bytes = self.size_bytes(family, vec![range.clone()]).await?;
            let mean_bytes = total_bytes / ranges.len() as u64;
            if garbage::is_tiny(range_bytes, mean_bytes) {
                continue;
            }
            if !disk.own().fits_compaction(kept_bytes) {
                return Ok(false);
            }
            self.compact(family, range.clone()).await?;
        }
        Ok(true)
    }

    /// Compacts rows without checking the free space.
    pub async fn compact(&self, family: Family, range: KeyRange) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let guard = self.compaction_lock.clone().lock_owned().await;
        self.on_engine(move |engine| {
            // The compaction continues even if the caller is cancelled.
            let _guard = guard;
            engine.compact(family, &range)
        })
        .await
    }

    async fn size_bytes(&self, family: Family, ranges: Vec<KeyRange>) -> Result<u64> {
        self.on_engine(move |engine| {
            Ok(ranges
                .iter()
                .map(|range| engine.approximate_bytes(family, range))
                .sum())
        })
        .await
    }

    /// Runs `work` on a thread for blocking work.
    pub async fn on_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Engine) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let engine = self.engine.clone();
        task::run_blocking("freeing disk space", move || work(&*engine)).await
    }
}

/// Shrinks the Raft log if enough of it has expired.
async fn shrink_expired_log(multiraft: &Arc<MultiRaft>) -> Result<()> {
    // The log of a shard is expired if all of its writes have passed their retention, and no other node needs it.
    let is_recent = |group: &Arc<Group>| {
        let state = group.state();
        group.keeps_log_for_others() || state.safe_point < state.garbage.last_write
    };
    let (recent, expired): (Vec<_>, Vec<_>) = multiraft.groups().into_iter().partition(is_recent);
    let recent_bytes = recent.into_iter().map(|group| group.log_bytes()).sum();
    if garbage::is_log_worth_shrinking(multiraft.log_bytes(), recent_bytes) {
        multiraft.shrink_log(expired, MIN_GARBAGE_BYTES).await?;
    }
    Ok(())
}

/// Divides a range into parts of about `PART_BYTES`.
fn parts(engine: &dyn Engine, range: &KeyRange) -> Vec<KeyRange> {
    shard::parts(range, PART_BYTES, &|keys| {
        mvcc::approximate_bytes(engine, keys)
    })
}

/// Uses a new view for each part, because an open view keeps the files that compactions have replaced.
fn has_expired_tombstones(
    engine: &dyn Engine,
    keys: &KeyRange,
    safe_point: Timestamp,
) -> Result<bool> {
    for part in parts(engine, keys) {
        if mvcc::has_expired_tombstones(&*engine.view(), &part, safe_point)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Searches all shard histories, because other shards may have written the keys before a split or merge.
fn has_expired_values(engine: &dyn Engine, keys: &KeyRange, safe_point: Timestamp) -> Result<bool> {
    let view = engine.view();
    for shard in shard_history::stored(&*view, Family::Garbage)? {
        if mvcc::has_expired_values(&*view, shard, keys, safe_point)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn load_trackers(engine: &dyn Engine) -> Result<GarbageTrackers> {
    let stored = keys::read_node_record(engine, TRACKERS_RECORD, "the record of compactions")?;
    Ok(stored.unwrap_or_default())
}

#[derive(Default)]
struct CheckedGarbage {
    /// The updated trackers of the shards that still exist.
    trackers: GarbageTrackers,
    /// The shards that should be compacted.
    due: Vec<Arc<ShardState>>,
}

/// Updates the `known` trackers with the states of the shards, and selects the shards to compact.
fn check_garbage(
    engine: &dyn Engine,
    states: Vec<Arc<ShardState>>,
    mut known: GarbageTrackers,
) -> CheckedGarbage {
    let mut checked = CheckedGarbage::default();
    for state in states {
        let shard = state.descriptor.id;
        let mut tracker = known.0.remove(&shard).unwrap_or_default();
        let is_due = tracker.is_due(&state, || {
            mvcc::approximate_bytes(engine, state.stored_range())
        });
        checked.trackers.0.insert(shard, tracker);
        if is_due {
            checked.due.push(state);
        }
    }
    checked
}

fn shard_states(multiraft: &MultiRaft) -> Vec<Arc<ShardState>> {
    multiraft
        .groups()
        .iter()
        .map(|group| group.state())
        .collect()
}

fn unneeded_ranges(multiraft: &MultiRaft, family: Family) -> Vec<KeyRange> {
    garbage::unneeded_ranges(family, shard_states(multiraft).iter().map(|state| &**state))
}

/// Deletes the large values of versions that no shard needs any more.
fn delete_values(
    multiraft: &MultiRaft,
    engine: &SharedEngine,
    gc_watermarks: &GcWatermarks,
) -> Result<()> {
    let Some(may_drop) = gc_watermarks.filter_for(Family::History) else {
        return Ok(());
    };
    let mut ranges = gc_watermarks.garbage_ranges(&*engine.view())?;
    while let Some(range) = ranges.pop() {
        let (batch, rest) = mvcc::delete_values(&*engine.view(), &range, &may_drop)?;
        ranges.extend(rest);
        if batch.is_empty() {
            continue;
        }

        // Stop if a snapshot is being installed. It may have delivered the row that lists a value as garbage, but not the
        // value yet, which would then never be deleted. The next round continues.
        let write = || engine.write(batch, Durability::Buffered);
        match multiraft.while_rows_are_unchanged(write) {
            Some(written) => written?,
            None => return Ok(()),
        }
    }
    Ok(())
}
