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
//!
//! # A commit over two shards
//!
//! The leader of the shard with the smallest written key coordinates the commit. That key is usually also the *primary
//! key*, at which the outcome of the transaction is stored.
//!
//! 1. [`commit`] starts a [`Coordinator`](kvorum_two_phase_commit::Coordinator) in the driver.
//! 2. *Prepare*: each shard checks the reads, locks the keys, and stores the new values with the locks. The primary's shard
//!    also stores a STAGING record, which lists all keys of the transaction.
//! 3. Once both shards have prepared, the transaction is committed, and the client gets its reply.
//! 4. *Cleanup*: `Decide` marks the record as COMMITTED, `ResolveLocks` turns the other shard's locks into versions, and
//!    `Forget` deletes the record.
//!
//! [`CommitPath`](kvorum_two_phase_commit::CommitPath) describes the other ways to commit.
//!
//! # If the coordinator's node dies
//!
//! A coordinator has no durable state: the locks and the record are in the shards' Raft logs. A client without a reply
//! sends the same commit to the next leader, which starts another coordinator. If the client's deadline passes first, its
//! call fails with `Undetermined`. Independently, the leaders of the shards find the locks (`abandoned`), and `recover`
//! starts a [`Recovery`](kvorum_two_phase_commit::Recovery). It continues from what the primary's shard has stored:
//!
//! | The node died | Recovery finds | Result |
//! | --- | --- | --- |
//! | before the primary's shard had prepared | no record | aborted |
//! | before the other shard had prepared | STAGING, but a listed key has no lock | aborted; a marker refuses a late prepare |
//! | after both prepares | STAGING, and all listed keys are locked | committed, at the largest prepare timestamp |
//! | during the cleanup | COMMITTED | the cleanup continues |
//!
//! There are two exceptions after the prepares. The transaction is aborted if a key that it has read expired before the
//! last prepare (rule R18). And `CommitPath::PrimaryLast` has no STAGING record, so recovery aborts the transaction
//! unless `CommitPrimary` has been applied.
//!
//! Writes to the locked keys wait for the recovery. Reads don't: `resolve` looks at the same record and locks, and
//! writes nothing.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod abandoned;
mod constraints;
mod coordinate;
mod driver;
mod expedite;
mod host;
mod memory;
mod outbox;
mod recover;
mod resolve;
mod router;
mod running_txn;
mod shard_cache;
mod single_call;
mod tuning;
mod unreplicated_locks;
mod wire;

pub use constraints::{WriteCheck, set_constraint};
pub use coordinate::{commit, commit_command};
pub use driver::run as run_driver;
pub use expedite::expediter;
pub use host::TxnHost;
pub use recover::run as run_recovery;
pub use resolve::resolve;
pub use router::TxnRouter;
pub use unreplicated_locks::{TxnLocks, is_deadlock};
pub use wire::{CALL, LIST_CALL, WAITING_CALL, answer};
