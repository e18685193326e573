//! Determines how far the time of the target cluster must move ahead, so that its new timestamps are above the restored ones.

use crate::catalogue::BackupEntry;
use crate::restore_record::RestoreProgress;
use crate::target::MAX_ADVANCE_IN_USE_MS;
use kvorum_client::Client;
use kvorum_types::{Error, Result, Timestamp};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// The limit that the cluster's timestamp oracle enforces.
const MAX_ADVANCE_DAYS: u64 = 1000;
/// A later backup that is further ahead than this probably had a wrong clock, so a restore ignores its timestamp.
const MAX_LATER_BACKUP_AHEAD_MS: u64 = DAY_MS;

/// The timestamp that the cluster's time must pass.
pub(super) struct TimeAdvance {
    pub past: Timestamp,
    /// How far that is ahead of the cluster's time.
    pub ahead_ms: u64,
}

impl TimeAdvance {
    /// Fails if the cluster would refuse to move its time this far.
    pub fn check_limit(&self) -> Result<()> {
        let days = self.ahead_ms / DAY_MS;
        if days <= MAX_ADVANCE_DAYS {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the backup is {days} days ahead of the cluster's time, but the limit is {MAX_ADVANCE_DAYS} days. Nothing \
             was written: correct the clocks of the nodes"
        )))
    }
}

/// Returns how far the cluster's time must move for the restored state at `at`. Fails if that is too far.
pub(super) async fn needed_advance(
    client: &Client,
    entries: &[BackupEntry],
    at: Timestamp,
    state: &RestoreProgress,
) -> Result<TimeAdvance> {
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
    Ok(TimeAdvance {
        past: target,
        ahead_ms,
    })
}
