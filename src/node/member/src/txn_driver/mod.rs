//! Runs the state machines of the commit protocol in [`kvorum_two_phase_commit`]: sends their requests to the
//! shards, and passes the results back to the state machines.
//!
//! ```text
//! coordinate  commits for clients     -+                   +- outbox: one list for each shard -+
//! recover     abandoned transactions  -+-> driver --------+                                   +-> router -> leader
//!                                                          +- single_call ---------------------+
//! resolve     locks that readers find ------------------------^
//! ```
//!
//! The leader is on this node, or is reached through `wire`.

mod constraints;
mod coordinate;
mod driver;
mod expedite;
mod outbox;
mod recover;
mod resolve;
mod router;
mod running_txn;
mod shard_cache;
mod single_call;
mod unreplicated_locks;
mod wire;

pub use constraints::set_constraint;
pub use coordinate::{commit, commit_command};
pub use driver::{TxnDriverHandle, run as run_driver};
pub use expedite::expediter;
pub use recover::run as run_recovery;
pub use resolve::resolve;
pub use router::{TxnRouter, WriteCheck};
pub use unreplicated_locks::{TxnLocks, is_deadlock};
pub use wire::{CALL, LIST_CALL, WAITING_CALL, answer};
