//! Simulated machines, on which real nodes and clients run in one thread. The same seed gives the same run.
//!
//! They are the basis of deterministic simulation testing, as in [FoundationDB].
//!
//! ```text
//! nodes, clients ──▶ kvorum_platform ──▶ sockets, files, engine ──▶ world: network, disks, clocks
//!                ──▶ tokio           ──▶ turmoil: one runtime with simulated time for each process
//!                ──▶ std, rand       ──▶ mad-turmoil: clock_gettime, getrandom
//! ```
//!
//! In a program that links this crate, the clocks of the standard library stand still outside of [`simulate`]. Use
//! [`real_time`] there.
//!
//! [FoundationDB]: https://apple.github.io/foundationdb/testing.html

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

mod network;
mod stored_rows;

mod disk;

mod world;

mod engine;
mod files;
mod machine;
mod sockets;

mod hooks;

mod scheduler;

#[cfg(test)]
mod tests;

pub use disk::{DiskBehavior, DiskImage};
pub use machine::Machine;
pub use network::LinkBehavior;
pub use scheduler::{WorldOptions, WorldReport, cpu_time, real_time, simulate};
pub use world::{CrashKind, elapsed, trace, tune};
