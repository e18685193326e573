//! Deletes the rows of a replica that was removed, or that a snapshot replaces.
//!
//! All replicas of a node share one store, so a deletion must leave the rows of the others alone. The *spans* of a replica
//! say where it may have rows: its range of keys, and its parts of the shard histories. There are two kinds of families:
//!
//! - Most are sorted by key. The replica's rows are contiguous, and are deleted as one range.
//! - In the *mixed* families, which are the expiry queue and the shard histories, rows are sorted by time. The rows of
//!   different replicas can alternate there, so they must be read, and deleted one by one.
//!
//! A *history* has the old versions and the changelog that one shard has written, under keys of the form
//! `shard | timestamp | key`. A replica's *own* history is that of its shard. A split or merge copies none of these rows,
//! so a replica can also have rows in the history of another shard, and other replicas can have rows in its own. A part of
//! a history is *unshared* if no other replica on this node can have rows in it. It can then be deleted as one range, too.
//!
//! A complete deletion therefore has three steps. For a removed replica, [`delete_rows`] runs all of them. The
//! installation of a snapshot calls them separately, and keeps the ranges of keys that the snapshot doesn't change:
//!
//! ```text
//! step                        deletes                               order: removal   snapshot
//! ranges_by_key               (returns the ranges to delete)               1         3
//! delete_unshared_histories   unshared parts of own histories              2         1
//! delete_mixed_rows           what remains in the mixed families           3         2
//! ```
//!
//! Views that are already open still contain the deleted rows.

use super::records::{AppliedRecord, InstallingRecord};
use super::row_write_lock::RowWriteLock;
use crate::keys::{self, NODE_GROUP, RecordKind};
use crate::tuning::DELETION_BATCH_ROWS;
use kvorum_rows::engine::{Durability, Engine, Family, View, WriteBatch};
use kvorum_rows::mvcc::{self, ReplicaSpans, ShardRows};
use kvorum_rows::shard_history;
use kvorum_types::{Direction, KeyRange, Result, ShardId, Timestamp, codec};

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

/// Deletes the unshared parts of the own histories in `spans`. There is usually one own history. There are several if
/// `spans` is the union of several replicas' spans. For example, when the replica of shard 1 is deleted:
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
/// This call can race with the installation of a snapshot for another replica, which can add rows to the history of any
/// shard. Those rows must not be deleted. Each installation therefore first writes its "installing" record, then calls
/// this function itself, and only then adds rows. `deleting_histories` lets only one of the two calls run at a time:
///
/// - If the installation's call is first, this call sees its record, and treats the snapshot's spans as shared.
/// - If this call is first, it has finished before the installation adds any row.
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

/// Returns the spans of the replicas on this node, and of the snapshots that they are installing. Omits those of
/// the group `skipped`, if one is given.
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
        for row in scan.by_ref().take(DELETION_BATCH_ROWS) {
            let (key, _) = row?;
            if rows.contains(&key) {
                batch.delete(rows.family, key);
            }
        }
        engine.write(batch, Durability::Buffered)?;
    }
    Ok(true)
}
