//! An exhaustive check of the commit protocol. [stateright] runs the real coordinator, participant, recovery and lock
//! resolver in every order, within the bounds that docs/reference/exhaustive-check.md describes.
//!
//! [stateright]: https://www.stateright.rs

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

mod hashed;
mod model;
mod reader;
mod shard;
mod state;
mod steps;
mod task;
mod workloads;

/// The parts of the simulation of transactions that this check shares.
#[allow(dead_code)]
#[path = "../../src/kv/two-phase-commit/tests/sim"]
mod sim {
    pub mod check;
    pub mod history;
    pub mod message;
    pub mod replica;
}

use kvorum_types::bugs::Bug;
use stateright::{Checker, Model};

use model::{Bounds, CommitModel, PROPERTY};
use sim::{check, history, message, replica};
use state::State;
use steps::Step;
use workloads::Workload;

const SMALL: [Bounds; 4] = [
    Bounds {
        txns: 2,
        has_reader: true,
        faults: 0,
    },
    Bounds {
        txns: 1,
        has_reader: true,
        faults: 1,
    },
    Bounds {
        txns: 2,
        has_reader: false,
        faults: 1,
    },
    Bounds {
        txns: 1,
        has_reader: false,
        faults: 2,
    },
];
const LARGE: Bounds = Bounds {
    txns: 2,
    has_reader: true,
    faults: 1,
};

/// Limits the memory of a search. A search that reaches this number of steps fails.
const MAX_STEPS: usize = 1_000_000_000;

/// The injected bugs in a leader's batches, in replication and in merges, which the model doesn't have. The simulation
/// of transactions finds them.
const OUTSIDE_THE_PROTOCOL: [Bug; 10] = [
    Bug::BarrierIgnoresPendingTimestamps,
    Bug::LatestReadDoesNotWait,
    Bug::StaleLeaderTerm,
    Bug::SplitForgetsClosedTimestamp,
    Bug::MergeWithoutFreeze,
    Bug::OutcomeReleasedEarly,
    Bug::PendingKeptInNewTerm,
    Bug::EntryAppliedOnWrongState,
    Bug::FirstAttemptTrusted,
    Bug::ValidationMissesLaterWrites,
];

#[derive(Debug)]
enum Verdict {
    Valid {
        states: usize,
    },
    Invalid {
        violation: String,
        steps: Vec<String>,
    },
    Incomplete,
}

fn search(workload: &Workload, bounds: Bounds, bug: Option<Bug>, max_steps: usize) -> Verdict {
    let model = CommitModel::new(workload.clone(), bounds, bug);
    let checker = model
        .checker()
        .target_state_count(max_steps)
        .spawn_bfs()
        .join();
    if let Some(path) = checker.discovery(PROPERTY) {
        let violation = path
            .last_state()
            .violation
            .clone()
            .expect("the property has failed");
        let steps = path
            .into_vec()
            .into_iter()
            .filter_map(|(state, step)| Some(describe(&state, step?)))
            .collect();
        return Verdict::Invalid { violation, steps };
    }

    // stateright also calls a search done if it has stopped at a limit.
    if checker.state_count() >= max_steps {
        return Verdict::Incomplete;
    }
    Verdict::Valid {
        states: checker.unique_state_count(),
    }
}

fn describe(state: &State, step: Step) -> String {
    match step {
        Step::Deliver { task, request, .. } | Step::LoseRequest { task, request } => {
            let request = &state.tasks[task].requests[request];
            format!("{step:?} of {}: {:?}", request.txn, request.action)
        }
        Step::Crash { task } | Step::GiveUp { task } => {
            format!("{step:?} of {}", state.tasks[task].txn)
        }
        Step::Recover { shard, lock } => format!("{step:?}: {:?}", state.shards[shard].locks[lock]),
        _ => format!("{step:?}"),
    }
}

fn assert_valid(bounds: Bounds) {
    for workload in workloads::all() {
        let title = format!("{}, {bounds:?}", workload.name);
        match search(&workload, bounds, None, MAX_STEPS) {
            Verdict::Valid { states } => println!("{title}: {states} states"),
            Verdict::Invalid { violation, steps } => {
                panic!("{title}: {violation}\n{}", steps.join("\n"))
            }
            Verdict::Incomplete => {
                panic!("{title}: the search is incomplete after {MAX_STEPS} steps")
            }
        }
    }
}

#[test]
fn all_executions_within_the_small_bounds_are_valid() {
    SMALL.into_iter().for_each(assert_valid);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn all_executions_within_the_large_bounds_are_valid() {
    assert_valid(LARGE);
}

#[test]
fn a_search_that_reaches_its_limit_is_incomplete() {
    let verdict = search(&workloads::all()[0], LARGE, None, 100);
    assert!(matches!(verdict, Verdict::Incomplete), "{verdict:?}");
}

#[test]
fn each_injected_bug_of_the_protocol_is_found() {
    let bugs = Bug::IN_STATE_MACHINES
        .into_iter()
        .filter(|bug| !OUTSIDE_THE_PROTOCOL.contains(bug));
    let bugs = bugs.chain(Bug::IN_MODEL);
    let missed: Vec<Bug> = bugs.filter(|bug| !is_found(*bug)).collect();
    assert!(missed.is_empty(), "not found within {SMALL:?}: {missed:?}");
}

fn is_found(bug: Bug) -> bool {
    for bounds in SMALL {
        for workload in workloads::all() {
            if let Verdict::Invalid { violation, steps } =
                search(&workload, bounds, Some(bug), MAX_STEPS)
            {
                println!(
                    "{bug:?}: {}, {} steps: {violation}",
                    workload.name,
                    steps.len()
                );
                return true;
            }
        }
    }
    false
}
