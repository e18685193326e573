//! An exhaustive check of the commit protocol. [stateright] runs the real coordinator, participant, recovery and lock
//! resolver in every order, within the bounds that docs/reference/evidence.md describes. A second model, in `leader`,
//! does the same for the commands within one shard. `splits` compares one shard with several for generated transactions.
//!
//! [stateright]: https://www.stateright.rs

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

mod check;
mod hashed;
mod history;
mod leader;
mod model;
mod reader;
mod replica;
mod search;
mod shard;
mod splits;
mod state;
mod steps;
mod task;
mod workloads;

use kvorum_types::bugs::Bug;

use model::{Bounds, CommitModel};
use search::Verdict;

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

/// The injected bugs that need followers or merges, which neither model has. `scripts/sim --bugs` finds them.
const LEFT_TO_THE_SIMULATION: [Bug; 2] =
    [Bug::SplitForgetsClosedTimestamp, Bug::MergeWithoutFreeze];

fn assert_valid(bounds: Bounds) {
    for workload in workloads::all() {
        let title = format!("{}, {bounds:?}", workload.name);
        search::assert_valid(&title, CommitModel::new(workload, bounds, None));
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
    let model = CommitModel::new(workloads::all().remove(0), LARGE, None);
    let verdict = search::search(model, 100);
    assert!(matches!(verdict, Verdict::Incomplete), "{verdict:?}");
}

#[test]
fn each_injected_bug_of_the_protocol_is_found() {
    let bugs = Bug::IN_STATE_MACHINES
        .into_iter()
        .filter(|bug| !leader::BUGS.contains(bug) && !LEFT_TO_THE_SIMULATION.contains(bug));
    let bugs = bugs.chain(Bug::IN_MODEL);
    let missed: Vec<Bug> = bugs.filter(|bug| !is_found(*bug)).collect();
    assert!(missed.is_empty(), "not found within {SMALL:?}: {missed:?}");
}

fn is_found(bug: Bug) -> bool {
    SMALL.into_iter().any(|bounds| {
        workloads::all().into_iter().any(|workload| {
            let name = workload.name;
            search::finds(bug, name, CommitModel::new(workload, bounds, Some(bug)))
        })
    })
}
