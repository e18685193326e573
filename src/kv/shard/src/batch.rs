//! Conditional batches, which execute all steps of one branch or nothing.
//!
//! If all conditions are met, the batch has *succeeded*, and executes the branch `then`. Otherwise, it executes the branch
//! `otherwise`. A *refusal*, for example because a key is locked, means that neither branch was executed.
//!
//! A retry must not write again. So a batch that may write *records* its outcome in a row under its request id. That row
//! has the timestamp and the chosen branch, but not the results of the steps, which can be large. A retry computes
//! them again from the old versions of the keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use super::context::{CommandContext, outcome_too_costly};
use super::participant::lock::{self, Access};
use super::{outcome, single};
use kvorum_rows::mvcc::{self, Version, VersionRow};
use kvorum_types::batch::BatchExecutor;
use kvorum_types::{
    BatchResult, BatchStep, BudgetKind, Condition, Outcome, Record, Refusal, RequestId, Result,
    Timestamp,
};

#[derive(Clone, Copy)]
pub(super) struct BatchBody<'c> {
    pub conditions: &'c [Condition],
    pub then: &'c [BatchStep],
    pub otherwise: &'c [BatchStep],
}

impl BatchBody<'_> {
    /// Returns the smallest key of the conditions and of both branches. The outcome of the batch is recorded
    /// at this key.
    fn routing_key(&self) -> Option<&Bytes> {
        let conditions = self.conditions.iter().map(|condition| &condition.key);
        conditions
            .chain(self.then.iter().chain(self.otherwise).map(BatchStep::key))
            .min()
    }

    /// Returns whether any step in either branch writes. The outcome of such a batch is recorded, even if the
    /// first attempt only reads. Otherwise, a retry could choose the other branch, and write after all.
    fn writes(&self) -> bool {
        !self
            .then
            .iter()
            .chain(self.otherwise)
            .all(BatchStep::is_get)
    }

    fn steps(&self, succeeded: bool) -> &[BatchStep] {
        if succeeded { self.then } else { self.otherwise }
    }
}

/// Executes a batch. Each changed key receives one new version with its value after the last step. If a step
/// is refused, no key changes.
pub(super) fn run(context: &mut CommandContext<'_, '_>, body: BatchBody<'_>) -> Result<Outcome> {
    // The outcome of a read-only batch is not recorded: a retry can execute the batch again.
    if !body.writes() {
        return execute(context, body);
    }
    let routing_key = body.routing_key().expect("a batch that writes has a key");

    // A retry gets the outcome of the first attempt.
    match outcome::recorded(context, routing_key)? {
        Some(Outcome::Batch {
            commit_ts,
            succeeded,
            ..
        }) => return recompute_results(context, commit_ts, body, succeeded),
        Some(first) => return Ok(first),
        None => {}
    }

    // A refusal because of a lock is not recorded: the command is retried when the lock is released (rule R9 in
    // docs/architecture/rules.md).
    let outcome = execute(context, body)?;
    if matches!(outcome, Outcome::Refused(Refusal::Locked(_))) {
        return Ok(outcome);
    }
    Ok(outcome::record(context, routing_key, outcome))
}

/// Computes the results of an earlier attempt again, from the versions before its timestamp.
fn recompute_results(
    context: &CommandContext<'_, '_>,
    commit_ts: Timestamp,
    body: BatchBody<'_>,
    succeeded: bool,
) -> Result<Outcome> {
    // `excess` is set if this function has already run, and has exceeded the largest budget. The batch was executed, so it
    // can't be reported as refused.
    if context.excess.is_some() {
        return Err(outcome_too_costly());
    }
    let steps = body.steps(succeeded);
    let mut stored = StoredVersions::new();
    for step in steps {
        read_once(&mut stored, step.key(), |key| {
            mvcc::at(context.view(), key, commit_ts.prev())
        })?;
    }
    Ok(match execute_steps(context, commit_ts, &stored, steps)? {
        Ok(ExecutedSteps { results, .. }) => Outcome::Batch {
            commit_ts,
            succeeded,
            results,
        },
        // The client has used the same id for another batch.
        Err(refusal) => Outcome::Refused(refusal),
    })
}

/// Chooses a branch, and executes it. The keys of the conditions are checked for locks before they are read. The
/// keys of the chosen branch are checked before its first step.
fn execute(context: &mut CommandContext<'_, '_>, body: BatchBody<'_>) -> Result<Outcome> {
    // An earlier evaluation of this command has exceeded the largest budget, and was undone.
    if let Some(excess) = context.excess {
        return Ok(Outcome::Refused(Refusal::OverBudget(excess)));
    }
    for condition in body.conditions {
        if let Some(lock) = lock::find_conflict(context, Access::Read(&condition.key))? {
            return Ok(Outcome::Refused(Refusal::Locked(lock)));
        }
    }
    let mut stored = StoredVersions::new();
    let succeeded = are_met(context, body.conditions, &mut stored)?;

    // Read the keys of the chosen branch.
    let steps = body.steps(succeeded);
    for step in steps {
        let access = if step.is_get() {
            Access::Read(step.key())
        } else {
            Access::Write(step.key())
        };
        if let Some(lock) = lock::find_conflict(context, access)? {
            return Ok(Outcome::Refused(Refusal::Locked(lock)));
        }
        let row = read_once(&mut stored, step.key(), |key| context.current(key))?;
        // Called only for its error. After the oracle has moved, timestamps can be ahead of the clock. A key that expires
        // between the two can't be used, because treating it as absent would make it expire early.
        context.existing(row)?;
    }

    // Execute the steps in memory, so that a refusal leaves nothing to undo.
    let ExecutedSteps { executor, results } =
        match execute_steps(context, context.timestamp, &stored, steps)? {
            Ok(executed) => executed,
            Err(refusal) => return Ok(Outcome::Refused(refusal)),
        };
    // A write constraint must check the new value first, which needs a transaction.
    if executor.writes_value(|key| context.state.constraints.covers(key)) {
        return Ok(Outcome::Refused(Refusal::Constrained {
            at: context.timestamp,
            succeeded,
        }));
    }

    // Write the final value of each changed key.
    for (key, record) in executor.written() {
        let previous = stored.remove(&key).flatten();
        let existed = previous
            .as_ref()
            .is_some_and(|row| row.version.exists_at(context.timestamp));
        let version = match record {
            Some(record) => version_of(record, context.id),
            None if existed => Version::tombstone(context.timestamp, context.id),
            // The key did not exist before the batch, and still does not exist.
            None => continue,
        };
        context.write(&key, previous, &version)?;
    }
    Ok(Outcome::Batch {
        commit_ts: context.timestamp,
        succeeded,
        results,
    })
}

/// Returns whether all conditions are met. Reads no key after the first condition that is not.
fn are_met(
    context: &CommandContext<'_, '_>,
    conditions: &[Condition],
    stored: &mut StoredVersions,
) -> Result<bool> {
    for Condition { key, expect } in conditions {
        let row = read_once(stored, key, |key| context.current(key))?;
        if !single::matches(context.view(), key, context.existing(row)?, expect)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Converts a record that the request `id` has written.
fn version_of(record: Record, id: RequestId) -> Version {
    let lease = if record.lease == 0 {
        None
    } else {
        Some(record.lease)
    };
    let put = Version::put(None, record.commit_ts, id, record.value);
    Version {
        create_ts: record.create_ts,
        number: record.version,
        lease,
        ..put.with_expiry(record.expiry)
    }
}

/// The versions of the keys in a batch, before the batch.
type StoredVersions = BTreeMap<Bytes, Option<VersionRow>>;

fn read_once<'s>(
    stored: &'s mut StoredVersions,
    key: &Bytes,
    read: impl FnOnce(&Bytes) -> Result<Option<VersionRow>>,
) -> Result<Option<&'s VersionRow>> {
    Ok(match stored.entry(key.clone()) {
        Entry::Occupied(known) => known.into_mut().as_ref(),
        Entry::Vacant(unknown) => unknown.insert(read(key)?).as_ref(),
    })
}

struct ExecutedSteps {
    /// Holds the state of each key after the last step.
    executor: BatchExecutor,
    /// One result for each step.
    results: Vec<BatchResult>,
}

/// Executes the steps without writing. A large value is read only if a step returns it.
///
/// The inner error is the refusal of a step, which becomes the outcome of the batch.
fn execute_steps(
    context: &CommandContext<'_, '_>,
    commit_ts: Timestamp,
    stored: &StoredVersions,
    steps: &[BatchStep],
) -> Result<Result<ExecutedSteps, Refusal>> {
    // A large value is not stored in its version row. Its record begins with an empty value instead.
    let record = |row: &VersionRow| {
        Some(Record {
            value: row.inline_value().cloned().unwrap_or_default(),
            ..row.record_without_value()?
        })
    };
    let records = stored.iter().map(|(key, row)| {
        let existing = row.as_ref().filter(|row| row.version.exists_at(commit_ts));
        (key.clone(), existing.and_then(record))
    });
    let mut executor = BatchExecutor::new(commit_ts, records);

    let mut results = Vec::with_capacity(steps.len());
    for step in steps {
        // Before a get returns a stored value, count it, and load it if it is large.
        if let BatchStep::Get { key } = step
            && let Some(value) = executor.stored_value_mut(key)
            && let Some(Some(row)) = stored.get(key)
        {
            context
                .meter
                .count(BudgetKind::ReturnedBytes, row.value_bytes())?;
            let is_loaded = value.len() == row.value_bytes();
            if !is_loaded {
                *value = row.load(context.view(), key)?.value.unwrap_or_default();
            }
        }
        match executor.execute(step) {
            Ok(result) => results.push(result),
            Err(refusal) => return Ok(Err(refusal)),
        }
    }
    Ok(Ok(ExecutedSteps { executor, results }))
}
