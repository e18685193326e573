//! Templates of the workload's sagas. The workload derives the saga definitions from them, and the checker
//! uses them to determine the expected steps and effects.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepWork {
    /// A worker calls the external service.
    Activity,
    /// A worker writes to the store in a transaction.
    Txn,
    Sleep,
    Signal,
    /// A child saga from the template [`CHILD`].
    Child,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StepTemplate {
    pub name: &'static str,
    /// The number of the step's stage, starting at 0. Steps of the same stage run in parallel.
    pub stage: usize,
    pub work: StepWork,
    /// Whether the step can be compensated. The compensation of a [`StepWork::Txn`] is a transaction, and
    /// that of any other step is an activity.
    pub has_compensation: bool,
    /// Whether the saga can no longer be compensated after this step.
    pub is_pivot: bool,
    /// Whether an activity can check if the step took effect. Only pivots may have such a check.
    pub has_check: bool,
    /// Whether the worker must send heartbeats.
    pub has_heartbeat: bool,
    /// Whether the compensation may fail. The saga then pauses after two failed attempts.
    pub compensation_may_fail: bool,
}

const fn step(name: &'static str, stage: usize, work: StepWork) -> StepTemplate {
    StepTemplate {
        name,
        stage,
        work,
        has_compensation: false,
        is_pivot: false,
        has_check: false,
        has_heartbeat: false,
        compensation_may_fail: false,
    }
}

impl StepTemplate {
    const fn with_compensation(self) -> Self {
        Self {
            has_compensation: true,
            ..self
        }
    }

    const fn pivot(self) -> Self {
        Self {
            is_pivot: true,
            ..self
        }
    }

    const fn with_check(self) -> Self {
        Self {
            has_check: true,
            ..self
        }
    }

    const fn with_heartbeat(self) -> Self {
        Self {
            has_heartbeat: true,
            ..self
        }
    }

    const fn with_failing_compensation(self) -> Self {
        Self {
            compensation_may_fail: true,
            ..self
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SagaTemplate {
    pub name: &'static str,
    pub steps: &'static [StepTemplate],
    /// Whether all steps are compensated in parallel.
    pub is_parallel: bool,
    /// The time limit for completing the pivot.
    pub timeout_ms: Option<u64>,
}

use StepWork::{Activity, Child, Signal, Sleep, Txn};

/// The name of the template of child sagas.
pub const CHILD: &str = "leaf";

/// All templates. Clients start all of them except [`CHILD`].
pub const SAGA_TEMPLATES: [SagaTemplate; 6] = [
    // Parallel steps, a pivot with a check, and steps after the pivot.
    SagaTemplate {
        name: "trip",
        steps: &[
            step("flight", 0, Activity).with_compensation(),
            step("hotel", 1, Activity).with_compensation(),
            step("car", 1, Txn).with_compensation(),
            step("pay", 2, Activity).pivot().with_check(),
            step("ledger", 3, Txn),
            step("mail", 4, Activity),
        ],
        is_parallel: false,
        timeout_ms: None,
    },
    // Mostly transactions, without a pivot.
    SagaTemplate {
        name: "money",
        steps: &[
            step("debit", 0, Txn).with_compensation(),
            step("credit", 1, Txn).with_compensation(),
            step("note", 1, Activity)
                .with_compensation()
                .with_heartbeat(),
            step("close", 2, Txn).with_compensation(),
        ],
        is_parallel: false,
        timeout_ms: None,
    },
    // A signal, a pivot that is a transaction, and a time limit.
    SagaTemplate {
        name: "order",
        steps: &[
            step("reserve", 0, Txn).with_compensation(),
            step("approve", 1, Signal),
            step("pack", 2, Activity).with_compensation(),
            step("charge", 3, Txn).pivot(),
            step("ship", 4, Activity).with_heartbeat(),
        ],
        is_parallel: false,
        timeout_ms: Some(6_000),
    },
    // A child saga and a timer.
    SagaTemplate {
        name: "family",
        steps: &[
            step("prepare", 0, Activity).with_compensation(),
            step("nap", 1, Sleep),
            step("part", 2, Child).with_compensation(),
            step("finish", 3, Activity).with_compensation(),
        ],
        is_parallel: false,
        timeout_ms: None,
    },
    // Sometimes pauses until an operator intervenes. This happens if a compensation fails, or if the outcome
    // of the pivot is unknown. The pivot has no check that could determine its outcome.
    SagaTemplate {
        name: "hard",
        steps: &[
            step("dig", 0, Activity)
                .with_compensation()
                .with_failing_compensation(),
            step("pour", 1, Txn).with_compensation(),
            step("blast", 2, Activity).pivot(),
            step("sweep", 3, Txn),
        ],
        is_parallel: false,
        timeout_ms: None,
    },
    SagaTemplate {
        name: CHILD,
        steps: &[
            step("one", 0, Txn).with_compensation(),
            step("two", 0, Activity).with_compensation(),
            step("three", 1, Txn).with_compensation(),
            step("four", 2, Activity)
                .with_compensation()
                .with_heartbeat(),
        ],
        is_parallel: true,
        timeout_ms: None,
    },
];

pub fn template(name: &str) -> Option<&'static SagaTemplate> {
    SAGA_TEMPLATES.iter().find(|template| template.name == name)
}

impl SagaTemplate {
    pub fn step(&self, name: &str) -> Option<&'static StepTemplate> {
        self.steps.iter().find(|step| step.name == name)
    }

    pub fn pivot(&self) -> Option<&'static StepTemplate> {
        self.steps.iter().find(|step| step.is_pivot)
    }

    /// Returns whether a step comes after the pivot.
    pub fn is_past_pivot(&self, step: &StepTemplate) -> bool {
        self.pivot().is_some_and(|pivot| pivot.stage < step.stage)
    }
}

/// Returns the key of a counter in the store, which shows how often the transaction of a step was executed
/// and compensated. Each execution adds 1, and each compensation adds [`COMPENSATED`].
pub fn count_key(saga: &str, step: &str) -> String {
    format!("count/{saga}/{step}")
}

/// The number that a compensation adds to the counter at [`count_key`].
pub const COMPENSATED: i64 = 1_000_000;

/// Returns the key of the row that a transaction writes when it starts a saga.
pub fn row_key(saga: &str, number: i64) -> String {
    format!("row/{saga}/{number}")
}
