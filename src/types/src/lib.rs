//! The types that all other crates of kvorum share: ids, keys, limits, errors, timestamps and commands, and
//! their storage formats ([`codec`]).

mod budget;
pub mod bugs;
mod change;
pub mod codec;
mod command;
mod descriptor;
mod error;
mod id;
mod key;
pub mod limits;
mod read;
mod record;
mod timestamp;
mod txn;
pub mod value;
mod version;

pub use budget::{BudgetExcess, BudgetKind};
pub use change::{BeforeImage, Change, Changes, ReplacedVersion};
pub use command::{
    BatchResult, BatchStep, Condition, Expect, MergeObstacle, Operation, Outcome, Refusal, RequestId,
};
pub use descriptor::{Epoch, NodeRecord, ShardDescriptor};
pub use error::{Conflict, ConflictReason, Error, ErrorKind, LeaderHint, Moved, Result};
pub use id::{ClusterId, NodeId, ShardId, StoreId};
pub use key::{Direction, KeyRange, is_valid_name, key_after, prefix_end};
pub use read::{ReadAt, ReadInfo, ReadLevel, ReplicaRole};
pub use record::{Record, VersionOrigin};
pub use timestamp::Timestamp;
pub use txn::{
    AbortReason, Decision, Lock, PreparedShards, TxnCommand, TxnId, TxnOutcome, TxnPart, TxnStatus, TxnWrite,
};
pub use version::ClusterVersion;
