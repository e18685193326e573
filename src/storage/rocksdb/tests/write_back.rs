//! Tests of the write buffers and of the blocks of shard histories.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{
    Durability, Engine, Family, GcFilter, GcPolicy, KeyValue, MemoryEngine, ReadTier, View,
    WriteBatch, is_not_cached,
};
use kvorum_types::{Direction, KeyRange, Result};

pub const FAMILIES: [Family; 2] = [Family::Current, Family::History];
pub const KEYS: u64 = 600;

/// Opens an engine whose buffers are full after a few batches.
fn open(dir: &Path) -> RocksEngine {
    let options = RocksOptions {
        write_buffer_bytes: 2 << 20,
        ..RocksOptions::default()
    };
    RocksEngine::open(&dir.join("db"), &options).expect("opens")
}

/// Returns a key of one of three streams.
pub fn key(number: u64) -> Bytes {
    [(number * 3 / KEYS).to_be_bytes(), number.to_be_bytes()]
        .concat()
        .into()
}

pub fn range(start: u64, end: Option<u64>) -> KeyRange {
    KeyRange::new(key(start), end.map(key))
}

fn rows(view: &dyn View, family: Family, range: &KeyRange, direction: Direction) -> Vec<KeyValue> {
    view.scan(family, range, direction)
        .collect::<Result<_>>()
        .expect("reads")
}

#[derive(Clone, Debug)]
pub enum Edit {
    Put {
        first: u64,
        count: usize,
        step: usize,
        value: u8,
    },
    Delete {
        first: u64,
        count: u64,
    },
    DeleteRange(u64, Option<u64>),
}

fn edit() -> impl Strategy<Value = Edit> {
    prop_oneof![
        10 => (0..KEYS, 1..80usize, 1..3usize, any::<u8>())
            .prop_map(|(first, count, step, value)| Edit::Put { first, count, step, value }),
        1 => (0..KEYS, 1..40u64).prop_map(|(first, count)| Edit::Delete { first, count }),
        1 => (0..KEYS, proptest::option::of(0..KEYS)).prop_map(|(start, end)| Edit::DeleteRange(start, end)),
    ]
}

pub fn batch_of(edits: &[Edit]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for (edit, family) in edits
        .iter()
        .flat_map(|edit| FAMILIES.map(|family| (edit, family)))
    {
        match *edit {
            Edit::Put {
                first,
                count,
                step,
                value,
            } => {
                (first..)
                    .step_by(step)
                    .take(count)
                    .for_each(|at| batch.put(family, key(at), vec![value; 700]));
            }
            Edit::Delete { first, count } => {
                (first..first + count).for_each(|at| batch.delete(family, key(at)))
            }
            Edit::DeleteRange(start, end) => batch.delete_range(family, range(start, end)),
        }
    }
    batch
}

#[track_caller]
pub fn assert_equal(view: &dyn View, model: &dyn View, part: &KeyRange) {
    let prefetched: Vec<_> = (0..KEYS).step_by(6).map(key).collect();
    view.prefetch(prefetched.iter().collect());
    for family in FAMILIES {
        for key in (0..KEYS).step_by(3).map(key) {
            assert!(
                view.get(family, &key) == model.get(family, &key),
                "{family:?} {key:?}"
            );
        }
        for range in [part, &KeyRange::all()] {
            for direction in [Direction::Forward, Direction::Reverse] {
                let [found, expected] =
                    [view, model].map(|view| rows(view, family, range, direction));
                assert!(found == expected, "{family:?} {range:?} {direction:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn buffered_packed_and_loose_rows_form_one_sorted_map(
        batches in proptest::collection::vec((proptest::collection::vec(edit(), 1..3), 0..KEYS, 1..90u64), 1..24),
    ) {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = open(dir.path());
        let model = MemoryEngine::new();
        let mut views = Vec::new();
        for (edits, start, length) in batches {
            let durability = if length % 5 == 0 { Durability::Synced } else { Durability::Buffered };
            engine.write(batch_of(&edits), durability).expect("writes");
            model.write(batch_of(&edits), Durability::Buffered).expect("writes");
            let part = range(start, Some(start + length));
            if length % 2 == 0 {
                assert_equal(&*engine.view(), &*model.view(), &part);
            }
            views.push((engine.view(), model.view(), part));
        }
        for (view, model, part) in views {
            assert_equal(&*view, &*model, &part);
        }
        drop(engine);
        assert_equal(&*open(dir.path()).view(), &*model.view(), &range(150, Some(450)));
    }
}

const BATCH_ROWS: u64 = 20;

/// Returns the next batch of a writer. It appends to the writer's history, and stores the number of its rows.
fn counting_batch(writer: u64, rows: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for row in rows..rows + BATCH_ROWS {
        batch.put(
            Family::History,
            [writer.to_be_bytes(), row.to_be_bytes()].concat(),
            vec![1; 300],
        );
    }
    batch.put(
        Family::Group,
        writer.to_be_bytes().to_vec(),
        (rows + BATCH_ROWS).to_be_bytes().to_vec(),
    );
    if rows % 1400 == 1000 {
        // This batch bypasses the buffer.
        batch.delete_range(Family::Txn, KeyRange::all());
    }
    batch
}

/// Returns the number of a writer's rows, and checks that the view has only whole batches.
fn counted_rows(view: &dyn View, writer: u64) -> u64 {
    let stored = view
        .get(Family::Group, &writer.to_be_bytes())
        .expect("reads");
    let stored = stored.map_or(0, |count| {
        u64::from_be_bytes(count[..].try_into().expect("a number"))
    });
    let history = KeyRange::new(
        writer.to_be_bytes().to_vec(),
        Some((writer + 1).to_be_bytes().to_vec().into()),
    );
    assert_eq!(
        rows(view, Family::History, &history, Direction::Forward).len() as u64,
        stored
    );
    stored
}

#[test]
fn concurrent_writers_see_their_own_batches_and_only_whole_ones_of_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = &open(dir.path());
    std::thread::scope(|scope| {
        for writer in 0..3 {
            scope.spawn(move || {
                for rows in (0..150).map(|batch| batch * BATCH_ROWS) {
                    assert_eq!(counted_rows(&*engine.view(), writer), rows);
                    counted_rows(&*engine.view(), (writer + 1) % 3);
                    let durability = if rows % 500 == 200 {
                        Durability::Synced
                    } else {
                        Durability::Buffered
                    };
                    engine
                        .write(counting_batch(writer, rows), durability)
                        .expect("writes");
                }
            });
        }
    });
}

const WRITER_DIR: &str = "KVORUM_TEST_WRITER_DIR";

/// Runs itself in a child process, which reports each batch. It is killed after a different number of batches in each
/// round. This samples the steps of a write-back, but doesn't force a kill at each of them.
#[test]
fn a_killed_process_keeps_a_prefix_of_whole_batches_with_all_synced_ones() {
    use std::io::BufRead;
    const SYNC_EVERY: u64 = 60;
    if let Some(dir) = std::env::var_os(WRITER_DIR) {
        let engine = open(Path::new(&dir));
        for batch in 1..=1000 {
            let durability = if batch % SYNC_EVERY == 0 {
                Durability::Synced
            } else {
                Durability::Buffered
            };
            engine
                .write(counting_batch(0, (batch - 1) * BATCH_ROWS), durability)
                .expect("writes");
            eprintln!("written");
        }
        return;
    }
    for written in [1, 44, 50, 59, 60, 61, 104, 119, 120, 179, 180, 299] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut child = std::process::Command::new(std::env::current_exe().expect("a path"))
            .args(["--nocapture", "write_back::a_killed_process"])
            .env(WRITER_DIR, dir.path())
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .expect("starts");
        let mut lines = std::io::BufReader::new(child.stderr.take().expect("a pipe")).lines();
        let reported = lines
            .by_ref()
            .map_while(|line| line.ok())
            .filter(|line| line == "written")
            .take(written)
            .count();
        child.kill().and_then(|()| child.wait()).expect("killed");
        assert_eq!(reported, written);
        let kept = counted_rows(&*open(dir.path()).view(), 0) / BATCH_ROWS;
        assert!(
            kept >= written as u64 / SYNC_EVERY * SYNC_EVERY,
            "{kept} of {written} batches were kept"
        );
    }
}

struct DropBefore(Bytes);

impl GcPolicy for DropBefore {
    fn filter_for(&self, _: Family) -> Option<GcFilter> {
        let end = self.0.clone();
        Some(Box::new(move |key, _| key < &end[..]))
    }
}

#[test]
fn a_block_is_deleted_only_if_all_its_rows_may_be_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path());
    let count = || {
        rows(
            &*engine.view(),
            Family::History,
            &KeyRange::all(),
            Direction::Forward,
        )
        .len()
    };
    engine
        .write(
            batch_of(&[Edit::Put {
                first: 0,
                count: 100,
                step: 1,
                value: 0,
            }]),
            Durability::Synced,
        )
        .expect("writes");
    engine.compact_all().expect("compacts");
    engine
        .delete_files_in_range(Family::History, &range(1, Some(101)))
        .expect("deletes nothing");
    assert_eq!(count(), 100);
    engine.gc().set_policy(Arc::new(DropBefore(key(50))));
    engine.compact_all().expect("compacts");
    assert_eq!(count(), 54, "two blocks of 23 rows are deleted");
    engine
        .delete_files_in_range(Family::History, &range(1, Some(101)))
        .expect("deletes");
    assert_eq!(count(), 0);
}

#[test]
fn a_cached_view_returns_the_right_row_or_a_miss() {
    let dir = tempfile::tempdir().expect("a directory");
    // With this limit, most of the files are closed.
    let options = RocksOptions {
        max_open_files: 20,
        ..RocksOptions::default()
    };
    let open = || RocksEngine::open(&dir.path().join("db"), &options).expect("opens");
    let engine = open();
    for first in (0..KEYS).step_by(20) {
        engine
            .write(
                batch_of(&[Edit::Put {
                    first,
                    count: 20,
                    step: 1,
                    value: 7,
                }]),
                Durability::Synced,
            )
            .expect("writes");
        assert!(
            engine
                .view_of(ReadTier::Memory)
                .get(Family::Current, &key(first))
                .expect("in the buffer")
                .is_some()
        );
    }
    drop(engine);
    let engine = open();
    let mut misses = 0;
    for (family, key) in (0..KEYS).flat_map(|number| FAMILIES.map(|family| (family, key(number)))) {
        let value = engine
            .view_of(ReadTier::Memory)
            .get(family, &key)
            .or_else(|error| {
                assert!(is_not_cached(&error), "{error}");
                misses += 1;
                engine.get(family, &key)
            });
        assert!(
            value == Ok(Some(vec![7; 700].into())),
            "{family:?} {key:?}: {value:?}"
        );
    }
    assert!(misses > 0);
}

#[test]
fn syncs_keep_recent_rows_in_memory_unless_many_rows_were_deleted() {
    // A larger cache would also keep the flushed rows.
    let options = RocksOptions {
        write_buffer_bytes: 2 << 20,
        block_cache_bytes: 2 << 20,
        ..RocksOptions::default()
    };
    for (deletions, is_kept) in [(1, true), (300, false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = RocksEngine::open(&dir.path().join("db"), &options).expect("opens");
        for first in 0..3 {
            for number in 0..deletions {
                let mut batch = WriteBatch::new();
                batch.delete(Family::Lock, key(number));
                engine.write(batch, Durability::Buffered).expect("writes");
            }
            let batch = batch_of(&[Edit::Put {
                first,
                count: 1,
                step: 1,
                value: 7,
            }]);
            engine.write(batch, Durability::Synced).expect("writes");
        }
        assert_eq!(
            engine
                .view_of(ReadTier::Memory)
                .get(Family::Current, &key(0))
                .is_ok(),
            is_kept
        );
        assert_eq!(
            engine.get(Family::Current, &key(0)),
            Ok(Some(vec![7; 700].into()))
        );
    }
}
