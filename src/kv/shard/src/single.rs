//! Single-key commands: put, delete and compare-and-swap.
//!
//! A retry must return the outcome of the first attempt (rule R8 in docs/architecture/rules.md). If that attempt has
//! written a version, the retry finds its request id there. An attempt without a version *records* its outcome instead.
//!
//! The work of a command is limited by a *budget*. A command that exceeds it is evaluated again with a larger one. If
//! a compare-and-swap exceeds the largest, it is evaluated a last time with `context.excess` set, only to record its
//! refusal. Puts and deletes are never refused for their work.

use bytes::Bytes;

use super::context::{CommandContext, outcome_too_costly};
use super::outcome;
use super::participant::lock::{self, Access};
use kvorum_rows::engine::View;
use kvorum_rows::mvcc::{self, Version, VersionRow};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::counter::Lifetime;
use kvorum_types::{BudgetKind, Expect, Expiry, Outcome, Refusal, Result, Timestamp};

/// The result of checking a key before a single-key command writes it.
pub(super) enum KeyCheck {
    /// An earlier attempt of the command wrote this version.
    Duplicate(VersionRow),
    /// The recorded outcome of an earlier attempt, or a refusal because of a conflicting lock (rule R9).
    Answered(Outcome),
    /// The command can proceed. Contains the current version.
    Ready(Option<VersionRow>),
}

/// Reads the current version of a key, and checks for an earlier attempt (rule R8) and for a conflicting
/// lock.
pub(super) fn check_key(context: &CommandContext<'_, '_>, key: &[u8]) -> Result<KeyCheck> {
    let current = context.current(key)?;
    if let Some(first) = context.own_version(key, current.as_ref())? {
        return Ok(KeyCheck::Duplicate(first));
    }
    if let Some(first) = outcome::recorded(context, key)? {
        return Ok(KeyCheck::Answered(first));
    }
    Ok(match lock::find_conflict(context, Access::Write(key))? {
        Some(lock) => KeyCheck::Answered(Outcome::Refused(Refusal::Locked(lock))),
        None => KeyCheck::Ready(current),
    })
}

/// Writes a value, unless an earlier attempt has done so, or the key is locked.
pub(super) fn put(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    value: &Bytes,
    expiry: Expiry,
) -> Result<Outcome> {
    let current = context.current(key)?;
    // A put normally writes a version, and records nothing. The exception is a key under a write constraint:
    // `write` refuses the put, and records this. So look for a record only if the key has had a constraint.
    if context.state.constraints.has_covered(key)
        && let Some(first) = outcome::recorded(context, key)?
    {
        return Ok(first);
    }
    if let Some(first) = context.own_version(key, current.as_ref())? {
        return Ok(outcome::of_version(&first.version));
    }
    match lock::find_conflict(context, Access::Write(key))? {
        Some(lock) => Ok(Outcome::Refused(Refusal::Locked(lock))),
        None => write(context, key, current, Some(value), expiry.into()),
    }
}

/// Deletes a key. If the key does not exist, no version is written, but the outcome is recorded, so that
/// retries return it too.
pub(super) fn delete(context: &mut CommandContext<'_, '_>, key: &Bytes) -> Result<Outcome> {
    match check_key(context, key)? {
        KeyCheck::Duplicate(first) => Ok(outcome::of_version(&first.version)),
        KeyCheck::Answered(outcome) => Ok(outcome),
        KeyCheck::Ready(current) => write(context, key, current, None, Lifetime::default()),
    }
}

/// Writes or deletes a key if it is in the expected state. If the key is in another state, this outcome is
/// recorded, so that retries return it too.
pub(super) fn compare_and_swap(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    expect: &Expect,
    value: Option<&Bytes>,
    expiry: Expiry,
) -> Result<Outcome> {
    let current = match check_key(context, key)? {
        KeyCheck::Duplicate(first) => return Ok(outcome::of_version(&first.version)),
        // A recorded mismatch lacks the value that the first attempt found, so a retry reads the key again at the
        // timestamp of that attempt. If this read has exceeded the largest budget, the retry can't return the outcome.
        // It can't be refused either, because the first attempt was executed.
        KeyCheck::Answered(Outcome::NotMatched { .. }) if context.excess.is_some() => {
            return Err(outcome_too_costly());
        }
        KeyCheck::Answered(Outcome::NotMatched { commit_ts, .. }) => {
            let then = mvcc::at(context.view(), key, commit_ts)?;
            return not_matched(context, key, then, commit_ts);
        }
        KeyCheck::Answered(outcome) => return Ok(outcome),
        KeyCheck::Ready(current) => current,
    };

    // Record a refusal because of the budget, so that a delayed copy of the command can't succeed later.
    if let Some(excess) = context.excess {
        let refused = Outcome::Refused(Refusal::OverBudget(excess));
        return Ok(outcome::record(context, key, refused));
    }

    let existing = context.existing(current.as_ref())?;
    if !matches(context.view(), key, existing, expect)? {
        let not_matched = not_matched(context, key, current, context.timestamp)?;
        if bugs::on(Bug::RefusalNotRecorded) {
            return Ok(not_matched);
        }
        return Ok(outcome::record(context, key, not_matched));
    }
    write(context, key, current, value, expiry.into())
}

/// Returns whether the version `row` of a key is in the expected state. Reads a large value only if it has the
/// expected size.
pub(super) fn matches(
    view: &dyn View,
    key: &[u8],
    row: Option<&VersionRow>,
    expect: &Expect,
) -> Result<bool> {
    Ok(match (expect, row) {
        (Expect::Value(value) | Expect::PermanentValue(value), Some(row)) => {
            row.value_bytes() == value.len()
                && expect.matches(row.load(view, key)?.into_record().as_ref())
        }
        (Expect::Counter { min, max }, row) => {
            let value = super::counter::stored_sum(&Bytes::new(), row, 0);
            value.is_ok_and(|value| (*min..=*max).contains(&value))
        }
        _ => expect.matches(row.and_then(VersionRow::record_without_value).as_ref()),
    })
}

/// Returns the outcome of a compare-and-swap that found the version `row`.
fn not_matched(
    context: &CommandContext<'_, '_>,
    key: &[u8],
    row: Option<VersionRow>,
    commit_ts: Timestamp,
) -> Result<Outcome> {
    let row = row.filter(|row| row.version.exists_at(commit_ts));
    let Some(row) = row else {
        return Ok(Outcome::NotMatched {
            commit_ts,
            current: None,
        });
    };
    context
        .meter
        .count(BudgetKind::ReturnedBytes, row.value_bytes())?;
    let current = row.load(context.view(), key)?.into_record();
    Ok(Outcome::NotMatched { commit_ts, current })
}

/// Writes the version that follows `current`, or deletes the key if `value` is `None`.
pub(super) fn write(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    current: Option<VersionRow>,
    value: Option<&Bytes>,
    lifetime: Lifetime,
) -> Result<Outcome> {
    let version = match value {
        // A write constraint must check the value first, so this refusal tells the node to execute the command as a
        // transaction. `succeeded` means that the command's condition, if it has one, was met.
        Some(_) if context.state.constraints.covers(key) => {
            let constrained = Refusal::Constrained {
                at: context.timestamp,
                succeeded: true,
            };
            return Ok(outcome::record(context, key, Outcome::Refused(constrained)));
        }
        Some(value) => {
            let new = Version::put(
                current.as_ref(),
                context.timestamp,
                context.id,
                value.clone(),
            );
            Version {
                lease: lifetime.lease,
                ..new.with_expiry(lifetime.expiry)
            }
        }
        None if context.existing(current.as_ref())?.is_some() => {
            Version::tombstone(context.timestamp, context.id)
        }
        None => {
            let absent = Outcome::Deleted {
                commit_ts: context.timestamp,
                existed: false,
            };
            return Ok(outcome::record(context, key, absent));
        }
    };
    context.write(key, current, &version)?;
    Ok(outcome::of_version(&version))
}
