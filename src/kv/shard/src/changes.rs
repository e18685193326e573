//! The changelog of a shard: adds a row for every change, and reads pages of changes.
//!
//! A page contains all transactions of a time range, with all their changes in its key range. It ends at the
//! *resolved* timestamp at the latest. No more transactions can be committed at or below this timestamp.
//!
//! The replica has applied all writes up to the request's `up_to`, as committed values or as locks. If there are no
//! write locks on the requested keys, this is the resolved timestamp. Otherwise, it stays below the oldest prepare
//! timestamp of these locks, because a staged value may still be committed at that timestamp or later.
//!
//! The deletion of a range can have any number of changes. Such a transaction gets its own page, which may cover only
//! a first part of the requested range. For example, if it was committed at 50:
//!
//! ```text
//! request            page
//! a..z after 10      the earlier transactions, through 49
//! a..z after 49      its changes in a..m, through 50, with `rest` = m
//! m..z after 49      its changes in m..z, through 50
//! ```

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use itertools::Itertools;

use super::ShardState;
use super::participant::lock;
use kvorum_rows::changelog_row::ChangelogValue;
use kvorum_rows::engine::{BatchEntry, Family, KeyValue, Overlay, RowIter, View};
use kvorum_rows::mvcc::{self, VersionFinder, VersionRow, VersionSummary};
use kvorum_rows::shard_history::{self, InheritedHistory};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace;
use kvorum_types::{
    BeforeImage, Change, Changes, Direction, Error, Expiry, KeyRange, Lock, ReplacedVersion,
    Result, ShardId, Timestamp, limits,
};

/// The maximum size of a changelog row without the changed key.
const MAX_ROW_OVERHEAD_BYTES: usize = shard_history::PREFIX_BYTES + ChangelogValue::MAX_BYTES;

/// The maximum size of the changes of one transaction in a page, without their previous values.
const MAX_PART_BYTES: usize = limits::MAX_CHANGES_PAGE_BYTES - limits::MAX_BEFORE_IMAGE_BYTES;

/// Adds a changelog row for every version in the overlay's batch, if its keyspace has a changelog.
///
/// # Errors
///
/// `Corrupt` if a version in the batch is malformed.
pub(super) fn write_rows(state: &mut ShardState, overlay: &mut Overlay<'_>) -> Result<()> {
    let shard = state.descriptor.id;
    let entries = overlay.batch().entries();
    let written = entries.len();

    // All new keys and values share one buffer.
    let sizes = entries
        .iter()
        .filter_map(logged_version)
        .map(|(key, _)| key.len() + MAX_ROW_OVERHEAD_BYTES);
    let mut buffer = BytesMut::with_capacity(sizes.sum());
    for position in 0..written {
        let Some((key, raw)) = logged_version(&overlay.batch().entries()[position]) else {
            continue;
        };
        let version = VersionSummary::of(raw)?;
        state.changes.entries += 1;
        state.changes.size_bytes += (key.len() + version.stored_bytes) as u64;
        shard_history::put_key(&mut buffer, shard, version.commit_ts, key);
        let row = buffer.split().freeze();

        // This conversion never fails, because a value is much shorter than 4 GiB.
        let value_bytes = u32::try_from(version.value_bytes).unwrap_or(u32::MAX);
        ChangelogValue {
            totals: state.changes,
            value_bytes,
        }
        .encode_into(&mut buffer);
        overlay.put(Family::Changelog, row, buffer.split().freeze());
    }
    Ok(())
}

/// Returns the key and the encoded version if a write needs a changelog row.
fn logged_version(entry: &BatchEntry) -> Option<(&Bytes, &Bytes)> {
    let BatchEntry::Put(Family::Current, key, raw) = entry else {
        return None;
    };
    if keyspace::has_changelog(key) {
        Some((key, raw))
    } else {
        None
    }
}

/// Returns the changelogs that contain the changes of a shard: its own one, which ends at `through`, and
/// those of other shards, which contain earlier changes from before a split or merge.
pub(super) fn changelogs(
    state: &ShardState,
    through: Timestamp,
) -> impl Iterator<Item = InheritedHistory> + '_ {
    let own = InheritedHistory {
        shard: state.descriptor.id,
        through,
        totals: state.changes,
    };
    state.inherited.iter().copied().chain([own])
}

/// Merges scans of several changelogs by commit timestamp and key. Some rows may contain keys that belong to another
/// shard since a split.
pub(super) fn merge_scans<'v>(
    scans: impl Iterator<Item = RowIter<'v>>,
) -> impl Iterator<Item = Result<KeyValue>> {
    scans.kmerge_by(|a: &Result<KeyValue>, b: &Result<KeyValue>| match (a, b) {
        // The commit timestamp and the key follow the 8 bytes of the shard id.
        (Ok((a, _)), Ok((b, _))) => a.get(8..) < b.get(8..),
        // An error sorts first, so that it is returned immediately.
        _ => b.is_ok(),
    })
}

/// Returns the rows of a single changelog after `after`, up to and including `through`.
pub(super) fn rows_of(
    view: &dyn View,
    changelog: InheritedHistory,
    after: Timestamp,
    through: Timestamp,
) -> RowIter<'_> {
    let range = shard_history::between(changelog.shard, after, changelog.through.min(through));
    view.scan(Family::Changelog, &range, Direction::Forward)
}

/// Returns the rows of the transaction at `commit_ts` whose keys are in `range`, in key order.
fn rows_at(
    view: &dyn View,
    state: &ShardState,
    range: &KeyRange,
    commit_ts: Timestamp,
) -> impl Iterator<Item = Result<KeyValue>> {
    let logs = changelogs(state, commit_ts).filter(move |log| log.through >= commit_ts);
    merge_scans(logs.map(move |log| {
        let row_key = |key: &Bytes| shard_history::key(log.shard, commit_ts, key);
        let end = match &range.end {
            Some(end) => Some(row_key(end)),
            None => shard_history::between(log.shard, commit_ts.prev(), commit_ts).end,
        };
        let rows = KeyRange::new(row_key(&range.start), end);
        view.scan(Family::Changelog, &rows, Direction::Forward)
    }))
}

/// A request for a page of a shard's changelog.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesRequest {
    /// The ranges of internal keys whose changes are read, sorted and disjoint. The shard must hold all of them.
    pub ranges: Vec<KeyRange>,
    /// The page contains only changes after this timestamp.
    pub after: Timestamp,
    /// The page contains no changes after this timestamp. The replica must already have applied all writes up
    /// to this timestamp.
    pub up_to: Timestamp,
    /// Whether each change contains the previous value of its key.
    pub before_images: bool,
    /// The maximum size of the page without its previous values, in bytes of encoded changes. Only a page with a
    /// single transaction can be larger. The page also ends when its previous values reach this size.
    pub max_bytes: usize,
    /// The number of changelog rows at which the page ends. Rows of keys outside `ranges` count as well. The
    /// transaction that reaches this number is still included.
    pub max_rows: usize,
    /// The maximum total size of the previous values of one transaction, in bytes. Values that would exceed
    /// this size are left out.
    pub max_before_bytes: usize,
}

/// Returns the smallest range that covers sorted ranges, of which there must be at least one.
pub fn span_of(ranges: &[KeyRange]) -> KeyRange {
    let (first, last) = (&ranges[0], &ranges[ranges.len() - 1]);
    KeyRange::new(first.start.clone(), last.end.clone())
}

/// Returns whether one of the sorted, disjoint `ranges` contains `key`.
pub(super) fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    let started = ranges.partition_point(|range| range.start <= key);
    ranges[..started]
        .last()
        .is_some_and(|range| range.contains(key))
}

/// The changes of a time range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangesPage {
    /// The transactions in commit order, with their changes of the requested keys.
    pub transactions: Vec<Changes>,
    /// The page contains all transactions after the request's `after` and up to this timestamp. No more
    /// transactions will be committed in this time range.
    pub through: Timestamp,
    /// If set, the page covers only the requested keys before this one.
    pub rest: Option<Bytes>,
}

/// A changed key, and the shard whose history contains the change and the previous version.
type LoggedKey = (Bytes, ShardId);

/// The changed keys of a page. It shows whether there are changes, and how much memory their values need,
/// before any value is read.
#[derive(Debug)]
pub struct ChangesPagePlan {
    /// The oldest lock that keeps the page from reaching the requested timestamp.
    pub blocked_by: Option<Lock>,
    transactions: Vec<(Timestamp, Vec<LoggedKey>)>,
    /// The size of the encoded changes without previous values.
    size_bytes: usize,
    /// As in [`ChangesPage::through`].
    pub through: Timestamp,
    /// As in [`ChangesPage::rest`].
    pub rest: Option<Bytes>,
}

/// The transaction whose rows are being added to a page. It records what is needed to end the page without it.
struct CurrentTxn {
    commit_ts: Timestamp,
    /// The position of the transaction's first row among the scanned rows.
    first_row: usize,
    /// The timestamp of the previous transaction, or the request's `after` if there is none.
    previous_ts: Timestamp,
    /// The size of the page without this transaction.
    page_bytes_before: usize,
}

impl ChangesPagePlan {
    /// Reads the changed keys. `state` must have been read before `view` was created. Otherwise, the lock counts
    /// in `state` might be 0 although `view` still contains locks, and these locks would be ignored.
    ///
    /// # Errors
    ///
    /// Errors of the storage engine; `Corrupt` if rows are invalid.
    pub fn new(view: &dyn View, state: &ShardState, request: &ChangesRequest) -> Result<Self> {
        // A locked key may still be committed at any timestamp since its prepare, so the page ends before that.
        let mut through = request.up_to;
        let mut locks = Vec::new();
        for range in &request.ranges {
            locks.extend(lock::oldest_write_lock(view, state.counts, range)?);
        }
        let oldest = locks.into_iter().min_by_key(|lock| lock.prepare_ts);
        let blocked_by =
            oldest.filter(|lock| lock.prepare_ts <= through && !bugs::on(Bug::ChangesPastLocks));
        if let Some(lock) = &blocked_by {
            through = lock.prepare_ts.prev();
        }

        // If the consumer started from a snapshot, `after` can be above a lock's prepare timestamp. No change is
        // missed: if the lock's transaction was committed at or below `after`, the snapshot contains its changes.
        // If it is committed above `after`, a later page contains them.
        let through = through.max(request.after);
        let mut plan = Self {
            transactions: Vec::new(),
            size_bytes: 0,
            through,
            rest: None,
            blocked_by,
        };

        // All rows are later than `after`, so the first row replaces this placeholder.
        let mut txn = CurrentTxn {
            commit_ts: request.after,
            first_row: 0,
            previous_ts: request.after,
            page_bytes_before: 0,
        };
        let logs = changelogs(state, through).filter(|log| log.through > request.after);
        let scans = logs.map(|log| rows_of(view, log, request.after, through));
        for (position, row) in merge_scans(scans).enumerate() {
            let (row, value) = row?;
            let (shard, commit_ts, key) = shard_history::parse_key(&row)?;

            // If the row begins another transaction, a full page ends here.
            if commit_ts != txn.commit_ts {
                let is_full = position >= request.max_rows || plan.size_bytes >= request.max_bytes;
                if is_full {
                    plan.through = txn.commit_ts;
                    break;
                }
                txn = CurrentTxn {
                    commit_ts,
                    first_row: position,
                    previous_ts: txn.commit_ts,
                    page_bytes_before: plan.size_bytes,
                };
            }

            // A transaction that is too large for a page is read in parts. If the request begins directly before it, return
            // its first part. Otherwise, end this page directly before it, so that the next request does.
            let change_bytes = change_bytes(&key, &value)?;
            let txn_rows = position - txn.first_row + 1;
            let txn_bytes = plan.size_bytes - txn.page_bytes_before + change_bytes;
            let needs_parts = txn_rows > limits::MAX_TXN_KEYS || txn_bytes > MAX_PART_BYTES;
            if needs_parts {
                if request.after == commit_ts.prev() {
                    return Self::of_large_txn(view, state, &request.ranges, commit_ts);
                }
                plan.end_without(&txn, commit_ts.prev());
                break;
            }

            if !contains(&request.ranges, &key) {
                continue;
            }
            plan.add_change(commit_ts, (key, shard), change_bytes);

            // Only the first transaction may exceed the size of the page.
            if plan.size_bytes > request.max_bytes && plan.transactions.len() > 1 {
                plan.end_without(&txn, txn.previous_ts);
                break;
            }
        }
        Ok(plan)
    }

    fn add_change(&mut self, commit_ts: Timestamp, key: LoggedKey, size_bytes: usize) {
        self.size_bytes += size_bytes;
        match self.transactions.last_mut() {
            Some((ts, keys)) if *ts == commit_ts => keys.push(key),
            _ => self.transactions.push((commit_ts, vec![key])),
        }
    }

    /// Removes the changes of `txn` that were already added, and ends the page at the earlier timestamp `through`.
    fn end_without(&mut self, txn: &CurrentTxn, through: Timestamp) {
        self.transactions.retain(|(ts, _)| *ts < txn.commit_ts);
        self.size_bytes = txn.page_bytes_before;
        self.through = through;
    }

    /// Reads as many keys of one transaction as a page can have.
    fn of_large_txn(
        view: &dyn View,
        state: &ShardState,
        ranges: &[KeyRange],
        commit_ts: Timestamp,
    ) -> Result<Self> {
        let mut keys = Vec::new();
        let mut size_bytes = 0;
        let mut rest = None;
        let rows_in = |range| rows_at(view, state, range, commit_ts);
        for row in ranges.iter().flat_map(rows_in) {
            let (row, value) = row?;
            let (shard, _, key) = shard_history::parse_key(&row)?;
            let new_bytes = size_bytes + change_bytes(&key, &value)?;
            if keys.len() >= limits::MAX_TXN_KEYS || new_bytes > MAX_PART_BYTES {
                rest = Some(key);
                break;
            }
            size_bytes = new_bytes;
            keys.push((key, shard));
        }

        let transactions = if keys.is_empty() {
            Vec::new()
        } else {
            vec![(commit_ts, keys)]
        };
        Ok(Self {
            blocked_by: None,
            transactions,
            size_bytes,
            through: commit_ts,
            rest,
        })
    }

    /// Whether the page has no changes.
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    /// Returns an upper bound for the [encoded size](Changes::encoded_bytes) of the page, in bytes.
    pub fn max_page_bytes(&self, request: &ChangesRequest) -> usize {
        if !request.before_images {
            return self.size_bytes;
        }

        // The previous values of one transaction have at most `max_before_bytes`. `read_values` begins another transaction
        // only while those of the earlier ones are below `max_bytes`.
        match self.transactions.len() {
            0 => 0,
            1 => self.size_bytes + request.max_before_bytes,
            _ => request
                .max_bytes
                .saturating_add(self.size_bytes + request.max_before_bytes),
        }
    }

    /// Reads the values of the changes. `view` and `request` must be those of [`new`](Self::new).
    ///
    /// A superseded version can be found directly, by the timestamp of the change that superseded it. So each value is
    /// read when the page reaches the next change of the same key. Only the last change of each key needs a search.
    ///
    /// # Errors
    ///
    /// Errors of the storage engine; `Corrupt` if rows are invalid.
    pub fn read_values(self, view: &dyn View, request: &ChangesRequest) -> Result<ChangesPage> {
        let empty = |&(commit_ts, _): &(Timestamp, _)| Changes {
            commit_ts,
            changes: Vec::new(),
        };
        let mut transactions: Vec<Changes> = self.transactions.iter().map(empty).collect();
        let mut through = self.through;
        let mut before_bytes = 0;

        // The last change of each key so far, with its commit timestamp. Its value has not been read yet.
        let mut last_changes = HashMap::new();
        for (transaction, (commit_ts, keys)) in transactions.iter_mut().zip(&self.transactions) {
            // End the page early if the previous values have become too large, but never before its first transaction.
            let is_first = last_changes.is_empty();
            if !is_first && before_bytes >= request.max_bytes {
                through = commit_ts.prev();
                break;
            }

            transaction.changes = keys.iter().map(change_without_values).collect();
            if request.before_images {
                before_bytes +=
                    add_before_images(view, transaction, keys, request.max_before_bytes)?;
            }
            for (change, (key, shard)) in transaction.changes.iter_mut().zip(keys) {
                // This change has superseded the previous one of its key, so that value can be read directly.
                let replaced = last_changes.insert(key, (change, *commit_ts));
                if let Some((previous, previous_ts)) = replaced {
                    let version = mvcc::superseded_at(view, *shard, key, *commit_ts)?;
                    set_value(view, previous, previous_ts, version)?;
                }
            }
        }

        read_last_values(view, last_changes, through)?;

        transactions.retain(|transaction| transaction.commit_ts <= through);
        for (transaction, (_, keys)) in transactions.iter_mut().zip(&self.transactions) {
            explain_deletions(view, transaction, keys)?;
        }

        transactions.retain(|transaction| !transaction.changes.is_empty());
        Ok(ChangesPage {
            transactions,
            through,
            rest: self.rest,
        })
    }
}

/// Reads the value of each key's last change in a page, which is its version at the page's end, `through`.
fn read_last_values(
    view: &dyn View,
    last_changes: HashMap<&Bytes, (&mut Change, Timestamp)>,
    through: Timestamp,
) -> Result<()> {
    let mut sorted = Vec::from_iter(last_changes);
    sorted.sort_unstable_by_key(|(key, _)| *key);
    let keys: Vec<&[u8]> = sorted.iter().map(|&(key, _)| &key[..]).collect();
    let is_wanted = |key: &[u8]| keys.binary_search(&key).is_ok();

    let mut finder = VersionFinder::new(view, through, Direction::Forward);
    for (key, (change, commit_ts)) in sorted {
        let read_newest = || mvcc::current(view, key, Timestamp::ZERO);
        let version = finder.find(key, read_newest, is_wanted)?;
        set_value(view, change, commit_ts, version)?;
    }
    Ok(())
}

/// Marks the deletions of expired keys, and removes those of missing keys. A transaction writes a tombstone even for
/// a missing key, because the tombstone can prove that it was committed. But such a tombstone is not a change.
fn explain_deletions(view: &dyn View, transaction: &mut Changes, keys: &[LoggedKey]) -> Result<()> {
    if transaction
        .changes
        .iter()
        .all(|change| change.value.is_some())
    {
        return Ok(());
    }

    let commit_ts = transaction.commit_ts;
    for (mut change, (key, shard)) in std::mem::take(&mut transaction.changes)
        .into_iter()
        .zip(keys)
    {
        if change.value.is_none() {
            let superseded = mvcc::superseded_at(view, *shard, key, commit_ts)?;
            let Some(deleted) = superseded.filter(|row| row.version.value.is_some()) else {
                continue;
            };
            if !deleted.version.exists_at(commit_ts) {
                change.expiry = deleted.version.expiry();
            }
        }
        transaction.changes.push(change);
    }
    Ok(())
}

/// Returns the encoded size of the change in a row of the changelog, without the previous value.
fn change_bytes(key: &[u8], row_value: &[u8]) -> Result<usize> {
    Ok(key.len()
        + ChangelogValue::decode(row_value)?.value_bytes as usize
        + limits::CHANGE_OVERHEAD_BYTES)
}

/// Returns a change with only its key. [`set_value`] and [`add_before_images`] fill in the other fields.
fn change_without_values((key, _): &LoggedKey) -> Change {
    Change {
        key: key.clone(),
        value: None,
        create_ts: Timestamp::ZERO,
        version: 0,
        before: BeforeImage::NotRequested,
        lease: 0,
        replaced: None,
        original_ts: None,
        expiry: Expiry::Never,
    }
}

fn set_value(
    view: &dyn View,
    change: &mut Change,
    commit_ts: Timestamp,
    row: Option<VersionRow>,
) -> Result<()> {
    let Some(row) = row.filter(|row| row.version.commit_ts == commit_ts) else {
        return Err(Error::corrupt(format!(
            "the changelog contains a change of key {} at {commit_ts}, but this version does not exist: \
             rebuild this replica",
            hex::encode(&change.key)
        )));
    };
    let version = row.load(view, &change.key)?;
    change.original_ts = version.original_ts;
    change.expiry = version.expiry();
    change.lease = version.lease.unwrap_or_default();
    change.value = version.value;
    change.create_ts = version.create_ts;
    change.version = version.number;
    Ok(())
}

/// Adds the previous values to a transaction, up to a total of `max_bytes`. Returns the total size of these
/// values in bytes.
fn add_before_images(
    view: &dyn View,
    transaction: &mut Changes,
    keys: &[LoggedKey],
    max_bytes: usize,
) -> Result<usize> {
    let mut size_bytes = 0;
    for (change, (key, shard)) in transaction.changes.iter_mut().zip(keys) {
        let superseded = mvcc::superseded_at(view, *shard, key, transaction.commit_ts)?;
        let record = superseded
            .as_ref()
            .and_then(VersionRow::record_without_value);
        change.replaced = record.map(|record| ReplacedVersion {
            commit_ts: record.commit_ts,
            create_ts: record.create_ts,
            version: record.version,
            lease: record.lease,
            expiry: record.expiry,
        });
        change.before = match superseded {
            None => BeforeImage::Absent,
            Some(row) if size_bytes + row.value_bytes() > max_bytes => BeforeImage::TooLarge,
            Some(row) => {
                size_bytes += row.value_bytes();
                row.load(view, &change.key)?
                    .value
                    .map_or(BeforeImage::Absent, BeforeImage::Value)
            }
        };
    }
    Ok(size_bytes)
}
