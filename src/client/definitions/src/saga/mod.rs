//! Definitions of sagas, and the values that their workers exchange with the cluster.
//!
//! A saga is a list of steps, which workers execute. If a step fails, the steps that took effect are compensated.
//! [`Saga`] builds a [`SagaSpec`], and validation turns it into a [`Definition`].

mod definition;
pub mod keys;
pub mod limits;
mod spec;
mod status;
mod task;

pub use definition::{Definition, StepDefinition, StepKind, TaskDefinition, check_name};
pub use spec::{
    ChildSaga, CompensationOrder, Parallel, RetryPolicy, Saga, SagaSpec, StageSpec, Step, TaskSpec,
    Timeouts,
};
pub use status::{OverlapPolicy, SagaStatus, TaskStatus};
pub use task::{Failure, TaskKind, TaskRef, TaskToken, check_payload};

/// Follows the id of the parent in the id of a child saga, as in `trip-17/child-2-66351a2b3c4d5`.
pub const CHILD_ID_SEPARATOR: &str = "/child-";

/// The minimum time from the start of a saga to its deletion, so that a retried start finds the saga.
pub const MIN_LIFETIME_MS: u64 = 60_000;
