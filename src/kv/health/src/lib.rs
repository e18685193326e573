//! The definition of health: a node or a cluster is healthy if it has no [`Problem`].
//!
//! Each node reports its problems in its status. `/readyz`, `/livez`, the metrics, the alerts, the console,
//! `kvorum status` and `kvorum doctor` all show this list.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod outages;
mod problem;

pub use outages::{QUORUM_FIX, node_down, restore_unfinished};
pub use problem::{Problem, ProblemKind, Severity};
