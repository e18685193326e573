//! The saga state machine.
//!
//! [Sagas] (Garcia-Molina and Salem, SIGMOD 1987) replace a long transaction with short ones that can be
//! compensated. Ours are *orchestrated*: one state machine directs all steps. The paper's steps are database
//! transactions. Ours can call other systems, so their outcome can be unknown.
//!
//! A saga is a list of steps, which workers execute. The steps run one after the other, unless the definition
//! groups some of them to run in parallel. If a step fails, all steps that took effect (or may have) are
//! compensated, by default in reverse order. The pivot is the point of no return: once it is done, the saga
//! only goes forward.
//!
//! ```text
//! flight ──> hotel ──> payment (pivot) ──> ledger ──> completed
//!               │ fails
//!               v
//!          cancel flight ──> compensated
//! ```
//!
//! [`start`] creates the [`SagaState`] for a [`Definition`]. [`apply`] takes a state and a [`SagaEvent`] and
//! returns the next state, or a [`TransitionError`] if the event changes nothing. User code is never replayed
//! to find a saga's state, so it does not have to be deterministic.
//!
//! This crate does no I/O and reads no clock: the current time is an argument.
//!
//! | module | contents |
//! | --- | --- |
//! | `state` | the state of a saga |
//! | `event` | events, errors and history |
//! | `task` | the transition table of a single task |
//! | `apply` | how a saga starts and reacts to events |
//! | `advance`, `compensate` | the automatic transitions after an event |
//! | `children` | the messages between a parent saga and its child sagas |
//! | `control` | the requests of clients: cancel, pause, retry, ... |
//! | `reserved_ids` | the ids of child sagas and scheduled runs, which clients can't use |
//! | `idempotency` | the idempotency keys of tasks |
//! | `rows`, `older_formats` | the rows that store a saga |
//! | `schedule` | sagas that start at regular times |
//!
//! [Sagas]: https://doi.org/10.1145/38713.38742

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod advance;
mod apply;
mod children;
mod compensate;
mod control;
mod event;
mod idempotency;
mod older_formats;
mod reserved_ids;
mod result;
mod rows;
mod schedule;
mod signals;
mod state;
mod task;

#[cfg(test)]
mod tests;

pub use apply::{StartOptions, apply, start};
pub use event::{HistoryEntry, HistoryEntryKind, SagaChange, SagaEvent, TransitionError};
pub use idempotency::KeyScope;
pub use kvorum_definitions::saga::*;
pub use older_formats::convert_prerelease_row;
pub use reserved_ids::check_not_reserved;
pub use rows::*;
pub use schedule::{Schedule, ScheduleSpec, ScheduledRun};
pub use state::{
    AfterCompensation, OutboxEntry, ParentSaga, PauseCause, SagaMessage, SagaOutcome, SagaPhase,
    SagaState, Signal, StepState, task_definition,
};
pub use task::{TaskEvent, TaskState, backoff_ms, next_status};
