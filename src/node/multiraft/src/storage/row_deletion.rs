//! Deletes the rows of a replica that was removed, or that a snapshot replaces.
//!
//! Most rows are deleted as whole ranges. In the *mixed* families, which are the expiry queue and the shard histories, rows
//! of different replicas can alternate. The parts of them that another replica may share are therefore read, and deleted
//! row by row. Views that are already open still contain the rows.
//!
//! Each shard has a *history* with its old versions and its changelog. After a split or merge, it also contains rows of
//! other shards. The *spans* of a replica say where it may have rows: its range of keys, and its parts of the histories.

use super::records::{AppliedRecord, InstallingRecord};
use super::row_write_lock::RowWriteLock;
use crate::keys::{self, NODE_GROUP, RecordKind};
use kvorum_rows::engine::{Durability, Engine, Family, View, WriteBatch};
use kvorum_rows::mvcc::{self, ReplicaSpans, ShardRows};
use kvorum_rows::shard_history;
use kvorum_types::{Direction, KeyRange, Result, ShardId, Timestamp, codec};

/// The number of rows that are read for one batch of single deletions. This also limits the work of the engine, which
/// may have to rewrite the rows between the deleted ones.
const BATCH_ROWS: usize = 1024;

/// Deletes all rows of a removed replica. Returns `false` if the deletion was cancelled.
pub(crate) fn delete_rows(
    engine: &dyn Engine,
    lock: &RowWriteLock,
    spans: &ReplicaSpans,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool> {
    // The replica had no data, or another replica has absorbed its rows.
    if spans.range.is_empty() {
        return Ok(true);
    }

    let mut batch = WriteBatch::new();
    for (family, range) in ranges_by_key(spans) {
        batch.delete_range(family, range);
    }
    engine.write(batch, Durability::Buffered)?;
    kvorum_platform::reached("removed_ranges_deleted");

    delete_unshared_histories(engine, lock, spans, None)?;
    delete_mixed_rows(engine, spans, is_cancelled)
}

fn is_mixed(family: Family) -> bool {
    family == Family::Expiry || shard_history::FAMILIES.contains(&family)
}

/// Returns the ranges of a replica's rows in the families that are sorted by key.
pub(crate) fn ranges_by_key(spans: &ReplicaSpans) -> Vec<(Family, KeyRange)> {
    let mut ranges = Vec::new();
    for family in Family::SHARD_DATA {
        if !is_mixed(family) {
            ranges.push((family, mvcc::family_range(family, &spans.range)));
        }
    }
    ranges
}

/// Deletes the parts of a replica's own histories in which no other replica on this node can have rows. For example:
///
/// ```text
/// shard 2 was split off shard 1 at timestamp 60, and this node has replicas of both
/// history of shard 1    up to 60: rows of both shards    left for `delete_mixed_rows`
///                       after 60: rows of shard 1        deleted here, as one range
/// ```
///
/// The other replicas are found through their records. If a snapshot replaces the replica, its own records still exist,
/// so `replaced` names its group, which must not count as another replica. For a removed replica, it is `None`.
///
/// A snapshot can add rows to the history of any shard, and a concurrent call for another replica must not delete them.
/// Each installation therefore first writes its "installing" record, then calls this function, and only then adds rows.
/// The lock orders the two calls: the other one either sees the record, or has finished before any row is added.
pub(crate) fn delete_unshared_histories(
    engine: &dyn Engine,
    lock: &RowWriteLock,
    spans: &ReplicaSpans,
    replaced: Option<ShardId>,
) -> Result<()> {
    let _deleting = lock.deleting_histories.lock();
    let view = engine.view();
    let others = spans_except(view.as_ref(), replaced)?;

    let mut batch = WriteBatch::new();
    for shard in spans.own_histories() {
        // Other replicas can have rows in this history only up to this timestamp.
        let last_shared = others.iter().map(|other| other.last_in(shard)).max();
        let range = shard_history::between(shard, last_shared.unwrap_or_default(), Timestamp::MAX);
        if range.is_empty() {
            continue;
        }
        // Deleting a range bypasses the write buffers of the engine, so skip it if there are no rows.
        for family in shard_history::FAMILIES {
            let first_row = view
                .scan(family, &range, Direction::Forward)
                .next()
                .transpose()?;
            if first_row.is_some() {
                batch.delete_range(family, range.clone());
            }
        }
    }

    if batch.is_empty() {
        return Ok(());
    }
    engine.write(batch, Durability::Buffered)
}

/// Returns the spans of the replicas on this node, and of the snapshots that they are installing.
fn spans_except(view: &dyn View, skipped: Option<ShardId>) -> Result<Vec<ReplicaSpans>> {
    let mut all_spans = Vec::new();
    for row in view.scan(Family::Group, &KeyRange::all(), Direction::Forward) {
        let (key, value) = row?;
        let Some((group, kind)) = keys::parse_record(&key) else {
            continue;
        };
        if group == NODE_GROUP || Some(group) == skipped {
            continue;
        }

        if kind == RecordKind::Applied as u8 {
            if let Some(applied) = AppliedRecord::read(view, group)? {
                all_spans.push(applied.state.spans());
            }
        } else if kind == RecordKind::Installing as u8 {
            let record: InstallingRecord =
                codec::decode(&value, "the record of a received snapshot")?;
            all_spans.push(record.applied.state.spans());
        }
    }
    Ok(all_spans)
}

/// Deletes the remaining rows of a replica from all shard histories, and from the expiry queue. Returns `false` if the
/// deletion was cancelled.
pub(crate) fn delete_mixed_rows(
    engine: &dyn Engine,
    spans: &ReplicaSpans,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool> {
    let view = engine.view();
    for family in Family::SHARD_DATA {
        if !is_mixed(family) {
            continue;
        }
        for rows in spans.all_rows(view.as_ref(), family)? {
            let is_finished = delete_one_by_one(engine, view.as_ref(), &rows, is_cancelled)?;
            if !is_finished {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Reads a part of a mixed family, and deletes the rows that belong to the replica. Returns `false` if this was cancelled.
fn delete_one_by_one(
    engine: &dyn Engine,
    view: &dyn View,
    rows: &ShardRows,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool> {
    let mut scan = view
        .scan(rows.family, &rows.range, Direction::Forward)
        .peekable();
    while scan.peek().is_some() {
        if is_cancelled() {
            return Ok(false);
        }

        let mut batch = WriteBatch::new();
        for row in scan.by_ref().take(BATCH_ROWS) {
            let (key, _) = row?;
            if rows.contains(&key) {
                batch.delete(rows.family, key);
            }
        }
        engine.write(batch, Durability::Buffered)?;
    }
    Ok(true)
}
