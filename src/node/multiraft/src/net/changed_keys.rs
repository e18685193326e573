//! Lets a new sender of a snapshot skip the ranges that an earlier sender has delivered.
//!
//! The receiver says from which snapshot it has a range. The log entries between that snapshot and the sender's own show
//! which keys have changed. A range without such a key is still right, and neither side has to read it:
//!
//! ```text
//! received from the snapshot at entry 7    [ a … f )[ f … p )[ p … z )
//! entries 8 and 9 write                               g  k
//! the snapshot at entry 9                   skipped   compared  skipped
//! ```
//!
//! A range that is not skipped is *compared*: the sender reads it, and checks whether its digest has changed.
//!
//! This works only for the family `current`. Each replica deletes large values at its own times, without a log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::snapshot_protocol::EarlierRange;
use crate::AppliedRecord;
use crate::log::reader::Log;
use crate::tuning::{CHANGED_KEYS_READ_BYTES, MAX_CHANGED_KEYS_BYTES, MAX_EARLIER_SNAPSHOTS};
use kvorum_platform::task;
use kvorum_rows::engine::Family;
use kvorum_shard::EntrySummary;
use kvorum_types::Result;

/// The approximate memory for a key in a set, apart from its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The keys that have changed between earlier snapshots and the one that is being sent.
pub(super) struct ChangedKeys {
    log: Arc<Log>,
    snapshot: AppliedRecord,
    /// By the last index of the earlier snapshot. `None` if the log doesn't show the changes.
    since: BTreeMap<u64, Option<BTreeSet<Bytes>>>,
}

impl ChangedKeys {
    pub fn new(log: Arc<Log>, snapshot: AppliedRecord) -> Self {
        Self {
            log,
            snapshot,
            since: BTreeMap::new(),
        }
    }

    /// Returns whether the log proves that a range of an earlier snapshot is still right.
    pub async fn is_unchanged(&mut self, received: &EarlierRange) -> Result<bool> {
        let Some(keys) = received.range.keys_within(Family::Current) else {
            return Ok(false);
        };
        let Some(earlier) = received.snapshot_at else {
            return Ok(false);
        };
        let Some(last) = self.snapshot.last_log_id else {
            return Ok(false);
        };
        // The earlier snapshot must be a past state of this log.
        if earlier.index > last.index || self.snapshot.lineage.excludes(earlier, last) {
            return Ok(false);
        }

        let Some(changed) = self.changed_between(earlier.index, last.index).await? else {
            return Ok(false);
        };
        let first_changed = changed.range(keys.start.clone()..).next();
        let has_changed = first_changed.is_some_and(|key| keys.contains(key));
        Ok(!has_changed)
    }

    /// Returns the keys that have changed since an earlier snapshot, or `None` if they are unknown. Reads the log only once
    /// for each earlier snapshot.
    async fn changed_between(
        &mut self,
        earlier_index: u64,
        last_index: u64,
    ) -> Result<Option<&BTreeSet<Bytes>>> {
        if !self.since.contains_key(&earlier_index) && self.since.len() < MAX_EARLIER_SNAPSHOTS {
            let log = Arc::clone(&self.log);
            let read = move || read_written_keys(&log, earlier_index, last_index);
            let changed = task::run_blocking("reading the log for a snapshot", read).await?;
            self.since.insert(earlier_index, changed);
        }
        match self.since.get(&earlier_index) {
            Some(Some(changed)) => Ok(Some(changed)),
            Some(None) | None => Ok(None),
        }
    }
}

/// Returns the keys that the entries after the index `after` write, up to and including the index `through`. Returns `None`
/// if an entry is purged or changes the shard's range, or if there are too many keys.
fn read_written_keys(log: &Log, after: u64, through: u64) -> Result<Option<BTreeSet<Bytes>>> {
    let mut keys = BTreeSet::new();
    let mut keys_bytes = 0;
    let mut next_index = after + 1;
    while next_index <= through {
        let entries = log.read(next_index, through + 1, CHANGED_KEYS_READ_BYTES)?;
        let first_index = entries.first().map(|first| first.log_id.index);
        if first_index != Some(next_index) {
            return Ok(None);
        }
        next_index += entries.len() as u64;

        for entry in entries {
            let EntryPayload::Normal(payload) = entry.payload else {
                continue;
            };
            let summary = EntrySummary::of(&payload.0)?;
            for key in summary.written_keys {
                // The key is copied, because it would keep its whole entry in memory.
                if keys.insert(Bytes::copy_from_slice(&key)) {
                    keys_bytes += key.len() + KEY_OVERHEAD_BYTES;
                }
            }
            if summary.changes_range || keys_bytes > MAX_CHANGED_KEYS_BYTES {
                return Ok(None);
            }
        }
    }
    Ok(Some(keys))
}
