//! Tests that run on every engine: comparison with a simple model, immutable views, staging and garbage
//! collection.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use kvorum_rows::engine::{
    Durability, Engine, Family, GcFilter, GcPolicy, KeyValue, MemoryEngine, Overlay, View,
    WriteBatch,
};
use kvorum_types::{Direction, ErrorKind, KeyRange, Result};

fn on_each_engine(check: impl Fn(&dyn Engine)) {
    check(&MemoryEngine::new());
    if let Some(other) = kvorum_test_support::other_engine() {
        check(other.engine.as_ref());
    }
}

fn rows(view: &dyn View, family: Family, range: &KeyRange, direction: Direction) -> Vec<KeyValue> {
    view.scan(family, range, direction)
        .collect::<Result<_>>()
        .expect("reads")
}

fn all(view: &dyn View, family: Family) -> Vec<KeyValue> {
    rows(view, family, &KeyRange::all(), Direction::Forward)
}

fn row(key: &'static str, value: &'static str) -> KeyValue {
    (Bytes::from(key), Bytes::from(value))
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::new(start, Some(end.into()))
}

fn put(engine: &dyn Engine, family: Family, key: &'static str, value: &'static str) {
    let mut batch = WriteBatch::new();
    batch.put(family, key, value);
    engine.write(batch, Durability::Buffered).expect("writes");
}

#[test]
fn families_are_independent_and_views_are_immutable() {
    on_each_engine(|engine| {
        for family in Family::ALL {
            put(engine, family, "k", family.name());
        }
        let before = engine.view();
        let mut batch = WriteBatch::new();
        batch.put(Family::Lock, "k", "new");
        batch.delete(Family::Txn, "k");
        batch.delete_range(Family::Group, KeyRange::all());
        engine.write(batch, Durability::Synced).expect("writes");
        for family in Family::ALL {
            assert_eq!(
                before.get(family, b"k").expect("reads"),
                Some(Bytes::from(family.name()))
            );
            assert_eq!(all(before.as_ref(), family), [row("k", family.name())]);
        }
        assert_eq!(
            engine.get(Family::Lock, b"k").expect("reads"),
            Some(Bytes::from("new"))
        );
        assert_eq!(engine.get(Family::Txn, b"k").expect("reads"), None);
        assert!(all(engine.view().as_ref(), Family::Group).is_empty());
        assert_eq!(engine.stats().syncs, 1);
    });
}

#[test]
fn an_unbounded_range_includes_earlier_writes_of_the_same_batch() {
    on_each_engine(|engine| {
        let high = Bytes::from_static(&[0xff; 40]);
        let mut batch = WriteBatch::new();
        batch.put(Family::Current, high.clone(), "gone");
        batch.delete_range(Family::Current, KeyRange::all());
        batch.put(Family::Current, high.clone(), "stays");
        engine.write(batch, Durability::Buffered).expect("writes");
        assert_eq!(
            all(engine.view().as_ref(), Family::Current),
            [(high.clone(), Bytes::from("stays"))]
        );
        let mut batch = WriteBatch::new();
        batch.delete_range(Family::Current, KeyRange::all());
        engine.write(batch, Durability::Buffered).expect("writes");
        assert!(all(engine.view().as_ref(), Family::Current).is_empty());
    });
}

#[test]
fn ingesting_moves_staged_rows_and_can_be_repeated() {
    on_each_engine(|engine| {
        for (key, value) in [("b", "old"), ("z", "old")] {
            put(engine, Family::Current, key, value);
        }
        let mut staging = engine.stage().expect("stages");
        staging.put(Family::Current, b"b", b"new").expect("stages");
        staging.put(Family::Txn, b"t", b"").expect("stages");
        staging.put(Family::Current, b"c", b"new").expect("stages");
        let error = staging
            .put(Family::Current, b"c", b"again")
            .expect_err("out of order");
        assert_eq!(error.kind, ErrorKind::Corrupt);
        let name = staging.finish(b"label").expect("finishes");
        let staged = engine.view_staged(&name).expect("opens");
        assert_eq!(
            all(&*staged, Family::Current),
            [row("b", "new"), row("c", "new")]
        );
        assert_eq!(all(&*staged, Family::Lock), []);
        assert_eq!(staged.get(Family::Txn, b"t"), Ok(Some(Bytes::new())));
        assert_eq!(
            engine.staged(),
            Ok(vec![(name.clone(), Some("label".into()))])
        );
        for _ in 0..2 {
            engine.ingest(std::slice::from_ref(&name)).expect("ingests");
            let view = engine.view();
            assert_eq!(
                all(view.as_ref(), Family::Current),
                [row("b", "new"), row("c", "new"), row("z", "old")]
            );
            assert_eq!(all(view.as_ref(), Family::Txn), [row("t", "")]);
            assert_eq!(engine.staged(), Ok(vec![(name.clone(), None)]));
        }
        engine.discard_staged(&name).expect("discards");
        engine
            .discard_staged(&name)
            .expect("discarding twice is allowed");
        assert_eq!(
            engine.ingest(&[name]).expect_err("is gone").kind,
            ErrorKind::Corrupt
        );
    });
}

struct DropOld(Family);

impl GcPolicy for DropOld {
    fn filter_for(&self, family: Family) -> Option<GcFilter> {
        (family == self.0).then(|| Box::new(|_: &[u8], value: &[u8]| value == b"old") as GcFilter)
    }
}

#[test]
fn compaction_deletes_rows_only_according_to_the_policy() {
    on_each_engine(|engine| {
        for family in Family::SHARD_DATA {
            for (key, value) in [("a", "old"), ("b", "new"), ("c", "old")] {
                put(engine, family, key, value);
            }
        }
        let everything = [row("a", "old"), row("b", "new"), row("c", "old")];
        engine.compact_all().expect("compacts");
        assert_eq!(all(engine.view().as_ref(), Family::History), everything);
        engine.gc().set_policy(Arc::new(DropOld(Family::History)));
        let before = engine.view();
        assert_eq!(all(before.as_ref(), Family::History), everything);
        drop(before);
        // If a row was overwritten, the policy must check its latest value, even if another file still
        // contains an older value.
        put(engine, Family::History, "c", "new");
        engine.compact_all().expect("compacts");
        assert_eq!(
            all(engine.view().as_ref(), Family::History),
            [row("b", "new"), row("c", "new")]
        );
        for family in [Family::Current, Family::Lock, Family::Txn] {
            assert_eq!(
                all(engine.view().as_ref(), family),
                everything,
                "{family:?}"
            );
        }
        // The policy also applies to installed rows.
        let mut staging = engine.stage().expect("stages");
        staging.put(Family::History, b"d", b"old").expect("stages");
        staging.put(Family::History, b"e", b"new").expect("stages");
        let mut deletion = WriteBatch::new();
        deletion.delete_range(Family::History, KeyRange::all());
        engine
            .write(deletion, Durability::Buffered)
            .expect("writes");
        engine
            .ingest(&[staging.finish(b"").expect("finishes")])
            .expect("ingests");
        engine.compact_all().expect("compacts");
        assert_eq!(
            all(engine.view().as_ref(), Family::History),
            [row("e", "new")]
        );
    });
}

#[test]
fn only_files_within_a_range_are_deleted() {
    on_each_engine(|engine| {
        let everything = [row("a", "1"), row("b", "2"), row("c", "3")];
        for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
            put(engine, Family::Changelog, key, value);
            put(engine, Family::Current, key, value);
        }
        engine.compact_all().expect("compacts");
        let pause = engine.gc().pause();
        engine
            .delete_files_in_range(Family::Changelog, &range("a", "z"))
            .expect("drops nothing");
        assert_eq!(
            all(engine.view().as_ref(), Family::Changelog),
            everything,
            "GC is paused"
        );
        drop(pause);
        engine
            .delete_files_in_range(Family::Changelog, &range("a", "b"))
            .expect("drops");
        let left = rows(
            engine.view().as_ref(),
            Family::Changelog,
            &range("b", "z"),
            Direction::Forward,
        );
        assert_eq!(
            left,
            everything[1..],
            "a file that exceeds the range is kept"
        );
        engine
            .delete_files_in_range(Family::Changelog, &range("a", "z"))
            .expect("drops");
        assert!(all(engine.view().as_ref(), Family::Changelog).is_empty());
        assert_eq!(
            all(engine.view().as_ref(), Family::Current),
            everything,
            "other families are not affected"
        );
    });
}

#[test]
fn a_set_of_staged_rows_can_be_empty() {
    on_each_engine(|engine| {
        let name = engine
            .stage()
            .expect("stages")
            .finish(b"")
            .expect("finishes");
        engine.ingest(&[name]).expect("ingests");
        assert!(all(engine.view().as_ref(), Family::Current).is_empty());
    });
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    Delete(u8),
    DeleteRange(u8, Option<u8>),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..24u8, any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
        2 => (0..24u8).prop_map(Step::Delete),
        1 => (0..24u8, proptest::option::of(0..24u8)).prop_map(|(start, end)| Step::DeleteRange(start, end)),
    ]
}

fn key(number: u8) -> Bytes {
    // Keys of different lengths. Some are prefixes of others, and some begin with 0xff.
    match number % 3 {
        0 => Bytes::copy_from_slice(&[number / 3]),
        1 => Bytes::copy_from_slice(&[number / 3, 0]),
        _ => Bytes::copy_from_slice(&[0xff, number / 3]),
    }
}

fn key_range(start: u8, end: Option<u8>) -> KeyRange {
    KeyRange::new(key(start), end.map(key))
}

fn apply_to_model(model: &mut BTreeMap<Bytes, Bytes>, step: &Step) {
    match step {
        Step::Put(number, value) => {
            model.insert(key(*number), Bytes::copy_from_slice(&[*value]));
        }
        Step::Delete(number) => {
            model.remove(&key(*number));
        }
        Step::DeleteRange(start, end) => {
            let range = key_range(*start, *end);
            model.retain(|key, _| !range.contains(key));
        }
    }
}

fn batch_of(steps: &[Step]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for step in steps {
        match step {
            Step::Put(number, value) => batch.put(Family::Current, key(*number), vec![*value]),
            Step::Delete(number) => batch.delete(Family::Current, key(*number)),
            Step::DeleteRange(start, end) => {
                batch.delete_range(Family::Current, key_range(*start, *end))
            }
        }
    }
    batch
}

fn model_rows(
    model: &BTreeMap<Bytes, Bytes>,
    range: &KeyRange,
    direction: Direction,
) -> Vec<KeyValue> {
    let mut rows: Vec<KeyValue> = model
        .iter()
        .filter(|(key, _)| range.contains(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    if direction == Direction::Reverse {
        rows.reverse();
    }
    rows
}

fn agree(view: &dyn View, model: &BTreeMap<Bytes, Bytes>, ranges: &[(u8, Option<u8>)]) {
    for number in 0..24 {
        assert_eq!(
            view.get(Family::Current, &key(number))
                .expect("reads")
                .as_ref(),
            model.get(&key(number))
        );
    }
    let ranges = ranges
        .iter()
        .map(|(start, end)| key_range(*start, *end))
        .chain([KeyRange::all()]);
    for range in ranges {
        for direction in [Direction::Forward, Direction::Reverse] {
            let found = rows(view, Family::Current, &range, direction);
            assert_eq!(
                found,
                model_rows(model, &range, direction),
                "{range:?} {direction:?}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_engine_behaves_like_a_sorted_map(
        batches in proptest::collection::vec(proptest::collection::vec(step(), 0..6), 1..12),
        over in proptest::collection::vec(
            prop_oneof![
                (0..24u8, any::<u8>()).prop_map(|(key, value)| (key, Some(value))),
                (0..24u8).prop_map(|key| (key, None)),
            ],
            0..8,
        ),
        ranges in proptest::collection::vec((0..24u8, proptest::option::of(0..24u8)), 3),
    ) {
        on_each_engine(|engine| {
            let mut model = BTreeMap::new();
            let mut older: Vec<(Box<dyn View + '_>, BTreeMap<Bytes, Bytes>)> = Vec::new();
            for (position, batch) in batches.iter().enumerate() {
                older.push((engine.view(), model.clone()));
                let durability = if position % 3 == 0 { Durability::Synced } else { Durability::Buffered };
                engine.write(batch_of(batch), durability).expect("writes");
                for step in batch {
                    apply_to_model(&mut model, step);
                }
                agree(engine.view().as_ref(), &model, &ranges);
            }
            for (view, model) in &older {
                agree(view.as_ref(), model, &ranges);
            }
            let view = engine.view();
            let mut overlay = Overlay::new(view.as_ref());
            for (number, value) in &over {
                // The reads build the overlay's indexes. Later writes must update them, also after a rollback.
                if number % 2 == 0 {
                    let length = overlay.batch().entries().len();
                    overlay.put(Family::Current, key(*number), "undone");
                    overlay.roll_back(length);
                    agree(&overlay, &model, &ranges);
                }
                match value {
                    Some(value) => overlay.put(Family::Current, key(*number), vec![*value]),
                    None => overlay.delete(Family::Current, key(*number)),
                }
                match value {
                    Some(value) => apply_to_model(&mut model, &Step::Put(*number, *value)),
                    None => apply_to_model(&mut model, &Step::Delete(*number)),
                }
            }
            agree(&overlay, &model, &ranges);
            engine.write(overlay.into_batch(), Durability::Synced).expect("writes");
            agree(engine.view().as_ref(), &model, &ranges);
        });
    }
}
