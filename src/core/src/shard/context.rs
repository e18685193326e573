//! The context in which the operations of a shard are executed.

use super::budget::CommandMeter;
use super::search::RangeSearch;
use super::txn::range_locks::RangeLocks;
use super::{TxnCounts, WriteGuards};
use kvorum_storage::engine::Overlay;
use kvorum_storage::journal::Journals;
use kvorum_types::{
    BudgetExcess, BudgetKind, Error, KeyRange, Refusal, RequestId, Result, Timestamp, TxnId, limits,
};

/// What the evaluator provides for a command.
#[derive(Clone, Copy)]
pub(super) struct CommandSupport<'s> {
    pub meter: &'s CommandMeter<'s>,
    pub range_locks: &'s RangeLocks,
    /// The search of the command's ranges. The evaluator has checked all writes since its first page.
    pub search: Option<&'s RangeSearch>,
    /// Set if the command has exceeded the largest budget. It must then record this refusal, so that a delayed copy
    /// of it can't succeed later (rule R8).
    pub excess: Option<BudgetExcess>,
}

/// The context of a command: its id and timestamp, and the relevant parts of the shard's state.
#[derive(Clone, Copy)]
pub(super) struct CommandContext<'s> {
    /// The request id, by which retries are recognised (rule R8 in docs/architecture/rules.md).
    pub id: RequestId,
    /// The timestamp of the command. The versions that the command writes have this commit timestamp, unless
    /// the command itself contains the commit timestamp of a transaction.
    pub timestamp: Timestamp,
    /// Versions that were superseded or deleted at or before this timestamp are treated as absent.
    pub safe_point: Timestamp,
    /// The number of locks of each kind. If there are none, the command does not search for locks.
    pub counts: TxnCounts,
    pub range: &'s KeyRange,
    pub guards: &'s WriteGuards,
    pub journals: Journals<'s>,
    /// The time of the shard's last split or merge; see [`super::ShardState::range_since`].
    pub range_since: Timestamp,
    /// The transaction whose locks the command ignores. Only set for a prepare: it can be a retry, and must
    /// not be blocked by the locks of its own transaction.
    pub ignore_locks_of: Option<TxnId>,
    pub support: CommandSupport<'s>,
}

impl CommandContext<'_> {
    /// Returns a refusal if the request id is too old for a write (rule R7). Garbage collection may then have
    /// removed rows that are needed to recognise a retry, or to detect changes of the data that a transaction
    /// has read.
    pub(super) fn too_old(&self) -> Option<Refusal> {
        let age_ms = self.timestamp.ms().saturating_sub(self.id.seen_ts.ms());
        (age_ms > limits::MAX_COMMAND_AGE_MS || self.id.seen_ts < self.safe_point)
            .then_some(Refusal::TooOld { age_ms })
    }
}

/// The state that a command of the commit protocol reads and changes.
pub(super) struct TxnExecution<'a, 'v> {
    pub overlay: &'a mut Overlay<'v>,
    pub counts: &'a mut TxnCounts,
    pub range: &'a KeyRange,
    pub context: CommandContext<'a>,
    /// The size of the overlay's batch before the command.
    pub before_bytes: usize,
}

impl<'a> TxnExecution<'a, '_> {
    pub(super) fn context(&self) -> CommandContext<'a> {
        CommandContext { counts: *self.counts, ..self.context }
    }

    /// Stops the command if it has exceeded its budget for written rows.
    pub(super) fn check_written(&self) -> Result<()> {
        let (meter, written_bytes) = (self.context.support.meter, self.written_bytes());
        if written_bytes > meter.budget().written_bytes {
            meter.count(BudgetKind::WrittenBytes, written_bytes)?;
        }
        Ok(())
    }

    fn written_bytes(&self) -> usize {
        self.overlay.batch().encoded_bytes() - self.before_bytes
    }

    /// Whether the command has written so much that it should release no more locks.
    pub(super) fn is_full(&self) -> bool {
        self.written_bytes() >= self.context.support.meter.budget().release_bytes
    }
}

/// The error for a retry whose first outcome would exceed the budget if it were computed again.
pub(super) fn outcome_too_costly() -> Error {
    Error::undetermined(
        "an earlier attempt of this request was executed, but its keys have been written too often since then to \
         return its results again: read the keys",
    )
}
