//! Crashes a process at every step of the real write buffers, blocks and write-back, each time that it reaches the step.
//!
//! The process writes random batches. After each crash, the store must equal a model after some prefix of whole batches, with
//! all synced ones. The remaining batches are then written again, as a Raft log would be applied.

use std::path::Path;
use std::process::Command;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::write_back::{Edit, FAMILIES, KEYS, assert_equal, batch_of, key, range};
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, MemoryEngine, WriteBatch};
use kvorum_test_support::seeded;

const STEPS: [&str; 7] = [
    "batch_buffered",
    "rows_written_back",
    "buffers_bypassed",
    "buffers_written",
    "store_flushed",
    "staged_label_removed",
    "family_ingested",
];
const BATCHES: u8 = 24;
/// Before this batch, staged rows replace a range.
const INSTALLATION: u8 = 13;
/// The seed of the process that crashes.
const WRITER: &str = "KVORUM_TEST_CRASHING_WRITER";

fn open(dir: &Path) -> RocksEngine {
    let options = RocksOptions {
        write_buffer_bytes: 1 << 20,
        ..RocksOptions::default()
    };
    RocksEngine::open(&dir.join("db"), &options).expect("opens")
}

/// Each batch also stores its number, which begins with 1.
fn batch(seed: u64, number: u8) -> (WriteBatch, Durability) {
    let mut rng = SmallRng::seed_from_u64(seed << 8 | u64::from(number));
    let first = rng.random_range(0..KEYS);
    let count = rng.random_range(1..70);
    let mut batch = batch_of(&[match rng.random_range(0..12) {
        0 => Edit::Delete { first, count },
        1 => Edit::DeleteRange(first, Some(first + count)),
        _ => Edit::Put {
            first,
            count: count as usize,
            step: rng.random_range(1..3),
            value: number,
        },
    }]);
    batch.put(Family::Group, "last", vec![number]);
    let is_synced = number + 1 == INSTALLATION || number == INSTALLATION || rng.random_ratio(1, 8);
    (
        batch,
        if is_synced {
            Durability::Synced
        } else {
            Durability::Buffered
        },
    )
}

fn install(engine: &dyn Engine) {
    let mut staging = engine.stage().expect("begins");
    for (family, number) in FAMILIES
        .into_iter()
        .flat_map(|family| (150..250).map(move |number| (family, number)))
    {
        staging
            .put(family, &key(number), b"staged")
            .expect("staged");
    }
    let mut deletions = WriteBatch::new();
    for family in FAMILIES {
        deletions.delete_range(family, range(100, Some(300)));
    }
    engine
        .write(deletions, Durability::Buffered)
        .expect("writes");
    engine
        .ingest(&[staging.finish(b"").expect("finished")])
        .expect("ingested");
}

fn write(engine: &dyn Engine, seed: u64, numbers: std::ops::RangeInclusive<u8>, on_sync: fn(u8)) {
    for number in numbers {
        if number == INSTALLATION {
            install(engine);
        }
        let (batch, durability) = batch(seed, number);
        engine.write(batch, durability).expect("writes");
        if durability == Durability::Synced {
            on_sync(number);
        }
    }
}

/// Returns `false` if the process has not reached the step that often.
fn crash_and_check(seed: u64, step: &str, hits: u32) -> bool {
    let dir = tempfile::tempdir().expect("a directory");
    let mut writer = Command::new(std::env::current_exe().expect("a path"));
    writer
        .args(["--nocapture", "crashes::a_crash_at_any_step"])
        .current_dir(&dir);
    let output = writer
        .env(WRITER, seed.to_string())
        .env("KVORUM_FAILPOINT", format!("{step}:{hits}"))
        .output();
    let output = output.expect("starts");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code().is_none_or(|code| code == 0), "{text}");
    let synced = text
        .lines()
        .filter_map(|line| line.strip_prefix("synced ")?.parse::<u8>().ok())
        .next_back();

    println!("seed {seed}, crash at {step}:{hits}");
    let engine = open(dir.path());
    let model = MemoryEngine::new();
    let kept = engine
        .get(Family::Group, b"last")
        .expect("reads")
        .map_or(0, |number| number[0]);
    assert!(
        Some(kept) >= synced,
        "{kept} batches were kept, but {synced:?} were synced"
    );
    write(&model, seed, 1..=kept, drop);
    let both: [&dyn Engine; 2] = [&engine, &model];
    // A node repeats an interrupted installation before it reads.
    if kept + 1 == INSTALLATION {
        both.into_iter().for_each(install);
    }
    assert_equal(&*engine.view(), &*model.view(), &range(150, Some(450)));
    for store in both {
        write(store, seed, kept + 1..=BATCHES, drop);
    }
    assert_equal(&*engine.view(), &*model.view(), &range(150, Some(450)));
    !output.status.success()
}

fn crash_everywhere(seed: u64) {
    for step in STEPS {
        let crashes = (1..)
            .take_while(|hits| crash_and_check(seed, step, *hits))
            .count();
        assert!(crashes > 0, "{step} was not reached");
    }
}

#[test]
fn a_crash_at_any_step_leaves_a_prefix_of_whole_batches() {
    let Ok(seed) = std::env::var(WRITER) else {
        return crash_everywhere(0);
    };
    write(
        &open(Path::new(".")),
        seed.parse().expect("a seed"),
        1..=BATCHES,
        |number| eprintln!("synced {number}"),
    );
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn crashes_leave_a_prefix_with_random_seeds() {
    (0..10).for_each(|_| crash_everywhere(seeded::random::<u32>().into()));
}
