//! Executes one command: checks whether it is admissible, and then calls the function for its operation.
//!
//! A command can be sent several times with the same request id. The id contains `seen_ts`, the newest timestamp that
//! the client had received when it created the id. All effects of the command have later timestamps.
//!
//! A command also has a *budget*, which limits its reads and writes. If it needs more, it is undone, and submitted
//! again with a larger budget, up to the largest one.

use std::sync::Arc;

use super::budget::CommandBudget;
use super::context::CommandContext;
use super::participant::{commit, decide, lock, prepare, resolve, rollback_marker};
use super::range_validation::RangeValidation;
use super::ranges::{merge, split};
use super::{batch, counter, expiry, gc, single};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    ConstraintStage, Decision, KeyRange, Operation, Outcome, Refusal, RequestId, RestoreStage,
    Result, Timestamp, TxnCommand, WriteConstraint,
};

/// Returns whether an operation may change other fields of the [`ShardState`](super::ShardState) than its counts.
pub(super) fn changes_shard(operation: &Operation) -> bool {
    use Operation::{
        Absorb, AdvanceSafePoint, DiscardHistory, Freeze, SetConstraint, Split, Unfreeze,
    };
    matches!(
        operation,
        AdvanceSafePoint { .. }
            | Split { .. }
            | Freeze { .. }
            | Unfreeze { .. }
            | Absorb { .. }
            | DiscardHistory
            | SetConstraint(_)
    )
}

/// Returns whether an operation is refused if it exceeds the largest budget. The other operations complete
/// transactions or maintain the shard. Their work is limited by the locks of commands that were accepted.
pub(super) fn may_refuse(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::CompareAndSwap { .. } | Operation::Batch { .. }
    ) || operation.txn_part().is_some()
}

/// Executes a command. After an error, the caller must undo its changes to the context.
pub(super) fn execute(
    context: &mut CommandContext<'_, '_>,
    operation: &Operation,
) -> Result<Outcome> {
    if let Some(refusal) = check_admissible(context, operation) {
        return Ok(Outcome::Refused(refusal));
    }

    match operation {
        Operation::Put { key, value, expiry } => single::put(context, key, value, *expiry),
        Operation::Delete { key } => single::delete(context, key),
        Operation::CompareAndSwap {
            key,
            expect,
            value,
            expiry,
        } => single::compare_and_swap(context, key, expect, value.as_ref(), *expiry),
        Operation::Add { key, delta, expiry } => counter::add(context, key, *delta, *expiry),
        Operation::Batch {
            conditions,
            then,
            otherwise,
        } => batch::run(
            context,
            batch::BatchBody {
                conditions,
                then,
                otherwise,
            },
        ),
        Operation::Expire { keys, now_unix_ms } => {
            expiry::delete_expired(context, keys, *now_unix_ms)
        }
        Operation::Txn(command) => run_txn(context, command),
        Operation::Cleanup(_) => unreachable!("the evaluator executes each item as a command"),
        // Repeating this command is harmless, so there is no need to look for an earlier attempt.
        Operation::AdvanceSafePoint {
            safe_point,
            truncated,
            is_urgent,
        } => gc::advance_safe_point(context, *safe_point, *truncated, *is_urgent),
        Operation::Split {
            at,
            child,
            by_operator,
        } => split::split(context, at, *child, *by_operator),
        Operation::Freeze { into } => Ok(merge::freeze(context.state, context.timestamp, *into)),
        Operation::Unfreeze { frozen_at } => Ok(merge::unfreeze(context.state, *frozen_at)),
        Operation::Absorb { state } => merge::absorb(context, state),
        Operation::DiscardHistory => {
            context.state.discard_history(context.timestamp);
            Ok(Outcome::HistoryDiscarded {
                range: context.range().clone(),
            })
        }
        Operation::SetConstraint(constraint) => match constraint.stage {
            ConstraintStage::Restore(stage) => set_access(context, constraint, stage),
            _ => set_constraint(context, constraint),
        },
    }
}

fn set_constraint(
    context: &mut CommandContext<'_, '_>,
    constraint: &WriteConstraint,
) -> Result<Outcome> {
    let constraints = &mut context.state.constraints;
    constraints.expire(context.timestamp);
    if !constraints.has_capacity_for(constraint) {
        return Ok(Outcome::Refused(Refusal::TooManyConstraints));
    }
    let since = constraints.install(constraint, context.timestamp);
    let range = context.range().clone();
    // A transaction that was prepared before the constraint can still commit. Report its locks, so that the caller
    // repeats this command until they are gone.
    let oldest = lock::oldest_write_lock(context.view(), context.state.counts, &range)?;
    Ok(Outcome::ConstraintSet {
        range,
        has_earlier_locks: oldest.is_some_and(|oldest| oldest.prepare_ts < since),
    })
}

/// Sets the access to the shard's part of the keys of a restore.
fn set_access(
    context: &mut CommandContext<'_, '_>,
    constraint: &WriteConstraint,
    stage: RestoreStage,
) -> Result<Outcome> {
    let Some(part) = context.range().intersect(&constraint.range) else {
        return Ok(Outcome::Refused(Refusal::OutOfRange));
    };
    // The shard has forgotten the requests before its safe point, which may have superseded this one.
    if stage.epoch < context.state.safe_point {
        let age_ms = context.timestamp.ms().saturating_sub(stage.epoch.ms());
        return Ok(Outcome::Refused(Refusal::TooOld { age_ms }));
    }
    let constraints = &mut context.state.constraints;
    let since = match constraints.set_access(&constraint.rule, &part, stage, context.timestamp) {
        Ok(since) => since,
        Err(refusal) => return Ok(Outcome::Refused(refusal)),
    };
    let oldest = lock::oldest_write_lock(context.view(), context.state.counts, &part)?;
    Ok(Outcome::ConstraintSet {
        range: context.range().clone(),
        has_earlier_locks: oldest.is_some_and(|oldest| oldest.prepare_ts < since),
    })
}

fn run_txn(context: &mut CommandContext<'_, '_>, command: &TxnCommand) -> Result<Outcome> {
    match command {
        TxnCommand::Commit { primary, part } => commit::commit(context, primary, part, None),
        TxnCommand::Prepare {
            primary,
            part,
            listed,
        } => prepare::prepare(context, primary, part, listed.as_deref()),
        TxnCommand::Decide {
            primary,
            commit_ts,
            spans,
        } => decide::decide(context, primary, *commit_ts, spans),
        TxnCommand::Abort {
            primary,
            certain,
            spans,
        } => decide::abort(context, primary, *certain, spans),
        TxnCommand::WriteRollbackMarker { key } => rollback_marker::write(context, key),
        TxnCommand::ResolveLocks { span, decision } => {
            resolve::resolve_locks(context, span, *decision)
        }
        TxnCommand::Forget { primary } => decide::forget(context, primary),
        TxnCommand::CommitPrimary {
            primary,
            part,
            prepared,
        } => commit::commit(context, primary, part, Some(prepared)),
    }
}

/// Returns a refusal if the command must be refused regardless of the stored rows.
///
/// These refusals are not recorded, because a retry may succeed: it has a later timestamp, and the shard's
/// range may have changed. The command still takes effect at most once, because the refused attempt had no
/// effect.
fn check_admissible(context: &CommandContext<'_, '_>, operation: &Operation) -> Option<Refusal> {
    // A frozen shard waits to be absorbed by its left neighbour, which may already own its keys.
    let is_frozen = context.state.frozen.is_some() && !bugs::on(Bug::MergeWithoutFreeze);
    if is_frozen && !matches!(operation, Operation::Unfreeze { .. }) {
        return Some(Refusal::OutOfRange);
    }
    if !is_in_range_and_well_formed(context.range(), operation) {
        return Some(Refusal::OutOfRange);
    }

    // These operations don't look for earlier attempts, so their ids need no checks.
    if changes_shard(operation) {
        return None;
    }

    // To find an earlier attempt, a retry searches only the timestamps above `seen_ts`. An attempt must
    // therefore never write at or below `seen_ts`.
    if context.id.seen_ts >= context.timestamp {
        return Some(Refusal::FutureId {
            seen_ts: context.id.seen_ts,
        });
    }

    match operation {
        // Don't refuse these commands for their age here. Commits and prepares check their age later, after
        // they have looked for an earlier attempt. The other commands only finish or abort a transaction that
        // has already begun, so they are accepted at any age (rule R7).
        Operation::Txn(command) => {
            let seen_ts = earlier_ts_in(command)?;
            (seen_ts >= context.timestamp).then_some(Refusal::FutureId { seen_ts })
        }
        _ if context.state.constraints.refuses_command(operation) => Some(Refusal::Offline),
        _ => context.too_old(),
    }
}

/// Returns whether the shard holds all keys of the operation. Ranges that are read must lie entirely within
/// the shard. Otherwise, changes in the rest of the range would not be detected.
///
/// Also returns false for a malformed commit or prepare, which is thus refused as out of range too.
fn is_in_range_and_well_formed(range: &KeyRange, operation: &Operation) -> bool {
    // Avoid the allocation of `keys` for the most frequent operations.
    if let Operation::Put { key, .. } | Operation::Delete { key } = operation {
        return range.contains(key);
    }
    if !operation.keys().into_iter().all(|key| range.contains(key)) {
        return false;
    }
    let (Operation::Txn(command), Some(part)) = (operation, operation.txn_part()) else {
        return true;
    };

    let writes = |key: &[u8]| part.writes.iter().any(|write| write.key() == key);
    let is_well_formed = match command {
        TxnCommand::Prepare {
            primary, listed, ..
        } => {
            // A prepare has either deletions, or reads and writes.
            let has_deletions = !part.deletions.is_empty();
            let has_reads_or_writes = part.has_reads() || !part.writes.is_empty();
            let has_one_kind = has_deletions != has_reads_or_writes;
            // A prepare with `listed` keys writes the STAGING record, which requires a write lock on the primary key.
            has_one_kind && (listed.is_none() || writes(primary))
        }
        // The command must write the primary key: after the transaction record has been deleted, only
        // the new version of this key proves the commit.
        TxnCommand::CommitPrimary { primary, .. } => part.deletions.is_empty() && writes(primary),
        _ => part.deletions.is_empty(),
    };
    is_well_formed
        && part
            .all_ranges()
            .all(|read| !read.is_empty() && range.covers(read))
}

/// Returns the commit timestamp or prepare timestamp that a command contains, if any. It was allocated before
/// the command was sent, so it must be below the timestamp of the command.
fn earlier_ts_in(command: &TxnCommand) -> Option<Timestamp> {
    match command {
        TxnCommand::Decide { commit_ts, .. } => Some(*commit_ts),
        TxnCommand::ResolveLocks {
            decision: Decision::Committed { commit_ts },
            ..
        } => Some(*commit_ts),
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
    /// How far the timestamp is ahead of the cluster's clock. The command fails if that makes a key expire early.
    pub lead_ms: u64,
    /// The operation.
    pub operation: Operation,
    /// The work that this attempt may do.
    pub budget: CommandBudget,
    /// The validation of the command's ranges, after
    /// [`CommandResult::NeedsRangeValidation`](super::CommandResult::NeedsRangeValidation).
    pub validation: Option<Arc<RangeValidation>>,
    /// Whether a transaction with locks in other shards may wait for a younger one, instead of being aborted. This can
    /// cause a deadlock, so the caller must repeat the command without this flag after a short time (rule R9).
    pub may_wait_for_younger: bool,
}

impl ShardCommand {
    /// Creates a command with the largest budget.
    pub fn new(id: RequestId, timestamp: Timestamp, operation: Operation) -> Self {
        Self {
            id,
            timestamp,
            lead_ms: 0,
            operation,
            budget: CommandBudget::LARGEST,
            validation: None,
            may_wait_for_younger: false,
        }
    }
}
