//! Runs the state machines of the commit protocol in [`kvorum_two_phase_commit`]: sends their requests to the
//! shards, and passes the results back to the state machines.
//!
//! ```text
//! coordinate  commits for clients       -+
//! recover     abandoned transactions    -+-> drive -> router -> the shard's leader, on this node
//! resolve     locks that readers find   -+                      or, through `wire`, on another one
//! ```

mod constraints;
mod coordinate;
mod drive;
mod expedite;
mod recover;
mod resolve;
mod router;
mod shard_cache;
mod unreplicated_locks;
mod wire;

pub use constraints::set_constraint;
pub use coordinate::{commit, commit_command};
pub use expedite::expediter;
pub use recover::run as run_recovery;
pub use resolve::resolve;
pub use router::{TxnRouter, WriteCheck};
pub use unreplicated_locks::{TxnLocks, is_deadlock};
pub use wire::{CALL, CLEANUP_CALL, WAITING_CALL, answer};
