//! The index of the log: where each group's entries are, and its vote.

use std::collections::BTreeMap;

use super::record::{ChangeLocation, LogChange};
use crate::entry::{LogId, Vote};
use kvorum_types::{Error, Result, ShardId};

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
        let all = self
            .groups
            .iter()
            .flat_map(|(group, index)| index.entries.values().map(move |entry| (*group, *entry)));
        let mut bytes = 0;
        all.filter(|(_, entry)| entry.location.segment == segment)
            .take_while(|(_, entry)| {
                let is_below = bytes < limit_bytes;
                bytes += u64::from(entry.location.length);
                is_below
            })
            .collect()
    }

    /// Returns changes with the current vote and purge position of each group. Each new segment begins with
    /// these changes, so that older segments are needed only for their entries.
    pub fn votes_and_purges(&self) -> Vec<LogChange> {
        let mut changes = Vec::new();
        for (group, index) in &self.groups {
            changes.extend(index.vote.map(|vote| LogChange::Vote {
                group: *group,
                vote,
            }));
            changes.extend(index.purged.map(|upto| LogChange::Purge {
                group: *group,
                upto,
            }));
            changes.extend(index.committed.map(|upto| LogChange::Commit {
                group: *group,
                upto,
            }));
            let last = index.entries.keys().next_back();
            changes.extend(last.map(|index| LogChange::Reached {
                group: *group,
                index: *index,
            }));
        }
        changes
    }

    /// Checks that no entry is missing between the purge position and the last entry of each group, and that each group
    /// has the index in `reached`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if an entry is missing.
    pub fn check(&self, reached: &BTreeMap<ShardId, u64>) -> Result<()> {
        for (group, expected) in reached {
            let last = |log: &GroupIndex| {
                log.entries
                    .keys()
                    .next_back()
                    .copied()
                    .or(log.purged.map(|id| id.index))
            };
            if self.groups.get(group).and_then(last) < Some(*expected) {
                return Err(Error::corrupt(format!(
                    "the log of group {group} has lost entry {expected}"
                )));
            }
        }
        for (group, index) in &self.groups {
            let mut next = index.purged.map(|purged| purged.index + 1);
            for found in index.entries.keys() {
                if let Some(missing) = next.filter(|next| next != found) {
                    return Err(Error::corrupt(format!(
                        "the log of group {group} has a gap: entry {missing} is missing before {found}"
                    )));
                }
                next = Some(found + 1);
            }
        }
        Ok(())
    }
}
