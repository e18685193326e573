//! Reads the versions of keys: the latest version, or the version at a timestamp. These functions don't read large
//! values: see [`VersionRow::load`].
//!
//! The latest version is in the family `current`, and is a *tombstone* if the key was deleted. Older versions are in
//! `history`, under the timestamp at which they were *superseded*. Garbage collection may have removed the versions that
//! were superseded, and the tombstones that were written, at or before the *safe point*. The parent module has examples.
//!
//! The rows of `history` and `request` are stored under the id of the shard that wrote them, and form its *shard history*.
//! A split or a merge copies none of them. Instead, the shard that takes over the keys *inherits* the other one's history,
//! and must search it too.
//!
//! ```text
//! function       returns                                    a tombstone
//! current        the latest version                         is returned, unless it is at or before the safe point
//! latest         the latest version                         becomes `None`
//! at             the version in a snapshot                  becomes `None`
//! ```

use bytes::Bytes;

use super::family::{REQUEST_PREFIX_BYTES, decode_ts, put_request_key};
use super::{VersionFinder, VersionRow, VersionSummary, gc, is_tombstone};
use crate::engine::rows::RowWrite;
use crate::engine::{Family, RowIter, View};
use crate::shard_history::{self, ShardHistories};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Direction, KeyRange, RequestId, Result, ShardId, Timestamp};

/// Returns the latest version of `key`, which may be a tombstone. Returns `None` if the key was never
/// written. Also returns `None` if the key was deleted at or before the safe point, because other replicas
/// may already have removed its tombstone.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed. All functions of this module return these
/// errors.
pub fn current(view: &dyn View, key: &[u8], safe_point: Timestamp) -> Result<Option<VersionRow>> {
    let Some(raw) = view.get(Family::Current, key)? else {
        return Ok(None);
    };
    if gc::may_drop_version(Family::Current, key, &raw, safe_point)? {
        return Ok(None);
    }
    VersionRow::decode(raw).map(Some)
}

/// Returns the latest version of `key`, or `None` if the key does not exist.
pub fn latest(view: &dyn View, key: &[u8]) -> Result<Option<VersionRow>> {
    let newest = current(view, key, Timestamp::ZERO)?;
    Ok(newest.filter(has_value))
}

fn has_value(row: &VersionRow) -> bool {
    row.version.value.is_some()
}

/// Returns the version of `key` in a snapshot at `ts`, or `None` if the key did not exist. `ts` must not be
/// below the safe point, because the result would then depend on garbage collection.
pub fn at(view: &dyn View, key: &[u8], ts: Timestamp) -> Result<Option<VersionRow>> {
    let read_newest = || current(view, key, Timestamp::ZERO);
    let mut finder = VersionFinder::new(view, ts, Direction::Forward);
    let row = finder.find(key, read_newest, |other| other == key)?;
    Ok(row.filter(has_value))
}

/// Returns an earlier version than `row`, which is too new for `ts`. Never passes the version at `ts`.
///
/// The commit timestamp of a version is also the time at which the previous version was superseded, so it is part of the
/// key of the previous version's row. A *skip pointer* is the commit timestamp of a version up to 64 writes earlier. The
/// same shard has written that version, so the version before it is also in the history of `row.shard`. For writes at 1,
/// 2, ... 100, and `ts` = 63:
///
/// ```text
/// row   skip.to   step
/// @100  65        65 is too new as well, so read the version that was superseded at 65
/// @64   1         1 is not too new, so read the version that was superseded at 64
/// @63             the version at `ts`
/// ```
pub(super) fn step_back(
    view: &dyn View,
    key: &[u8],
    row: &VersionRow,
    ts: Timestamp,
) -> Result<Option<VersionRow>> {
    // `later` is the commit timestamp of the oldest version that is known to be too new.
    let later = if row.skip.to > ts {
        row.skip.to
    } else {
        row.version.commit_ts
    };
    superseded_at(view, row.shard, key, later)
}

/// Returns the version of `key` that `shard` superseded with its write at `ts`. The result may be a tombstone.
/// Returns `None` if the write at `ts` superseded no version. This is also the case if the previous version
/// was a tombstone that garbage collection had already removed. `ts` must be above the safe point.
pub fn superseded_at(
    view: &dyn View,
    shard: ShardId,
    key: &[u8],
    ts: Timestamp,
) -> Result<Option<VersionRow>> {
    let raw = view.get(Family::History, &shard_history::key(shard, ts, key))?;
    raw.map(VersionRow::decode).transpose()
}

/// Returns the version of `key` that the request `id` wrote, if any (rule R8 in docs/architecture/rules.md).
/// `newest` is the latest version.
///
/// Reads at most two rows, however often the key has been written, and one more for each shard history that was inherited
/// since the request began. A superseded version may not be found if the request is too old to be retried (rule R7).
pub fn written_by(
    view: &dyn View,
    histories: ShardHistories<'_>,
    key: &[u8],
    newest: Option<&VersionRow>,
    id: RequestId,
    safe_point: Timestamp,
) -> Result<Option<VersionRow>> {
    let Some(newest) = newest else {
        return Ok(None);
    };
    // All effects of a request have commit timestamps above `id.seen_ts`.
    if newest.version.commit_ts <= id.seen_ts || bugs::on(Bug::RetryAppliedTwice) {
        return Ok(None);
    }
    if newest.version.id == id {
        return Ok(Some(newest.clone()));
    }

    // Other replicas may already have deleted the row for this request.
    if id.seen_ts < safe_point {
        return Ok(None);
    }

    // If the request has written an earlier version, a row of `request` says when this version was superseded.
    let mut row: Vec<u8> = Vec::with_capacity(REQUEST_PREFIX_BYTES + key.len());
    for shard in histories.after(id.seen_ts) {
        row.clear();
        put_request_key(&mut row, shard, key, id);
        if let Some(value) = view.get(Family::Request, &row)? {
            let superseded_ts = decode_ts(&value, id.seen_ts)?;
            return superseded_at(view, shard, key, superseded_ts);
        }
    }
    Ok(None)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedKey {
    pub key: Bytes,
    /// The key's version in the snapshot, or `None` if the key did not exist at that time. The scan returns
    /// such keys too, so that callers can count the examined keys and stop at a limit.
    pub row: Option<VersionRow>,
}

/// Returns the keys of a range in the given direction, each with its version in a snapshot at `ts`. At
/// [`Timestamp::MAX`], these are the latest versions. The iterator is lazy and holds one row at a time.
///
/// For each key, the iterator reads the latest version from [`Family::Current`]. If this version is newer
/// than the snapshot, the iterator also reads [`Family::History`]. `ts` must not be below the safe point,
/// because the returned versions would then depend on garbage collection.
///
/// The result may also contain keys that did not exist at `ts`, with `row: None`. Replicas can differ in these
/// keys, because they remove tombstones at different times.
pub fn scan<'v>(
    view: &'v dyn View,
    range: &KeyRange,
    direction: Direction,
    ts: Timestamp,
) -> impl Iterator<Item = Result<ScannedKey>> + 'v {
    let mut versions = VersionScan::new(view, range, direction, ts);
    let mut next = move || {
        let Some((key, raw)) = versions.advance()? else {
            return Ok(None);
        };
        let raw = raw.map(Bytes::copy_from_slice);
        Ok(Some(ScannedKey {
            key: Bytes::copy_from_slice(key),
            row: raw.map(VersionRow::decode).transpose()?,
        }))
    };
    std::iter::from_fn(move || next().transpose())
}

/// Like [`scan`], but lends each key and its encoded version.
pub struct VersionScan<'v> {
    range: KeyRange,
    ts: Timestamp,
    newest: RowIter<'v>,
    finder: VersionFinder<'v>,
    /// The last version that was found in the history.
    older: Option<Bytes>,
}

impl<'v> VersionScan<'v> {
    pub fn new(view: &'v dyn View, range: &KeyRange, direction: Direction, ts: Timestamp) -> Self {
        let newest = if range.is_empty() {
            RowIter::empty()
        } else {
            view.scan_current(range, direction, ts)
        };
        Self {
            range: range.clone(),
            ts,
            newest,
            finder: VersionFinder::new(view, ts, direction),
            older: None,
        }
    }

    /// Returns the next key, and its version unless the key did not exist.
    #[inline]
    pub fn advance(&mut self) -> Result<Option<RowWrite<'_>>> {
        let Some((key, raw)) = self.newest.advance()? else {
            return Ok(None);
        };
        if VersionSummary::of(raw)?.commit_ts > self.ts {
            // The latest version is too new, so look in the history.
            let read_newest = || VersionRow::decode(Bytes::copy_from_slice(raw)).map(Some);
            let older = self
                .finder
                .find(key, read_newest, |key| self.range.contains(key))?;
            self.older = older.filter(has_value).map(|row| row.raw);
            return Ok(Some((key, self.older.as_deref())));
        }
        let exists = !is_tombstone(raw)?;
        Ok(Some((key, exists.then_some(raw))))
    }
}
