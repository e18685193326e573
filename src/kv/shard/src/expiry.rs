//! Deletes expired keys, which reads and commands already ignore. The deletions are ordinary tombstones, so they
//! reach the changelog.

use bytes::Bytes;

use super::context::CommandContext;
use super::participant::lock::{self, Access};
use kvorum_rows::mvcc::{Version, VersionRow};
use kvorum_types::{Expiry, Outcome, Refusal, Result, Timestamp};

/// The keys are only candidates, because they may have been written since they were found. Repeating the command is
/// harmless. A locked key stays in the expiry queue. If no key can be deleted because of locks, the command is refused, so
/// that it waits for its turn like any other write.
pub(super) fn delete_expired(
    context: &mut CommandContext<'_, '_>,
    keys: &[Bytes],
    now_unix_ms: u64,
) -> Result<Outcome> {
    let tombstone = Version::tombstone(context.timestamp, context.id);
    let now_unix_ms = now_unix_ms.min(context.timestamp.unix_ms());
    let mut deleted_keys = 0;
    let mut blocking_lock = None;
    for key in keys {
        let current = context.current(key)?;
        let has_expired = of_row(current.as_ref())
            .unix_ms()
            .is_some_and(|unix_ms| unix_ms <= now_unix_ms);
        if !has_expired {
            continue;
        }
        if let Some(lock) = lock::find_conflict(context, Access::Write(key))? {
            blocking_lock.get_or_insert(lock);
            continue;
        }
        context.write(key, current, &tombstone)?;
        context.check_written()?;
        deleted_keys += 1;
    }

    match blocking_lock {
        Some(lock) if deleted_keys == 0 => Ok(Outcome::Refused(Refusal::Locked(lock))),
        _ => Ok(Outcome::Expired { deleted_keys }),
    }
}

pub(super) fn of_row(row: Option<&VersionRow>) -> Expiry {
    row.map_or(Expiry::Never, |row| row.version.expiry())
}

/// Returns the timestamp at which a key expires, unless it had already expired at a transaction's `start_ts`.
pub(super) fn after_start(expiry: Expiry, start_ts: Timestamp) -> Option<Timestamp> {
    expiry
        .timestamp()
        .filter(|expires_at| *expires_at > start_ts)
}
