//! Reads of a shard's data in the presence of transaction locks. The server decides when a replica may serve
//! a read; this module defines what the read returns.
//!
//! Reads neither write nor wait. If a read finds a lock that may hide a committed value, it returns the lock.
//! The caller determines whether the transaction is visible to the read (rules R3 and R4), and repeats the
//! whole read with this information. The staged value of a visible transaction is then returned as if it had
//! already been written as a version.
//!
//! Every read receives the lock counts of the replica's state. If there are no locks, the read doesn't search
//! for them. Callers must therefore read the state first, and then create the view. In the opposite order,
//! the view could contain a lock that the state no longer counts, and the read would miss this lock. A lock
//! that is acquired between the two steps does not affect the read, because its prepare timestamp is above
//! every timestamp that may be read with this state.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::{EitherOrBoth, Itertools};

use super::participant::lock;
use super::participant::lock_row::{LockKind, StagedMetadata, StoredLock};
use super::{ShardState, TxnCounts};
use kvorum_rows::engine::View;
use kvorum_rows::mvcc::{self, VersionRow};
use kvorum_types::{
    Direction, Error, ErrorKind, KeyRange, Lock, Record, Result, Timestamp, TxnId, limits,
};

/// The maximum number of keys that are examined for one page. A page may therefore end early, possibly
/// without rows, if it contains many deleted keys or keys that were written after its timestamp.
pub const MAX_EXAMINED_ROWS: usize = 50_000;

/// The maximum number of keys, and of locks, that [`scan_short_page`] examines.
pub const MAX_SHORT_PAGE_ROWS: usize = 256;
const MAX_SHORT_PAGE_BYTES: usize = 128 * 1024;

/// The maximum number of blocking transactions that are reported for one page.
pub const MAX_PAGE_LOCKS: usize = 256;

/// Whether a transaction is visible to a read that found one of its locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnVisibility {
    /// The transaction is committed.
    Committed { commit_ts: Timestamp },
    /// The transaction is aborted, still undecided, or committed above the read timestamp. The read ignores
    /// its locks.
    NotVisible,
}

/// The visibility of each transaction that the caller has resolved. It is only valid for one read timestamp.
pub type ResolvedTxns = BTreeMap<TxnId, TxnVisibility>;

/// The result of reading rows that may be locked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadAttempt<T> {
    Read(T),
    /// Locks that may hide committed values. Determine the visibility of their transactions, and read again.
    Locked(Vec<Lock>),
}

impl<T> ReadAttempt<T> {
    /// Returns the rows if no lock hides any of them.
    ///
    /// # Errors
    ///
    /// `Conflict` if a lock hides a row.
    pub fn unlocked(self) -> Result<T> {
        let locks = match self {
            Self::Read(rows) => return Ok(rows),
            Self::Locked(locks) => locks,
        };
        let Some(Lock { txn, .. }) = locks.first() else {
            return Err(Error::corrupt("a locked page has no locks: report this"));
        };
        let message =
            format!("transaction {txn}, which is being committed, has locked the key: retry");
        Err(Error::new(ErrorKind::Conflict, message))
    }
}

/// Checks that `at` is not before [`ShardState::history_start`].
///
/// # Errors
///
/// `TooOld` otherwise.
pub fn check_in_history(at: Timestamp, history_start: Timestamp) -> Result<()> {
    if at >= history_start {
        return Ok(());
    }
    let message = format!(
        "timestamp {at} is before {history_start}, when this cluster was created or its data was restored: read \
         the data again at a newer timestamp"
    );
    Err(Error::truncated(message, history_start))
}

/// Checks that a read is not below the safe point. Below the safe point, versions may have been removed. All
/// replicas reject such a read, even those that still have the versions. Use [`mvcc::GcWatermarks::protect`]
/// to keep the versions during a read.
///
/// # Errors
///
/// `TooOld` if the read is below the safe point, or before the start of the history.
pub fn check_readable(state: &ShardState, at: Timestamp) -> Result<()> {
    check_in_history(at, state.history_start)?;
    if at >= state.safe_point {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::TooOld,
        format!(
            "versions at {at} may have been deleted, because shard {} only keeps versions since {}: restart \
             the operation with a newer timestamp",
            state.descriptor.id, state.safe_point
        ),
    ))
}

/// Reads an internal key at the timestamp `at`, or its latest version if `at` is [`Timestamp::MAX`]. Returns
/// [`ReadAttempt::Locked`] if the key has a write lock that was prepared at or before `at`, and the lock's
/// transaction is not in `resolved` (rule R3). The caller must ignore a record that has expired (rule R18).
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn read_key(
    view: &dyn View,
    counts: TxnCounts,
    key: &[u8],
    at: Timestamp,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<Option<Record>>> {
    let row = match at {
        Timestamp::MAX => mvcc::latest(view, key)?,
        at => mvcc::at(view, key, at)?,
    };
    assert!(
        row.as_ref().is_none_or(|row| row.version.commit_ts <= at),
        "rule R2: a snapshot has no later version"
    );

    // A prepared transaction may write the key, or delete a range that contains it.
    let mut held = None;
    if counts.write_locks() > 0 {
        held = lock::write_lock(view, key)?;
    }
    if held.is_none() && counts.deletion_locks > 0 && row.is_some() {
        let range = KeyRange::single(Bytes::copy_from_slice(key));
        held = lock::deletions(view, counts, &range)?.pop();
    }

    let effect = match held {
        Some(held) => lock_effect(held, at, resolved),
        None => LockEffect::Ignored,
    };
    match effect.read(row, |row| Ok(row.load(view, key)?.into_record()))? {
        KeyRead::Known(record) => Ok(ReadAttempt::Read(record)),
        KeyRead::Locked(lock) => Ok(ReadAttempt::Locked(vec![lock])),
    }
}

/// The result of reading one key.
enum KeyRead {
    /// The record of the key, or `None` if the key doesn't exist.
    Known(Option<Record>),
    /// The result depends on the transaction of this lock, which the caller must resolve first.
    Locked(Lock),
}

/// What a lock means for a read of its key.
enum LockEffect {
    Ignored,
    /// The visibility of the transaction is not known.
    Unresolved(Lock),
    /// The transaction is committed at or below the read timestamp, so its staged value is visible.
    Committed {
        txn: TxnId,
        commit_ts: Timestamp,
        value: Option<Bytes>,
        metadata: StagedMetadata,
    },
    /// The transaction is committed at or below the read timestamp, and deletes a range that contains the key.
    Deleted,
}

impl LockEffect {
    /// Returns the result of reading a key with this lock and the version `row`. Calls `load` only if the result is
    /// this version.
    fn read(
        self,
        row: Option<VersionRow>,
        load: impl FnOnce(VersionRow) -> Result<Option<Record>>,
    ) -> Result<KeyRead> {
        let record = match self {
            Self::Unresolved(lock) => return Ok(KeyRead::Locked(lock)),
            Self::Ignored => match row {
                Some(row) => load(row)?,
                None => None,
            },
            Self::Deleted => None,
            // The staged value will replace `row`: no other version can be written while the key is locked.
            Self::Committed {
                txn,
                commit_ts,
                value,
                metadata,
            } => {
                let version = metadata.version(row.as_ref(), commit_ts, txn, value);
                version.into_record()
            }
        };
        Ok(KeyRead::Known(record))
    }
}

/// Returns the effect of a lock on a read. Read locks don't matter. A snapshot read also ignores locks that
/// were prepared after its timestamp, because a commit timestamp is never below the prepare timestamp.
fn lock_effect(held: StoredLock, at: Timestamp, resolved: &ResolvedTxns) -> LockEffect {
    let visibility = resolved.get(&held.txn);
    match (&held.kind, visibility) {
        (LockKind::Read | LockKind::Range { .. }, _) => LockEffect::Ignored,
        _ if held.prepare_ts > at => LockEffect::Ignored,
        (_, None) => LockEffect::Unresolved(held.into_lock()),
        (LockKind::Deletion { .. }, Some(TxnVisibility::Committed { commit_ts }))
            if *commit_ts <= at && held.deletes_at(*commit_ts) =>
        {
            LockEffect::Deleted
        }
        // A lock that was prepared after the commit is not part of it, and is released without a write.
        (LockKind::Write { value, metadata }, Some(&TxnVisibility::Committed { commit_ts }))
            if (held.prepare_ts..=at).contains(&commit_ts) =>
        {
            LockEffect::Committed {
                txn: held.txn,
                commit_ts,
                value: value.clone(),
                metadata: *metadata,
            }
        }
        (_, Some(_)) => LockEffect::Ignored,
    }
}

/// A request for a page of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageRequest {
    /// The range of internal keys.
    pub range: KeyRange,
    /// The order of the rows.
    pub direction: Direction,
    /// Whether to leave out the values.
    pub keys_only: bool,
    /// Whether to include the keys that have expired, but are not deleted yet. They are always included at
    /// [`Timestamp::MAX`].
    pub with_expired: bool,
    /// Whether the page is part of a scan that reads much data once, and so should not fill the cache.
    pub is_bulk: bool,
    /// The read timestamp. [`Timestamp::MAX`] reads the latest versions.
    pub at: Timestamp,
    /// The maximum number of rows, from 1 to [`limits::MAX_PAGE_ROWS`]. Larger values are reduced.
    pub max_rows: usize,
    /// The size at which the page ends, in bytes of keys and values. The row that reaches it is still
    /// included. At most [`limits::MAX_PAGE_BYTES`]; larger values are reduced.
    pub max_bytes: usize,
}

impl PageRequest {
    /// Returns the request for the first page of a forward scan, with values and of the maximum size.
    pub fn new(range: KeyRange, at: Timestamp) -> Self {
        let max_rows = limits::MAX_PAGE_ROWS;
        let max_bytes = limits::MAX_PAGE_BYTES;
        Self {
            range,
            direction: Direction::Forward,
            keys_only: false,
            with_expired: false,
            is_bulk: false,
            at,
            max_rows,
            max_bytes,
        }
    }

    /// Returns the request for the next page. `next` is the [`ScanPage::next`] that this request returned.
    pub fn rest(&self, next: Bytes) -> Self {
        let range = match self.direction {
            Direction::Forward => KeyRange {
                start: next,
                end: self.range.end.clone(),
            },
            Direction::Reverse => KeyRange {
                start: self.range.start.clone(),
                end: Some(next),
            },
        };
        Self {
            range,
            ..self.clone()
        }
    }
}

/// A page of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ScanPage {
    /// The internal keys and their records, in the order of the scan. The values are empty if only keys were
    /// requested.
    pub rows: Vec<(Bytes, Record)>,
    /// The position at which the scan continues, or `None` if the range is complete. For a forward scan it is
    /// the start of the remaining range, for a reverse scan its end. A page may have no rows and still not be
    /// the last one (see [`MAX_EXAMINED_ROWS`]).
    pub next: Option<Bytes>,
    /// The latest expiry of the keys that were left out because they have expired.
    #[serde(skip)]
    pub last_expiry: Option<Timestamp>,
}

/// Reads a page of a scan, and treats locks in the same way as [`read_key`]. The memory use depends on the
/// page and not on the length of the range. Reports one lock for each transaction, at most [`MAX_PAGE_LOCKS`].
///
/// # Errors
///
/// `Invalid` if `max_rows` is 0, and all errors of [`read_key`].
pub fn scan_page(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<ScanPage>> {
    scan_page_examining(view, counts, request, resolved, MAX_EXAMINED_ROWS)
}

/// Like [`scan_page`], but does only as much work as a thread for async tasks may do. Returns `None` if the page needs more.
///
/// # Errors
///
/// The errors of [`scan_page`].
pub fn scan_short_page(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
) -> Result<Option<ReadAttempt<ScanPage>>> {
    if counts.locks > MAX_SHORT_PAGE_ROWS as u64 {
        return Ok(None);
    }
    let short = PageRequest {
        max_bytes: request.max_bytes.min(MAX_SHORT_PAGE_BYTES),
        ..request.clone()
    };
    let attempt = scan_page_examining(view, counts, &short, resolved, MAX_SHORT_PAGE_ROWS)?;
    if let ReadAttempt::Read(page) = &attempt {
        let ends_early = page.next.is_some() && page.rows.len() < request.max_rows;
        if ends_early {
            return Ok(None);
        }
    }
    Ok(Some(attempt))
}

/// Like [`scan_page`], but ends the page after `max_examined` keys, whether or not they are returned.
pub(super) fn scan_page_examining(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
    max_examined: usize,
) -> Result<ReadAttempt<ScanPage>> {
    if request.max_rows == 0 {
        return Err(Error::invalid(
            "the page size is 0 rows: it must be at least 1",
        ));
    }

    let mut budget = PageBudget::new(request, max_examined);
    let mut page = ScanPage::default();
    let mut locks: Vec<Lock> = Vec::new();
    // A reverse scan continues below the last examined key. If that key was added to the page, this is `None`, and the
    // key is taken from the page, which saves a clone for each row.
    let mut skipped = None;
    let hides_expired = !request.with_expired && request.at != Timestamp::MAX;
    for next in examine(view, counts, request, resolved) {
        let ExaminedKey {
            key,
            version,
            effect,
        } = next?;

        if budget.is_exhausted() || locks.len() >= MAX_PAGE_LOCKS {
            // A forward scan continues at `key`, the first key that was not examined. A reverse scan
            // continues below the last key that was examined.
            page.next = match request.direction {
                Direction::Forward => Some(key),
                Direction::Reverse => {
                    skipped.or_else(|| page.rows.last().map(|(key, _)| key.clone()))
                }
            };
            break;
        }

        budget.examined += 1;

        // Find the record of the key, or the lock that hides it.
        let read = match (effect, version) {
            (Some(effect), raw) => {
                let row = raw.map(VersionRow::decode).transpose()?;
                effect.read(row, |row| Ok(row.load(view, &key)?.into_record()))?
            }
            (None, Some(raw)) => {
                KeyRead::Known(mvcc::load_record(view, &key, raw, request.keys_only)?)
            }
            (None, None) => KeyRead::Known(None),
        };
        match read {
            KeyRead::Known(Some(record))
                if hides_expired && record.expiry.has_passed(request.at) =>
            {
                page.last_expiry = page.last_expiry.max(record.expiry.timestamp());
                budget.expired_bytes += record.value.len();
            }
            KeyRead::Known(Some(mut record)) => {
                if request.keys_only {
                    record.value = Bytes::new();
                }
                budget.add_row(key.len() + record.value.len());
                // Once a lock has been found, the caller must read the page again. The remaining rows are
                // therefore only counted, and not returned.
                if locks.is_empty() {
                    // A page with a second row is likely to become full.
                    if page.rows.len() == 1 && budget.max_rows <= MAX_SHORT_PAGE_ROWS {
                        page.rows.reserve_exact(budget.max_rows - 1);
                    }
                    page.rows.push((key, record));
                    skipped = None;
                    continue;
                }
            }
            KeyRead::Known(None) => {}
            KeyRead::Locked(lock) => {
                // A locked key counts as a row, because its staged value may turn out to be visible.
                budget.add_row(key.len());
                if locks.iter().all(|known| known.txn != lock.txn) {
                    locks.push(lock);
                }
            }
        }
        skipped = Some(key);
    }

    Ok(if locks.is_empty() {
        ReadAttempt::Read(page)
    } else {
        ReadAttempt::Locked(locks)
    })
}

/// The limits of a page, and how much of them a scan has used.
#[derive(Default)]
struct PageBudget {
    max_rows: usize,
    max_bytes: usize,
    max_examined: usize,
    /// The number of rows. This includes locked keys, although they are not returned.
    rows: usize,
    bytes: usize,
    /// The number of keys that were examined, whether or not they became rows.
    examined: usize,
    /// The size of the values of expired keys. They are left out of the page, but reading them is still work.
    expired_bytes: usize,
}

impl PageBudget {
    fn new(request: &PageRequest, max_examined: usize) -> Self {
        Self {
            max_rows: request.max_rows.min(limits::MAX_PAGE_ROWS),
            max_bytes: request.max_bytes.min(limits::MAX_PAGE_BYTES),
            max_examined,
            ..Self::default()
        }
    }

    fn add_row(&mut self, size_bytes: usize) {
        self.rows += 1;
        self.bytes += size_bytes;
    }

    /// Whether the page must end. An empty page is never full, but it can still end because of its work.
    fn is_exhausted(&self) -> bool {
        let is_full = self.rows > 0 && (self.rows >= self.max_rows || self.bytes >= self.max_bytes);
        let has_worked_enough =
            self.examined >= self.max_examined || self.expired_bytes > limits::MAX_PAGE_BYTES;
        is_full || has_worked_enough
    }
}

/// A key that a scan has found. It may have neither a version at the read timestamp nor a lock.
struct ExaminedKey {
    key: Bytes,
    /// The encoded version at the read timestamp.
    version: Option<Bytes>,
    /// The effect of the key's lock. `None` if there is no lock, or if the read ignores it.
    effect: Option<Box<LockEffect>>,
}

/// Returns the keys of the page's range that have a version or a write lock.
fn examine<'v>(
    view: &'v dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &'v ResolvedTxns,
) -> Box<dyn Iterator<Item = Result<ExaminedKey>> + 'v> {
    let at = request.at;
    let direction = request.direction;
    let versions =
        mvcc::scan_encoded(view, &request.range, direction, at).map_ok(|(key, raw)| ExaminedKey {
            key,
            version: raw,
            effect: None,
        });
    if counts.write_locks() == 0 || request.range.is_empty() {
        return Box::new(versions);
    }

    let effect_of = move |held: StoredLock| match lock_effect(held, at, resolved) {
        LockEffect::Ignored => None,
        effect => Some(Box::new(effect)),
    };

    // Only the locks that affect this read are merged with the versions.
    let locks = lock::scan(view, &request.range, direction)
        .filter_ok(|held| !held.is_deletion())
        .map_ok(move |held| ExaminedKey {
            key: held.key.clone(),
            version: None,
            effect: effect_of(held),
        })
        .filter_ok(|locked| locked.effect.is_some());
    let deletions = match lock::deletions(view, counts, &request.range) {
        Ok(deletions) => deletions,
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };

    // The lock of a deleted range applies to each key in it that has a version.
    let with_deletion = move |mut examined: ExaminedKey| {
        let started = deletions.partition_point(|held| held.key <= examined.key);
        if examined.version.is_some()
            && let Some(held) = deletions[..started].last()
            && held.range().contains(&examined.key)
        {
            examined.effect = effect_of(held.clone());
        }
        examined
    };

    // An error sorts first, so that it is returned immediately.
    let merged = versions.merge_join_by(locks, move |version, lock| {
        match (version, lock, direction) {
            (Err(_), ..) => Ordering::Less,
            (_, Err(_), _) => Ordering::Greater,
            (Ok(stored), Ok(locked), Direction::Forward) => Ord::cmp(&stored.key, &locked.key),
            (Ok(stored), Ok(locked), Direction::Reverse) => Ord::cmp(&locked.key, &stored.key),
        }
    });
    let keys = merged.map(|sides| match sides {
        EitherOrBoth::Left(version) => version,
        EitherOrBoth::Right(lock) => lock,
        EitherOrBoth::Both(version, lock) => {
            let mut examined = version?;
            examined.effect = lock?.effect;
            Ok(examined)
        }
    });
    Box::new(keys.map_ok(with_deletion))
}
