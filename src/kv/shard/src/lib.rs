//! The replicated state machine of a shard: MVCC data, transaction locks and the changelog.
//!
//! The leader's [`Evaluator`] turns commands into rows, and each replica writes these rows with [`apply`]. Both are
//! pure. The same log produces the same state on every replica, byte for byte. The server decides which replica may
//! serve a read and when; this module defines what the read returns.
//!
//! ```text
//! commands     put a=1 @10, prepare txn 7 (writes b=2, primary b) @11
//! log entry    current  a -> 1 @10            a new version
//!              lock     b -> 2, txn 7 @11     a staged value
//! outcomes     Put { commit_ts: 10, .. }, Txn(Prepared(CommitWindow { prepare_ts: 11, .. }))
//! ```
//!
//! | Files | Content |
//! | --- | --- |
//! | `evaluate`, `apply` | the entry points for the leader, and for all replicas |
//! | `entry_rows` | the encoding of rows in a log entry |
//! | `entry_summary` | what a log entry writes |
//! | `budget`, `range_validation` | limits for the work of a command, and how commands stay within them |
//! | `command`, `context` | the checks and the dispatch of a command, and the state that it sees |
//! | `single`, `counter`, `batch`, `expiry` | commands without a transaction |
//! | `participant/` | the commands of the commit protocol, locks, transaction records and validation |
//! | `ranges/` | splitting and merging shards; combining the replicas that have survived the loss of a majority |
//! | `constraints` | ranges whose new values a feature must check |
//! | `invariants` | assertions about the effects of each command |
//! | `outcome` | recognising retries |
//! | `read`, `changes` | reads of data and of the changelog |
//! | `count`, `changelog_size` | the number of keys, and the size of the changelog |
//! | `checksum`, `garbage`, `gc` | checksums for comparing replicas, and garbage collection |

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod apply;
mod batch;
mod budget;
mod changelog_size;
mod changes;
mod checksum;
mod command;
mod constraints;
mod context;
mod count;
mod counter;
mod entry_rows;
mod entry_summary;
mod evaluate;
mod expiry;
mod garbage;
mod gc;
mod invariants;
mod outcome;
mod page;
mod participant;
mod range_validation;
mod ranges;
mod read;
mod single;
mod state;
pub mod tuning;

#[cfg(test)]
mod tests;

pub use apply::{AppliedEntry, ShardEntry, StateChange, applied_bytes, apply};
pub use budget::CommandBudget;
pub use changelog_size::{
    change_bytes_after, count_changes_after, count_changes_in, truncation_point,
};
pub use changes::{ChangesPage, ChangesPagePlan, ChangesRequest, span_of};
pub use checksum::{RowsChecksum, checksum_at, checksum_rows};
pub use command::ShardCommand;
pub use constraints::WriteConstraints;
pub use count::{CountPage, CountedSpan, CountedSpans, KeyCounter};
pub use entry_rows::EntryRows;
pub use entry_summary::{EntrySummary, prepared_write};
pub use evaluate::{CommandResult, CommandWrapper, EvaluatedBatch, Evaluator};
pub use garbage::GarbageTotals;
pub use gc::may_drop;
pub use page::{PageRequest, ScanPage, scan_page, scan_page_as, scan_short_page};
pub use participant::lock_row::keys_changed_by_lock;
pub use participant::status::{
    CommittedRecords, UnfinishedTxn, expired_locks, locked_at, resolved_ts, txn_status,
    unfinished_txns,
};
pub use range_validation::RangeValidation;
pub use ranges::parts::{SizeEstimator, parts};
pub use ranges::salvage::{OwnershipProof, RangeCopy, SalvagedTxns, end_open_txns, newest_copies};
pub use ranges::size::{RangeSize, estimate_size};
pub use ranges::split_key::{
    next_key_of_txn, request_span, split_key_for_load, split_key_for_size,
};
pub use read::{
    ReadAttempt, ResolvedTxns, TxnVisibility, check_in_history, check_readable, read_key,
};
pub use state::{FrozenShard, ShardState, StateVersion, TxnCounts};
