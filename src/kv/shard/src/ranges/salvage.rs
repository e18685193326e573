//! Combines the replicas that have survived the loss of a majority.
//!
//! A survivor doesn't know which of its last log entries were committed. All of them are used, because any may have been
//! acknowledged. But only committed states decide which shard has owned a key last:
//!
//! ```text
//! node 1   shard 7, a to z, applied until 100; its log ends with a split at m, in term 3
//! node 2   shard 7, a to z, applied until 90;  its log ends with a write to x, in term 4    newest for a to z
//! ```
//!
//! Both replicas belong to the shard that has owned the keys last, so their logs decide. Node 2 has applied less, but its
//! log ends in a later term, so its copy is used for the whole range. The split on node 1 was never applied, and is ignored.
//!
//! [`newest_copies`] makes this choice for each key. The chosen copies can be of different ages, so a transaction may be
//! committed in one and still hold locks in another. [`end_open_txns`] then completes or rolls back such transactions.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use crate::participant::lock;
use crate::participant::lock_row::{LockKind, StoredLock};
use crate::participant::record::{self, TxnRow};
use kvorum_rows::engine::{Family, Overlay, View, WrittenRows};
use kvorum_rows::mvcc::{self, Version, VersionRow};
use kvorum_rows::shard_history;
use kvorum_types::{Direction, KeyRange, NodeId, Result, ShardId, Timestamp, TxnId};

/// A safe point that hides no row, so that salvage uses every row that garbage collection has not yet removed.
const NO_SAFE_POINT: Timestamp = Timestamp::ZERO;

/// What shows that a shard owns a range. For the same timestamp, a later variant overrules an earlier one.
///
/// A merge first *freezes* the right shard. Then the left shard *absorbs* its range, or the merge fails, and the right
/// shard is *unfrozen*.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OwnershipProof {
    /// The applied state of the shard contains the range.
    Applied,
    /// The range was frozen, and an entry that may not be committed absorbs it.
    Absorbed,
    /// The range was frozen, and an entry unfreezes it. Such an entry exists only if the merge has failed.
    Unfrozen,
}

/// The rows that one replica has for a range, including those in its log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeCopy {
    /// The shard of the replica.
    pub shard: ShardId,
    /// The range. Splits that were not applied don't reduce it.
    pub range: KeyRange,
    /// The closed timestamp of the last applied state with this range, and how `shard` has come to own it.
    pub owned: (Timestamp, OwnershipProof),
    /// The term, the leader and the index of the last log entry. Raft compares logs in this order.
    pub last_entry: (u64, NodeId, u64),
    /// Whether the replica was found to differ from the others. It is then used only if there is no other copy.
    pub has_diverged: bool,
}

/// Divides all keys into sorted ranges. Returns each with the position of its newest copy, or `None` if it has no copy.
pub fn newest_copies(copies: &[RangeCopy]) -> Vec<(KeyRange, Option<usize>)> {
    // Between two neighbouring bounds, all keys have the same copies.
    let mut starts = BTreeSet::from([Bytes::new()]);
    for copy in copies {
        starts.insert(copy.range.start.clone());
        starts.extend(copy.range.end.clone());
    }

    let mut ranges: Vec<(KeyRange, Option<usize>)> = Vec::new();
    // The last range in `ranges` has no end yet. It ends at the first bound where another copy is the newest.
    for start in starts {
        let newest = newest_copy(copies, &start);
        match ranges.last_mut() {
            Some((_, previous)) if *previous == newest => continue,
            Some((range, _)) => range.end = Some(start.clone()),
            None => {}
        }
        ranges.push((KeyRange::new(start, None), newest));
    }
    ranges
}

/// Finds the shard that has owned a key last, and returns the position of its copy with the newest log.
fn newest_copy(copies: &[RangeCopy], key: &[u8]) -> Option<usize> {
    let with_key = || {
        copies
            .iter()
            .enumerate()
            .filter(|(_, copy)| copy.range.contains(key))
    };
    let (_, owner) = with_key().max_by_key(|(_, copy)| (!copy.has_diverged, copy.owned))?;
    let of_owner = with_key().filter(|(_, copy)| copy.shard == owner.shard);
    of_owner
        .max_by_key(|(_, copy)| (!copy.has_diverged, copy.last_entry))
        .map(|(position, _)| position)
}

/// The result of [`end_open_txns`].
pub struct SalvagedTxns {
    /// For each range, the versions of the committed transactions.
    pub rows: Vec<WrittenRows>,
    /// The number of transactions that were completed.
    pub committed: usize,
    /// The number of transactions that were rolled back.
    pub rolled_back: usize,
}

/// The salvaged ranges, each with the rows of its chosen copy.
type RangeViews<'r, 'v> = [(&'r KeyRange, &'v dyn View)];

/// Ends the transactions that hold write locks in the given ranges. A transaction is completed if any range proves its
/// commit. Unlike in a running cluster, the range with the primary key may be older than the others, or missing.
///
/// The result has only the versions of the completed transactions. The others are rolled back by writing nothing for
/// them. No lock is deleted here.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn end_open_txns(ranges: &RangeViews<'_, '_>) -> Result<SalvagedTxns> {
    // Find the open transactions, and the primary key of each.
    let mut primaries = BTreeMap::new();
    for (range, view) in ranges {
        for held in lock::scan(*view, range, Direction::Forward) {
            let held = held?;
            if held.is_write() {
                primaries.insert(held.txn, held.primary);
            }
        }
    }
    for (range, view) in ranges {
        let deletions = lock::deletions_from(*view, &Bytes::new(), range)?;
        primaries.extend(deletions.into_iter().map(|held| (held.txn, held.primary)));
    }

    // Ask the transaction records first, and search the versions only for the remaining transactions.
    let mut committed = HashMap::new();
    for (txn, primary) in &primaries {
        if let Some(commit_ts) = commit_ts_at_primary(ranges, primary, *txn)? {
            committed.insert(*txn, commit_ts);
        }
    }

    for (range, view) in ranges {
        if committed.len() == primaries.len() {
            break;
        }
        find_commits_in_versions(*view, range, &primaries, &mut committed)?;
    }

    let rows = ranges
        .iter()
        .map(|(range, view)| write_committed(*view, range, &committed))
        .collect::<Result<_>>()?;
    Ok(SalvagedTxns {
        rows,
        committed: committed.len(),
        rolled_back: primaries.len() - committed.len(),
    })
}

/// Adds those of the `open` transactions to `committed` that have written a version. This proves their commit (rule R6).
fn find_commits_in_versions(
    view: &dyn View,
    range: &KeyRange,
    open: &BTreeMap<TxnId, Bytes>,
    committed: &mut HashMap<TxnId, Timestamp>,
) -> Result<()> {
    // Search the current versions, and those that were superseded since the oldest transaction began.
    let since = open
        .keys()
        .next()
        .map_or(Timestamp::ZERO, |oldest| oldest.seen_ts);
    let shards = shard_history::stored(view, Family::History)?;
    let current = view.scan(Family::Current, range, Direction::Forward);
    let superseded = shards.into_iter().flat_map(|shard| {
        let rows = shard_history::between(shard, since, Timestamp::MAX);
        view.scan(Family::History, &rows, Direction::Forward)
    });

    for row in current.chain(superseded) {
        let (_, raw) = row?;
        let Version { id, commit_ts, .. } = VersionRow::decode(raw)?.version;
        if open.contains_key(&id) {
            committed.insert(id, commit_ts);
        }
    }
    Ok(())
}

/// Returns the commit timestamp if the transaction record proves the commit (rule R4).
fn commit_ts_at_primary(
    ranges: &RangeViews<'_, '_>,
    primary: &[u8],
    txn: TxnId,
) -> Result<Option<Timestamp>> {
    let view_of = |key: &[u8]| {
        ranges
            .iter()
            .find(|(range, _)| range.contains(key))
            .map(|(_, view)| *view)
    };
    let Some(view) = view_of(primary) else {
        return Ok(None);
    };

    match record::get(view, primary, txn, NO_SAFE_POINT)? {
        Some(TxnRow::Committed { commit_ts, .. }) => Ok(Some(commit_ts)),
        // A STAGING record lists keys of the transaction. It is committed if all of them are locked, at the largest of
        // their prepare timestamps. If a lock or its range is missing, the record proves nothing.
        Some(TxnRow::Staging { listed }) => {
            let mut commit_ts = None;
            for key in &listed {
                let Some(view) = view_of(key) else {
                    return Ok(None);
                };
                let Some(held) = lock::own_lock(view, key, txn)? else {
                    return Ok(None);
                };
                commit_ts = commit_ts.max(Some(held.prepare_ts));
            }
            Ok(commit_ts)
        }
        _ => Ok(None),
    }
}

/// Returns the versions that the committed transactions write in a range, including those of deleted ranges.
fn write_committed(
    view: &dyn View,
    range: &KeyRange,
    committed: &HashMap<TxnId, Timestamp>,
) -> Result<WrittenRows> {
    let mut overlay = Overlay::new(view);
    write_locked_values(&mut overlay, view, range, committed)?;
    write_range_deletions(&mut overlay, view, range, committed)?;
    Ok(overlay.into_rows())
}

/// Turns the write locks of committed transactions into versions.
fn write_locked_values(
    overlay: &mut Overlay<'_>,
    view: &dyn View,
    range: &KeyRange,
    committed: &HashMap<TxnId, Timestamp>,
) -> Result<()> {
    for held in lock::scan(view, range, Direction::Forward) {
        let StoredLock {
            key,
            txn,
            kind: LockKind::Write { value, metadata },
            ..
        } = held?
        else {
            continue;
        };
        let Some(&commit_ts) = committed.get(&txn) else {
            continue;
        };
        let previous = mvcc::current(view, &key, NO_SAFE_POINT)?;
        let version = metadata.version(previous.as_ref(), commit_ts, txn, value);
        overwrite(overlay, &key, &version)?;
    }
    Ok(())
}

/// Writes a tombstone for each key that a committed transaction deletes as part of a range. Versions that were committed
/// after the deletion stay.
fn write_range_deletions(
    overlay: &mut Overlay<'_>,
    view: &dyn View,
    range: &KeyRange,
    committed: &HashMap<TxnId, Timestamp>,
) -> Result<()> {
    for held in lock::deletions_from(view, &Bytes::new(), range)? {
        let Some(&commit_ts) = committed.get(&held.txn) else {
            continue;
        };
        // A lock that is newer than the commit comes from a delayed copy of the prepare, and deletes nothing.
        if !held.deletes_at(commit_ts) {
            continue;
        }
        let Some(deleted) = held.range().intersect(range) else {
            continue;
        };

        let tombstone = Version::tombstone(commit_ts, held.txn);
        for scanned in mvcc::scan(view, &deleted, Direction::Forward, Timestamp::MAX) {
            let scanned = scanned?;
            let is_older = scanned
                .row
                .is_some_and(|row| row.version.commit_ts < commit_ts);
            if is_older {
                overwrite(overlay, &scanned.key, &tombstone)?;
            }
        }
    }
    Ok(())
}

/// Makes `version` the current version of a key, without moving the previous one to a history.
fn overwrite(overlay: &mut Overlay<'_>, key: &Bytes, version: &Version) -> Result<()> {
    // No history is kept, so the id of the writing shard is irrelevant.
    let previous = None;
    mvcc::write(overlay, ShardId::SYSTEM, key, previous, version)
}

#[cfg(test)]
mod tests {
    use super::OwnershipProof::{Absorbed, Applied, Unfrozen};
    use super::*;

    fn copy(
        shard: u64,
        keys: &'static str,
        (ts, proof): (u64, OwnershipProof),
        (term, index): (u64, u64),
    ) -> RangeCopy {
        let range = KeyRange::new(&keys[..1], Some(keys[1..].into()));
        let owned = (Timestamp(ts), proof);
        let last_entry = (term, NodeId(1), index);
        RangeCopy {
            shard: ShardId(shard),
            range,
            owned,
            last_entry,
            has_diverged: false,
        }
    }

    /// Returns the bounds of the ranges, with the chosen copies between them.
    fn chosen(copies: &[RangeCopy]) -> String {
        let show = |(range, copy): (KeyRange, Option<usize>)| {
            format!(
                "{}{}",
                range.start.escape_ascii(),
                copy.map_or("-".into(), |copy| copy.to_string())
            )
        };
        newest_copies(copies).into_iter().map(show).collect()
    }

    #[test]
    fn a_newer_term_wins_over_a_longer_log_unless_its_replica_has_diverged() {
        let mut copies = [
            copy(7, "az", (90, Applied), (4, 51)),
            copy(7, "az", (100, Applied), (3, 60)),
        ];
        assert_eq!(chosen(&copies), "-a0z-");
        copies[0].has_diverged = true;
        assert_eq!(chosen(&copies), "-a1z-");
    }

    #[test]
    fn a_replica_from_before_a_split_or_merge_only_fills_gaps() {
        let old = copy(7, "az", (10, Applied), (9, 50));
        let left = copy(7, "am", (30, Applied), (9, 70));
        let right = copy(8, "mz", (20, Applied), (1, 2));
        assert_eq!(chosen(&[old.clone(), left.clone()]), "-a1m0z-");
        assert_eq!(chosen(&[right.clone(), old.clone(), left]), "-a2m0z-");
        assert_eq!(
            chosen(&[copy(7, "az", (40, Applied), (9, 80)), right, old]),
            "-a0z-"
        );
    }

    #[test]
    fn a_merge_in_the_log_counts_unless_the_shard_was_unfrozen() {
        let absorbed = copy(7, "mz", (20, Absorbed), (1, 9));
        for (owned, expected) in [
            ((20, Applied), "-m0z-"),
            ((20, Unfrozen), "-m1z-"),
            ((21, Applied), "-m1z-"),
        ] {
            assert_eq!(
                chosen(&[absorbed.clone(), copy(8, "mz", owned, (1, 5))]),
                expected
            );
        }
    }
}
