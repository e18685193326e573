//! Tells the requests that wait for changes when an entry *touches* their keys: when it changes one of them, or
//! locks it for a change. A lock counts because its transaction may later commit below the closed timestamp. The lock of a
//! range deletion touches every key of its range.
//!
//! The cost of an entry depends on its keys and on the watches that it touches, and hardly on the number of other watches.
//!
//! An entry reports its keys *before* its rows are written. So as long as a watch is untouched, no entry since its beginning
//! has touched its range, however new the caller's view or closed timestamp is. A watch ends with its first touch.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::records::AppliedRecord;
use kvorum_platform::RangeIndex;
use kvorum_rows::engine::{Family, WriteBatch};
use kvorum_rows::shard_history;
use kvorum_shard::keys_changed_by_lock;
use kvorum_types::{KeyRange, Timestamp};

/// Set to the closed timestamp of the state before the touch.
type Touch = Arc<SetOnce<Timestamp>>;

/// The watches of one replica.
#[derive(Default)]
pub struct RangeWatchers(Mutex<Watches>);

#[derive(Default)]
struct Watches {
    untouched: BTreeMap<u64, (Vec<KeyRange>, Touch)>,
    index: RangeIndex<u64>,
    last_id: u64,
    /// The log index of the last entry that has reported its keys.
    reported_index: u64,
}

/// Registered ranges. Dropping it ends the watch.
pub struct RangeWatch {
    watchers: Arc<RangeWatchers>,
    id: u64,
    touch: Touch,
    /// The watch covers only the entries after this log index, which may not be readable yet.
    pub after_index: u64,
}

impl RangeWatchers {
    /// The ranges must not overlap.
    pub fn watch(self: &Arc<Self>, ranges: &[KeyRange]) -> RangeWatch {
        let touch = Touch::default();
        let mut watches = self.0.lock();
        watches.last_id += 1;
        let id = watches.last_id;
        for range in ranges {
            watches.index.insert(id, range);
        }
        watches
            .untouched
            .insert(id, (ranges.to_vec(), touch.clone()));
        RangeWatch {
            watchers: self.clone(),
            id,
            touch,
            after_index: watches.reported_index,
        }
    }

    /// Reports the entries that lead from `before` to `after` with the rows in `batch`.
    pub(super) fn report(&self, batch: &WriteBatch, before: &AppliedRecord, after: &AppliedRecord) {
        let old = &before.state;
        let new = &after.state;
        // The range itself is not enough: a split and a merge in one batch restore it, with the other shard's changes.
        let affects_all_keys =
            old.descriptor.epoch != new.descriptor.epoch || old.history_start != new.history_start;
        if affects_all_keys {
            return self.report_all(before, after);
        }

        let mut watches = self.0.lock();
        watches.reported_index = after.index();
        let changed = batch.puts(Family::Changelog);
        for key in changed.filter_map(|(row, _)| row.get(shard_history::PREFIX_BYTES..)) {
            if watches.untouched.is_empty() {
                return;
            }
            watches.touch_key(key, old.closed);
        }
        for (row, _) in batch.puts(Family::Lock) {
            if watches.untouched.is_empty() {
                return;
            }
            if let Some(keys) = keys_changed_by_lock(row) {
                watches.touch_range(&keys, old.closed);
            }
        }
    }

    /// Reports a change that may affect any key, such as the installation of a snapshot.
    pub(super) fn report_all(&self, before: &AppliedRecord, after: &AppliedRecord) {
        let mut watches = self.0.lock();
        watches.reported_index = after.index();
        while let Some(&id) = watches.untouched.keys().next() {
            watches.touch(id, before.state.closed);
        }
    }
}

impl Watches {
    fn touch_key(&mut self, key: &[u8], closed_before: Timestamp) {
        let mut touched = Vec::new();
        self.index.search(&[key], |key| key, |id| touched.push(id));
        for id in touched {
            self.touch(id, closed_before);
        }
    }

    fn touch_range(&mut self, range: &KeyRange, closed_before: Timestamp) {
        let mut touched = Vec::new();
        self.index.overlapping(range, |id| touched.push(id));
        for id in touched {
            self.touch(id, closed_before);
        }
    }

    fn touch(&mut self, id: u64, closed_before: Timestamp) {
        if let Some(touch) = self.remove(id) {
            touch.set(closed_before).expect("a touch ends the watch");
        }
    }

    fn remove(&mut self, id: u64) -> Option<Touch> {
        let (ranges, touch) = self.untouched.remove(&id)?;
        for range in &ranges {
            self.index.remove(id, range);
        }
        Some(touch)
    }
}

impl RangeWatch {
    /// Returns the closed timestamp of the last state before the touch, or `None` if there was no touch yet.
    pub fn touched_after(&self) -> Option<Timestamp> {
        self.touch.get().copied()
    }

    pub async fn touched(&self) {
        self.touch.wait().await;
    }

    /// Returns whether the watch belongs to `watchers`. A replica gets new ones when its Raft core restarts.
    pub fn belongs_to(&self, watchers: &Arc<RangeWatchers>) -> bool {
        Arc::ptr_eq(&self.watchers, watchers)
    }
}

impl Drop for RangeWatch {
    fn drop(&mut self) {
        self.watchers.0.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ShardId;

    #[test]
    fn a_change_touches_the_ranges_with_its_key_and_a_merge_touches_all() {
        let watchers = Arc::<RangeWatchers>::default();
        let watches = ["a", "b", "c", ""].map(|prefix| watchers.watch(&[KeyRange::prefix(prefix)]));
        let touched = || watches.each_ref().map(RangeWatch::touched_after);
        let closed_at = |ts| {
            let mut applied = AppliedRecord::empty(ShardId(1));
            Arc::make_mut(&mut applied.state).closed = Timestamp(ts);
            applied
        };

        let mut batch = WriteBatch::new();
        let change = shard_history::key(ShardId(1), Timestamp(20), b"a1");
        batch.put(Family::Changelog, change, "");
        watchers.report(&batch, &closed_at(10), &closed_at(20));
        let at_10 = Some(Timestamp(10));
        assert_eq!(touched(), [at_10, None, None, at_10]);

        // A split, and a merge that restores the range.
        let mut merged = closed_at(30);
        Arc::make_mut(&mut merged.state).descriptor.epoch.0 += 2;
        watchers.report(&WriteBatch::new(), &closed_at(20), &merged);
        let at_20 = Some(Timestamp(20));
        assert_eq!(touched(), [at_10, at_20, at_20, at_10]);

        drop(watchers.watch(&[KeyRange::all()]));
        assert!(watchers.0.lock().untouched.is_empty());
    }
}
