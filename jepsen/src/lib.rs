//! Correctness tests for kvorum, in the style of [Jepsen](https://jepsen.io).
//!
//! Clients run a workload against a real cluster while faults are injected. Every operation is recorded in a
//! history, and a checker decides whether a strictly serializable store could have produced it.
//!
//! ```text
//! workload --> client --> cluster <-- nemesis
//!               |            ^
//!               v          hosts
//!            history --> check --> report
//! ```
//!
//! The modules are `run` (one test, from starting the cluster to the result), `report`, `workload`,
//! `nemesis`, `hosts`, `check` and `history`. Each module imports only from the modules after it in this
//! list. `check` and `history` perform no network I/O.

#![allow(
    missing_docs,
    reason = "this crate is a test tool, not a published library"
)]

pub use kvorum_jepsen_checker::{check, history};
pub use kvorum_jepsen_hosts as hosts;

pub mod nemesis;
pub mod report;
pub mod run;
pub mod workload;

/// Reads a text file of at most 1 GiB, with any line ends.
fn read_text(path: &std::path::Path) -> hosts::Result<String> {
    use hosts::IoContext;
    std::fs::File::open(path)
        .and_then(|file| kvorum_input_formats::text::read(Box::new(file), 1 << 30))
        .context(|| format!("read {}", path.display()))
}
