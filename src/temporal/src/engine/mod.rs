//! The workflow engine of one shard. It runs on the node that leads the shard, next to the saga engine.
//!
//! Everything in an engine's memory can be rebuilt from stored rows, except for queries, whose callers retry. For a
//! short time, two nodes may both believe that they lead the shard. This is safe: a transition reads the head of its
//! workflow, so it fails if another engine has changed the workflow.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `state` | the fields of an engine |
//! | `history` | reading events |
//! | `transition` | applying an operation to a workflow, and committing the result |
//! | `waiters` | calls that wait for a change of a workflow |
//! | `workers`, `polls` | which workers are polling; giving tasks to them |
//! | `outbox` | messages between workflows |
//! | `changelog` | copies of the listing rows in users' keys |
//! | `records`, `record_timers` | storing and waking `schedules`, `batches` and `namespaces` |
//! | `listing`, `retention` | lists and counts; deleting old runs |
//! | `background` | the takeover of a shard, timers, and changes by others |
//! | `serve` | the calls from the API |

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod waiters;
mod workers;

mod state;

mod changelog;
mod history;

mod records;
mod transition;

mod batches;
mod listing;
mod namespaces;
mod outbox;
mod queries;
mod reads;
mod removal;
mod schedules;
mod transactions;
mod updates;

mod polls;
mod record_timers;
mod retention;

mod background;
mod serve;

pub use state::WorkflowEngine;
pub use updates::multi_operation_error;
