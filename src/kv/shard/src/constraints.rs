//! Write constraints, which ensure that a feature checks every new value in a range of keys.
//!
//! A *rule* is a row of the feature that says what to check, for example that a field is unique. A constraint contains
//! only the key of this row, which also identifies the constraint.
//!
//! The coordinator of a transaction learns the constraints from a shard. The feature then reads its rule at the start
//! timestamp, and adds reads and writes to the transaction. A retried commit has the same start timestamp, and so sees
//! the same rule. This matters because all attempts of a commit must have the same content (rule R8).
//!
//! A constraint passes through three stages. Each is installed in all shards before the next step begins:
//!
//! ```text
//! Announced   in all shards   each coordinator now looks for the rule; puts become transactions
//! the feature writes the rule
//! Enforced    in all shards   aborts the transactions that may have started before the rule, and waits for their locks
//! the feature ends the rule
//! Ended       in all shards   aborts the transactions that may have started before the end of the rule, and waits for
//!                             their locks; the constraint stays as long as earlier requests can be retried
//! ```
//!
//! Deletions are never checked. The constraints of restores have other stages, which [`offline`] describes.

mod offline;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvorum_types::{ConstraintStage, Timestamp, TxnWrite, WriteConstraint, limits};

/// Leaves room for two versions of each index, and for some constraints that have ended.
const MAX_CONSTRAINTS: usize = 512;

/// The constraints for the keys of a shard and of all later shards. The shard of a transaction's first new
/// value therefore knows all constraints that affect the transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WriteConstraints(Vec<InstalledConstraint>);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct InstalledConstraint {
    constraint: WriteConstraint,
    /// When the constraint reached its stage in this shard.
    since: Timestamp,
}

impl InstalledConstraint {
    fn is_rule(&self) -> bool {
        !matches!(self.constraint.stage, ConstraintStage::Restore(_))
    }

    fn affects(&self, writes: &[TxnWrite]) -> bool {
        writes
            .iter()
            .any(|write| !write.is_delete() && self.constraint.range.contains(write.key()))
    }
}

impl WriteConstraints {
    /// Returns those of `constraints` that a shard of a recovered cluster needs, if it begins at `start`.
    pub fn recovered(constraints: &[WriteConstraint], start: &Bytes, now: Timestamp) -> Self {
        let mut all = Self::default();
        for constraint in constraints {
            all.install(constraint, now);
        }
        all.starting_at(start)
    }

    /// Returns whether no feature has a constraint.
    pub fn is_empty(&self) -> bool {
        self.rules().next().is_none()
    }

    /// Returns the constraints of features, and not those of restores.
    fn rules(&self) -> impl Iterator<Item = &InstalledConstraint> {
        self.0.iter().filter(|installed| installed.is_rule())
    }

    /// Returns whether a key is constrained, or was constrained during the lifetime of a request id. Unlike
    /// [`covers`](Self::covers), this includes the constraints that have ended.
    pub fn has_covered(&self, key: &[u8]) -> bool {
        self.rules()
            .any(|installed| installed.constraint.range.contains(key))
    }

    /// Returns whether only transactions may write values to a key.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.rules().any(|InstalledConstraint { constraint, .. }| {
            constraint.stage != ConstraintStage::Ended && constraint.range.contains(key)
        })
    }

    /// Returns the rules that may apply to a transaction.
    pub fn rules_for(&self, start_ts: Timestamp, writes: &[TxnWrite]) -> Vec<Bytes> {
        let mut rules = Vec::new();
        for installed in self.rules() {
            let ended_before_start =
                installed.constraint.stage == ConstraintStage::Ended && installed.since <= start_ts;
            if !ended_before_start && installed.affects(writes) {
                rules.push(installed.constraint.rule.clone());
            }
        }
        rules
    }

    /// Returns whether a rule for these writes may have begun or ended after `start_ts`.
    pub(super) fn changed_after(&self, start_ts: Timestamp, writes: &[TxnWrite]) -> bool {
        self.rules().any(|installed| {
            installed.constraint.stage != ConstraintStage::Announced
                && start_ts < installed.since
                && installed.affects(writes)
        })
    }

    pub(super) fn has_capacity_for(&self, constraint: &WriteConstraint) -> bool {
        self.0.len() < MAX_CONSTRAINTS
            || self
                .0
                .iter()
                .any(|installed| installed.constraint.rule == constraint.rule)
    }

    /// Adds a constraint, or advances its stage. Returns since when the constraint has had its stage.
    pub(super) fn install(&mut self, constraint: &WriteConstraint, now: Timestamp) -> Timestamp {
        let new = InstalledConstraint {
            constraint: constraint.clone(),
            since: now,
        };
        match self
            .0
            .iter_mut()
            .find(|installed| installed.constraint.rule == constraint.rule)
        {
            Some(installed) if installed.constraint.stage >= constraint.stage => {
                return installed.since;
            }
            Some(installed) => *installed = new,
            None => self.0.push(new),
        }
        now
    }

    /// Removes the constraints that ended before the oldest request id that is still accepted.
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.0.retain(|installed| {
            installed.constraint.stage != ConstraintStage::Ended
                || now.ms() <= installed.since.ms() + limits::MAX_COMMAND_AGE_MS
        });
    }

    /// Returns the constraints for a new shard that begins at `start`.
    pub(super) fn starting_at(&self, start: &Bytes) -> Self {
        let needed = self.0.iter().filter(|installed| {
            installed
                .constraint
                .range
                .end
                .as_ref()
                .is_none_or(|end| end > start)
        });
        Self(needed.cloned().collect())
    }

    /// Adds the constraints of an absorbed shard. If both shards have a constraint in different stages, the merged
    /// shard gets the later stage. The keys of one shard enter that stage only with the merge, so it counts from `now`.
    pub(super) fn absorb(&mut self, other: &Self, now: Timestamp) {
        self.absorb_restores(other);
        for theirs in other.rules() {
            match self
                .0
                .iter_mut()
                .find(|ours| ours.constraint.rule == theirs.constraint.rule)
            {
                Some(ours) if ours.constraint.stage == theirs.constraint.stage => {
                    ours.since = ours.since.max(theirs.since)
                }
                Some(ours) => {
                    ours.constraint.stage = ours.constraint.stage.max(theirs.constraint.stage);
                    ours.since = now;
                }
                None => self.0.push(theirs.clone()),
            }
        }
    }
}
