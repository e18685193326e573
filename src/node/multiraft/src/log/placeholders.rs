//! Keeps entries out of memory until they can be applied or sent.
//!
//! openraft collects all entries that are ready before it passes them to the state machine. So it gets *placeholders*:
//! entries without their payloads. The state machine then reads the payloads a few at a time, as it applies them:
//!
//! ```text
//! log ── placeholder ──▶ openraft ──▶ state machine ── with_payloads ──▶ complete entries
//! ```
//!
//! openraft also reads the entries for a follower before the network has room for them. If they are large, it gets
//! placeholders, too. The [append stream](crate::net::append_stream) reads their payloads just before it sends them.
//!
//! The *position* of an entry is the size of all entries up to its end. It gives sizes without reading any entry.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures::Stream;
use openraft::EntryPayload;
use openraft::storage::EntryResponder;

use super::reader::Log;
use crate::TypeConfig;
use crate::tuning::{LARGE_ENTRIES_BYTES, LOG_READ_BYTES};
use kvorum_platform::BytePermit;
use kvorum_raft_log::entry::{self, LogEntry, Payload};
use kvorum_types::{Error, Result};

/// The approximate size of the largest read: it ends with the entry of a transaction of 16 MiB.
const MAX_READ_BYTES: u64 = LOG_READ_BYTES + 16 * 1024 * 1024;

impl Log {
    /// Returns an entry without the bytes of its [`Payload`]. A membership stays complete, because openraft uses it.
    /// Returns `None` if the log doesn't contain the entry.
    pub(super) fn placeholder(&self, index: u64) -> Result<Option<LogEntry>> {
        let empty = EntryPayload::Normal(Payload(Bytes::new()));
        // Usually, the entry need not be read.
        if self.is_known_to_have_payload(index)
            && let Some(log_id) = self.id_at(index)
        {
            return Ok(Some(LogEntry {
                log_id,
                payload: empty,
            }));
        }

        let Some(mut entry) = self.read(index, index + 1, LOG_READ_BYTES)?.pop() else {
            return Ok(None);
        };
        if matches!(entry.payload, EntryPayload::Normal(_)) {
            entry.payload = empty;
        }
        Ok(Some(entry))
    }

    /// Returns the first entries from `start` up to but excluding `end`, or their placeholders if they are large.
    pub(super) fn read_for_follower(&self, start: u64, end: u64) -> Result<Vec<LogEntry>> {
        if !self.are_large(start, end) {
            return self.read(start, end, LOG_READ_BYTES);
        }
        if let Some(error) = self.failed_load.get() {
            return Err(error.clone());
        }

        let mut placeholders = Vec::new();
        let mut size_bytes = 0;
        for index in start..end {
            let Some(placeholder) = self.placeholder(index)? else {
                break;
            };
            placeholders.push(placeholder);
            size_bytes += self.bytes_between(index, index + 1);
            if size_bytes >= LOG_READ_BYTES {
                break;
            }
        }
        Ok(placeholders)
    }

    /// Whether the entries from `start` up to but excluding `end` are large. Usually, the cache answers this alone.
    fn are_large(&self, start: u64, end: u64) -> bool {
        let state = self.state.lock();
        let is_short_tail = state.cache.get(start).is_some_and(|first| {
            let later_bytes = state.end_position - first.end_position;
            entry::counted_bytes(&first.entry) + later_bytes < LARGE_ENTRIES_BYTES
        });
        drop(state);
        !is_short_tail && self.bytes_between(start, end) >= LARGE_ENTRIES_BYTES
    }

    /// Returns the size that consecutive entries have with their payloads.
    pub(crate) fn loaded_bytes(&self, entries: &[LogEntry]) -> u64 {
        match indexes_to_load(entries) {
            Some(indexes) => self.bytes_between(indexes.start, indexes.end),
            None => entries.iter().map(entry::counted_bytes).sum(),
        }
    }

    /// Replaces the placeholders among consecutive entries with the complete entries.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the entries have been truncated or purged in the meantime, and the errors of reading the log.
    pub(crate) fn load_payloads(&self, entries: &mut Vec<LogEntry>) -> Result<()> {
        let Some(indexes) = indexes_to_load(entries) else {
            return Ok(());
        };
        let loaded = self
            .read(indexes.start, indexes.end, u64::MAX)
            .inspect_err(|error| {
                self.failed_load.get_or_init(|| error.clone());
            })?;

        // Entries with the same id have the same payload.
        let id = |entry: &LogEntry| entry.log_id;
        if !loaded.iter().map(id).eq(entries.iter().map(id)) {
            return Err(Error::unavailable(format!(
                "the entries {indexes:?} of group {} left the log before they could be sent",
                self.group
            )));
        }
        *entries = loaded;
        Ok(())
    }

    /// Whether the positions show that the entry at `index` is larger than its header.
    fn is_known_to_have_payload(&self, index: u64) -> bool {
        let Some(start) = self.position_before(index) else {
            return false;
        };
        let end = self.position(index);
        end.is_some_and(|end| end > start + entry::HEAD_BYTES)
    }

    /// Replaces consecutive placeholders with their entries. Reads more entries only as the stream is consumed, so that
    /// a long range never has to fit in memory.
    pub(crate) fn with_payloads(
        &self,
        placeholders: Vec<EntryResponder<TypeConfig>>,
    ) -> impl Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Send {
        async_stream::try_stream! {
            let end = placeholders.last().map_or(0, |(last, _)| last.log_id.index + 1);
            let mut entries = Vec::new().into_iter();
            let mut permit = None;
            for (LogEntry { log_id, .. }, responder) in placeholders {
                // Read the next entries when those in memory are used up.
                if entries.len() == 0 {
                    drop(permit.take());
                    permit = self.reserve_for_apply(log_id.index, end).await;
                    let loaded = self.read(log_id.index, end, LOG_READ_BYTES).map_err(io::Error::other)?;
                    entries = loaded.into_iter();
                }

                let entry = entries.next().filter(|entry| entry.log_id == log_id);
                let entry = entry.ok_or_else(|| io::Error::other(self.hole(log_id.index)))?;
                yield (entry, responder);
            }
        }
    }

    /// If the entries from `start` up to but excluding `end` are large, waits until the node has the memory to apply
    /// one read of them.
    async fn reserve_for_apply(&self, start: u64, end: u64) -> Option<BytePermit> {
        let size_bytes = self.bytes_between(start, end);
        if size_bytes < LARGE_ENTRIES_BYTES {
            return None;
        }

        let semaphore = self.large_applies.get()?;
        Some(semaphore.acquire(size_bytes.min(MAX_READ_BYTES)).await)
    }

    /// Returns the size of the entries that the log has from `start` up to but excluding `end`.
    fn bytes_between(&self, start: u64, end: u64) -> u64 {
        let state = self.state.lock();
        let log_start_position = state.start_position;
        let end = end.min(state.end());
        drop(state);

        let start_position = self.position_before(start).unwrap_or(log_start_position);
        let end_position = self.position_before(end).unwrap_or(start_position);
        end_position.saturating_sub(start_position)
    }

    /// Returns the position at which the entry at `index` begins, if the log contains the entry before it.
    fn position_before(&self, index: u64) -> Option<u64> {
        self.position(index.checked_sub(1)?)
    }
}

/// Returns the indexes of consecutive entries, unless all of them are complete.
fn indexes_to_load(entries: &[LogEntry]) -> Option<Range<u64>> {
    let is_placeholder = |entry: &LogEntry| match &entry.payload {
        EntryPayload::Normal(payload) => payload.0.is_empty(),
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    };
    if !entries.iter().any(is_placeholder) {
        return None;
    }
    Some(entries.first()?.log_id.index..entries.last()?.log_id.index + 1)
}
