//! The state machines of kvorum as pure functions: they receive commands or events, and return writes,
//! outcomes or actions.
//!
//! No code in this crate uses a clock, randomness or I/O, or depends on which replica is the leader. The
//! current time is an argument.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

pub mod counter;

#[cfg(feature = "server")]
pub mod access;
pub mod batch;
pub mod changelog;
#[cfg(feature = "server")]
pub mod disk_space;
pub mod health;
#[cfg(feature = "server")]
pub mod oracle;
#[cfg(feature = "server")]
pub mod shard;

#[cfg(feature = "server")]
pub mod placement;
#[cfg(feature = "server")]
pub mod reclaim;
#[cfg(feature = "server")]
pub mod txn;
