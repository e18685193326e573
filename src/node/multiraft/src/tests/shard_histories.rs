//! Tests that snapshots and removals touch only the histories of their shard, and keep the rows of other shards.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;

use super::rows;
use crate::keys::{self, RecordKind};
use crate::storage::bootstrap::{begin_removal, delete_removed};
use crate::storage::records::InstallingRecord;
use crate::storage::row_deletion::delete_unshared_histories;
use crate::storage::row_write_lock::RowWriteLock;
use crate::storage::snapshot_ranges::{RowPosition, SnapshotSpans};
use crate::{AppliedRecord, put_group};
use kvorum_rows::engine::{Durability, Engine, Family, MemoryEngine, RowIter, View, WriteBatch};
use kvorum_shard::{self as shard, Evaluator, ShardCommand, ShardState};
use kvorum_types::codec::{self, keyspace::user_key};
use kvorum_types::{
    Direction, Expiry, KeyRange, Operation, RequestId, Result, ShardDescriptor, ShardId, Timestamp,
    limits,
};

/// The replicas on one node. Shard `n` begins at the key `[n]`.
struct SplitStore {
    engine: MemoryEngine,
    shards: Vec<ShardState>,
    now: Timestamp,
}

impl SplitStore {
    fn new() -> Self {
        let first = ShardDescriptor {
            range: KeyRange::all(),
            ..super::descriptor(0, "", "")
        };
        Self {
            engine: MemoryEngine::new(),
            shards: vec![ShardState::new(first)],
            now: Timestamp(10),
        }
    }

    /// Returns two shards. The history of the first one has rows of both.
    fn with_shared_history() -> Self {
        let mut store = Self::new();
        store.overwrite(0, 0);
        store.overwrite(0, 1);
        store.split_off(1);
        store.overwrite(0, 0);
        store.overwrite(1, 1);
        store
    }

    fn run(&mut self, number: u8, operation: Operation) {
        let id = RequestId {
            seen_ts: self.now,
            unique: 0,
        };
        self.now = self.now.plus(1);
        let commands = [ShardCommand::new(id, self.now, operation)];
        let state = &mut self.shards[usize::from(number)];
        let evaluated = Evaluator::default().evaluate(
            1,
            (&*state, &*self.engine.view()),
            &commands,
            &|_, execute| execute(),
        );
        let entry = evaluated
            .expect("evaluates")
            .entry
            .expect("the command has an effect");
        let mut batch = WriteBatch::new();
        let new_shards = shard::apply(state, &*self.engine.view(), &mut batch, &entry.encode())
            .expect("applies")
            .new_shards;
        put_group(&mut batch, state.clone());
        for new in new_shards {
            put_group(&mut batch, new.clone());
            self.shards.push(new);
        }
        self.engine
            .write(batch, Durability::Buffered)
            .expect("writes");
    }

    fn split_off(&mut self, number: u8) {
        let at = user_key(&[number]);
        let child = ShardId(number.into());
        self.run(
            number - 1,
            Operation::Split {
                at,
                child,
                by_operator: true,
            },
        );
    }

    /// Adds rows to all families of a shard history.
    fn overwrite(&mut self, number: u8, key: u8) {
        for size_bytes in [limits::MAX_INLINE_VALUE_BYTES + 1, 256, 256, 256] {
            self.run(
                number,
                Operation::Put {
                    key: user_key(&[key]),
                    value: vec![0; size_bytes].into(),
                    expiry: Expiry::Never,
                },
            );
        }
    }

    fn expire(&mut self, number: u8) {
        let now = self.now;
        self.run(
            number,
            Operation::AdvanceSafePoint {
                safe_point: now,
                truncated: now,
                is_urgent: true,
            },
        );
    }

    /// Returns the size of a shard's rows in some families, by searching the whole store.
    fn size_bytes(&self, number: usize, families: &[Family]) -> usize {
        let all = rows(&self.engine, &self.shards[number].descriptor).into_iter();
        let chosen = all
            .filter(|(family, _)| families.contains(family))
            .flat_map(|(_, rows)| rows);
        chosen.map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Returns the numbers of bytes that a snapshot reads and sends.
    fn snapshot_bytes(&self, number: usize) -> (usize, usize) {
        let view = MeasuredView {
            inner: self.engine.view(),
            read_bytes: Cell::new(0),
        };
        let spans = SnapshotSpans::new(&view, &self.shards[number]).expect("reads");
        let chunk = spans
            .read(&view, &RowPosition::start(), &RowPosition::end(), u64::MAX)
            .expect("reads");
        (view.read_bytes.get(), chunk.size_bytes as usize)
    }

    fn remove(&self, number: usize) {
        begin_removal(&self.engine, self.shards[number].descriptor.id, None).expect("marks");
        assert_eq!(
            delete_removed(&self.engine, &RowWriteLock::default(), &|_| false, &|| {
                false
            }),
            Ok(1)
        );
    }
}

struct MeasuredView<'v> {
    inner: Box<dyn View + 'v>,
    read_bytes: Cell<usize>,
}

impl View for MeasuredView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.inner.get(family, key)?;
        self.read_bytes
            .set(self.read_bytes.get() + value.as_ref().map_or(0, Bytes::len));
        Ok(value)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        RowIter::from_rows(
            self.inner
                .scan(family, range, direction)
                .inspect(move |row| {
                    let (key, value) = row.as_ref().expect("reads");
                    self.read_bytes
                        .set(self.read_bytes.get() + key.len() + value.len());
                }),
        )
    }
}

#[test]
fn the_snapshot_of_one_of_64_shards_reads_at_most_twice_its_size() {
    let mut store = SplitStore::new();
    (1..64).for_each(|number| store.split_off(number));
    (0..64).for_each(|number| store.overwrite(number, number));
    for number in [0, 31, 63] {
        let (read_bytes, sent_bytes) = store.snapshot_bytes(number);
        assert_eq!(sent_bytes, store.size_bytes(number, &Family::SHARD_DATA));
        assert!(
            read_bytes <= 2 * sent_bytes,
            "{read_bytes} bytes were read to send {sent_bytes}"
        );
    }
}

#[test]
fn a_snapshot_has_inherited_rows_until_they_expire_and_the_garbage_rows_of_all_its_values() {
    let mut store = SplitStore::with_shared_history();
    assert_eq!(
        store.snapshot_bytes(1).1,
        store.size_bytes(1, &Family::SHARD_DATA)
    );
    store.expire(1);
    assert!(store.shards[1].inherited.is_empty());
    assert_eq!(
        store.snapshot_bytes(1).1,
        store.size_bytes(1, &[Family::Current, Family::Value, Family::Garbage])
    );
}

#[test]
fn snapshots_and_removals_divide_the_expiry_queue_by_key() {
    let mut store = SplitStore::new();
    for key in [0, 1] {
        let expiry = Expiry::After { ttl_ms: 5 };
        store.run(
            0,
            Operation::Put {
                key: user_key(&[key]),
                value: Bytes::new(),
                expiry,
            },
        );
    }
    store.split_off(1);
    assert_eq!(
        store.snapshot_bytes(1).1,
        store.size_bytes(1, &Family::SHARD_DATA)
    );
    store.remove(0);
    assert_eq!(
        [0, 1].map(|number| store.size_bytes(number, &[Family::Expiry])),
        [0, 10]
    );
}

#[test]
fn a_removal_deletes_exactly_its_rows_from_a_shared_history() {
    for (removed, has_expired) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut store = SplitStore::with_shared_history();
        if has_expired {
            store.expire(1);
        }
        let size_bytes = |number: usize| store.size_bytes(number, &Family::SHARD_DATA);
        let kept_bytes = size_bytes(1 - removed);
        store.remove(removed);
        assert_eq!(
            (size_bytes(removed), size_bytes(1 - removed)),
            (0, kept_bytes)
        );
    }
}

#[test]
fn a_removal_keeps_the_rows_of_a_snapshot_that_is_being_installed() {
    let store = SplitStore::with_shared_history();
    let heir = ShardId(1);
    let state = &store.shards[1];
    let applied = AppliedRecord {
        state: Arc::new(state.clone()),
        ..AppliedRecord::empty(heir)
    };
    let record = InstallingRecord {
        staged: Vec::new(),
        applied,
        replaced: state.spans(),
        kept: Default::default(),
        is_cleared: true,
    };
    let mut batch = WriteBatch::new();
    batch.delete(Family::Group, keys::record(heir, RecordKind::Applied));
    batch.put(
        Family::Group,
        keys::record(heir, RecordKind::Installing),
        codec::encode(&record),
    );
    store
        .engine
        .write(batch, Durability::Buffered)
        .expect("writes");
    let kept_bytes = store.size_bytes(1, &Family::SHARD_DATA);
    store.remove(0);
    assert_eq!(store.size_bytes(1, &Family::SHARD_DATA), kept_bytes);
}

#[test]
fn an_unshared_history_is_deleted_as_a_whole() {
    let store = SplitStore::with_shared_history();
    let spans = store.shards[1].spans();
    delete_unshared_histories(
        &store.engine,
        &RowWriteLock::default(),
        &spans,
        Some(ShardId(1)),
    )
    .expect("deletes");
    for family in kvorum_rows::shard_history::FAMILIES {
        assert_eq!(
            kvorum_rows::shard_history::stored(&*store.engine.view(), family),
            Ok(vec![ShardId(0)])
        );
    }
}
