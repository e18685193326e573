//! The index of the log: where each group's entries are, and its vote.
//!
//! The index exists only in memory. It is the result of applying all changes in the order of writing, so recovery
//! rebuilds it by reading the segments.

use std::collections::BTreeMap;

use super::record::{ChangeLocation, LogChange};
use crate::entry::{LogId, Vote};
use kvorum_types::{Error, Result, ShardId};

/// The memory that the index needs for each entry, including the unused parts of its tree and the allocator's rounding.
pub const INDEX_BYTES_PER_ENTRY: u64 = 160;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexedEntry {
    pub log_id: LogId,
    /// The position in the group's log at which this entry ends (see `StoredEntry::end_position`).
    pub end_position: u64,
    pub(super) location: ChangeLocation,
}

#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct GroupIndex {
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    pub entries: BTreeMap<u64, IndexedEntry>,
}

impl GroupIndex {
    /// Returns the index of the last entry, even if it has been purged.
    fn last_index(&self) -> Option<u64> {
        match self.entries.last_key_value() {
            Some((index, _)) => Some(*index),
            None => self.purged.map(|purged| purged.index),
        }
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct LogIndex {
    pub groups: BTreeMap<ShardId, GroupIndex>,
    /// The total size of the entries in each segment. Truncated, purged and replaced entries don't count.
    used_bytes: BTreeMap<u64, u64>,
}

impl LogIndex {
    pub fn apply(&mut self, change: &LogChange, location: ChangeLocation) {
        match *change {
            LogChange::Vote { group, vote } => self.group(group).vote = Some(vote),
            LogChange::Append {
                group,
                ref entry,
                end_position,
            } => {
                *self.used_bytes.entry(location.segment).or_default() += u64::from(location.length);
                let entry = IndexedEntry {
                    log_id: entry.log_id,
                    end_position,
                    location,
                };
                let replaced = self.group(group).entries.insert(entry.log_id.index, entry);
                self.release(replaced);
            }
            LogChange::Truncate { group, from } => {
                let removed = self.group(group).entries.split_off(&from);
                self.release(removed.into_values());
            }
            LogChange::Purge { group, upto } => {
                let group = self.group(group);
                let kept = group.entries.split_off(&(upto.index + 1));
                let removed = std::mem::replace(&mut group.entries, kept);
                group.purged = Some(upto);
                self.release(removed.into_values());
            }
            LogChange::Commit { group, upto } => self.group(group).committed = Some(upto),
            // Recovery collects these changes itself, and passes them to `check`.
            LogChange::Reached { .. } => {}
            LogChange::Forget { group } => {
                if let Some(removed) = self.groups.remove(&group) {
                    self.release(removed.entries.into_values());
                }
            }
        }
    }

    fn group(&mut self, group: ShardId) -> &mut GroupIndex {
        self.groups.entry(group).or_default()
    }

    /// Stops counting the space of entries that were removed.
    fn release(&mut self, entries: impl IntoIterator<Item = IndexedEntry>) {
        for entry in entries {
            if let Some(used) = self.used_bytes.get_mut(&entry.location.segment) {
                *used -= u64::from(entry.location.length);
            }
        }
    }

    pub fn used_bytes(&self, segment: u64) -> u64 {
        self.used_bytes.get(&segment).copied().unwrap_or(0)
    }

    /// Returns the size of all entries.
    pub fn total_used_bytes(&self) -> u64 {
        self.used_bytes.values().sum()
    }

    pub fn forget_segment(&mut self, segment: u64) {
        self.used_bytes.remove(&segment);
    }

    /// Returns entries that are stored in a segment, until their total size reaches `limit_bytes`. The entry
    /// that reaches the limit is included.
    pub fn entries_in(&self, segment: u64, limit_bytes: u64) -> Vec<(ShardId, IndexedEntry)> {
        let mut entries = Vec::new();
        let mut size_bytes = 0;
        for (group, index) in &self.groups {
            for entry in index.entries.values() {
                if size_bytes >= limit_bytes {
                    return entries;
                }
                if entry.location.segment == segment {
                    size_bytes += u64::from(entry.location.length);
                    entries.push((*group, *entry));
                }
            }
        }
        entries
    }

    /// Returns changes with the vote, the purge position, the commit and the last index of each group. Each new segment
    /// begins with these changes, so that older segments are needed only for their entries.
    pub fn votes_and_purges(&self) -> Vec<LogChange> {
        let mut changes = Vec::new();
        for (&group, log) in &self.groups {
            if let Some(vote) = log.vote {
                changes.push(LogChange::Vote { group, vote });
            }
            if let Some(upto) = log.purged {
                changes.push(LogChange::Purge { group, upto });
            }
            if let Some(upto) = log.committed {
                changes.push(LogChange::Commit { group, upto });
            }
            if let Some((&index, _)) = log.entries.last_key_value() {
                changes.push(LogChange::Reached { group, index });
            }
        }
        changes
    }

    /// Checks that no entry is missing between the purge position and the last entry of each group, and that the log of
    /// each group in `reached` extends at least to the index given there. These indexes come from the `Reached` changes
    /// at the start of a segment. They reveal the loss of an earlier segment with a group's last entries, which leaves
    /// no gap.
    ///
    /// # Errors
    ///
    /// `Corrupt` if an entry is missing.
    pub fn check(&self, reached: &BTreeMap<ShardId, u64>) -> Result<()> {
        for (group, expected) in reached {
            let last_index = self.groups.get(group).and_then(GroupIndex::last_index);
            if last_index.is_none_or(|last| last < *expected) {
                return Err(Error::corrupt(format!(
                    "the log of group {group} has lost entry {expected}"
                )));
            }
        }

        for (group, log) in &self.groups {
            let mut next = log.purged.map(|purged| purged.index + 1);
            for index in log.entries.keys() {
                if let Some(expected) = next
                    && expected != *index
                {
                    return Err(Error::corrupt(format!(
                        "the log of group {group} has a gap: entry {expected} is missing before {index}"
                    )));
                }
                next = Some(index + 1);
            }
        }
        Ok(())
    }
}
