//! Saves the writes in log entries before they are discarded, because they may have been acknowledged.
//!
//! Raft discards the entries that a newer leader lacks, and assumes that they were never committed. That is wrong if the
//! disk of another node was rolled back. A replica often can't tell the two cases apart:
//!
//! ```text
//! the leader sends entry 7, and crashes before it has stored it     7 was never acknowledged
//! the leader commits entry 7, crashes, and is rolled back to 6      the follower has the only copy of 7
//! ```
//!
//! If the replica knows that the entry was committed, `health::guard` stops the node. Otherwise, the writes are passed
//! to a [`DiscardHandler`], and the replica continues.

use std::sync::Arc;

use bytes::Bytes;

use super::reader::Log;
use crate::storage::offline_replica::add_rows;
use crate::tuning::LOG_READ_BYTES;
use crate::{AppliedRecord, LogId};
use kvorum_platform::task;
use kvorum_rows::engine::{Family, Overlay, WriteBatch};
use kvorum_rows::mvcc::VersionRow;
use kvorum_shard::ShardState;
use kvorum_types::{Error, NodeId, Result, ShardId, Timestamp};

/// Stores discarded writes durably. It may block. If it fails, the entries are not discarded.
pub type DiscardHandler = Arc<dyn Fn(&DiscardedEntries) -> Result<()> + Send + Sync>;

/// The end of a replica's log, which the shard's leader doesn't have.
pub struct DiscardedEntries {
    pub shard: ShardId,
    pub last: LogId,
    /// Whether this node has proposed all of the entries itself. A leader notes its commits within milliseconds, so it
    /// has rarely acknowledged such an entry. Most crashes of a busy leader leave some.
    pub are_own: bool,
    /// In the order of the log.
    pub writes: Vec<DiscardedWrite>,
}

pub struct DiscardedWrite {
    /// The internal key.
    pub key: Bytes,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
    /// `None` if a transaction has only prepared the write in this entry.
    pub commit_ts: Option<Timestamp>,
}

/// What a log needs to save the entries that it discards.
pub(crate) struct DiscardContext {
    pub handler: DiscardHandler,
    pub node: NodeId,
    /// The last entry when the log was opened.
    pub last_at_start: Option<LogId>,
}

impl Log {
    /// Saves the entries at the end of the log for which `is_discarded` holds.
    pub(crate) async fn save_discarded(
        self: &Arc<Self>,
        is_discarded: impl Fn(LogId) -> bool,
    ) -> Result<()> {
        let (Some(context), Some((first, last))) = (self.discard_context.get(), self.bounds())
        else {
            return Ok(());
        };

        // A leader that has not been restarted knows exactly which of its proposals were committed.
        let is_own = |id: &LogId| id.leader_id.node_id == context.node;
        let newest_first: Vec<LogId> = (first..=last)
            .rev()
            .map_while(|index| self.id_at(index))
            .take_while(|id| is_discarded(*id))
            .skip_while(|id| is_own(id) && Some(*id) > context.last_at_start)
            .collect();
        let (Some(&last), Some(&first)) = (newest_first.first(), newest_first.last()) else {
            return Ok(());
        };

        let are_own = newest_first.iter().all(is_own);
        let log = Arc::clone(self);
        let handler = Arc::clone(&context.handler);
        let save = move || {
            handler(&DiscardedEntries {
                shard: log.group,
                last,
                are_own,
                writes: log.writes_between(first.index, last.index)?,
            })
        };
        task::run_blocking("saving discarded entries", save).await
    }

    /// Returns the writes of the unapplied entries from `first` to `last`. An entry can refer to values in earlier ones,
    /// so all unapplied entries are applied in memory.
    fn writes_between(&self, first: u64, last: u64) -> Result<Vec<DiscardedWrite>> {
        let view = self.engine.view();
        let mut writes = Vec::new();
        let Some(mut applied) = AppliedRecord::read(&*view, self.group)? else {
            return Ok(writes);
        };
        let mut state = ShardState::clone(&applied.state);
        let mut rows = Overlay::new(&*view);

        while applied.index() < last {
            let next = applied.index() + 1;
            let entries = self.read(next, last + 1, LOG_READ_BYTES)?;
            if entries.first().map(|entry| entry.log_id.index) != Some(next) {
                return Err(Error::unavailable(format!(
                    "the log of shard {} has changed while its discarded entries were saved: retry",
                    self.group
                )));
            }
            for entry in entries {
                let mut batch = WriteBatch::new();
                applied.apply(&mut state, &rows, &mut batch, entry)?;
                let copy_of = |family| -> Vec<(Bytes, Bytes)> {
                    let copy = Bytes::copy_from_slice;
                    let puts = batch.puts(family);
                    puts.map(|(key, row)| (copy(key), copy(row))).collect()
                };
                let (locks, versions) = (copy_of(Family::Lock), copy_of(Family::Current));
                add_rows(&mut rows, batch)?;
                if applied.index() >= first {
                    add_prepared(&mut writes, locks)?;
                    add_committed(&mut writes, versions, &rows)?;
                }
            }
        }
        Ok(writes)
    }
}

fn add_prepared(writes: &mut Vec<DiscardedWrite>, locks: Vec<(Bytes, Bytes)>) -> Result<()> {
    for (row, lock) in locks {
        if let Some((key, value)) = kvorum_shard::prepared_write(&row, &lock)? {
            writes.push(DiscardedWrite {
                key,
                value,
                commit_ts: None,
            });
        }
    }
    Ok(())
}

/// `rows` must contain the large values of `versions`.
fn add_committed(
    writes: &mut Vec<DiscardedWrite>,
    versions: Vec<(Bytes, Bytes)>,
    rows: &Overlay<'_>,
) -> Result<()> {
    for (key, row) in versions {
        let version = VersionRow::decode(row)?.load(rows, &key)?;
        writes.push(DiscardedWrite {
            key,
            value: version.value,
            commit_ts: Some(version.commit_ts),
        });
    }
    Ok(())
}
