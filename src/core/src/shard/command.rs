//! Executes one command: checks whether it is admissible, and then calls the function for its operation.

use std::sync::Arc;

use super::budget::CommandBudget;
use super::context::{CommandContext, CommandSupport, TxnExecution};
use super::ranges::{merge, split};
use super::search::RangeSearch;
use super::txn::{commit, decide, finish, lock, mark, prepare};
use super::{ShardState, batch, counter, gc, single};
use kvorum_storage::engine::Overlay;
use kvorum_storage::journal::Journals;
use kvorum_types::RequestId;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    Decision, KeyRange, Operation, Outcome, Refusal, Result, ShardId, Timestamp, TxnCommand, TxnWrite,
};

/// The shards that the commands of a batch have created and absorbed.
#[derive(Clone, Default)]
pub(super) struct ShardChanges {
    pub new_shards: Vec<ShardState>,
    pub absorbed: Vec<ShardId>,
}

/// Returns whether an operation may change other fields of the [`ShardState`] than its counts.
pub(super) fn changes_shard(operation: &Operation) -> bool {
    use Operation::{Absorb, AdvanceSafePoint, DiscardHistory, Freeze, SetGuard, Split, Unfreeze};
    matches!(
        operation,
        AdvanceSafePoint { .. }
            | Split { .. }
            | Freeze { .. }
            | Unfreeze { .. }
            | Absorb { .. }
            | DiscardHistory
            | SetGuard(_)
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
        Operation::SetGuard(guard) => {
            state.guards.expire(timestamp);
            if !state.guards.has_room_for(guard) {
                return Ok(Some(Outcome::Refused(Refusal::TooManyGuards)));
            }
            let (since, range) = (state.guards.install(guard, timestamp), state.descriptor.range.clone());
            let oldest = lock::oldest_write_lock(&*overlay, state.counts, &range)?;
            Outcome::GuardSet { range, has_earlier_locks: oldest.is_some_and(|oldest| oldest < since) }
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
    let ShardState { descriptor, safe_point, counts, range_since, inherited, guards, .. } = state;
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
        guards,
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
        | Operation::SetGuard(_)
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
            Operation::Txn(TxnCommand::Commit { part, .. } | TxnCommand::CommitPrimary { part, .. })
                if !part.deletions.is_empty() =>
            {
                false
            }
            Operation::Txn(TxnCommand::Commit { part, .. }) => part.ranges.iter().all(covered),
            Operation::Txn(TxnCommand::Prepare { primary, part, listed }) => {
                // A STAGING record requires a write lock on the primary key.
                let staged =
                    listed.is_none() || part.writes.iter().map(TxnWrite::key).any(|key| key == primary);
                // A prepare has either deletions, or reads and writes.
                let has_one_kind = part.deletions.is_empty() == (part.has_reads() || !part.writes.is_empty());
                part.all_ranges().all(covered) && staged && has_one_kind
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

/// An operation with its request id and timestamp.
#[derive(Clone, Debug)]
pub struct ShardCommand {
    /// The request id, by which retries are recognised (rule R8).
    pub id: RequestId,
    /// The timestamp of the command. The leader requests it from the timestamp oracle after it has received
    /// the command.
    pub timestamp: Timestamp,
    /// The operation.
    pub operation: Operation,
    /// The work that this attempt may do.
    pub budget: CommandBudget,
    /// The search of the command's ranges, after [`CommandResult::NeedsSearch`](super::CommandResult::NeedsSearch).
    pub search: Option<Arc<RangeSearch>>,
}

impl ShardCommand {
    /// Creates a command with the largest budget.
    pub fn new(id: RequestId, timestamp: Timestamp, operation: Operation) -> Self {
        Self { id, timestamp, operation, budget: CommandBudget::LARGEST, search: None }
    }
}
