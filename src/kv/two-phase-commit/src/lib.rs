//! Two-phase commit outside the shards: coordinators, recovery and lock resolution as pure state machines.
//!
//! The protocol combines the locks and the primary key of [Percolator] (Peng and Dabek, OSDI 2010) with
//! CockroachDB's [parallel commits]. Differences from Percolator:
//!
//! - A node coordinates the commit, not the client.
//! - Reads are validated and locked too, which gives serializability instead of snapshot isolation.
//! - A parallel commit takes effect once all shards have prepared, at the largest prepare timestamp.
//! - Readers never wait for a transaction to end.
//!
//! There are three state machines:
//!
//! - [`Coordinator`] executes the commit of one transaction.
//! - [`Recovery`] completes or aborts a transaction whose coordinator has stopped.
//! - [`LockResolver`] determines for a reader whether a locked value is already committed.
//!
//! Each state machine receives [`TxnEvent`]s and returns [`TxnAction`]s. It uses no clock, randomness or I/O,
//! and accepts every event in every state. A driver in the server sends the commands and decides when to
//! retry. How a shard executes the commands is defined in [`shard`](kvorum_shard).
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf
//! [parallel commits]: https://www.cockroachlabs.com/blog/parallel-commits/

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod actions;
mod commit;
mod completion;
mod coordinator;
mod lock_resolver;
mod recovery;
mod shard_ranges;

#[cfg(test)]
mod tests;

pub use actions::{CallId, FailedAddition, TxnAction, TxnEvent, TxnResult};
pub use commit::{CommitPath, TxnCommit};
pub use coordinator::Coordinator;
pub use lock_resolver::{LockResolution, LockResolver};
pub use recovery::Recovery;
