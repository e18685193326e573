//! Deterministic simulation of transactions. The real state machines (evaluator, shard, oracle, coordinator, recovery
//! and lock resolver) run in a simulated cluster with lagging followers, crashes, lost and duplicate
//! messages, leader changes that discard entries in flight, and jumping clocks. Each seed is one run, whose history is checked for strict
//! serializability.
//!
//! `scripts/sim transactions` runs any number of seeds; `SEED=n scripts/sim transactions` prints every step of one run.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

mod check;
mod client;
mod config;
mod driver;
mod history;
mod merge;
mod message;
mod oracle;
mod replica;
mod rng;
mod shard;
mod simulation;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kvorum_types::bugs::{self, Bug};
use simulation::Simulation;

/// The number of seeds that `scripts/test --full` runs.
const SEEDS: u64 = 25_000;
/// From this seed on, the transactions of two in three runs also delete ranges.
const FIRST_DELETING_SEED: u64 = 100_000;
/// Seeds that detected a defect in the past, with the injected bug that reproduces it.
const REGRESSIONS: &[(u64, Bug)] = &[
    // A commit that was blocked by a lock was reported as aborted, although a copy of it was still in
    // transit.
    (6, Bug::GiveUpWithoutMarker),
];
/// The first seed that detects each bug that is hard to find. These seeds are tried first, only to save time. If a
/// seed no longer detects its bug, `every_injected_bug_is_detected` searches all seeds, and prints the new one.
const DETECTING_SEEDS: &[(Bug, u64)] = &[
    (Bug::OneLockPerKey, 355),
    (Bug::NoRollbackMarker, 1521),
    (Bug::DecideCoversOldShard, 1770),
    (Bug::DecideCoversRemainingLocks, 636),
    (Bug::LatestReadDoesNotWait, 118),
    (Bug::RefusalNotRecorded, 1106),
    (Bug::ReadOnlyResolutionNotRecorded, 7096),
    (Bug::WaitForYoungerTxns, 244),
    (Bug::SplitKeepsRangeLocks, 7560),
    (Bug::ValidationMissesLaterWrites, 801),
];

fn run(seed: u64, traced: bool) -> (Result<(), String>, Simulation) {
    let mut sim = Simulation::new(seed, traced);
    let ended = catch_unwind(AssertUnwindSafe(|| run_and_check(&mut sim)));
    let result = ended.unwrap_or_else(|panic| Err(check::panic_message(&*panic)));
    (result, sim)
}

fn run_and_check(sim: &mut Simulation) -> Result<(), String> {
    sim.run()?;
    for shard in sim.shards.iter_mut().filter(|shard| !shard.is_absorbed) {
        let [one, other] = &mut shard.replicas;
        if !one.same(other) {
            return Err("replicas: their rows differ".into());
        }
    }
    check::check_history(&sim.history, &sim.versions)
}

/// Runs the simulation with each seed until one fails. Returns the smallest failing seed with its error, and
/// the number of seeds that were run.
fn first_failure(seeds: std::ops::Range<u64>, bug: Option<Bug>) -> (Option<(u64, String)>, u64) {
    let next = AtomicU64::new(seeds.start);
    let failed = AtomicU64::new(u64::MAX);
    let tried = AtomicU64::new(0);
    let found = std::sync::Mutex::new(None);
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                bugs::set(bug);
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || seed > failed.load(Ordering::Relaxed) {
                        return;
                    }
                    tried.fetch_add(1, Ordering::Relaxed);
                    if let (Err(error), _) = run(seed, false) {
                        let mut found = found.lock().expect("no thread panics");
                        if seed < failed.fetch_min(seed, Ordering::Relaxed) {
                            *found = Some((seed, error));
                        }
                    }
                }
            });
        }
    });
    (
        found.into_inner().expect("no thread panics"),
        tried.into_inner(),
    )
}

#[test]
fn the_first_histories_are_strictly_serializable() {
    check_seeds(SEEDS / 25);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn all_histories_are_strictly_serializable() {
    check_seeds(SEEDS);
}

fn check_seeds(count: u64) {
    for first in [1, FIRST_DELETING_SEED] {
        let (failure, tried) = first_failure(first..first + count, None);
        if let Some((seed, error)) = failure {
            panic!("seed {seed}: {error}\nrun SEED={seed} scripts/sim transactions for details");
        }
        assert_eq!(tried, count);
    }
}

#[test]
fn regression_seeds_pass() {
    for (seed, _) in REGRESSIONS {
        let (result, _) = run(*seed, false);
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// If this test fails after a change to the simulation, replace the regression seeds: the same seed may now
/// lead to a different run, which does not trigger the bug.
#[test]
fn regression_seeds_still_detect_their_bug() {
    for (seed, bug) in REGRESSIONS {
        let (failure, _) = first_failure(*seed..seed + 1, Some(*bug));
        assert!(
            failure.is_some(),
            "seed {seed} no longer detects {bug:?}: find another one with scripts/sim transactions --bug {bug:?}"
        );
    }
}

/// Each injected bug must be detected by at least one seed of the test suite.
#[test]
#[ignore = "slow: run scripts/test --full"]
fn every_injected_bug_is_detected() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    for bug in Bug::IN_STATE_MACHINES {
        let known = DETECTING_SEEDS
            .iter()
            .find(|(known, seed)| *known == bug && *seed <= SEEDS);
        let detected = known
            .and_then(|(_, seed)| first_failure(*seed..seed + 1, Some(bug)).0)
            .or_else(|| first_failure(1..SEEDS + 1, Some(bug)).0);
        match detected {
            Some((seed, error)) => println!("{bug:?}: seed {seed}: {error}"),
            None => missed.push(bug),
        }
    }
    drop(std::panic::take_hook());
    assert!(
        missed.is_empty(),
        "not detected within {SEEDS} seeds: {missed:?}"
    );
}

/// Runs the seeds that `scripts/sim transactions` requests with `SIM_START`, `SIM_SEEDS` and `SIM_BUG`. If `SEED` is set,
/// runs only this seed and prints all of its steps.
#[test]
#[ignore = "needs options: run scripts/sim transactions"]
fn requested_by_script() {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    let bug = std::env::var("SIM_BUG")
        .ok()
        .filter(|name| !name.is_empty())
        .map(|name| {
            let named = Bug::from_name(&name).filter(|bug| Bug::IN_STATE_MACHINES.contains(bug));
            named.unwrap_or_else(|| {
                panic!(
                    "unknown bug {name}; the bugs in state machines are {:?}",
                    Bug::IN_STATE_MACHINES
                )
            })
        });
    if let Some(seed) = number("SEED") {
        bugs::set(bug);
        return show(seed);
    }
    let start = number("SIM_START").unwrap_or(1);
    let seeds = number("SIM_SEEDS").unwrap_or(SEEDS);
    let started_at = Instant::now();
    let (failure, tried) = first_failure(start..start + seeds, bug);
    let seconds = started_at.elapsed().as_secs_f64();
    println!(
        "{tried} seeds in {seconds:.1} s, {:.0} a second",
        tried as f64 / seconds
    );
    if let Some((seed, error)) = failure {
        println!("seed {seed}: {error}");
        assert!(bug.is_some(), "a seed failed");
    }
}

/// Prints all steps of one run.
fn show(seed: u64) {
    let (result, sim) = run(seed, true);
    println!("{:#?}", sim.config);
    for line in sim.trace.iter().flatten() {
        println!("{line}");
    }
    for (number, operation) in sim.history.iter().enumerate() {
        println!("op{number} {operation:?}");
    }
    for (key, versions) in &sim.versions {
        println!("{key:?}");
        for version in versions {
            println!(
                "  @{} by X{} {:?}",
                version.commit_ts, version.id.unique, version.value
            );
        }
    }
    println!("seed {seed}: {result:?}");
}
