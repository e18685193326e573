//! Runs the tests of `kvorum-jepsen` on a simulated cluster, deterministically.
//!
//! This is *deterministic simulation testing*, as in [FoundationDB]. Our nodes need no special runtime of
//! their own: they run on tokio, with simulated networks, disks and clocks.
//!
//! ```text
//! kvorum-sim  -- SeedRequest -->  kvorum-sim-seed, one process for each seed
//! (runner/)                       (seed/)   SeedPlan -> nodes, clients and faults -> checker
//!             <-- SeedSummary --
//! ```
//!
//! This library contains the parts that need neither a process nor a simulated machine.
//!
//! [FoundationDB]: https://apple.github.io/foundationdb/testing.html

#![allow(
    missing_docs,
    reason = "this crate is a test tool, not a published library"
)]

pub mod steps;
pub mod summary;

pub mod plan;
pub mod reduce;
pub mod report;
