//! openraft's log storage for one group.
//!
//! A change takes effect in memory at once, and is queued for the node's shared [`LogWriter`]. *Truncating* removes the
//! newest entries, which conflict with a new leader's. *Purging* removes the oldest, which have been applied.
//!
//! An entry has an *index*, and a *position*: the size of all entries up to its end, in bytes. The difference between two
//! positions is the size of that part of the log.

use std::io;
use std::sync::Arc;

use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use tokio::sync::watch;

use super::reader::{Log, LogReader};
use super::writer::{LogWriter, WriteCompletion};
use crate::TypeConfig;
use crate::storage::records::Vote;
use kvorum_raft_log::LogChange;
use kvorum_raft_log::entry::{self, LogEntry, LogId};
use kvorum_rows::engine::SharedEngine;
use kvorum_types::{Error, Result, ShardId};

pub struct LogStore {
    log: Arc<Log>,
    pub(crate) writer: Arc<LogWriter>,
    /// The number of the last append, counted from 1. The log cache uses it to find out which entries are on
    /// disk.
    sequence: u64,
    /// The index of the last entry that this store has appended.
    pub(crate) last_index: watch::Sender<u64>,
}

impl LogStore {
    /// Opens the log of a group and repairs it after a crash (see [`Log`]). A group must not have two stores
    /// at the same time. Before reopening a group's log, call [`LogWriter::sync`], so that no write of the
    /// previous store is still queued.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the log can't be read or has a gap.
    pub fn open(
        engine: SharedEngine,
        writer: Arc<LogWriter>,
        group: ShardId,
        cache_bytes: u64,
    ) -> Result<Self> {
        let log = Log::open(engine, writer.segments.clone(), group, cache_bytes)?;
        Ok(Self {
            log,
            writer,
            sequence: 0,
            last_index: watch::Sender::new(0),
        })
    }

    /// Returns the log, so that its size and bounds can be read while openraft owns the store.
    pub fn log(&self) -> Arc<Log> {
        self.log.clone()
    }

    fn append_entries(
        &mut self,
        entries: impl Iterator<Item = LogEntry>,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<()> {
        self.sequence += 1;
        let mut changes = Vec::new();
        let mut state = self.log.state.lock();
        for entry in entries {
            let index = entry.log_id.index;
            // A log without entries, of which nothing was ever purged, can begin at any index.
            if state.last.is_none() && state.first == 0 {
                state.first = index;
            }
            if index != state.end() {
                return Err(Error::corrupt(format!(
                    "can't append entry {} to the log of group {}: the next index is {}",
                    entry.log_id,
                    self.log.group,
                    state.end()
                )));
            }
            let end_position = state.end_position + entry::counted_bytes(&entry);
            changes.push(LogChange::Append {
                group: self.log.group,
                entry: entry.clone(),
                end_position,
            });
            state.end_position = end_position;
            state.last = Some(entry.log_id);
            state.cache.push(entry, end_position, self.sequence);
        }
        let last_index = state.end().saturating_sub(1);
        drop(state);

        let done = WriteCompletion::Appended {
            log: self.log.clone(),
            sequence: self.sequence,
            callback,
        };
        self.writer.push(changes, Some(done));
        self.last_index.send_replace(last_index);
        Ok(())
    }

    /// Removes the entries after `last`, or with `None`, all entries.
    fn truncate_to(&mut self, last: Option<LogId>) {
        let state = self.log.state.lock();
        let from = last.map_or(0, |last| last.index + 1).max(state.first);
        if from >= state.end() {
            return;
        }
        let keeps_entries = from > state.first;
        drop(state);

        // Find the position of the last entry that is kept. The lookup takes the lock itself, which is why it was released.
        let kept_position = if keeps_entries {
            self.log.position(from - 1)
        } else {
            None
        };

        let mut state = self.log.state.lock();
        // This counter lets a concurrent read notice the truncation.
        state.changes += 1;
        state.cache.truncate_from(from);
        state.end_position = kept_position.unwrap_or(state.start_position);

        // If no entry is kept, `state.last` must be the last purged entry. If nothing was ever purged either, reset
        // `first`, so that the next append can begin at any index, as in a new log (see `append_entries`).
        state.last = if keeps_entries { last } else { state.purged };
        if state.last.is_none() {
            state.first = 0;
        }
        drop(state);
        self.writer.write_ordered(LogChange::Truncate {
            group: self.log.group,
            from,
        });
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state.lock();
        Ok(LogState {
            last_purged_log_id: state.purged,
            last_log_id: state.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.log.clone())
    }

    /// When this returns, the vote and all earlier appends and truncations are on disk.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let change = LogChange::Vote {
            group: self.log.group,
            vote: *vote,
        };
        self.writer
            .write_synced(vec![change])
            .await
            .map_err(io::Error::other)?;
        self.log.state.lock().vote = Some(*vote);
        Ok(())
    }

    /// When this returns, the entries are readable. They are on disk when `callback` is called.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.append_entries(entries.into_iter(), callback)
            .map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let is_truncated = |id: LogId| last_log_id.is_none_or(|last| id.index > last.index);
        self.log
            .save_discarded(is_truncated)
            .await
            .map_err(io::Error::other)?;
        self.truncate_to(last_log_id);
        Ok(())
    }

    /// Call this only after the rows that the purged entries have written are on disk (see
    /// `log::purge_steps`).
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        if self.log.purge_to(log_id) {
            self.writer.write_ordered(LogChange::Purge {
                group: self.log.group,
                upto: log_id,
            });
        }
        Ok(())
    }
}
