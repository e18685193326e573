//! Executes one command: checks whether it is admissible, and then calls the function for its operation.

use super::budget::CommandMeter;
use super::ranges::{merge, split};
use super::search::RangeSearch;
use super::txn::range_locks::RangeLocks;
use super::txn::{commit, decide, finish, mark, prepare};
use super::{ShardCommand, ShardState, TxnCounts, batch, counter, gc, single};
use kvorum_storage::engine::Overlay;
use kvorum_storage::journal::Journals;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    BudgetExcess, BudgetKind, Decision, Error, KeyRange, Operation, Outcome, Refusal, RequestId, Result,
    ShardId, Timestamp, TxnCommand, TxnId, TxnWrite, limits,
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
    pub journals: Journals<'s>,
    /// The time of the shard's last split or merge; see [`ShardState::range_since`].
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
    before_bytes: usize,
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

/// The shards that the commands of a batch have created and absorbed.
#[derive(Clone, Default)]
pub(super) struct ShardChanges {
    pub new_shards: Vec<ShardState>,
    pub absorbed: Vec<ShardId>,
}

/// Returns whether an operation may change other fields of the [`ShardState`] than its counts.
pub(super) fn changes_shard(operation: &Operation) -> bool {
    use Operation::{Absorb, AdvanceSafePoint, DiscardHistory, Freeze, Split, Unfreeze};
    matches!(
        operation,
        AdvanceSafePoint { .. }
            | Split { .. }
            | Freeze { .. }
            | Unfreeze { .. }
            | Absorb { .. }
            | DiscardHistory
    )
}

/// Returns whether an operation is refused if it exceeds the largest budget. The other operations complete
/// transactions or maintain the shard. Their work is limited by the locks of commands that were accepted.
pub(super) fn may_refuse(operation: &Operation) -> bool {
    use TxnCommand::{Commit, CommitPrimary, Prepare};
    matches!(
        operation,
        Operation::CompareAndSwap { .. }
            | Operation::Batch { .. }
            | Operation::Txn(Commit { .. } | CommitPrimary { .. } | Prepare { .. })
    )
}

/// The error for a retry whose first outcome would exceed the budget if it were computed again.
pub(super) fn outcome_too_costly() -> Error {
    Error::undetermined(
        "an earlier attempt of this request was executed, but its keys have been written too often since then to \
         return its results again: read the keys",
    )
}

/// Executes a command: reads through `overlay`, adds the writes to it, and updates `state`. After an error, the
/// caller must undo these changes.
pub(super) fn execute(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    shards: &mut ShardChanges,
    command: &ShardCommand,
    support: CommandSupport<'_>,
) -> Result<Outcome> {
    match execute_on_shards(state, overlay, command, shards)? {
        Some(outcome) => Ok(outcome),
        None => execute_on_keys(state, overlay, command, support),
    }
}

/// Executes a command that changes the shard as a whole. Returns `None` for all other commands, unless the shard
/// is frozen: it then refuses them.
fn execute_on_shards(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    command: &ShardCommand,
    shards: &mut ShardChanges,
) -> Result<Option<Outcome>> {
    let timestamp = command.timestamp;
    if let Operation::Unfreeze { frozen_at } = command.operation {
        return Ok(Some(merge::unfreeze(state, frozen_at)));
    }
    if state.frozen.is_some() && !bugs::on(Bug::MergeWithoutFreeze) {
        return Ok(Some(Outcome::Refused(Refusal::OutOfRange)));
    }
    Ok(Some(match &command.operation {
        Operation::Split { at, .. } if !state.descriptor.range.contains(at) => {
            Outcome::Refused(Refusal::OutOfRange)
        }
        Operation::Split { at, child, by_operator } => {
            match split::split(state, overlay, timestamp, at, *child)? {
                Ok(mut new) => {
                    new.is_start_fixed = *by_operator;
                    let child = new.descriptor.clone();
                    shards.new_shards.push(new);
                    Outcome::Split { child }
                }
                Err(refusal) => Outcome::Refused(refusal),
            }
        }
        Operation::Freeze { into } => merge::freeze(state, timestamp, *into),
        Operation::Absorb { state: neighbour } => match merge::absorb(state, timestamp, neighbour)? {
            Ok(shard) => {
                shards.absorbed.push(shard);
                Outcome::Absorbed { shard: state.descriptor.clone() }
            }
            Err(refusal) => Outcome::Refused(refusal),
        },
        Operation::DiscardHistory => {
            state.discard_history(timestamp);
            Outcome::HistoryDiscarded { range: state.descriptor.range.clone() }
        }
        _ => return Ok(None),
    }))
}

fn execute_on_keys(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    command: &ShardCommand,
    support: CommandSupport<'_>,
) -> Result<Outcome> {
    if let Operation::AdvanceSafePoint { safe_point, truncated, is_urgent } = command.operation {
        // Repeating this command is harmless, so there is no need to look for an earlier attempt.
        return gc::advance_safe_point(state, &*overlay, command.timestamp, safe_point, truncated, is_urgent);
    }
    let ShardState { descriptor, safe_point, counts, range_since, inherited, .. } = state;
    let range = &descriptor.range;
    let (id, timestamp, safe_point, range_since) = (command.id, command.timestamp, *safe_point, *range_since);
    let prepares = matches!(command.operation, Operation::Txn(TxnCommand::Prepare { .. }));
    let ignore_locks_of = prepares.then_some(id);
    let context = CommandContext {
        id,
        timestamp,
        safe_point,
        counts: *counts,
        range,
        journals: Journals { own: descriptor.id, inherited: inherited.as_slice() },
        range_since,
        ignore_locks_of,
        support,
    };
    if let Some(refusal) = check_admissible(context, &command.operation) {
        return Ok(Outcome::Refused(refusal));
    }
    match &command.operation {
        Operation::Put { key, value } => single::put(overlay, context, key, value),
        Operation::Delete { key } => single::delete(overlay, context, key),
        Operation::CompareAndSwap { key, expect, value } => {
            single::compare_and_swap(overlay, context, key, expect, value.as_ref())
        }
        Operation::Add { key, delta } => counter::add(overlay, context, key, *delta),
        Operation::Batch { conditions, then, otherwise } => {
            batch::run(overlay, context, batch::BatchBody { conditions, then, otherwise })
        }
        Operation::Txn(command) => {
            let before_bytes = overlay.batch().encoded_bytes();
            run_txn(&mut TxnExecution { overlay, counts, range, context, before_bytes }, command)
        }
        // These were handled above.
        Operation::AdvanceSafePoint { .. }
        | Operation::DiscardHistory
        | Operation::Split { .. }
        | Operation::Freeze { .. }
        | Operation::Unfreeze { .. }
        | Operation::Absorb { .. } => Ok(Outcome::SafePoint { safe_point }),
    }
}

fn run_txn(exec: &mut TxnExecution<'_, '_>, command: &TxnCommand) -> Result<Outcome> {
    match command {
        TxnCommand::Commit { primary, part } => commit::commit(exec, primary, part, None),
        TxnCommand::Prepare { primary, part, listed } => {
            prepare::prepare(exec, prepare::PrepareBody { primary, part, listed: listed.as_ref() })
        }
        TxnCommand::Decide { primary, commit_ts, spans } => decide::decide(exec, primary, *commit_ts, spans),
        TxnCommand::Abort { primary, certain, spans } => decide::abort(exec, primary, *certain, spans),
        TxnCommand::Mark { key } => mark::mark(exec, key),
        TxnCommand::Finish { span, decision } => finish::finish(exec, span, *decision),
        TxnCommand::Forget { primary } => decide::forget(exec, primary),
        TxnCommand::CommitPrimary { primary, part, prepared } => {
            commit::commit(exec, primary, part, Some(prepared))
        }
    }
}

/// Returns a refusal if the command must be refused regardless of the stored rows.
///
/// These refusals are not recorded, because a retry may succeed: it has a later timestamp, and the shard's
/// range may have changed. The command still takes effect at most once, because the refused attempt had no
/// effect.
fn check_admissible(context: CommandContext<'_>, operation: &Operation) -> Option<Refusal> {
    if !in_range(context.range, operation) {
        return Some(Refusal::OutOfRange);
    }
    // To find an earlier attempt, a retry searches only the timestamps above `seen_ts`. An attempt must
    // therefore never write at or below `seen_ts`.
    if context.id.seen_ts >= context.timestamp {
        return Some(Refusal::FutureId { seen_ts: context.id.seen_ts });
    }
    match operation {
        // Don't refuse these commands for their age here. Commits and prepares check their age later, after
        // they have looked for an earlier attempt. The other commands only finish or abort a transaction that
        // has already begun, so they are accepted at any age (rule R7).
        Operation::Txn(command) => {
            let later = earlier_ts_in(command).filter(|earlier| *earlier >= context.timestamp);
            later.map(|seen_ts| Refusal::FutureId { seen_ts })
        }
        _ => context.too_old(),
    }
}

/// Returns whether the shard holds all keys of the operation. Ranges that are read must lie entirely within
/// the shard. Otherwise, changes in the rest of the range would not be detected.
fn in_range(range: &KeyRange, operation: &Operation) -> bool {
    // Avoid the allocation of `keys` for the most frequent operations.
    if let Operation::Put { key, .. } | Operation::Delete { key } = operation {
        return range.contains(key);
    }
    let named = operation.keys().into_iter().all(|key| range.contains(key));
    let covered = |read: &KeyRange| !read.is_empty() && range.covers(read);
    named
        && match operation {
            Operation::Txn(TxnCommand::Commit { part, .. }) => part.ranges.iter().all(covered),
            Operation::Txn(TxnCommand::Prepare { primary, part, listed }) => {
                // A STAGING record requires a write lock on the primary key.
                let staged =
                    listed.is_none() || part.writes.iter().map(TxnWrite::key).any(|key| key == primary);
                part.ranges.iter().all(covered) && staged && !part.is_empty()
            }
            Operation::Txn(TxnCommand::CommitPrimary { primary, part, .. }) => {
                // The command must write the primary key: after the transaction record has been deleted, only
                // the new version of this key proves the commit.
                part.ranges.iter().all(covered) && part.writes.iter().any(|write| write.key() == primary)
            }
            _ => true,
        }
}

/// Returns the commit timestamp or prepare timestamp that a command contains, if any. It was allocated before
/// the command was sent, so it must be below the timestamp of the command.
fn earlier_ts_in(command: &TxnCommand) -> Option<Timestamp> {
    match command {
        TxnCommand::Decide { commit_ts, .. } => *commit_ts,
        TxnCommand::Finish { decision: Decision::Committed { commit_ts }, .. } => Some(*commit_ts),
        TxnCommand::CommitPrimary { prepared, .. } => Some(prepared.after),
        _ => None,
    }
}
