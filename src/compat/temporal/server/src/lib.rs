//! Temporal's gRPC API, and the engine that runs its workflows. docs/guides/temporal.md describes the behaviour.
//!
//! ```text
//! any node                    http -> methods -> service     authenticates, validates, and finds the shard
//!                                                   | calls
//! the leader of the shard                        engine      locks the workflow, commits its transition, dispatches tasks
//!                                                   |
//!                                           kvorum_temporal_workflow  computes the transition
//! ```

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod calls;
mod namespaces;

mod router;

mod listing;
mod queues;

mod engine;
mod service;

mod feature;

mod json;
mod methods;

mod http;
mod tuning;

pub use calls::{ListKind, ListScan, NamespaceChange, ScheduleCall, ShardCall, WorkflowCall};
pub use engine::WorkflowEngine;
pub use feature::WorkflowFeature;
pub use json::TemporalPort;
pub use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, api};
pub use methods::{METHODS, TemporalMethod};
pub use router::EngineRouter;
pub use service::{NamespaceAccess, TemporalApi};
