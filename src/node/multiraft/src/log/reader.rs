//! Reads a group's log: the newest entries from memory, older ones from the segment files.
//!
//! An entry has an *index*, which counts entries, and a *position*, which counts the bytes of all entries up to its end. The
//! difference of two positions gives the size of a part of the log without reading it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, OnceLock};

use futures::Stream;
use openraft::OptionalSend;
use openraft::storage::RaftLogReader;
use parking_lot::Mutex;

use super::cache::{LogCache, LogCacheBudget};
use super::discarded::DiscardContext;
use crate::TypeConfig;
use crate::storage::records::{AppliedRecord, Vote};
use kvorum_platform::ByteSemaphore;
use kvorum_raft_log::entry::{self, LogEntry, LogId};
use kvorum_raft_log::{LogChange, LogSummary, SegmentLog};
use kvorum_rows::engine::{Durability, SharedEngine, WriteBatch};
use kvorum_types::{Error, Result, ShardId};

/// The current contents of a log. Some entries may not be on disk yet.
pub(crate) struct LogState {
    /// The last purged entry.
    pub(crate) purged: Option<LogId>,
    /// The index of the first entry. If the log is empty, the index that the next entry will have.
    pub(crate) first: u64,
    /// The last entry, or the last purged entry if the log is empty.
    pub(crate) last: Option<LogId>,
    /// The position in bytes at which the first entry starts (see [`entry::StoredEntry::end_position`]).
    pub(crate) start_position: u64,
    pub(crate) end_position: u64,
    /// The number of truncations and purges so far. If it changes during a read, the log was truncated or
    /// purged at the same time.
    pub(crate) changes: u64,
    /// The last vote on disk.
    pub(crate) vote: Option<Vote>,
    pub(crate) cache: LogCache,
}

impl LogState {
    /// Returns the index that the next entry will have.
    pub(crate) fn end(&self) -> u64 {
        match self.last {
            Some(last) => self.first.max(last.index + 1),
            None => self.first,
        }
    }
}

/// A group's log. It is shared by the log store, its readers and the Raft core.
pub struct Log {
    pub(crate) group: ShardId,
    pub(crate) engine: SharedEngine,
    segments: Arc<SegmentLog>,
    pub(crate) state: Mutex<LogState>,
    /// If set, limits the cache in addition to its own size.
    pub(crate) cache_budget: OnceLock<LogCacheBudget>,
    /// If set, limits the large entries that all replicas on the node apply at a time.
    pub(crate) large_applies: OnceLock<ByteSemaphore>,
    /// The error with which an append stream has failed to read payloads. It is passed to openraft's next read, because
    /// openraft would retry an error of the network forever.
    pub(super) failed_load: OnceLock<Error>,
    /// If set, entries are saved before they are discarded.
    pub(crate) discard_context: OnceLock<DiscardContext>,
}

impl Log {
    /// Opens the log of a group. Applying entries does not wait for the local disk, so after a crash the
    /// applied index can be beyond the end of the log. The log is then purged up to the applied index.
    ///
    /// # Errors
    ///
    /// `Corrupt` if records can't be read, or entries are missing.
    pub(crate) fn open(
        engine: SharedEngine,
        segments: Arc<SegmentLog>,
        group: ShardId,
        cache_bytes: u64,
    ) -> Result<Arc<Self>> {
        let applied = AppliedRecord::read(engine.view().as_ref(), group)?;
        let LogSummary {
            vote,
            purged,
            first,
            last,
        } = segments.summary(group);

        // The segments record where each entry ends. The start of the first entry follows from its size.
        let first_index = match first {
            Some(first) => first.log_id.index,
            None => purged.map_or(0, |purged| purged.index + 1),
        };
        let start_position = match first {
            Some(first) => {
                let entry = segments.read(group, first.log_id.index)?;
                let bytes = entry.map_or(0, |stored| entry::counted_bytes(&stored.entry));
                first.end_position.saturating_sub(bytes)
            }
            None => 0,
        };

        let state = LogState {
            purged,
            first: first_index,
            last: last.map(|last| last.log_id).or(purged),
            start_position,
            end_position: last.map_or(0, |last| last.end_position),
            changes: 0,
            vote,
            cache: LogCache::new(cache_bytes),
        };
        let log = Arc::new(Self {
            group,
            engine,
            segments,
            state: Mutex::new(state),
            cache_budget: OnceLock::new(),
            large_applies: OnceLock::new(),
            failed_load: OnceLock::new(),
            discard_context: OnceLock::new(),
        });

        if let Some(applied) = applied.and_then(|applied| applied.last_log_id) {
            log.repair(applied)?;
        }
        Ok(log)
    }

    /// Checks that the log matches the applied entry. If the log ends before the applied index, or has a
    /// different entry there, a crash has lost the last records of the log. In this case, deletes the
    /// remaining entries, and marks the log as purged up to the applied entry. The deleted entries are
    /// useless: the entries up to the applied index are not needed any more, and all later entries follow the
    /// different entry, which can't be committed.
    fn repair(&self, applied: LogId) -> Result<()> {
        let mut state = self.state.lock();
        let last = state.last;
        let purged = state.purged;
        if let Some(purged) = purged
            && purged.index > applied.index
        {
            return Err(Error::corrupt(format!(
                "the log of group {} is purged up to {purged}, but its rows on disk end with {applied}",
                self.group
            )));
        }

        let reaches_applied = last.is_some_and(|last| last.index >= applied.index);
        let stored = self.segments.entry(self.group, applied.index);
        if reaches_applied && stored.is_none_or(|stored| stored.log_id == applied) {
            return Ok(());
        }

        tracing::info!(group = %self.group, ?last, %applied, "purging the log up to the applied entry");
        // The log must not be purged before the applied rows are on disk. This empty write syncs them.
        // The replica of a shard that was just split off needs this, too: its log is empty.
        self.engine.write(WriteBatch::new(), Durability::Synced)?;
        let group = self.group;
        let changes = [
            LogChange::Truncate { group, from: 0 },
            LogChange::Purge {
                group,
                upto: applied,
            },
        ];
        self.segments.write(&changes, true)?;

        state.purged = Some(applied);
        state.last = Some(applied);
        state.first = applied.index + 1;
        state.start_position = state.end_position;
        Ok(())
    }

    /// The approximate size of all retained entries, in bytes.
    pub fn size_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.end_position - state.start_position
    }

    /// The approximate size of the retained entries after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let position = self.position(index);
        let state = self.state.lock();
        if index >= state.end() {
            return 0;
        }
        state
            .end_position
            .saturating_sub(position.unwrap_or(state.start_position))
    }

    /// The indexes of the first and last retained entry, or `None` if the log is empty.
    pub fn bounds(&self) -> Option<(u64, u64)> {
        let state = self.state.lock();
        if state.first >= state.end() {
            return None;
        }
        Some((state.first, state.end() - 1))
    }

    /// Returns the position at which the entry at `index` ends, unless the log doesn't contain it.
    pub(crate) fn position(&self, index: u64) -> Option<u64> {
        if let Some(cached) = self.state.lock().cache.get(index) {
            return Some(cached.end_position);
        }
        self.segments
            .entry(self.group, index)
            .map(|entry| entry.end_position)
    }

    /// Returns the id of the entry at `index`, unless the log doesn't contain it.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        let state = self.state.lock();
        if !(state.first..state.end()).contains(&index) {
            return None;
        }
        if let Some(cached) = state.cache.get(index) {
            return Some(cached.entry.log_id);
        }
        drop(state);

        let stored = self.segments.entry(self.group, index)?;
        Some(stored.log_id)
    }

    /// Notes that the appends up to the number `sequence` are on disk, so that their entries can leave the cache.
    pub(crate) fn flushed(&self, sequence: u64) {
        let budget_bytes = match self.cache_budget.get() {
            Some(budget) => budget.part_bytes(),
            None => u64::MAX,
        };
        let cache = &mut self.state.lock().cache;
        cache.flushed(sequence);
        cache.shrink_to(budget_bytes);
    }

    /// Removes the entries up to and including `upto` from memory. The caller must then remove the entries
    /// from disk. Returns `false` if the entries have already been purged.
    pub(crate) fn purge_to(&self, upto: LogId) -> bool {
        let position = self.position(upto.index);
        let mut state = self.state.lock();
        if state.first > upto.index {
            return false;
        }
        state.changes += 1;
        state.cache.purge_to(upto.index);
        state.start_position = position.unwrap_or(state.end_position);
        state.first = upto.index + 1;
        state.purged = Some(upto);
        if state.last.is_none_or(|last| last.index < upto.index) {
            state.last = Some(upto);
        }
        true
    }

    /// Returns the entries from `start` up to but excluding `end`. The result ends as soon as its entries
    /// reach `limit_bytes`. Entries that have been purged or not been appended yet are omitted.
    pub(crate) fn read(&self, start: u64, end: u64, limit_bytes: u64) -> Result<Vec<LogEntry>> {
        loop {
            let state = self.state.lock();
            let changes_before = state.changes;
            let start = start.max(state.first);
            let end = end.min(state.end());
            if start >= end {
                return Ok(Vec::new());
            }

            // The entries `start..cached_from` are only on disk, and `cached_from..end` are in the cache. Copy the cached
            // ones first, because they can be evicted once the lock is released.
            let cached_from = state.cache.first_index().unwrap_or(end).clamp(start, end);
            let read_cached = |index| match state.cache.get(index) {
                Some(cached) => Ok(cached.entry.clone()),
                None => Err(self.hole(index)),
            };
            let cached = take_bytes((cached_from..end).map(read_cached), limit_bytes)?;
            drop(state);
            if start == cached_from {
                return Ok(cached);
            }

            let result = self.prepend_stored(start..cached_from, cached, limit_bytes);

            // The disk was read without the lock, so a purge or truncation may have removed entries in the meantime.
            // An error then doesn't show that the log is damaged: read again, with the new bounds.
            if result.is_err() && self.state.lock().changes != changes_before {
                continue;
            }
            return result;
        }
    }

    /// Reads the entries at `indexes` from disk, and returns them followed by `cached`, until they reach `limit_bytes`.
    fn prepend_stored(
        &self,
        indexes: Range<u64>,
        cached: Vec<LogEntry>,
        limit_bytes: u64,
    ) -> Result<Vec<LogEntry>> {
        let stored = indexes.map(|index| match self.segments.read(self.group, index)? {
            Some(stored) => Ok(stored.entry),
            None => Err(self.hole(index)),
        });
        take_bytes(stored.chain(cached.into_iter().map(Ok)), limit_bytes)
    }

    pub(super) fn hole(&self, index: u64) -> Error {
        Error::corrupt(format!(
            "the log of group {} has a gap: entry {index} is missing",
            self.group
        ))
    }
}

/// Collects entries until their total size reaches `limit_bytes`.
fn take_bytes(
    mut entries: impl Iterator<Item = Result<LogEntry>>,
    limit_bytes: u64,
) -> Result<Vec<LogEntry>> {
    let mut taken = Vec::new();
    let mut size_bytes = 0;
    while size_bytes < limit_bytes
        && let Some(entry) = entries.next().transpose()?
    {
        size_bytes += entry::counted_bytes(&entry);
        taken.push(entry);
    }
    Ok(taken)
}

fn indexes_of(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

/// openraft's read access to a group's log.
#[derive(Clone)]
pub struct LogReader(pub(crate) Arc<Log>);

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let Range { start, end } = indexes_of(&range);
        self.0.read(start, end, u64::MAX).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.0.state.lock().vote)
    }

    /// Returns large entries without their payloads (see `placeholders`), because openraft uses this only for replication.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        self.0
            .read_for_follower(start, end)
            .map_err(io::Error::other)
    }

    /// Returns entries without their payloads (see `placeholders`), because openraft uses this stream only for the state machine.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = &self.0;
        let Range { start, end } = indexes_of(&range);
        let retained = match log.bounds() {
            Some((first, last)) => start.max(first)..end.min(last + 1),
            None => 0..0,
        };
        let placeholders =
            retained.map(|index| log.placeholder(index)?.ok_or_else(|| log.hole(index)));
        futures::stream::iter(placeholders.map(|entry| entry.map_err(io::Error::other)))
    }
}
