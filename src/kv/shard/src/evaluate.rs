//! The evaluator of a shard's leader: turns batches of commands into log entries.
//!
//! CockroachDB calls this [proposer-evaluated KV]. In that design, a write waits until earlier writes of its
//! keys have been applied. Here, it reads their pending rows.
//!
//! A command is evaluated once, before anything is in the log. If it is too expensive or fails, it is undone, and
//! affects neither the other commands nor the other replicas.
//!
//! The leader doesn't wait for an entry before it evaluates the next batch. It reads the rows of its *pending*
//! entries on top of the applied rows:
//!
//! ```text
//! applied rows     a=1                      state @10
//! pending entry    a=2                      state @10 → @11
//! add a 5          reads a=2, writes a=7    state @11 → @12
//! ```
//!
//! The number after `@` is the state's *closed* timestamp: that of the last command of its last entry. It grows with each
//! entry, so it also shows which entries a replica has applied. Each entry names the state on which it was evaluated, and
//! a replica with another state *ignores* the entry.
//!
//! A pending entry may never be committed. So the *driver*, which calls the evaluator and proposes its entries to Raft,
//! must follow two rules:
//!
//! - It releases an outcome only when the batch's entry and all earlier ones have been applied, and were not ignored.
//!   If a batch has no entry, it also confirms that it still leads.
//! - If an entry is not applied, it waits until no later one is in flight, and then calls [`Evaluator::reset`].
//!
//! [proposer-evaluated KV]: https://github.com/cockroachdb/cockroach/blob/master/docs/RFCS/20160420_proposer_evaluated_kv.md

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::sync::Arc;

use super::budget::{CommandMeter, Interruption};
use super::command::{self, ShardCommand};
use super::context::{CommandContext, ShardChanges};
use super::entry_rows::{EntryRows, StagedVersion};
use super::participant::range_locks::RangeLocks;
use super::range_validation::ActiveValidations;
use super::{ShardEntry, ShardState, StateChange, changes, invariants};
use crate::tuning::{BATCH_SHARE_BYTES, MAX_EXPECTED_KEYS, ROW_COST_BYTES};
use kvorum_rows::engine::{BatchEntry, Family, LayeredView, Overlay, View, WrittenRows};
use kvorum_rows::mvcc::RecentRequests;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    BudgetExceeded, BudgetKind, Error, KeyRange, Operation, Outcome, Refusal, Result, Timestamp,
    TxnListItem, TxnOutcome,
};

/// The size of a changelog row without its key.
const CHANGELOG_ROW_BYTES: usize = 48;

/// The result of an attempt to evaluate a command. Only an attempt with an outcome can have an effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandResult {
    /// The command was executed or refused.
    Outcome(Outcome),
    /// Submit the command again with [`CommandBudget::larger`](super::CommandBudget::larger).
    NeedsLargerBudget,
    /// The command's ranges are too long. If it had no [`RangeValidation`](super::RangeValidation), submit it
    /// again with one. Otherwise, read all pages of the validation first. Like an outcome, this result must
    /// wait for earlier entries.
    NeedsRangeValidation,
    /// The batch was full. Submit the command again.
    Deferred,
    /// The evaluation has failed.
    Failed(Error),
}

/// The result of evaluating a batch of commands.
#[derive(Debug)]
pub struct EvaluatedBatch {
    /// The entry to propose, or `None` if the commands change nothing.
    pub entry: Option<ShardEntry>,
    /// One result for each command.
    pub results: Vec<CommandResult>,
    /// The number of stored rows that the commands have read.
    pub read_rows: usize,
    /// The first error of the storage engine, if there was one.
    pub engine_error: Option<Error>,
}

/// Calls its second argument, which executes the command at the given position in the batch. With such a function,
/// a driver can turn panics into errors.
pub type CommandWrapper<'a> =
    &'a dyn Fn(usize, &mut dyn FnMut() -> Result<Outcome>) -> Result<Outcome>;

/// The leader's state between two batches.
#[derive(Default)]
pub struct Evaluator {
    term: u64,
    /// The entries that may not have been applied yet. Oldest first.
    pending: VecDeque<PendingEntry>,
    /// The state after the last entry.
    head: Option<ShardState>,
    caches: LeaderCaches,
}

struct PendingEntry {
    /// The closed timestamp of the state after the entry.
    closed: Timestamp,
    rows: Arc<WrittenRows>,
}

/// Information that is only valid if the evaluator has seen all writes since it was collected.
#[derive(Default)]
struct LeaderCaches {
    /// `None` until the locks are needed.
    range_locks: Option<RangeLocks>,
    validations: ActiveValidations,
    /// The rows that were recently added to the `request` family, in which commands look for an earlier attempt of
    /// their request. Its filter skips the reads of rows that can't exist.
    requests: Option<RecentRequests>,
}

impl Evaluator {
    /// Forgets all pending entries.
    pub fn reset(&mut self) {
        *self = Self {
            term: self.term,
            ..Self::default()
        };
    }

    /// Frees the memory of the entries that the replica has applied.
    pub fn forget_applied(&mut self, applied: &ShardState) {
        self.pending.retain(|entry| entry.closed > applied.closed);
    }

    /// Evaluates a batch of commands. Its entry is pending from now on.
    ///
    /// `term` is the leader's term, in which it must have applied an entry. `applied` is the state of its replica,
    /// and `view` must have been created after this state was read.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the new rows are malformed. Nothing is pending for this batch then, but call
    /// [`reset`](Self::reset). The errors of single commands are in the results.
    pub fn evaluate(
        &mut self,
        term: u64,
        (applied, view): (&ShardState, &dyn View),
        commands: &[impl Borrow<ShardCommand>],
        wrapper: CommandWrapper<'_>,
    ) -> Result<EvaluatedBatch> {
        let commands: Vec<&ShardCommand> = commands.iter().map(Borrow::borrow).collect();
        let base = self.base_state(term, applied);
        let Some(closed) = last_timestamp(&base, &commands) else {
            let refused = Outcome::Refused(Refusal::StaleTimestamp {
                closed: base.closed,
            });
            let results = vec![CommandResult::Outcome(refused); commands.len()];
            return Ok(EvaluatedBatch {
                entry: None,
                results,
                read_rows: 0,
                engine_error: None,
            });
        };

        // The commands read the pending rows on top of the applied ones. The meter counts what they read.
        let layered = LayeredView {
            base: view,
            layers: self.pending.iter().map(|entry| &*entry.rows).collect(),
        };
        let mut requests = match self.caches.requests.take() {
            Some(requests) => requests,
            None => RecentRequests::new(base.descriptor.id, base.closed),
        };
        let filtered = requests.filter(&layered);
        let meter = CommandMeter::new(&filtered);

        // Execute the commands in order. Each sees the writes of the previous ones in the overlay.
        let keys: usize = commands
            .iter()
            .map(|command| command.operation.key_count())
            .sum();
        let mut batch = BatchEvaluation {
            overlay: Overlay::new(&meter).with_capacity(keys.min(MAX_EXPECTED_KEYS)),
            meter: &meter,
            state: base.clone(),
            shards: ShardChanges::default(),
            staged: Vec::new(),
            caches: &mut self.caches,
            small_work_bytes: 0,
            large_work_bytes: 0,
            read_rows: 0,
        };
        let mut results = Vec::with_capacity(commands.len());
        for (position, command) in commands.into_iter().enumerate() {
            results.push(batch.run(command, &|execute| wrapper(position, execute)));
        }

        let BatchEvaluation {
            mut overlay,
            mut state,
            mut shards,
            staged,
            read_rows,
            ..
        } = batch;

        // Derive the totals for garbage collection, and the changelog, from the written rows.
        let garbage_before = state.garbage;
        state.garbage.count(overlay.batch(), closed)?;
        for child in &mut shards.new_shards {
            let new_garbage = state.garbage.since(garbage_before);
            child.garbage.inherit(new_garbage, child.closed);
        }
        changes::write_rows(&mut state, &mut overlay)?;

        let rows = Arc::new(overlay.into_rows());
        let engine_error = meter.engine_error.take();
        drop(filtered);
        requests.record(rows.batch(), closed);
        self.caches.requests = Some(requests);

        // Only a batch that changes something needs an entry. The next batch builds on it.
        let mut entry = None;
        if !rows.batch().is_empty() || state != base {
            state.closed = closed;
            let change = state_change(&base, &state, shards);
            self.pending.push_back(PendingEntry {
                closed,
                rows: rows.clone(),
            });
            self.head = Some(state);
            let rows = EntryRows {
                written: rows,
                staged,
            };
            entry = Some(ShardEntry::Writes(Box::new(change), rows));
        }

        Ok(EvaluatedBatch {
            entry,
            results,
            read_rows,
            engine_error,
        })
    }

    /// Returns the state on which the next batch is evaluated.
    fn base_state(&mut self, term: u64, applied: &ShardState) -> ShardState {
        // The pending entries of an earlier term may have been lost.
        let is_new_term = self.term != term;
        self.term = term;
        if is_new_term && !bugs::on(Bug::PendingKeptInNewTerm) {
            self.reset();
        }
        self.forget_applied(applied);

        if let Some(head) = &self.head
            && !self.pending.is_empty()
        {
            return head.clone();
        }

        // Nothing is pending. The caches stay valid only if the replica has applied exactly the entries of this evaluator.
        let has_seen_all_writes = self
            .head
            .as_ref()
            .is_some_and(|head| head.closed == applied.closed);
        if !has_seen_all_writes {
            self.caches = LeaderCaches::default();
        }

        // The applied state also has the changes that don't pass through the evaluator, such as new replicas.
        self.head = Some(applied.clone());
        applied.clone()
    }
}

/// Returns the timestamp of the last command, or `None` if a timestamp is not above the previous one. All timestamps
/// of a batch are assigned together, so if one of them is wrong, none can be trusted.
fn last_timestamp(state: &ShardState, commands: &[&ShardCommand]) -> Option<Timestamp> {
    let mut last = state.closed;
    for command in commands {
        if command.timestamp <= last {
            return None;
        }
        last = command.timestamp;
    }
    Some(last)
}

/// Returns the difference between two states. It contains the whole new state only if a field has changed that most
/// entries don't change.
fn state_change(base: &ShardState, new: &ShardState, shards: ShardChanges) -> StateChange {
    let ShardState {
        closed,
        counts,
        changes,
        garbage,
        ..
    } = *new;
    let with_usual_changes = ShardState {
        closed,
        counts,
        changes,
        garbage,
        ..base.clone()
    };
    let state = (*new != with_usual_changes).then(|| new.clone());
    let ShardChanges {
        new_shards,
        absorbed,
    } = shards;
    StateChange {
        base: base.version(),
        closed,
        counts,
        changes,
        garbage,
        state,
        new_shards,
        absorbed,
    }
}

/// A [`CommandWrapper`] for one position in the batch.
type BoundWrapper<'a> = &'a dyn Fn(&mut dyn FnMut() -> Result<Outcome>) -> Result<Outcome>;

/// The purpose of an attempt to execute a command.
#[derive(Clone, Copy)]
enum AttemptMode {
    /// Does the command's work.
    Execute,
    /// Follows an attempt that has exceeded the largest budget. Doesn't repeat the work, but only records the refusal
    /// for retries.
    RecordRefusal(BudgetExceeded),
}

/// A batch during its evaluation.
struct BatchEvaluation<'a> {
    overlay: Overlay<'a>,
    meter: &'a CommandMeter<'a>,
    state: ShardState,
    shards: ShardChanges,
    /// The written versions whose values come from the locks of earlier entries.
    staged: Vec<StagedVersion>,
    caches: &'a mut LeaderCaches,
    /// How much of their [share](BATCH_SHARE_BYTES) the commands with a small budget have used.
    small_work_bytes: usize,
    /// How much of their share the other commands have used.
    large_work_bytes: usize,
    read_rows: usize,
}

impl BatchEvaluation<'_> {
    /// Returns the counter for the work of commands like this one.
    fn work_bytes(&mut self, command: &ShardCommand) -> &mut usize {
        if command.budget.is_small() {
            &mut self.small_work_bytes
        } else {
            &mut self.large_work_bytes
        }
    }

    /// Evaluates one command of the batch.
    fn run(&mut self, command: &ShardCommand, wrapper: BoundWrapper<'_>) -> CommandResult {
        if *self.work_bytes(command) >= BATCH_SHARE_BYTES {
            return CommandResult::Deferred;
        }
        if let Operation::Cleanup(items) = &command.operation {
            let outcomes = self.run_cleanup(command, items, wrapper);
            return CommandResult::Outcome(Outcome::Cleanup(outcomes));
        }

        let mut result = self.attempt(command, AttemptMode::Execute, wrapper);

        self.count_work(command);

        // The meter interrupts an expensive command with an error.
        if result.is_err()
            && let Some(interruption) = self.meter.interruption()
        {
            match interruption {
                Interruption::NeedsRangeValidation => return CommandResult::NeedsRangeValidation,
                Interruption::OverBudget(_) if !command.budget.is_largest() => {
                    return CommandResult::NeedsLargerBudget;
                }
                // No budget is large enough.
                Interruption::OverBudget(excess) => {
                    result = self.attempt(command, AttemptMode::RecordRefusal(excess), wrapper)
                }
            }
        }

        match result {
            Ok(outcome) => CommandResult::Outcome(outcome),
            Err(error) => CommandResult::Failed(error),
        }
    }

    /// Adds the work of the last attempt to the batch's totals. It counts even if the attempt was undone.
    fn count_work(&mut self, command: &ShardCommand) {
        let read_rows = self.meter.used(BudgetKind::ReadRows);
        let read_bytes = self.meter.used(BudgetKind::ReadBytes) + read_rows * ROW_COST_BYTES;
        let written_bytes = self.meter.used(BudgetKind::WrittenBytes);
        *self.work_bytes(command) += read_bytes.max(written_bytes);
        self.read_rows += read_rows;
    }

    /// Executes a *cleanup* list: commands of several transactions that only carry out decisions, such as releasing locks.
    /// Returns one element for each item, which is `None` if the item was not executed.
    ///
    /// Executes each item like a command of its transaction, with the timestamp and the budget of the list (rule R15).
    fn run_cleanup(
        &mut self,
        list: &ShardCommand,
        items: &[TxnListItem],
        wrapper: BoundWrapper<'_>,
    ) -> Vec<Option<TxnOutcome>> {
        let mut outcomes = Vec::with_capacity(items.len());
        for item in items {
            // All items get the same timestamp. That is safe only for cleanup commands, because they don't store it.
            if !item.command.is_cleanup() {
                outcomes.push(None);
                continue;
            }
            let txn = if bugs::on(Bug::CleanupUsesFirstId) {
                items[0].txn
            } else {
                item.txn
            };
            let operation = Operation::Txn(item.command.clone());
            let mut command = ShardCommand::new(txn, list.timestamp, operation);
            command.budget = list.budget;

            let result = self.run(&command, wrapper);
            outcomes.push(match result {
                CommandResult::Outcome(Outcome::Txn(outcome)) => Some(outcome),
                _ if bugs::on(Bug::CleanupHidesRefusal) => Some(TxnOutcome::LocksResolved {
                    covered: KeyRange::all(),
                }),
                _ => None,
            });
        }
        outcomes
    }

    /// Executes a command. After an error, nothing has changed.
    fn attempt(
        &mut self,
        command: &ShardCommand,
        mode: AttemptMode,
        wrapper: BoundWrapper<'_>,
    ) -> Result<Outcome> {
        // Remember what an error must restore. Most commands change only the counts in the state.
        let first = self.overlay.batch().entries().len();
        let counts = self.state.counts;
        let mut saved = None;
        if command::changes_shard(&command.operation) {
            saved = Some((self.state.clone(), self.shards.clone()));
        }

        let mut result = wrapper(&mut || self.execute(command, mode));
        if let Ok(outcome) = &result {
            let updated = self.update_caches(first, outcome);
            if let Err(error) = updated {
                // The caches may contain a part of the writes.
                *self.caches = LeaderCaches::default();
                result = Err(error);
            }
        }

        if result.is_err() {
            self.overlay.roll_back(first);
            self.staged.retain(|staged| staged.position < first);
            self.state.counts = counts;
            if let Some((state, shards)) = saved {
                self.state = state;
                self.shards = shards;
            }
        }
        result
    }

    fn execute(&mut self, command: &ShardCommand, mode: AttemptMode) -> Result<Outcome> {
        let ShardCommand {
            operation,
            budget,
            validation,
            ..
        } = command;

        // Filling the caches doesn't count towards the command's budget.
        self.meter.start(budget.unlimited());
        let range_locks = match &mut self.caches.range_locks {
            Some(known) => known,
            unknown if !self.state.counts.has_locked_ranges() => {
                unknown.insert(RangeLocks::default())
            }
            unknown => unknown.insert(RangeLocks::load(&self.overlay, self.state.stored_range())?),
        };
        if let Some(validation) = validation {
            self.caches.validations.register(validation);
        }

        let excess = match mode {
            AttemptMode::Execute => None,
            AttemptMode::RecordRefusal(excess) => Some(excess),
        };

        // A budget applies only if the command can be repeated with a larger one, or can be refused.
        let can_interrupt = !budget.is_largest() || command::may_refuse(operation);
        if can_interrupt && excess.is_none() {
            self.meter.start(*budget);
        } else {
            self.meter.start(budget.unlimited());
        }

        let first = self.overlay.batch().entries().len();
        let mut context = CommandContext {
            id: command.id,
            timestamp: command.timestamp,
            lead_ms: command.lead_ms,
            state: &mut self.state,
            shards: &mut self.shards,
            before_bytes: self.overlay.batch().encoded_bytes(),
            deletion_bytes: 0,
            overlay: &mut self.overlay,
            staged: &mut self.staged,
            ignore_locks_of: None,
            may_wait_for_younger: command.may_wait_for_younger,
            meter: self.meter,
            range_locks,
            validation: validation.as_deref(),
            excess,
        };
        let outcome = command::execute(&mut context, operation)?;
        invariants::check_command(&context, operation, &outcome)?;

        // The changelog rows are written later, but they count for this command.
        let mut written_bytes = context.written_bytes();
        for entry in &context.overlay.batch().entries()[first..] {
            if let BatchEntry::Put(Family::Current, key, _) = entry {
                written_bytes += key.len() + CHANGELOG_ROW_BYTES;
            }
        }
        self.meter.count(BudgetKind::WrittenBytes, written_bytes)?;
        Ok(outcome)
    }

    /// Adds the writes of a command to the leader's caches. `first` is the position of its first write.
    fn update_caches(&mut self, first: usize, outcome: &Outcome) -> Result<()> {
        if matches!(
            outcome,
            Outcome::Split { .. } | Outcome::Frozen { .. } | Outcome::Absorbed { .. }
        ) {
            // Another shard has or had some of the keys.
            *self.caches = LeaderCaches::default();
        }

        let written = &self.overlay.batch().entries()[first..];
        if let Some(range_locks) = &mut self.caches.range_locks {
            range_locks.update(written)?;
        }
        for entry in written {
            if let BatchEntry::Put(Family::Current, key, raw) = entry {
                self.caches.validations.on_write(key, raw)?;
            }
        }
        Ok(())
    }
}
