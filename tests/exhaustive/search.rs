//! Searches all states of a model for a violation.

use std::hash::Hash;

use kvorum_types::bugs::Bug;
use stateright::{Checker, Model};

pub const PROPERTY: &str = "no violation";

/// Limits the memory of a search. A search that reaches this number of steps fails.
const MAX_STEPS: usize = 1_000_000_000;

/// A model that can explain a counterexample.
pub trait Explain:
    Model<State: Hash + Clone + PartialEq + Send + Sync + 'static, Action: Clone + PartialEq>
    + Send
    + Sync
    + 'static
{
    fn violation(state: &Self::State) -> Option<String>;

    /// Describes a step that begins in `state`.
    fn describe(state: &Self::State, step: Self::Action) -> String;
}

#[derive(Debug)]
pub enum Verdict {
    Valid {
        states: usize,
    },
    Invalid {
        violation: String,
        steps: Vec<String>,
    },
    Incomplete,
}

pub fn search<M: Explain>(model: M, max_steps: usize) -> Verdict {
    let checker = model
        .checker()
        .target_state_count(max_steps)
        .spawn_bfs()
        .join();
    if let Some(path) = checker.discovery(PROPERTY) {
        let violation = M::violation(path.last_state()).expect("the property has failed");
        let steps = path
            .into_vec()
            .into_iter()
            .filter_map(|(state, step)| Some(M::describe(&state, step?)))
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

pub fn assert_valid(title: &str, model: impl Explain) {
    match search(model, MAX_STEPS) {
        Verdict::Valid { states } => println!("{title}: {states} states"),
        Verdict::Invalid { violation, steps } => {
            panic!("{title}: {violation}\n{}", steps.join("\n"))
        }
        Verdict::Incomplete => panic!("{title}: the search is incomplete after {MAX_STEPS} steps"),
    }
}

/// Returns whether the search finds a violation in a model that has `bug`.
pub fn finds(bug: Bug, title: &str, model: impl Explain) -> bool {
    let Verdict::Invalid { violation, steps } = search(model, MAX_STEPS) else {
        return false;
    };
    println!("{bug:?}: {title}, {} steps: {violation}", steps.len());
    true
}
