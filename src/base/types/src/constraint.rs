//! Write constraints: ranges of keys whose new values a feature must check, or that a restore has taken offline.
//! `kvorum_shard` describes both protocols.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyRange, Timestamp};

/// The stages of a [`WriteConstraint`], in their order. A shard never returns to an earlier stage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ConstraintStage {
    /// Writers look for the rule, which may not exist yet.
    Announced,
    /// The rule exists. Transactions that have started earlier are aborted.
    Enforced,
    /// The rule has ended. Transactions that have started earlier are aborted.
    Ended,
    /// A restore or an import determines the access to the keys. Such a constraint never has one of the other stages.
    Restore(RestoreStage),
}

/// What clients may do with the keys that a restore or an import fills.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum RangeAccess {
    /// The keys are incomplete, and can be neither read nor written.
    Offline,
    /// The keys are complete, but can't be written until their write constraints can be checked.
    ReadOnly,
    /// The restore has ended.
    Online,
}

/// The access that a restore or an import has set for a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RestoreStage {
    /// The access.
    pub access: RangeAccess,
    /// The commit timestamp of the restore's record when the access was set. It orders the requests of all commands.
    pub epoch: Timestamp,
    /// With [`RangeAccess::Online`], the start of the period in which the keys were offline. The shard sets it.
    pub offline_since: Timestamp,
}

/// A range of user keys whose new values must satisfy a rule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteConstraint {
    /// The internal key of the row with the rule, in the keyspace of its feature, or of the record of a restore.
    /// Identifies the constraint.
    pub rule: Bytes,
    /// The internal keys that are constrained.
    pub range: KeyRange,
    /// The stage.
    pub stage: ConstraintStage,
}
