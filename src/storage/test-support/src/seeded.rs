//! Random inputs for tests that are the same in every run, unless `KVORUM_TEST_SEED` sets another seed.
//!
//! Each place in the code has its own sequence for each name of a thread. The main thread of a test is named after the
//! test, so its numbers don't depend on other tests. Tasks on Tokio's worker threads share a sequence.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::Location;
use std::sync::{LazyLock, Mutex};

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::{SmallRng, StdRng};
use rand::{Rng, RngExt, SeedableRng};

const DEFAULT_SEED: u64 = 470;
/// The number of cases of a slow property test with the default seed.
const DEFAULT_CASES: u32 = 128;

static CHOSEN_SEED: LazyLock<Option<u64>> = LazyLock::new(|| {
    let text = std::env::var("KVORUM_TEST_SEED").ok()?;
    Some(text.parse().expect("KVORUM_TEST_SEED must be a number"))
});

/// Returns the seed of this run.
pub fn seed() -> u64 {
    CHOSEN_SEED.unwrap_or(DEFAULT_SEED)
}

/// Returns the number of cases for a slow property test. Only a run with `KVORUM_TEST_SEED` has all `full` cases.
pub fn cases(full: u32) -> u32 {
    if CHOSEN_SEED.is_some() {
        full
    } else {
        full.min(DEFAULT_CASES)
    }
}

/// Returns the next generator in the sequence of the caller.
#[track_caller]
pub fn rng() -> SmallRng {
    static SEQUENCES: Mutex<BTreeMap<u64, SmallRng>> = Mutex::new(BTreeMap::new());

    let mut hasher = DefaultHasher::new();
    seed().hash(&mut hasher);
    Location::caller().hash(&mut hasher);
    std::thread::current().name().hash(&mut hasher);
    let id = hasher.finish();

    let mut sequences = SEQUENCES.lock().expect("no thread panics with this lock");
    let sequence = sequences
        .entry(id)
        .or_insert_with(|| SmallRng::seed_from_u64(id));
    SmallRng::from_rng(sequence)
}

#[track_caller]
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    rng().random()
}

#[track_caller]
pub fn random_range<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    rng().random_range(range)
}

#[track_caller]
pub fn fill(bytes: &mut [u8]) {
    StdRng::from_rng(&mut rng()).fill_bytes(bytes);
}

/// Returns bytes that can't be compressed.
#[track_caller]
pub fn bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    fill(&mut bytes);
    bytes
}
