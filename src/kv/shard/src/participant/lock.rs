//! Transaction locks: their storage format, and which accesses conflict with them.
//!
//! As in [Percolator] (Peng and Dabek, OSDI 2010), locks are stored rows that name the transaction's primary
//! key. Percolator locks only written keys, and stores their new values outside the locks.
//!
//! Between prepare and lock resolution, a transaction holds a lock on every key that it read or writes, and on every
//! range that it read. A write lock contains the staged value. A key that is both read and written has only a
//! write lock. Reads never conflict with each other. A write conflicts with reads and with other writes:
//!
//! | Lock of another transaction | reading a key | writing a key | reading a range |
//! | --- | --- | --- | --- |
//! | read lock on a key | | conflict | |
//! | write lock on a key | conflict | conflict | conflict if the key is in the range |
//! | lock on a range | | conflict if the key is in the range | |
//!
//! A deletion lock is like a write lock on every key of its range, including the keys that don't exist. It never
//! overlaps a write lock, not even one of its own transaction: `deletions_from` relies on this.
//!
//! The rows of the family `lock` start with the encoded key, or the start of the range, followed by one byte
//! for the kind. Locks are therefore sorted like their keys. A key has at most one write lock, whose row key
//! does not contain the transaction id. The lock is therefore found with a single lookup. A scan would be
//! slower, because it would also have to skip the deleted rows of earlier locks. The row keys of read and
//! range locks end with the transaction id, and for ranges also with the end of the range.
//!
//! ```text
//! KEY   01                  a write lock
//! KEY   02 TXN              a read lock
//! START 03 TXN 01 END       a lock on a range; without an end, the row key ends with TXN 00
//! START 04 TXN 01 END       a deletion lock, in the same format
//! ```
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf

use std::collections::HashSet;

use bytes::{BufMut, Bytes, BytesMut};
use itertools::Itertools;

use super::lock_row::{
    BOUNDED, DELETION_LOCK, LockKind, LockValue, LockValueHead, RANGE_LOCK, READ_LOCK,
    StagedMetadata, StoredLock, UNBOUNDED, WRITE_LOCK, decode,
};
use crate::TxnCounts;
use crate::context::CommandContext;
use kvorum_rows::engine::{Family, Overlay, View};
use kvorum_rows::mvcc;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::{self, ordered};
use kvorum_types::{Direction, KeyRange, Lock, Result, TxnId};

fn row_of_kind(key: &[u8], kind: u8) -> BytesMut {
    let mut row = BytesMut::with_capacity(key.len() + 2 + 1 + 8 + 16);
    ordered::put_bytes(&mut row, key);
    row.put_u8(kind);
    row
}

pub fn write_row(key: &[u8]) -> Bytes {
    row_of_kind(key, WRITE_LOCK).freeze()
}

fn read_row(key: &[u8], id: TxnId) -> Bytes {
    let mut row = row_of_kind(key, READ_LOCK);
    ordered::put_id(&mut row, id);
    row.freeze()
}

fn range_row(kind: u8, start: &[u8], end: Option<&Bytes>, id: TxnId) -> Bytes {
    let mut row = row_of_kind(start, kind);
    ordered::put_id(&mut row, id);
    match end {
        Some(end) => {
            row.put_u8(BOUNDED);
            row.put_slice(end);
        }
        None => row.put_u8(UNBOUNDED),
    }
    row.freeze()
}

fn row_of(held: &StoredLock) -> Bytes {
    match &held.kind {
        LockKind::Write { .. } => write_row(&held.key),
        LockKind::Read => read_row(&held.key, held.txn),
        LockKind::Range { end } => range_row(RANGE_LOCK, &held.key, end.as_ref(), held.txn),
        LockKind::Deletion { end } => range_row(DELETION_LOCK, &held.key, end.as_ref(), held.txn),
    }
}

/// Returns the locks whose key or start lies in `range`, sorted by key in the given direction.
pub fn scan<'v>(
    view: &'v dyn View,
    range: &KeyRange,
    direction: Direction,
) -> impl Iterator<Item = Result<StoredLock>> + use<'v> {
    rows(view, &mvcc::family_range(Family::Lock, range), direction)
}

fn rows<'v>(
    view: &'v dyn View,
    rows: &KeyRange,
    direction: Direction,
) -> impl Iterator<Item = Result<StoredLock>> + use<'v> {
    view.scan(Family::Lock, rows, direction)
        .map(|row| row.and_then(|(row, value)| decode(&row, &value)))
}

fn get(view: &dyn View, row: &Bytes) -> Result<Option<StoredLock>> {
    view.get(Family::Lock, row)?
        .map(|value| decode(row, &value))
        .transpose()
}

pub fn write_lock(view: &dyn View, key: &[u8]) -> Result<Option<StoredLock>> {
    get(view, &write_row(key))
}

/// Returns the deletion locks that overlap a range, sorted by key. Reads nothing if the shard has none.
pub fn deletions(view: &dyn View, counts: TxnCounts, range: &KeyRange) -> Result<Vec<StoredLock>> {
    if counts.deletion_locks == 0 || range.is_empty() {
        return Ok(Vec::new());
    }
    deletions_from(view, &Bytes::new(), range)
}

/// Returns the deletion locks that overlap a range, and don't start before the key `first`.
///
/// Locks are sorted by their start, so a lock that begins before the range can still reach into it. The search therefore
/// goes backwards from the end of the range. A deletion lock never overlaps a write lock or another deletion lock. So
/// once the search finds one of these at or before the start of the range, no earlier deletion lock can reach the range.
pub fn deletions_from(view: &dyn View, first: &Bytes, range: &KeyRange) -> Result<Vec<StoredLock>> {
    let mut locks = Vec::new();
    let rows = mvcc::family_range(
        Family::Lock,
        &KeyRange::new(first.clone(), range.end.clone()),
    );
    for row in view.scan(Family::Lock, &rows, Direction::Reverse) {
        let (row, value) = row?;
        let mut input = &row[..];
        let is_before = ordered::take_bytes(&mut input).is_some_and(|key| key <= range.start);
        match input.first() {
            Some(&DELETION_LOCK) => locks.push(decode(&row, &value)?),
            Some(&WRITE_LOCK) => {}
            // A deletion lock can overlap the read locks of its own transaction, so these don't end the search.
            _ => continue,
        }
        if is_before {
            break;
        }
    }

    locks.retain(|held| held.range().intersect(range).is_some());
    locks.reverse();
    Ok(locks)
}

/// Returns the write lock or deletion lock with the smallest prepare timestamp in a range. The staged values, which
/// may be large, are not decoded.
pub fn oldest_write_lock(
    view: &dyn View,
    counts: TxnCounts,
    range: &KeyRange,
) -> Result<Option<Lock>> {
    if counts.write_locks() == 0 {
        return Ok(None);
    }

    let mut oldest = deletions(view, counts, range)?
        .into_iter()
        .map(StoredLock::into_lock)
        .min_by_key(|lock| lock.prepare_ts);
    for row in view.scan(
        Family::Lock,
        &mvcc::family_range(Family::Lock, range),
        Direction::Forward,
    ) {
        let (row, value) = row?;
        let mut input = &row[..];
        let Some(key) = ordered::take_bytes(&mut input) else {
            continue;
        };
        if input.first() != Some(&WRITE_LOCK) {
            continue;
        }
        let (LockValueHead(txn, primary, prepare_ts), _) = codec::decode_prefix(&value, "a lock")?;
        if oldest
            .as_ref()
            .is_none_or(|oldest| prepare_ts < oldest.prepare_ts)
        {
            oldest = Some(Lock {
                key,
                txn,
                primary,
                prepare_ts,
            });
        }
    }
    Ok(oldest)
}

/// Returns the range locks and deletion locks that begin exactly at the key `start`.
pub fn range_locks_from<'v>(
    view: &'v dyn View,
    start: &[u8],
) -> impl Iterator<Item = Result<StoredLock>> + use<'v> {
    // The two kinds have consecutive numbers.
    let first = row_of_kind(start, RANGE_LOCK).freeze();
    let end = row_of_kind(start, DELETION_LOCK + 1).freeze();
    rows(view, &KeyRange::new(first, Some(end)), Direction::Forward)
}

/// Returns the write lock or the read lock that transaction `id` holds on a key.
pub fn own_lock(view: &dyn View, key: &[u8], id: TxnId) -> Result<Option<StoredLock>> {
    match write_lock(view, key)? {
        Some(held) if held.txn == id => Ok(Some(held)),
        _ => get(view, &read_row(key, id)),
    }
}

pub fn own_range_lock(view: &dyn View, range: &KeyRange, id: TxnId) -> Result<Option<StoredLock>> {
    get(
        view,
        &range_row(RANGE_LOCK, &range.start, range.end.as_ref(), id),
    )
}

/// Returns the locks that transaction `id` holds in a range, sorted by key, without its deletion locks.
///
/// A scan of the range can be slow because of deleted rows and the locks of other transactions. To avoid it,
/// [`acquire_all`] stores a list in the first lock that a command acquires: `others`, the row keys of its other locks.
/// If the lock at the start of `span` has such a list, the listed locks are read directly. Only the part of `span` after
/// them is scanned, and that is usually empty. Without a list, all of `span` is scanned.
pub fn own_locks_in(view: &dyn View, span: &KeyRange, id: TxnId) -> Result<Vec<StoredLock>> {
    let mut held = Vec::new();
    let mut rest = Some(span.clone());
    let first = own_lock(view, &span.start, id)?;
    if let Some(others) = first.as_ref().and_then(|first| first.others.clone()) {
        held.extend(first);
        for row in &others {
            if let Some(other) = get(view, row)?
                && other.txn == id
                && span.contains(&other.key)
            {
                held.push(other);
            }
        }
        // After a merge, the transaction can have more locks in the range. They were acquired by another
        // command, when their keys were still in another shard.
        rest = end_of(&held).and_then(|end| span.intersect(&KeyRange::new(end, None)));
    }

    let Some(rest) = rest else {
        return Ok(held);
    };
    for other in scan(view, &rest, Direction::Forward) {
        let other = other?;
        if other.txn == id && !other.is_deletion() {
            held.push(other);
        }
    }
    Ok(held)
}

/// Returns the first key after all given locks, or `None` if one of them has no end.
fn end_of(locks: &[StoredLock]) -> Option<Bytes> {
    let ends = locks.iter().map(|held| held.range().end);
    ends.collect::<Option<Vec<_>>>()?.into_iter().max()
}

#[derive(Clone, Copy)]
pub enum Access<'k> {
    Read(&'k [u8]),
    /// Writing a key, or checking a condition before writing it.
    Write(&'k [u8]),
    Range(&'k KeyRange),
    Delete(&'k KeyRange),
}

/// Returns a lock that conflicts with the access.
///
/// A prepare ignores the locks of its own transaction, since it may be a retry. For any other command, a
/// lock with the command's request id is also a conflict, because the client must have used that id twice.
///
/// If the shard has no locks of a conflicting kind, returns `None` without reading any rows.
pub fn find_conflict(context: &CommandContext<'_, '_>, access: Access<'_>) -> Result<Option<Lock>> {
    let counts = context.state.counts;
    let conflict = match access {
        Access::Read(_) | Access::Range(_) if counts.write_locks() == 0 => None,
        Access::Delete(_) if counts.locks == 0 => None,
        Access::Read(key) => read_conflict(context, key)?,
        Access::Range(range) => range_read_conflict(context, range)?,
        Access::Write(key) => write_conflict(context, key)?,
        Access::Delete(range) => deletion_conflict(context, range)?,
    };
    Ok(conflict.map(StoredLock::into_lock))
}

/// Whether a lock counts for the command. A prepare ignores those of its own transaction.
fn applies(context: &CommandContext<'_, '_>, held: &StoredLock) -> bool {
    context.ignore_locks_of != Some(held.txn)
}

/// A transaction may read the keys that it deletes, so only the deletion locks of others block its reads.
fn is_foreign_deletion(context: &CommandContext<'_, '_>, held: &StoredLock) -> bool {
    held.is_deletion() && held.txn != context.id
}

fn read_conflict(context: &CommandContext<'_, '_>, key: &[u8]) -> Result<Option<StoredLock>> {
    if let Some(held) = write_lock(context.view(), key)?
        && applies(context, &held)
    {
        return Ok(Some(held));
    }
    let mut covering = context.range_locks.covering(key);
    Ok(covering
        .find(|held| is_foreign_deletion(context, held))
        .cloned())
}

fn range_read_conflict(
    context: &CommandContext<'_, '_>,
    range: &KeyRange,
) -> Result<Option<StoredLock>> {
    let inside = scan(context.view(), range, Direction::Forward);
    if let Some(held) = find(inside, |held| held.is_write() && applies(context, held))? {
        return Ok(Some(held));
    }
    let mut overlapping = context.range_locks.overlapping(range);
    Ok(overlapping
        .find(|held| is_foreign_deletion(context, held))
        .cloned())
}

/// Searches for a write lock, then for a read lock, and then for a lock on a range. A deletion lock conflicts even if
/// it belongs to the same transaction, because it must not overlap a write lock.
fn write_conflict(context: &CommandContext<'_, '_>, key: &[u8]) -> Result<Option<StoredLock>> {
    let view = context.view();
    let counts = context.state.counts;
    if counts.write_locks() > 0
        && let Some(held) = write_lock(view, key)?
        && applies(context, &held)
    {
        return Ok(Some(held));
    }

    if counts.read_locks > 0 && !bugs::on(Bug::ReadLocksIgnored) {
        let readers = KeyRange::prefix(row_of_kind(key, READ_LOCK).freeze());
        let read_locks = rows(view, &readers, Direction::Forward);
        if let Some(held) = find(read_locks, |held| applies(context, held))? {
            return Ok(Some(held));
        }
    }

    if counts.has_locked_ranges() && !bugs::on(Bug::RangeLocksIgnored) {
        let mut covering = context.range_locks.covering(key);
        return Ok(covering
            .find(|held| held.is_deletion() || applies(context, held))
            .cloned());
    }
    Ok(None)
}

/// The deletion of a range conflicts with any lock of another transaction, and with its own write locks.
fn deletion_conflict(
    context: &CommandContext<'_, '_>,
    range: &KeyRange,
) -> Result<Option<StoredLock>> {
    let inside = scan(context.view(), range, Direction::Forward);
    if let Some(held) = find(inside, |held| held.is_write() || held.txn != context.id)? {
        return Ok(Some(held));
    }
    let mut overlapping = context.range_locks.overlapping(range);
    Ok(overlapping.find(|held| held.txn != context.id).cloned())
}

/// Returns the first lock that matches.
pub fn find(
    locks: impl Iterator<Item = Result<StoredLock>>,
    matches: impl Fn(&StoredLock) -> bool,
) -> Result<Option<StoredLock>> {
    locks.filter_ok(matches).next().transpose()
}

/// Acquires `part`, the locks that a transaction needs in this shard. If the transaction already holds one of the
/// locks, that lock is replaced and not counted again.
pub fn acquire_all(context: &mut CommandContext<'_, '_>, mut part: Vec<StoredLock>) -> Result<()> {
    // The first lock lists the others, so that they can be released without a search: see `own_locks_in`. That
    // function looks up only write locks and read locks by their key, so it would not find a list in a range lock.
    part.sort_by_cached_key(row_of);
    let others = part.iter().skip(1).map(row_of).collect();
    if let Some(first) = part.first_mut()
        && !matches!(first.kind, LockKind::Range { .. })
    {
        first.others = Some(others);
    }

    for held in part {
        // Each lock contains the primary key, so the rows can be much larger than the request.
        context.check_written()?;
        if bugs::on(Bug::OneLockPerKey) {
            let readers = KeyRange::prefix(row_of_kind(&held.key, READ_LOCK).freeze());
            let others =
                rows(context.view(), &readers, Direction::Forward).collect::<Result<Vec<_>>>()?;
            others
                .iter()
                .filter(|other| other.txn != held.txn)
                .for_each(|other| remove(context, other));
        }
        // The shard counts its locks by kind, so that commands and reads can skip the search if there are none.
        if context.overlay.get(Family::Lock, &row_of(&held))?.is_none() {
            held.count(&mut context.state.counts, |count| *count += 1);
        }
        put(context.overlay, held);
    }
    Ok(())
}

fn put(overlay: &mut Overlay<'_>, held: StoredLock) {
    let row = row_of(&held);
    let StoredLock {
        txn,
        primary,
        prepare_ts,
        expires_at,
        kind,
        others,
        ..
    } = held;
    let (staged, metadata) = match kind {
        LockKind::Read | LockKind::Range { .. } | LockKind::Deletion { .. } => {
            (None, StagedMetadata::default())
        }
        LockKind::Write { value, metadata } => (value, metadata),
    };
    let mut value = codec::encode(&LockValue {
        txn,
        primary,
        prepare_ts,
        expires_at,
        staged,
        others,
    });
    if metadata != StagedMetadata::default() {
        value.extend(codec::encode(&metadata));
    }
    overlay.put(Family::Lock, row, value);
}

/// Returns the number of locks of each kind in a range.
pub fn count(view: &dyn View, range: &KeyRange) -> Result<TxnCounts> {
    let mut counts = TxnCounts::default();
    for held in scan(view, range, Direction::Forward) {
        held?.count(&mut counts, |count| *count += 1);
    }
    Ok(counts)
}

/// Divides each range lock that contains the key `at` into two locks: one ends at `at`, and the other one
/// begins there. `before` is the part of the shard before `at`.
pub fn split_range_locks(overlay: &mut Overlay<'_>, before: &KeyRange, at: &Bytes) -> Result<()> {
    let is_affected = |held: &StoredLock| held.others.is_some() || held.is_on_range();
    let locks: Vec<_> = scan(&*overlay, before, Direction::Forward)
        .filter_ok(is_affected)
        .try_collect()?;
    let mut divided = HashSet::new();
    for held in &locks {
        let (LockKind::Range { end } | LockKind::Deletion { end }) = &held.kind else {
            continue;
        };
        if end.as_ref().is_some_and(|end| end <= at) {
            continue;
        }

        overlay.delete(Family::Lock, row_of(held));
        let left = held.with_range(KeyRange::new(held.key.clone(), Some(at.clone())));
        let right = StoredLock {
            key: at.clone(),
            ..held.clone()
        };
        put(overlay, left);
        put(overlay, right);
        divided.insert(held.txn);
    }

    // The first lock of each transaction in `divided` lists row keys that no longer exist. Remove this list,
    // so that the locks are found by a search. Only write locks and read locks have a list, so this loop never
    // restores a lock that was divided above.
    for mut held in locks {
        if held.others.is_some() && divided.contains(&held.txn) {
            held.others = None;
            put(overlay, held);
        }
    }
    Ok(())
}

/// Adds a lock, which must not exist.
pub(super) fn insert(context: &mut CommandContext<'_, '_>, held: StoredLock) {
    held.count(&mut context.state.counts, |count| *count += 1);
    put(context.overlay, held);
}

/// Removes a lock, which must exist.
pub fn remove(context: &mut CommandContext<'_, '_>, held: &StoredLock) {
    held.count(&mut context.state.counts, |count| {
        *count = count.checked_sub(1).expect("each lock is counted")
    });
    context.overlay.delete(Family::Lock, row_of(held));
}
