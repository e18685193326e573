//! Answers who holds which lock, which keys are hot, and how large a range is.
//!
//! Each node knows only its own shards and requests. The leader of the system shard asks all nodes, and combines their
//! replies:
//!
//! ```text
//! client ── feature ──> narrows the ranges to the user's grants ── nodes ──> locks, hot_keys or sizes on each node
//! ```
//!
//! Each of the last three modules has both halves of its question: `local` answers for one node, and `collect` for all.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

mod feature;
mod hot_keys;
mod locks;
mod nodes;
mod service;
mod sizes;
mod tuning;

pub use feature::ActivityFeature;
