//! The timestamp oracle: allocates blocks of unique, increasing timestamps.
//!
//! The design is from section 2.3 of [Percolator] (Peng and Dabek, OSDI 2010). Here, the oracle is not a
//! separate server, its stable storage is a Raft log, and its timestamps follow physical time.
//!
//! The leader of the system shard runs the [`Oracle`]. It never allocates timestamps above a ceiling, which
//! it raises ahead of time through the shard's log. A new leader starts above the last ceiling, so timestamps
//! never repeat, even after a crash:
//!
//! ```text
//! leader 1   ceiling 5000 in the log   allocates 1000, 1001, 1002, and crashes
//! leader 2   reads the ceiling 5000    raises it to 6000, allocates 5001, 5002, ...
//! ```
//!
//! [`PhysicalClock`] combines the wall clock and the monotonic clock. [`ClockComparison`] finds the time
//! of the majority of the nodes, and [`OracleClock`] follows it. All types are pure: they receive the current time as
//! an argument.
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod blocks;
mod clock;
mod majority;
pub mod tuning;

#[cfg(test)]
mod tests;

pub use blocks::{CeilingTooLow, Oracle, cluster_start};
pub use clock::{ClockReading, OracleClock, PhysicalClock, PhysicalMs};
pub use majority::{ClockComparison, ClockSample};
