//! An exhaustive check of the rules for a shard's leader. The evaluator, the range validation and the replica are real.
//! The driver around them is a model, in which a command passes these steps:
//!
//! ```text
//! Submit ──▶ has a timestamp ── Evaluate ──▶ in flight ── Apply ──▶ outcome
//!                  ▲                                        │
//!                  └────────── Validate ◀── long range ─────┘
//! ```
//!
//! The evaluator can't be cloned, so each state is rebuilt by repeating the steps that lead to it.

mod driver;
mod workloads;

use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use kvorum_shard::Evaluator;
use kvorum_types::bugs::{self, Bug};
use stateright::{Model, Property};

use crate::check;
use crate::hashed::Hashed;
use crate::search::{self, Explain, PROPERTY};
use driver::{Leader, Step};
use workloads::Workload;

pub const BUGS: [Bug; 8] = [
    Bug::BarrierIgnoresPendingTimestamps,
    Bug::LatestReadDoesNotWait,
    Bug::StaleLeaderTerm,
    Bug::OutcomeReleasedEarly,
    Bug::PendingKeptInNewTerm,
    Bug::EntryAppliedOnWrongState,
    Bug::FirstAttemptTrusted,
    Bug::ValidationMissesLaterWrites,
];

struct LeaderModel {
    workload: Workload,
    bug: Option<Bug>,
}

#[derive(Clone, Debug)]
struct LeaderState {
    /// One of the paths to this state. Comparisons ignore it.
    path: Vec<Step>,
    /// The leader, or a violation.
    leader: Hashed<Result<Leader, String>>,
}

impl PartialEq for LeaderState {
    fn eq(&self, other: &Self) -> bool {
        self.leader == other.leader
    }
}

impl Hash for LeaderState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.leader.hash(hasher);
    }
}

impl LeaderModel {
    fn state_after(&self, path: Vec<Step>) -> LeaderState {
        // stateright starts its own threads.
        bugs::set(self.bug);
        let result = catch_unwind(AssertUnwindSafe(|| self.replay(&path)));
        let result = result.unwrap_or_else(|panic| Err(check::panic_message(&*panic)));
        LeaderState {
            path,
            leader: Hashed::new(result),
        }
    }

    fn replay(&self, path: &[Step]) -> Result<Leader, String> {
        let mut leader = Leader::new(&self.workload);
        let mut evaluator = Evaluator::default();
        for step in path {
            leader.take(*step, &self.workload, &mut evaluator);
        }
        if leader.is_idle() {
            leader.check(&self.workload)?;
        }
        Ok(leader)
    }
}

impl Model for LeaderModel {
    type State = LeaderState;
    type Action = Step;

    fn init_states(&self) -> Vec<LeaderState> {
        vec![self.state_after(Vec::new())]
    }

    fn actions(&self, state: &LeaderState, steps: &mut Vec<Step>) {
        if let Ok(leader) = &*state.leader {
            leader.possible_steps(&self.workload, steps);
        }
    }

    fn next_state(&self, state: &LeaderState, step: Step) -> Option<LeaderState> {
        Some(self.state_after([&state.path[..], &[step]].concat()))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, |_, state: &LeaderState| {
            state.leader.is_ok()
        })]
    }
}

impl Explain for LeaderModel {
    fn violation(state: &LeaderState) -> Option<String> {
        state.leader.as_ref().err().cloned()
    }

    fn describe(_: &LeaderState, step: Step) -> String {
        format!("{step:?}")
    }
}

#[test]
fn all_executions_of_a_leader_are_valid() {
    for workload in workloads::all() {
        let name = workload.name;
        search::assert_valid(
            name,
            LeaderModel {
                workload,
                bug: None,
            },
        );
    }
}

#[test]
fn each_injected_bug_of_a_leader_is_found() {
    let is_found = |bug: Bug| {
        workloads::all().into_iter().any(|workload| {
            let name = workload.name;
            search::finds(
                bug,
                name,
                LeaderModel {
                    workload,
                    bug: Some(bug),
                },
            )
        })
    };
    let missed: Vec<Bug> = BUGS.into_iter().filter(|bug| !is_found(*bug)).collect();
    assert!(missed.is_empty(), "not found: {missed:?}");
}
