//! Counts the compactions and wake-ups that typical workloads cause.

use bytes::Bytes;

use super::*;
use crate::MIB;
use kvorum_rows::engine::{Durability, Engine, MemoryEngine, WriteBatch};
use kvorum_shard::{self as shard, Evaluator, ShardCommand};
use kvorum_types::{Epoch, Expiry, Operation, RequestId, ShardDescriptor, ShardId, codec};

/// A round takes one millisecond.
const RETENTION_MS: u64 = 120;

fn new_state(range: KeyRange) -> ShardState {
    ShardState::new(ShardDescriptor {
        id: ShardId(1),
        range,
        epoch: Epoch(1),
        replicas: Vec::new(),
    })
}

/// Returns the rounds in which a shard of 256 MiB is compacted. `load` returns the MiB that a round deletes and overwrites.
fn compactions(is_complete: bool, load: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
    let mut state = new_state(KeyRange::all());
    let mut tracker = GarbageTracker::default();
    let mut rounds = Vec::new();
    for round in 1..=10 * RETENTION_MS {
        let (deleted_mib, overwritten_mib) = load(round);
        state.garbage.last_write = Timestamp::from_ms(round);
        state.garbage.deleted_bytes += deleted_mib * MIB;
        state.garbage.overwritten_bytes += overwritten_mib * MIB;
        state.safe_point = Timestamp::from_ms(round.saturating_sub(RETENTION_MS));
        if tracker.is_due(&state, || 256 * MIB) {
            tracker.record(is_complete);
            rounds.push(round);
        }
        assert!(tracker.samples.len() <= MAX_GARBAGE_SAMPLES);
    }
    rounds
}

#[test]
fn compactions_are_proportional_to_the_expired_garbage() {
    let once = |round: u64, mib: u64| if round == 1 { mib } else { 0 };
    assert!(
        compactions(true, |_| (0, 100)).is_empty(),
        "steady overwrites"
    );
    assert!(
        compactions(true, |round| (once(round, 10), 0)).is_empty(),
        "a small deletion"
    );
    assert_eq!(
        compactions(true, |round| (once(round, 100), 100)),
        [121],
        "a large deletion"
    );
    assert_eq!(
        compactions(true, |round| (0, once(round, 200))),
        [121],
        "overwrites that end"
    );
    assert!(
        (7..=9).contains(&compactions(true, |_| (100, 0)).len()),
        "a queue"
    );
}

#[test]
fn useless_compactions_are_repeated_ever_more_rarely() {
    assert_eq!(
        compactions(false, |round| (if round == 1 { 100 } else { 0 }, 0)),
        [121, 125, 141, 205, 461]
    );
    let mut space = ReclaimableSpace::default();
    let mut rounds = Vec::new();
    for round in 0..100 {
        if space.is_due(2 * MIB, 0) {
            space.record(2 * MIB, 2 * MIB);
            rounds.push(round);
        }
    }
    assert_eq!(rounds, [0, 4, 20, 84]);
    assert!(space.is_due(50 * MIB, 0), "new garbage doesn't wait");
}

#[test]
fn a_stored_tracker_is_valid_until_the_range_changes() {
    let mut state = new_state(KeyRange::all());
    let mut tracker = GarbageTracker::default();
    state.garbage = GarbageTotals {
        last_write: Timestamp(5),
        deleted_bytes: MIB,
        overwritten_bytes: 0,
    };
    state.safe_point = Timestamp(5);
    assert!(tracker.is_due(&state, || MIB));
    tracker.record(true);
    let mut tracker: GarbageTracker =
        codec::decode_message(&codec::encode_message(&tracker), "a tracker").expect("decoded");
    assert!(!tracker.is_due(&state, || MIB));
    state.range_since = Timestamp(6);
    assert!(tracker.is_due(&state, || MIB));
}

#[test]
fn an_idle_shard_wakes_a_few_times_and_then_never_again() {
    let mut state = new_state(KeyRange::all());
    let mut wakes = Vec::new();
    state.garbage.last_write = Timestamp::from_ms(RETENTION_MS).plus(7);
    for now_ms in RETENTION_MS..100 * RETENTION_MS {
        if let Some(next) = idle_safe_point(&state, Timestamp::from_ms(now_ms), RETENTION_MS) {
            state.safe_point = next;
            wakes.push(now_ms);
        }
    }
    assert_eq!(
        (wakes, state.safe_point),
        (vec![151, 182, 213, 241], state.garbage.last_write)
    );
}

#[test]
fn rows_outside_of_all_shards_and_before_the_safe_point_are_unneeded() {
    let state = ShardState {
        safe_point: Timestamp(5),
        ..new_state(KeyRange::prefix("b"))
    };
    assert_eq!(
        unneeded_ranges(Family::Current, [&state]),
        [
            KeyRange::new("", Some("b".into())),
            KeyRange::new("c", None)
        ]
    );
    let ranges = unneeded_ranges(Family::History, [&state]);
    let rows = [(1, 5), (1, 6), (2, 6)]
        .map(|(shard, ts)| shard_history::key(ShardId(shard), Timestamp(ts), b"b"));
    assert_eq!(
        rows.map(|row| ranges.iter().any(|range| range.contains(&row))),
        [true, false, true]
    );
}

#[test]
fn replicas_count_overwritten_and_deleted_values() {
    let engine = MemoryEngine::new();
    let mut state = new_state(KeyRange::all());
    let key = Bytes::from(vec![codec::keyspace::USER, b'k']);
    let put = |size_bytes: usize| Operation::Put {
        key: key.clone(),
        value: vec![0; size_bytes].into(),
        expiry: Expiry::Never,
    };
    let advance = Operation::AdvanceSafePoint {
        safe_point: Timestamp(30),
        truncated: Timestamp(30),
        is_urgent: true,
    };
    for (ts, operation) in [
        (10, put(1000)),
        (20, put(50_000)),
        (30, Operation::Delete { key: key.clone() }),
        (40, advance),
    ] {
        let command = ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(ts - 1),
                unique: 1,
            },
            Timestamp(ts),
            operation,
        );
        let evaluated =
            Evaluator::default()
                .evaluate(1, (&state, &*engine.view()), &[command], &|_, run| run());
        let entry = evaluated.expect("evaluated").entry.expect("an entry");
        let mut batch = WriteBatch::new();
        shard::apply(&mut state, &*engine.view(), &mut batch, &entry.encode()).expect("applied");
        engine.write(batch, Durability::Buffered).expect("written");
    }

    let GarbageTotals {
        last_write,
        deleted_bytes,
        overwritten_bytes,
    } = state.garbage;
    assert_eq!(
        (last_write, deleted_bytes / 1000, overwritten_bytes / 1000),
        (Timestamp(30), 50, 1)
    );
}

#[test]
fn the_deletions_and_histories_that_a_split_passes_on_expire() {
    let engine = MemoryEngine::new();
    let state = new_state(KeyRange::all());
    let key = Bytes::from(vec![codec::keyspace::USER, b'k']);
    let commands = [
        (
            10,
            Operation::Put {
                key: key.clone(),
                value: vec![0; 1000].into(),
                expiry: Expiry::Never,
            },
        ),
        (20, Operation::Delete { key: key.clone() }),
        (
            30,
            Operation::Split {
                at: key,
                child: ShardId(2),
                by_operator: true,
            },
        ),
    ]
    .map(|(ts, operation)| {
        ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(ts - 1),
                unique: 1,
            },
            Timestamp(ts),
            operation,
        )
    });
    let evaluated =
        Evaluator::default().evaluate(1, (&state, &*engine.view()), &commands, &|_, run| run());
    let Some(shard::ShardEntry::Writes(change, _)) = evaluated.expect("evaluated").entry else {
        panic!("no writes")
    };
    let mut child = change.new_shards[0].clone();
    assert_eq!(
        (child.garbage.last_write, child.garbage.deleted_bytes / 1000),
        (Timestamp(30), 1)
    );

    child.garbage = GarbageTotals::default();
    let points = [0, 1]
        .map(|ms| idle_safe_point(&child, Timestamp::from_ms(RETENTION_MS + ms), RETENTION_MS));
    assert_eq!(points, [None, Some(Timestamp(30))]);
}
