//! Deletes expired keys. The deletions are ordinary tombstones, so they reach the changelog, and conflict with the
//! transactions that have read the keys.

use bytes::Bytes;

use super::context::CommandContext;
use super::participant::lock::{self, Access};
use kvorum_storage::mvcc::{Version, VersionRow};
use kvorum_types::{Expiry, Outcome, Result};

/// The keys are only candidates, because they may have been written since they were found. Repeating the command is
/// harmless. A locked key stays in the expiry queue, and is found again.
pub(super) fn delete_expired(
    context: &mut CommandContext<'_, '_>,
    keys: &[Bytes],
    now_unix_ms: u64,
) -> Result<Outcome> {
    let tombstone = Version::tombstone(context.timestamp, context.id);
    let now_unix_ms = now_unix_ms.min(context.timestamp.unix_ms());
    let mut deleted_keys = 0;
    for key in keys {
        let current = context.current(key)?;
        let has_expired = of_row(current.as_ref()).unix_ms().is_some_and(|unix_ms| unix_ms <= now_unix_ms);
        if has_expired && lock::find_conflict(context, Access::Write(key))?.is_none() {
            context.write(key, current, &tombstone)?;
            context.check_written()?;
            deleted_keys += 1;
        }
    }
    Ok(Outcome::Expired { deleted_keys })
}

pub(super) fn of_row(row: Option<&VersionRow>) -> Expiry {
    row.map_or(Expiry::Never, |row| row.version.expiry())
}
