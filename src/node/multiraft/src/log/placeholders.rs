//! Keeps a long backlog of committed entries out of memory.
//!
//! openraft collects all entries that are ready before it passes them to the state machine. So it gets *placeholders*:
//! entries without their payloads. The state machine then reads the payloads a few at a time, as it applies them:
//!
//! ```text
//! log ── placeholder ──▶ openraft ──▶ state machine ── with_payloads ──▶ complete entries
//! ```
//!
//! The *position* of an entry is the size of all entries up to its end. It gives sizes without reading any entry.

use std::io;

use bytes::Bytes;
use futures::Stream;
use openraft::EntryPayload;
use openraft::storage::EntryResponder;

use super::LARGE_ENTRIES_BYTES;
use super::reader::{Log, READ_BYTES};
use crate::TypeConfig;
use kvorum_platform::BytePermit;
use kvorum_raft_log::entry::{self, LogEntry, Payload};
use kvorum_types::Result;

/// The approximate size of the largest read: it ends with the entry of a transaction of 16 MiB.
const MAX_READ_BYTES: u64 = READ_BYTES + 16 * 1024 * 1024;

impl Log {
    /// Returns an entry without the bytes of its [`Payload`]. A membership stays complete, because openraft uses it.
    pub(super) fn placeholder(&self, index: u64) -> Result<LogEntry> {
        let empty = EntryPayload::Normal(Payload(Bytes::new()));
        // Usually, the entry need not be read.
        if self.is_known_to_have_payload(index)
            && let Some(log_id) = self.id_at(index)
        {
            return Ok(LogEntry {
                log_id,
                payload: empty,
            });
        }

        let Some(mut entry) = self.read(index, index + 1, READ_BYTES)?.pop() else {
            return Err(self.hole(index));
        };
        if matches!(entry.payload, EntryPayload::Normal(_)) {
            entry.payload = empty;
        }
        Ok(entry)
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
                    let loaded = self.read(log_id.index, end, READ_BYTES).map_err(io::Error::other)?;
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
        let log_start_position = self.state.lock().start_position;
        let log_end = self.state.lock().end();
        let last_index = end.min(log_end).checked_sub(1)?;

        let start_position = self.position_before(start).unwrap_or(log_start_position);
        let end_position = self.position(last_index)?;
        let size_bytes = end_position.saturating_sub(start_position);
        if size_bytes < LARGE_ENTRIES_BYTES {
            return None;
        }

        let semaphore = self.large_applies.get()?;
        Some(semaphore.acquire(size_bytes.min(MAX_READ_BYTES)).await)
    }

    /// Returns the position at which the entry at `index` begins, if the log contains the entry before it.
    fn position_before(&self, index: u64) -> Option<u64> {
        self.position(index.checked_sub(1)?)
    }
}
