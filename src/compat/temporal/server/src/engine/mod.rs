//! The workflow engine of one shard. It runs on the node that leads the shard, on a [`Driver`](kvorum_process_driver::Driver).
//!
//! Everything in an engine's memory can be rebuilt from stored rows, except for queries, whose callers retry.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `state` | the fields of an engine |
//! | `history` | reading events |
//! | `transition` | applying an operation to a workflow |
//! | `workers`, `polls` | which workers are polling; giving tasks to them |
//! | `outbox` | messages between workflows |
//! | `nexus` | endpoints, operations and callbacks |
//! | `changelog` | copies of the listing rows in users' keys |
//! | `records` | schedules, batch operations and namespaces |
//! | `listing`, `indexer`, `retention` | lists and counts, and their index; deleting old runs |
//! | `versions` | the routing of worker deployments |
//! | `process` | the calls from the driver |
//! | `serve` | the calls from the API |

mod workers;

mod state;

mod changelog;
mod history;
mod indexer;

mod transition;
mod versions;

mod listing;
mod outbox;
mod queries;
mod reads;
mod rebuild;
mod records;
mod removal;
mod transactions;
mod updates;

mod activities;
mod nexus;
mod polls;
mod retention;

mod process;
mod serve;

pub use state::{EngineLimits, WorkflowEngine};
pub use updates::{start_failed, update_failed};
pub use workers::queue_labels;
