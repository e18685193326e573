//! Moves the time of the target cluster ahead, so that its new timestamps are above the restored ones.

use crate::catalogue::BackupEntry;
use crate::restore_record::RestoreProgress;
use crate::target::MAX_ADVANCE_IN_USE_MS;
use kvorum_client::Client;
use kvorum_types::{Error, Result, Timestamp};

/// A later backup that is further ahead than this probably had a wrong clock, so a restore ignores its timestamp.
const MAX_LATER_BACKUP_AHEAD_MS: u64 = 24 * 60 * 60 * 1000;

/// Moves the cluster's time past the restored state at `at`. Returns by how many milliseconds.
pub(super) async fn advance_past_backups(
    client: &Client,
    entries: &[BackupEntry],
    at: Timestamp,
    state: &RestoreProgress,
) -> Result<u64> {
    let now = client.timestamp().await?;
    let mut target = at;
    if state.discards_history {
        // The original cluster has issued the timestamps of its later backups too.
        for later in entries.iter().filter_map(|entry| entry.manifest().ok()) {
            let latest_plausible_ms = target.max(now).ms() + MAX_LATER_BACKUP_AHEAD_MS;
            if later.ts.ms() <= latest_plausible_ms {
                target = target.max(later.ts);
            }
        }
    }

    let ahead_ms = target.ms().saturating_sub(now.ms());
    if !state.discards_history && ahead_ms > MAX_ADVANCE_IN_USE_MS {
        return Err(Error::invalid(format!(
            "the backup is {ahead_ms} ms ahead of the cluster's time, but the limit for a cluster with other keys is \
             {MAX_ADVANCE_IN_USE_MS} ms. Nothing was written: correct the clocks, or restore into a new cluster"
        )));
    }
    client.connection().advance_time_past(target).await?;
    Ok(ahead_ms)
}
