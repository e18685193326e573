//! In-memory cache of the newest entries of a group's log. Appended entries can be read immediately.
//! Replication and the state machine rarely have to read entries from disk.

use std::collections::VecDeque;
use std::sync::Arc;

use kvorum_raft_log::entry::{LogEntry, counted_bytes};

pub(crate) struct CachedEntry {
    pub entry: LogEntry,
    /// The position in the log at which the entry ends, in bytes.
    pub end_position: u64,
    /// The number of the append that added the entry.
    sequence: u64,
}

/// The newest entries of a log, without gaps. Entries that are not on disk yet are always kept. When the
/// cache is larger than `limit_bytes`, the oldest entries that are on disk are evicted.
pub(crate) struct LogCache {
    entries: VecDeque<CachedEntry>,
    bytes: u64,
    limit_bytes: u64,
    /// All appends up to this number are on disk.
    flushed: u64,
}

impl LogCache {
    pub(crate) fn new(limit_bytes: u64) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            limit_bytes,
            flushed: 0,
        }
    }

    pub(crate) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    pub(crate) fn get(&self, index: u64) -> Option<&CachedEntry> {
        let offset = index.checked_sub(self.first_index()?)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Appends an entry. Its index must follow that of the last cached entry.
    pub(crate) fn push(&mut self, entry: LogEntry, end_position: u64, sequence: u64) {
        self.bytes += counted_bytes(&entry);
        self.entries.push_back(CachedEntry {
            entry,
            end_position,
            sequence,
        });
    }

    /// Records that all appends up to `sequence` are on disk. If the cache is larger than its limit, evicts
    /// the oldest entries that are on disk.
    pub(crate) fn flushed(&mut self, sequence: u64) {
        self.flushed = self.flushed.max(sequence);
        self.shrink_to(self.limit_bytes);
    }

    /// Evicts the oldest entries that are on disk, until the cache has at most `size_bytes`.
    pub(crate) fn shrink_to(&mut self, size_bytes: u64) {
        while self.bytes > size_bytes
            && let Some(oldest) = self.entries.front()
            && oldest.sequence <= self.flushed
        {
            self.pop_front();
        }
    }

    /// Removes the entry at `index`, and all later ones.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while let Some(newest) = self.entries.back()
            && newest.entry.log_id.index >= index
        {
            self.bytes -= counted_bytes(&newest.entry);
            self.entries.pop_back();
        }
    }

    /// Removes the entry at `index`, and all earlier ones.
    pub(crate) fn purge_to(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(cached) = self.entries.pop_front() {
            self.bytes -= counted_bytes(&cached.entry);
        }
    }
}

/// The memory for the log caches of all groups on a node. Each open log holds a clone, and gets an equal part.
#[derive(Clone)]
pub(crate) struct LogCacheBudget(Arc<u64>);

impl LogCacheBudget {
    pub(crate) fn new(size_bytes: u64) -> Self {
        Self(Arc::new(size_bytes))
    }

    pub(crate) fn part_bytes(&self) -> u64 {
        // One clone belongs to the node.
        let open_logs = Arc::strong_count(&self.0) as u64 - 1;
        *self.0 / open_logs.max(1)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::impls::EntryPayload;

    use super::*;
    use crate::Payload;
    use kvorum_raft_log::entry::{LeaderId, LogId};
    use kvorum_types::NodeId;

    fn entry(index: u64) -> LogEntry {
        let leader = LeaderId {
            term: 1,
            node_id: NodeId(1),
        };
        let payload = EntryPayload::Normal(Payload(Bytes::from(vec![0; 68])));
        LogEntry {
            log_id: LogId::new(leader, index),
            payload,
        }
    }

    #[test]
    fn the_budget_is_divided_between_the_open_logs() {
        let budget = LogCacheBudget::new(1200);
        let mut logs = vec![budget.clone(); 4];
        assert_eq!(budget.part_bytes(), 300);
        logs.pop();
        assert_eq!(budget.part_bytes(), 400);
    }

    #[test]
    fn only_flushed_entries_above_the_limit_are_evicted() {
        let mut cache = LogCache::new(300);
        for index in 5..15 {
            cache.push(entry(index), 100 * index, index);
        }
        assert_eq!(cache.first_index(), Some(5));
        cache.flushed(7);
        assert_eq!(cache.first_index(), Some(8), "8 and later are not on disk");
        cache.flushed(14);
        assert_eq!(cache.first_index(), Some(12), "three of 100 bytes fit");
        assert_eq!(
            cache
                .get(13)
                .map(|cached| (cached.entry.log_id.index, cached.end_position)),
            Some((13, 1300))
        );
        assert!(cache.get(11).is_none() && cache.get(15).is_none());
    }

    #[test]
    fn a_flush_of_truncated_entries_does_not_cover_their_replacements() {
        let mut cache = LogCache::new(0);
        cache.push(entry(5), 0, 1);
        cache.push(entry(6), 0, 1);
        cache.truncate_from(6);
        cache.push(entry(6), 0, 2);
        cache.flushed(1);
        assert_eq!(cache.first_index(), Some(6));
        cache.purge_to(6);
        assert_eq!(cache.first_index(), None);
        assert_eq!(cache.bytes, 0);
    }
}
