//! Tests that garbage collection keeps the disk usage constant while keys are overwritten.

use bytes::Bytes;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_rows::mvcc::GcWatermarks;
use kvorum_shard::{self as shard, CommandResult, Evaluator, ShardCommand, ShardState, apply};
use kvorum_types::{
    Direction, Epoch, Expiry, KeyRange, Operation, RequestId, ShardDescriptor, ShardId, Timestamp,
};

const KEYS: u64 = 20;
const OVERWRITES: u64 = 400;
const VALUE_BYTES: usize = 2048;
const ROUNDS: u64 = 6;

/// Incompressible data.
fn noise(seed: u64) -> Bytes {
    let word = |number: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&number.to_le_bytes(), seed);
    (0..VALUE_BYTES as u64 / 8)
        .flat_map(|number| word(number).to_le_bytes())
        .collect()
}

/// Runs rounds of writes, with timestamps eleven minutes apart, and compacts after each round. Each round
/// overwrites the same keys many times, and deletes missing keys just as often. Each of these deletes stores
/// a marker with its outcome. Returns the size on disk and the number of markers after each round. `collect`
/// enables garbage collection.
fn rounds(collect: bool) -> Vec<(u64, usize)> {
    let dir = tempfile::tempdir().expect("a directory");
    let engine =
        RocksEngine::open(&dir.path().join("db"), &RocksOptions::default()).expect("opens");
    let gc_watermarks = GcWatermarks::new(shard::may_drop);
    engine.gc().set_policy(gc_watermarks.clone());
    let mut state = ShardState::new(ShardDescriptor {
        id: ShardId::SYSTEM,
        range: KeyRange::all(),
        epoch: Epoch(1),
        replicas: Vec::new(),
    });
    let mut evaluator = Evaluator::default();
    let mut sizes = Vec::new();
    for round in 0..ROUNDS {
        let mut timestamp = Timestamp::from_ms((round + 1) * 11 * 60_000);
        let mut operations: Vec<Operation> = Vec::new();
        for number in 0..OVERWRITES {
            let key = Bytes::from(format!("key {}", number % KEYS));
            operations.push(Operation::Put {
                key,
                value: noise(round * OVERWRITES + number),
                expiry: Expiry::Never,
            });
            operations.push(Operation::Delete {
                key: Bytes::from(format!("absent {}", number % KEYS)),
            });
        }
        if collect {
            operations.push(Operation::AdvanceSafePoint {
                safe_point: timestamp,
                truncated: timestamp,
                is_urgent: false,
            });
        }
        let commands = operations.into_iter().map(|operation| {
            let seen = timestamp;
            timestamp = timestamp.plus(1);
            let id = RequestId {
                seen_ts: seen,
                unique: u128::from(seen.0),
            };
            ShardCommand::new(id, timestamp, operation)
        });
        let mut batch = WriteBatch::new();
        let commands: Vec<_> = commands.collect();
        for commands in commands.chunks(100) {
            let evaluated =
                evaluator.evaluate(1, (&state, &*engine.view()), commands, &|_, execute| {
                    execute()
                });
            let evaluated = evaluated.expect("evaluates");
            assert!(
                evaluated
                    .results
                    .iter()
                    .all(|result| matches!(result, CommandResult::Outcome(_)))
            );
            apply(
                &mut state,
                &*engine.view(),
                &mut batch,
                &evaluated.entry.expect("an entry").encode(),
            )
            .expect("applies");
            engine
                .write(std::mem::take(&mut batch), Durability::Buffered)
                .expect("writes");
        }
        engine.write(batch, Durability::Synced).expect("writes");
        gc_watermarks.publish(state.descriptor.id, state.retention());
        engine.compact_all().expect("compacts");
        let markers = engine
            .view()
            .scan(Family::Txn, &KeyRange::all(), Direction::Forward)
            .count();
        sizes.push((engine.stats().size_bytes, markers));
    }
    sizes
}

#[test]
fn disk_usage_is_constant_under_overwrites() {
    let kept = rounds(false);
    let collected = rounds(true);
    let round_bytes = OVERWRITES * VALUE_BYTES as u64;
    let first = collected[0].0;
    let last = collected[ROUNDS as usize - 1].0;
    assert!(
        first > round_bytes,
        "values are not compressed: {collected:?}"
    );
    // After the last round, the store may be slightly larger than after the first: by one version of each
    // key, and by the markers of one round.
    let more = (KEYS + 1) * VALUE_BYTES as u64 + 64 * 1024;
    assert!(last < first + more, "disk usage grows: {collected:?}");
    assert!(
        kept[ROUNDS as usize - 1].0 > ROUNDS * round_bytes,
        "without GC, nothing is deleted: {kept:?}"
    );
    let markers = OVERWRITES as usize;
    assert!(
        collected.iter().all(|(_, count)| *count <= 2 * markers),
        "old markers are not deleted: {collected:?}"
    );
    assert_eq!(kept[ROUNDS as usize - 1].1, ROUNDS as usize * markers);
}
