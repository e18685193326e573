//! The context in which the operations of a shard are executed.
//!
//! The leader evaluates several commands as one *batch*, which becomes one log entry. Their writes collect in the *overlay*,
//! which lies on top of the stored rows, so that each command sees those before it. A command has a *budget* for the rows that
//! it reads and writes, and its *meter* counts them.

use bytes::Bytes;

use super::ShardState;
use super::budget::CommandMeter;
use super::entry_rows::StagedVersion;
use super::participant::range_locks::RangeLocks;
use super::range_validation::RangeValidation;
use crate::tuning::DELETION_STEP_BYTES;
use kvorum_rows::engine::{Overlay, View};
use kvorum_rows::mvcc::{self, Version, VersionRow};
use kvorum_types::{
    BudgetExceeded, BudgetKind, Error, KeyRange, Refusal, RequestId, Result, ShardId, Timestamp,
    TxnId, limits,
};

/// The shards that the commands of a batch have created and absorbed.
#[derive(Clone, Default)]
pub(super) struct ShardChanges {
    pub new_shards: Vec<ShardState>,
    pub absorbed: Vec<ShardId>,
}

/// The id and timestamp of a command, and everything that it reads and changes.
pub(super) struct CommandContext<'a, 'v> {
    /// The request id, by which retries are recognised (rule R8 in docs/architecture/rules.md).
    pub id: RequestId,
    /// The timestamp of the command. The versions that the command writes have this commit timestamp, unless
    /// the command itself contains the commit timestamp of a transaction.
    pub timestamp: Timestamp,
    /// See [`ShardCommand::lead_ms`](crate::ShardCommand::lead_ms).
    pub lead_ms: u64,
    pub state: &'a mut ShardState,
    pub shards: &'a mut ShardChanges,
    pub overlay: &'a mut Overlay<'v>,
    /// The versions in the overlay whose values replicas can copy from their locks.
    pub staged: &'a mut Vec<StagedVersion>,
    /// The size of the overlay's batch before the command.
    pub before_bytes: usize,
    /// What the command has written for the staged deletions of a committed transaction.
    pub deletion_bytes: usize,
    /// The transaction whose locks the command ignores. Only set for a prepare: it can be a retry, and must
    /// not be blocked by the locks of its own transaction.
    pub ignore_locks_of: Option<TxnId>,
    /// See [`ShardCommand::may_wait_for_younger`](crate::ShardCommand::may_wait_for_younger).
    pub may_wait_for_younger: bool,
    pub meter: &'a CommandMeter<'v>,
    pub range_locks: &'a RangeLocks,
    /// The result of checking the ranges that the command's transaction has read, if they were too large to check within
    /// the command. That check reads them in pages, so the evaluator has also checked all writes since its first page.
    pub validation: Option<&'a RangeValidation>,
    /// Set if the command has exceeded the largest budget. It must then record this refusal, so that a delayed copy
    /// of it can't succeed later (rule R8).
    pub excess: Option<BudgetExceeded>,
}

impl CommandContext<'_, '_> {
    pub fn view(&self) -> &dyn View {
        &*self.overlay
    }

    pub fn range(&self) -> &KeyRange {
        &self.state.descriptor.range
    }

    /// Returns the latest version of a key, which may be a tombstone.
    pub fn current(&self, key: &[u8]) -> Result<Option<VersionRow>> {
        mvcc::current(self.view(), key, self.state.safe_point)
    }

    /// Returns a version if it is a value that has not expired at the command's timestamp (rule R18).
    ///
    /// # Errors
    ///
    /// `Unavailable` if the version has expired only because the timestamp is ahead of the clock. After the oracle has
    /// moved to another node, its timestamps can be `lead_ms` ahead. Treating the key as absent would then make it
    /// expire early.
    pub fn existing<'r>(&self, row: Option<&'r VersionRow>) -> Result<Option<&'r VersionRow>> {
        let Some(row) = row else { return Ok(None) };
        if row.version.exists_at(self.timestamp) {
            return Ok(Some(row));
        }
        let clock = Timestamp::from_ms(self.timestamp.ms().saturating_sub(self.lead_ms));
        if row.version.exists_at(clock) {
            return Err(Error::unavailable(format!(
                "a key expires within {} ms, and can't be used until then, because the timestamp oracle has just \
                 moved to another node. Nothing was written: retry",
                self.lead_ms
            )));
        }
        Ok(None)
    }

    /// Returns the version of a key that an earlier attempt of the command wrote.
    pub fn own_version(
        &self,
        key: &[u8],
        current: Option<&VersionRow>,
    ) -> Result<Option<VersionRow>> {
        mvcc::written_by(
            self.view(),
            self.state.histories(),
            key,
            current,
            self.id,
            self.state.safe_point,
        )
    }

    pub fn write(
        &mut self,
        key: &Bytes,
        current: Option<VersionRow>,
        version: &Version,
    ) -> Result<()> {
        assert!(
            self.range().contains(key),
            "a shard writes only its own keys"
        );
        assert_eq!(
            version.id, self.id,
            "rule R8: a retry recognises the version by its id"
        );
        assert!(
            version.commit_ts > self.id.seen_ts,
            "rule R8: a retry searches only above its id"
        );
        assert!(
            version.commit_ts <= self.timestamp,
            "a commit timestamp has been issued"
        );
        mvcc::write(
            self.overlay,
            self.state.descriptor.id,
            key,
            current,
            version,
        )
    }

    /// Returns a refusal if the request id is too old for a write (rule R7). Garbage collection may then have
    /// removed rows that are needed to recognise a retry, or to detect changes of the data that a transaction
    /// has read.
    pub fn too_old(&self) -> Option<Refusal> {
        let age_ms = self.timestamp.ms().saturating_sub(self.id.seen_ts.ms());
        (age_ms > limits::MAX_COMMAND_AGE_MS || self.id.seen_ts < self.state.safe_point)
            .then_some(Refusal::TooOld { age_ms })
    }

    /// Returns whether the command's transaction may wait for `holder` while it has locks in other shards (rule R9).
    /// Ids are ordered by start timestamp, and waiting only for older transactions can't form a cycle.
    pub fn may_wait_for(&self, holder: TxnId) -> bool {
        holder < self.id || self.may_wait_for_younger
    }

    /// Stops the command if it has exceeded its budget for written rows.
    ///
    /// The meter adds up what it is told, and the evaluator reports the written bytes once, after the command. So they
    /// are reported here only if they exceed the budget, which makes the meter return the error that stops the command.
    pub fn check_written(&self) -> Result<()> {
        if self.written_bytes() > self.meter.budget().written_bytes {
            self.meter
                .count(BudgetKind::WrittenBytes, self.written_bytes())?;
        }
        Ok(())
    }

    pub fn written_bytes(&self) -> usize {
        self.overlay.batch().encoded_bytes() - self.before_bytes
    }

    /// Whether the command has written so much for a committed transaction that it should leave the remaining locks to
    /// the next command.
    pub fn is_full(&self) -> bool {
        self.written_bytes() >= self.meter.budget().release_bytes
            || self.deletion_bytes >= DELETION_STEP_BYTES
    }
}

/// The error for a retry whose first outcome would exceed the budget if it were computed again.
pub(super) fn outcome_too_costly() -> Error {
    Error::undetermined(
        "an earlier attempt of this request was executed, but its keys have been written too often since then to \
         return its results again: read the keys",
    )
}
