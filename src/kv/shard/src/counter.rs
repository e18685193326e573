//! Additions to counters.

use bytes::Bytes;

use super::context::CommandContext;
use super::single::{self, KeyCheck};
use super::{expiry, outcome};
use kvorum_rows::mvcc::VersionRow;
use kvorum_types::counter::{Lifetime, parse, sum, text};
use kvorum_types::{Expiry, Outcome, Refusal, Result};

/// Returns the value of the existing version `row`. A large value is not read, because it can't be a counter.
pub(super) fn stored_value(row: Option<&VersionRow>) -> Option<&[u8]> {
    row.map(|row| row.inline_value().map_or(&[][..], |value| value))
}

/// Returns the value of a counter with the existing version `row` after adding `delta`.
pub(super) fn stored_sum(
    key: &Bytes,
    row: Option<&VersionRow>,
    delta: i64,
) -> Result<i64, Refusal> {
    sum(key, stored_value(row), delta)
}

/// Returns the lease and the expiry of a counter with the existing version `row`.
pub(super) fn lifetime(row: Option<&VersionRow>) -> Lifetime {
    Lifetime {
        lease: row.and_then(|row| row.version.lease),
        expiry: expiry::of_row(row),
    }
}

/// Adds to a counter. A missing key counts as 0. If the value is not a number or the sum overflows, this
/// outcome is recorded, so that retries return it too.
pub(super) fn add(
    context: &mut CommandContext<'_, '_>,
    key: &Bytes,
    delta: i64,
    expiry: Expiry,
) -> Result<Outcome> {
    let current = match single::check_key(context, key)? {
        KeyCheck::Duplicate(first) => {
            let commit_ts = first.version.commit_ts;
            // An earlier command with the same id has written the version `first`. If this version doesn't
            // contain a number, the client has reused the id of a command that was not an addition. Return
            // the outcome of that command.
            let sum = first.inline_value().and_then(|value| parse(value));
            return Ok(match sum {
                Some(value) => Outcome::Added { commit_ts, value },
                None => outcome::of_version(&first.version),
            });
        }
        KeyCheck::Answered(outcome) => return Ok(outcome),
        KeyCheck::Ready(current) => current,
    };

    let existing = context.existing(current.as_ref())?;
    let lifetime = lifetime(existing).or_expiry(expiry);
    let value = match stored_sum(key, existing, delta) {
        Ok(value) => value,
        Err(refusal) => return Ok(outcome::record(context, key, Outcome::Refused(refusal))),
    };
    match single::write(context, key, current, Some(&text(value)), lifetime)? {
        Outcome::Put { commit_ts, .. } => Ok(Outcome::Added { commit_ts, value }),
        refused => Ok(refused),
    }
}
