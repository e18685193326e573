//! The types that all other crates of kvorum share: ids, keys, limits, errors, timestamps and commands, and
//! their storage formats ([`codec`]).

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

#[allow(missing_docs)] // Not part of the public API.
pub mod batch;
mod budget;
pub mod bugs;
mod change;
pub mod codec;
#[allow(
    missing_docs,
    reason = "the fields of variants have comments only if their names are not enough"
)]
mod command;
mod constraint;
mod controls;
pub mod counter;
mod descriptor;
mod error;
pub mod error_chain;
mod expiry;
mod id;
pub mod json;
mod key;
pub mod limits;
mod named_enum;
mod page_rows;
mod parse;
mod printable;
mod read;
mod record;
#[allow(
    missing_docs,
    reason = "the fields of variants have comments only if their names are not enough"
)]
mod refusal;
mod timestamp;
pub mod tuple;
#[allow(
    missing_docs,
    reason = "the fields of variants have comments only if their names are not enough"
)]
mod txn;
pub mod value;
mod version;

pub use budget::{BudgetExceeded, BudgetKind};
pub use change::{BeforeImage, Change, Changes, ReplacedVersion};
pub use command::{BatchResult, BatchStep, Operation, Outcome};
pub use constraint::{ConstraintStage, RangeAccess, RestoreStage, WriteConstraint};
pub use controls::escape_controls;
pub use descriptor::{NodeRecord, ShardDescriptor};
pub use error::{
    Conflict, ConflictReason, DuplicateValue, Error, ErrorCause, ErrorKind, LeaderHint, Moved,
    Result,
};
pub use expiry::Expiry;
pub use id::{ClusterId, Epoch, LeaseId, NodeId, PublicTxnId, RequestId, ShardId, StoreId, TxnId};
pub use key::{Direction, KeyPrefix, KeyRange, is_valid_name, key_after, prefix_end};
pub use page_rows::{PageRows, RecordMetadata};
pub use printable::{escaped_text, printable, quoted_key, tuple_or_text};
pub use read::{ReadAt, ReadInfo, ReadLevel, ReplicaRole};
pub use record::{Condition, Expect, Record, VersionOrigin};
pub use refusal::{Lock, MergeRefusalReason, Refusal};
pub use timestamp::Timestamp;
pub use tuple::escape::{escape, unescape};
pub use txn::{
    AbortReason, CommitWindow, Decision, PreparedShards, PutLease, PutOptions, TxnCommand,
    TxnListItem, TxnOutcome, TxnPart, TxnStatus, TxnWrite,
};
pub use version::{ClusterVersion, SupportedVersions};
