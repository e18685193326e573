//! Reads a replica of a stopped node without changing it.
//!
//! The most recent rows are only in the log. They are applied in memory, on top of the rows in the store.
//!
//! In a merge, a shard *absorbs* its right neighbour, which is *frozen* beforehand. If the log contains a merge, the replica
//! also owns the neighbour's rows on this node.
//!
//! The end of a log may not be committed, so replicas can make conflicting claims to a range. Each claim has an
//! `OwnershipProof`. For the range of a frozen shard R with the left neighbour L, these are, from weakest to strongest:
//!
//! ```text
//! Applied     R's state in the store has the range
//! Absorbed    L's log absorbs R, but this entry may not be committed
//! Unfrozen    R's log ends the freeze, which happens only if the merge has failed
//! ```

use super::records;
use crate::keys::RecordKind;
use crate::{AppliedRecord, LogId, SegmentLog};
use kvorum_rows::engine::{BatchEntry, Overlay, View, WriteBatch, WrittenRows};
use kvorum_shard::{OwnershipProof, RangeCopy, ShardState};
use kvorum_types::{Error, KeyRange, Result, ShardId, Timestamp};

/// A replica as if it had applied its whole log.
pub struct OfflineReplica {
    /// The index of the last entry whose rows are in the store.
    pub applied_index: u64,
    /// The index of the last usable log entry.
    pub last_index: u64,
    /// The state after this entry.
    pub state: ShardState,
    /// The rows of the entries after `applied_index`.
    pub rows: WrittenRows,
    /// The ranges of which the replica has all rows.
    pub copies: Vec<RangeCopy>,
    /// Whether the replicas of the shard were found to differ, without a majority.
    pub is_disputed: bool,
    /// Set if entries between the store and the log are missing. The replica then has only the rows in the store.
    pub gap: Option<Error>,
}

/// A range of which a replica has all rows. If the replicas of several shards claim the same keys, `closed` and `proof`
/// decide between them; see [`RangeCopy::owned`].
struct OwnedRange {
    range: KeyRange,
    /// The closed timestamp of the last applied state with this range.
    closed: Timestamp,
    proof: OwnershipProof,
}

impl OfflineReplica {
    /// Reads a replica. Returns `None` if it was waiting for a snapshot, or was installing one.
    ///
    /// # Errors
    ///
    /// `Corrupt` if an entry or record is damaged.
    pub fn read(view: &dyn View, log: &SegmentLog, shard: ShardId) -> Result<Option<Self>> {
        let is_installing = records::has(view, shard, RecordKind::Installing)?;
        let has_diverged = records::has(view, shard, RecordKind::Diverged)?;
        let Some(applied) = AppliedRecord::read(view, shard)? else {
            return Ok(None);
        };
        if is_installing {
            return Ok(None);
        }
        let Some(last_applied) = applied.last_log_id else {
            return Ok(None);
        };

        // Apply the entries that follow in the log.
        let stored = applied.state.clone();
        let mut replay = Replay {
            last: last_applied,
            state: ShardState::clone(&stored),
            rows: Overlay::new(view),
            ranges: Vec::new(),
            has_diverged,
        };
        let mut gap = None;
        match log_continuity(log, shard, last_applied) {
            LogContinuity::Continues => replay.apply_log(view, log, shard, applied)?,
            LogContinuity::Conflicts => {}
            LogContinuity::Gap(error) => gap = Some(error),
        }

        // Besides the absorbed ranges, the replica has the range that is in the store. If the log has ended a freeze of
        // this range, the claim must overrule that of the left neighbour.
        let is_unfrozen = stored.frozen.is_some() && stored.frozen != replay.state.frozen;
        let proof = if is_unfrozen {
            OwnershipProof::Unfrozen
        } else {
            OwnershipProof::Applied
        };
        replay.ranges.push(OwnedRange {
            range: stored.stored_range().clone(),
            closed: stored.closed,
            proof,
        });

        let last = replay.last;
        let mut copies = Vec::new();
        for owned in replay.ranges {
            copies.push(RangeCopy {
                shard,
                range: owned.range,
                owned: (owned.closed, owned.proof),
                last_entry: (last.leader_id.term, last.leader_id.node_id, last.index),
                has_diverged: replay.has_diverged,
            });
        }
        Ok(Some(Self {
            applied_index: last_applied.index,
            last_index: last.index,
            state: replay.state,
            rows: replay.rows.into_rows(),
            copies,
            is_disputed: records::has(view, shard, RecordKind::Disputed)?,
            gap,
        }))
    }
}

/// A replica while its log is applied in memory.
struct Replay<'v> {
    /// The last entry that `state` and `rows` include.
    last: LogId,
    state: ShardState,
    rows: Overlay<'v>,
    /// The ranges of the neighbours that these entries have absorbed.
    ranges: Vec<OwnedRange>,
    has_diverged: bool,
}

impl Replay<'_> {
    /// Applies the entries after `self.last`, as far as they are usable.
    fn apply_log(
        &mut self,
        view: &dyn View,
        log: &SegmentLog,
        shard: ShardId,
        mut applied: AppliedRecord,
    ) -> Result<()> {
        while let Some(next) = log.read(shard, self.last.index + 1)? {
            // In an intact log, the leader of an entry is never older than that of the previous entry. An older one
            // shows that the entry had been truncated, and that damage has destroyed the record of the truncation.
            let id = next.entry.log_id;
            if id.leader_id < self.last.leader_id {
                break;
            }

            let mut next_state = self.state.clone();
            let mut batch = WriteBatch::new();
            let result = applied.apply(&mut next_state, &self.rows, &mut batch, next.entry)?;
            self.has_diverged |= result.has_diverged;
            // The end of the log may not be committed. A neighbour is unfrozen only if its merge has failed. So if this
            // entry absorbs a neighbour that is no longer frozen for it, neither this entry nor a later one was
            // committed.
            let Some(absorbed) = frozen_ranges(view, &result.absorbed, &next_state)? else {
                break;
            };

            self.ranges.extend(absorbed);
            add_rows(&mut self.rows, batch)?;
            self.state = next_state;
            self.last = id;
        }
        Ok(())
    }
}

/// How the log relates to the last entry whose rows are in the store.
enum LogContinuity {
    /// The later entries of the log can be applied on top of the store.
    Continues,
    /// The log has a different entry at that index. The later entries continue that other entry, and don't fit the rows
    /// in the store.
    Conflicts,
    /// Later entries have been purged, so that there is a gap between the store and the log.
    Gap(Error),
}

/// Compares the log with the store, whose rows end with the entry `applied`.
fn log_continuity(log: &SegmentLog, shard: ShardId, applied: LogId) -> LogContinuity {
    if let Some(purged) = log.summary(shard).purged
        && purged.index > applied.index
    {
        return LogContinuity::Gap(Error::corrupt(format!(
            "the log of shard {shard} begins after entry {}, but its rows in the store end with entry {}",
            purged.index, applied.index
        )));
    }
    match log.entry(shard, applied.index) {
        Some(entry) if entry.log_id != applied => LogContinuity::Conflicts,
        Some(_) | None => LogContinuity::Continues,
    }
}

/// Returns the ranges of `neighbours`, or `None` unless all are still frozen for the merge that results in `merged`.
fn frozen_ranges(
    view: &dyn View,
    neighbours: &[ShardId],
    merged: &ShardState,
) -> Result<Option<Vec<OwnedRange>>> {
    let mut ranges = Vec::new();
    for neighbour in neighbours {
        let Some(AppliedRecord { state, .. }) = AppliedRecord::read(view, *neighbour)? else {
            return Ok(None);
        };
        let Some(frozen) = &state.frozen else {
            return Ok(None);
        };
        let is_this_merge = frozen.into == merged.descriptor.id && frozen.at < merged.range_since;
        if !is_this_merge {
            return Ok(None);
        }
        ranges.push(OwnedRange {
            range: frozen.range.clone(),
            closed: state.closed,
            proof: OwnershipProof::Absorbed,
        });
    }
    Ok(Some(ranges))
}

pub(crate) fn add_rows(rows: &mut Overlay<'_>, batch: WriteBatch) -> Result<()> {
    for write in batch {
        match write {
            BatchEntry::Put(family, key, value) => rows.put(family, key, value),
            BatchEntry::Delete(family, key) => rows.delete(family, key),
            BatchEntry::DeleteRange(..) => {
                return Err(Error::corrupt(
                    "a log entry deletes a range, which no command does",
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use openraft::impls::EntryPayload;

    use super::*;
    use crate::{LeaderId, LogEntry, MemorySegments, Payload, put_group};
    use kvorum_raft_log::LogChange;
    use kvorum_rows::engine::{Durability, Engine, MemoryEngine};
    use kvorum_shard::{self as shard, Evaluator, FrozenShard, ShardCommand};
    use kvorum_types::{Epoch, NodeId, Operation, RequestId, ShardDescriptor, codec};

    fn state(id: u64, start: &'static str, end: &'static str) -> ShardState {
        let range = KeyRange::new(start, Some(end.into()));
        ShardState::new(ShardDescriptor {
            id: ShardId(id),
            range,
            epoch: Epoch(1),
            replicas: vec![NodeId(1)],
        })
    }

    /// Returns the copies of the first of the `stored` replicas, whose log ends with an unapplied `operation`.
    fn copies(
        stored: &[ShardState],
        (term, ts): (u64, u64),
        operation: Operation,
    ) -> Vec<RangeCopy> {
        let engine = MemoryEngine::new();
        let mut batch = WriteBatch::new();
        let segments = MemorySegments::default();
        for state in stored {
            put_group(&mut batch, state.clone());
        }
        engine.write(batch, Durability::Synced).unwrap();
        SegmentLog::create(&segments).unwrap();
        let log = SegmentLog::open(Arc::new(segments)).unwrap();
        let view = engine.view();
        let group = stored[0].descriptor.id;
        let command = ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(1),
                unique: 1,
            },
            Timestamp(ts),
            operation,
        );
        let evaluated = Evaluator::default()
            .evaluate(term, (&stored[0], &*view), &[command], &|_, run| run())
            .unwrap();
        let payload = EntryPayload::Normal(Payload(evaluated.entry.unwrap().encode()));
        let entry = LogEntry {
            log_id: LogId::new(
                LeaderId {
                    term,
                    node_id: NodeId(1),
                },
                2,
            ),
            payload,
        };
        log.write(
            &[LogChange::Append {
                group,
                entry,
                end_position: 1,
            }],
            true,
        )
        .unwrap();
        OfflineReplica::read(&*view, &log, group)
            .unwrap()
            .unwrap()
            .copies
    }

    #[test]
    fn the_uncommitted_split_of_an_old_leader_hides_no_write() {
        let whole = [state(7, "a", "z")];
        let written = copies(
            &whole,
            (4, 100),
            Operation::Put {
                key: "x".into(),
                value: "1".into(),
                expiry: Default::default(),
            },
        );
        let split = copies(
            &whole,
            (3, 200),
            Operation::Split {
                at: "m".into(),
                child: ShardId(8),
                by_operator: true,
            },
        );
        assert_eq!(
            shard::newest_copies(&[written, split].concat())[1],
            (whole[0].descriptor.range.clone(), Some(0))
        );
    }

    #[test]
    fn a_merge_counts_only_while_the_neighbour_is_frozen_for_it() {
        let right = state(8, "m", "z");
        let frozen_at = |at| {
            let frozen = FrozenShard {
                into: ShardId(7),
                range: right.descriptor.range.clone(),
                at: Timestamp(at),
            };
            ShardState {
                frozen: Some(frozen),
                closed: Timestamp(at),
                ..state(8, "m", "m")
            }
        };
        let absorb = Operation::Absorb {
            state: codec::encode_message(&frozen_at(50)).into(),
        };
        for (neighbour, ranges) in [(frozen_at(50), 2), (right.clone(), 1), (frozen_at(150), 1)] {
            assert_eq!(
                copies(&[state(7, "a", "m"), neighbour], (3, 100), absorb.clone()).len(),
                ranges
            );
        }
        let unfrozen = copies(
            &[frozen_at(50)],
            (3, 120),
            Operation::Unfreeze {
                frozen_at: Timestamp(50),
            },
        );
        assert_eq!(unfrozen[0].owned, (Timestamp(50), OwnershipProof::Unfrozen));
    }
}
