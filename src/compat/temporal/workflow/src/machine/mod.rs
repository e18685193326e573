//! The state machine of a workflow.
//!
//! A [`Workflow`] is the state of one workflow id: its latest run, and its messages to other workflows. Each change is a
//! [`WorkflowTransition`]. Its result is a [`WorkflowChange`], which the engine commits as one transaction.
//!
//! ```text
//! workflow.begin(now_ms, seed)
//!     .complete_task(..)      4 WorkflowTaskCompleted, 5 ActivityTaskScheduled
//!     .finish()               writes: the head, the events 4 and 5, the pending activity
//! ```
//!
//! While a worker has a workflow task, other events are *buffered*. They receive their ids when the task has ended.

mod extras;
mod retry;
mod table;

mod state;

mod deadlines;
mod ready_tasks;

mod describe;
mod priority;
mod rows;
mod search_attributes;
mod tracking;

mod transition;

mod tasks;

mod closing;

mod activity;
mod pause;
mod requests;
mod updates;

mod nexus;

mod commands;
mod messages;
mod rebuild;
mod timers;
mod versions;

mod completion;

#[cfg(test)]
mod tests;

pub use activity::{
    ActivityAction, ActivityControl, ActivityReport, ActivityRestart, ActivitySelector,
    ActivityStatus, OptionsUpdate, add_to_description, listed_activity, no_activity,
    scheduled_event,
};
pub use completion::{CommandRejection, TaskCompletion};
pub use messages::MessageReceipt;
pub use nexus::{describe_operation, listed_operation};
pub use priority::TaskFairness;
pub use ready_tasks::{DEFAULT_PRIORITY_KEY, DispatchableTask};
pub use rebuild::{ImportProgress, ResetSource, RunImport, reset_run_id};
pub use requests::run_id_in;
pub use rows::{ClosedRun, WorkflowChange, head_keys};
pub use state::{
    MessageKey, OutboxMessage, UpdateProgress, Workflow, WorkflowHead, WorkflowRun, WorkflowTaskId,
};
pub use transition::WorkflowTransition;
pub use updates::{abandoned_update, update_id};
pub use versions::{check_options, pinned_runs_query};
