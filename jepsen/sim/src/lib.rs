//! Runs the tests of `kvorum-jepsen` on a simulated cluster, deterministically.
//!
//! ```text
//! kvorum-sim  -- SeedRequest -->  kvorum-sim-seed, one process for each seed
//! (runner/)                       (seed/)   SeedPlan -> nodes, clients and faults -> checker
//!             <-- SeedSummary --
//! ```
//!
//! This library contains the parts that need neither a process nor a simulated machine.

#![allow(missing_docs, reason = "this crate is a test tool, not a published library")]

pub mod steps;
pub mod summary;

pub mod plan;
pub mod reduce;
pub mod report;
