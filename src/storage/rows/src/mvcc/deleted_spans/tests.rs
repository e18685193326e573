//! Compares scans that skip spans with plain scans, and counts the rows that they examine.

use bytes::Bytes;
use proptest::prelude::*;

use super::{DeletedSpans, newest_tombstone, tombstone_ts};
use crate::engine::{
    Durability, Engine, Family, KeyValue, MemoryEngine, RowIter, View, WriteBatch,
};
use crate::mvcc::{self, Version};
use crate::tuning::{MAX_SPAN_SET_BYTES, MIN_RUN_ROWS};
use kvorum_types::Direction::{self, Forward, Reverse};
use kvorum_types::{KeyRange, RequestId, Timestamp};

struct SpannedStore {
    engine: MemoryEngine,
    spans: DeletedSpans,
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn batch(numbers: impl IntoIterator<Item = u64>, is_deleted: bool, ts: u64) -> WriteBatch {
    let tombstone = Version::tombstone(
        Timestamp(ts),
        RequestId {
            seen_ts: Timestamp::ZERO,
            unique: 0,
        },
    );
    let version = tombstone.with_value((!is_deleted).then(Bytes::new));
    let mut batch = WriteBatch::new();
    numbers
        .into_iter()
        .for_each(|number| mvcc::overwrite(&mut batch, &key(number), &version));
    batch
}

fn is_needed((_, raw): &KeyValue, at: u64) -> bool {
    tombstone_ts(raw)
        .expect("a version")
        .is_none_or(|deleted_at| deleted_at.0 > at)
}

fn assert_complete(view: &dyn View, range: &KeyRange, direction: Direction, at: u64) {
    let needed = |rows: RowIter<'_>| -> Vec<KeyValue> {
        rows.map(|row| row.expect("a row"))
            .filter(|row| is_needed(row, at))
            .collect()
    };
    let expected = needed(view.scan(Family::Current, range, direction));
    assert_eq!(
        needed(view.scan_current(range, direction, Timestamp(at))),
        expected
    );
}

impl SpannedStore {
    fn new() -> Self {
        Self {
            engine: MemoryEngine::new(),
            spans: DeletedSpans::new(KeyRange::all()),
        }
    }

    fn view(&self) -> Box<dyn View + '_> {
        self.spans.view(&self.engine, crate::engine::ReadTier::Disk)
    }

    fn write(&self, batch: WriteBatch) {
        let _writing = self.spans.begin_write(&batch, &KeyRange::all());
        self.write_unannounced(batch);
    }

    fn write_unannounced(&self, batch: WriteBatch) {
        self.engine
            .write(batch, Durability::Buffered)
            .expect("written");
    }

    /// Returns the number of tombstones that a scan examines before its first needed row.
    fn examined(&self, direction: Direction, at: u64) -> usize {
        let view = self.view();
        let rows = view.scan_current(&KeyRange::all(), direction, Timestamp(at));
        rows.take_while(|row| !is_needed(row.as_ref().expect("a row"), at))
            .count()
    }

    fn check(&self) {
        assert_complete(&*self.view(), &KeyRange::all(), Forward, u64::MAX);
    }
}

#[test]
fn only_the_first_scan_steps_over_a_long_run() {
    for direction in [Forward, Reverse] {
        let store = SpannedStore::new();
        store.write(batch(0..150_000, true, 1));
        assert_eq!(store.examined(direction, 1), 150_000);
        assert_eq!(store.examined(direction, 1), 0);
        // The hole that a write leaves in the span is closed again.
        store.write(batch([70_000], true, 2));
        assert_eq!(store.examined(direction, 2), 2);
        assert_eq!(store.examined(direction, 2), 0);
    }
}

#[test]
fn no_scan_steps_over_a_large_deletion() {
    let store = SpannedStore::new();
    store.write(batch(0..150_001, false, 1));
    for first in (0..150_000).step_by(1500) {
        let deletion = batch(first..first + 1500, true, 2);
        let runs = DeletedSpans::runs_of(&deletion);
        store.write(deletion);
        for run in &runs {
            store.spans.learn_written(&store.engine, run).expect("read");
        }
    }
    assert_eq!(store.examined(Forward, 2), 1);

    // The range of this deletion also has live keys.
    store.write(batch(200_000..201_000, false, 3));
    let deletion = batch((200_000..201_000).step_by(2), true, 4);
    let runs = DeletedSpans::runs_of(&deletion);
    store.write(deletion);
    store
        .spans
        .learn_written(&store.engine, &runs[0])
        .expect("read");
    store.check();
}

#[test]
fn the_head_of_a_busy_queue_is_cheap_to_read_even_in_a_slightly_older_snapshot() {
    let store = SpannedStore::new();
    for round in 1..500 {
        store.write(batch(round * 10..round * 10 + 10, true, round));
        store.write(batch([round * 10 + 10], false, round));
        assert!(store.examined(Forward, round) < MIN_RUN_ROWS + 10);
        assert!(store.examined(Forward, round.saturating_sub(5)) < 4 * MIN_RUN_ROWS);
    }
}

#[test]
fn writes_that_overlap_with_the_check_of_a_range_are_not_hidden() {
    let store = SpannedStore::new();
    let all = KeyRange::all();
    store.write(batch(0..100, true, 1));
    // The write is announced before the scan, and takes effect after it.
    let put = batch([50], false, 2);
    let writing = store.spans.begin_write(&put, &all);
    store.check();
    store.write_unannounced(put);
    drop(writing);
    store.check();
    // The write comes between the check and the insertion.
    store.write(batch([50], true, 3));
    let claim = store.spans.claim(&all).expect("claimed");
    let newest = newest_tombstone(&*store.engine.view(), &all).expect("read");
    assert_eq!(newest, Some(Timestamp(3)));
    store.write(batch([60], false, 4));
    store.spans.end_claim(newest);
    drop(claim);
    store.check();
}

#[test]
fn writes_of_another_shard_between_a_split_and_a_merge_are_not_hidden() {
    let store = SpannedStore::new();
    store.write(batch(0..200, true, 1));
    store.check();
    drop(store.spans.begin_write(
        &WriteBatch::new(),
        &KeyRange::new(Bytes::new(), Some(key(100))),
    ));
    store.check();
    store.write_unannounced(batch([150], false, 2));
    store.check();
    store.write(WriteBatch::new());
    store.check();
}

#[test]
fn memory_is_bounded() {
    let store = SpannedStore::new();
    store.write(batch(0..20_000, true, 1));
    store.check();
    store.write(batch((0..20_000).step_by(7), false, 2));
    assert!(
        (MAX_SPAN_SET_BYTES / 2..=MAX_SPAN_SET_BYTES)
            .contains(&store.spans.set.lock().size_bytes())
    );
    store.check();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn scans_leave_out_only_old_tombstones(
        steps in prop::collection::vec((0..32_u8, 0..400_u64, 1..200_u64, 0..12_u64), 1..200),
    ) {
        let store = SpannedStore::new();
        let mut old_view = store.view();
        for (ts, (kind, first, length, age)) in (12_u64..).zip(steps) {
            // Timestamps are not in order, because a transaction writes its versions after its commit.
            let at = ts - age;
            let range = KeyRange::new(key(first), (length % 3 > 0).then(|| key(first + length)));
            let direction = if kind < 23 { Forward } else { Reverse };
            match kind {
                0 => {
                    let _installing = store.spans.begin_replacement(&KeyRange::all());
                    store.write_unannounced(batch([first], false, at));
                }
                1..=2 => old_view = store.view(),
                3..=5 => store.write(batch(first..first + length, true, at)),
                6..=13 => store.write(batch([first], kind < 10, at)),
                _ => {
                    assert_complete(&*store.view(), &range, direction, at);
                    assert_complete(&*old_view, &range, direction, at);
                }
            }
        }
    }
}
