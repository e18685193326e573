//! Reads a page of a scan. Locks have the same effects as in the module `read`.
//!
//! The storage engine lends each row, and the page copies it once: into records, or into the encoding of a reply.

use std::iter::Peekable;
use std::ops::ControlFlow;

use bytes::Bytes;
use itertools::Itertools;

use super::TxnCounts;
use super::participant::lock;
use super::participant::lock_row::StoredLock;
use super::read::{KeyRead, LockEffect, ReadAttempt, ResolvedTxns, lock_effect};
use crate::tuning::{MAX_EXAMINED_ROWS, MAX_PAGE_LOCKS, MAX_SHORT_PAGE_BYTES, MAX_SHORT_PAGE_ROWS};
use kvorum_rows::engine::View;
use kvorum_rows::mvcc::{self, VersionRow, VersionScan};
use kvorum_types::{
    Direction, Error, KeyRange, Lock, PageRows, Record, RecordMetadata, Result, Timestamp, limits,
};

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
pub struct ScanPage<R = Vec<(Bytes, Record)>> {
    /// The internal keys and their records, in the order of the scan. The values are empty if only keys were
    /// requested.
    pub rows: R,
    /// The position at which the scan continues, or `None` if the range is complete. For a forward scan it is
    /// the start of the remaining range, for a reverse scan its end. A page may have no rows and still not be
    /// the last one (see `MAX_EXAMINED_ROWS`).
    pub next: Option<Bytes>,
    /// The latest expiry of the keys that were left out because they have expired.
    #[serde(skip)]
    pub last_expiry: Option<Timestamp>,
    /// The size of the keys and values that were read for the page.
    #[serde(skip)]
    pub size_bytes: usize,
}

/// Reads a page of a scan, and treats locks in the same way as [`read_key`](super::read_key). The memory use depends on the
/// page and not on the length of the range. Reports one lock for each transaction, at most `MAX_PAGE_LOCKS`.
///
/// # Errors
///
/// `Invalid` if `max_rows` is 0, and all errors of [`read_key`](super::read_key).
pub fn scan_page(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<ScanPage>> {
    scan_page_as(view, counts, request, resolved)
}

/// Like [`scan_page`], but collects the rows in an `R`.
///
/// # Errors
///
/// The errors of [`scan_page`] and of [`PageRows::add`].
pub fn scan_page_as<R: PageRows + Default>(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<ScanPage<R>>> {
    scan_page_examining(view, counts, request, resolved, MAX_EXAMINED_ROWS)
}

/// Like [`scan_page_as`], but does only as much work as a thread for async tasks may do. Returns `None` if the page needs
/// more.
///
/// # Errors
///
/// The errors of [`scan_page`].
pub fn scan_short_page<R: PageRows + Default>(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
) -> Result<Option<ReadAttempt<ScanPage<R>>>> {
    if counts.locks > MAX_SHORT_PAGE_ROWS as u64 {
        return Ok(None);
    }
    let short = PageRequest {
        max_bytes: request.max_bytes.min(MAX_SHORT_PAGE_BYTES),
        ..request.clone()
    };
    let attempt = scan_page_examining::<R>(view, counts, &short, resolved, MAX_SHORT_PAGE_ROWS)?;
    if let ReadAttempt::Read(page) = &attempt {
        let ends_early = page.next.is_some() && page.rows.count() < request.max_rows;
        if ends_early {
            return Ok(None);
        }
    }
    Ok(Some(attempt))
}

/// Like [`scan_page_as`], but ends the page after `max_examined` keys, whether or not they are returned.
pub(super) fn scan_page_examining<R: PageRows + Default>(
    view: &dyn View,
    counts: TxnCounts,
    request: &PageRequest,
    resolved: &ResolvedTxns,
    max_examined: usize,
) -> Result<ReadAttempt<ScanPage<R>>> {
    if request.max_rows == 0 {
        return Err(Error::invalid(
            "the page size is 0 rows: it must be at least 1",
        ));
    }

    let mut rows = R::default();
    let mut page = PageBuilder {
        view,
        request,
        budget: PageBudget::new(request, max_examined),
        rows: &mut rows,
        locks: Vec::new(),
        last_key: None,
        last_expiry: None,
    };
    let next = page.fill(counts, resolved)?;
    if !page.locks.is_empty() {
        return Ok(ReadAttempt::Locked(page.locks));
    }
    Ok(ReadAttempt::Read(ScanPage {
        next,
        last_expiry: page.last_expiry,
        size_bytes: page.budget.bytes,
        rows,
    }))
}

struct PageBuilder<'a> {
    view: &'a dyn View,
    request: &'a PageRequest,
    budget: PageBudget,
    rows: &'a mut dyn PageRows,
    /// A lock of each transaction that may hide a row.
    locks: Vec<Lock>,
    /// The last key that a reverse scan has examined.
    last_key: Option<Vec<u8>>,
    last_expiry: Option<Timestamp>,
}

impl PageBuilder<'_> {
    /// Examines the keys that have a version or a write lock, until the page ends. Returns [`ScanPage::next`].
    fn fill(&mut self, counts: TxnCounts, resolved: &ResolvedTxns) -> Result<Option<Bytes>> {
        let request = self.request;
        let mut versions =
            VersionScan::new(self.view, &request.range, request.direction, request.at);
        let mut locks = LockScan::new(self.view, counts, request, resolved)?;
        loop {
            let stored = versions.advance()?;

            // A transaction that creates a key has a lock, but no version yet.
            while let Some(locks) = &mut locks
                && let Some((key, effect)) = locks.next_before(stored.map(|(key, _)| key))?
            {
                if let ControlFlow::Break(next) = self.examine(&key, None, Some(effect))? {
                    return Ok(next);
                }
            }

            let Some((key, version)) = stored else {
                return Ok(None);
            };
            let effect = match &mut locks {
                Some(locks) => locks.effect_on(key, version.is_some())?,
                None => None,
            };
            if let ControlFlow::Break(next) = self.examine(key, version, effect)? {
                return Ok(next);
            }
        }
    }

    /// Adds the record of a key, or the lock that hides it. If the page has ended before the key, returns
    /// [`ScanPage::next`] instead.
    fn examine(
        &mut self,
        key: &[u8],
        version: Option<&[u8]>,
        effect: Option<Box<LockEffect>>,
    ) -> Result<ControlFlow<Option<Bytes>>> {
        let is_forward = self.request.direction == Direction::Forward;
        if self.budget.is_exhausted() || self.locks.len() >= MAX_PAGE_LOCKS {
            // A forward scan continues at the first key that was not examined, and a reverse scan below the last one
            // that was.
            return Ok(ControlFlow::Break(if is_forward {
                Some(Bytes::copy_from_slice(key))
            } else {
                self.last_key.take().map(Bytes::from)
            }));
        }
        self.budget.examined += 1;
        if !is_forward {
            key.clone_into(self.last_key.get_or_insert_default());
        }

        match (effect, version) {
            (Some(effect), version) => self.add_locked(key, version, *effect)?,
            (None, Some(raw)) => {
                let (view, keys_only) = (self.view, self.request.keys_only);
                let add = |value: &[u8], metadata| self.add(key, value, metadata);
                mvcc::lend_record(view, (key, raw), keys_only, add)?;
            }
            (None, None) => {}
        }
        Ok(ControlFlow::Continue(()))
    }

    fn add_locked(&mut self, key: &[u8], version: Option<&[u8]>, effect: LockEffect) -> Result<()> {
        let raw = version.map(Bytes::copy_from_slice);
        let row = raw.map(VersionRow::decode).transpose()?;
        match effect.read(row, |row| Ok(row.load(self.view, key)?.into_record()))? {
            KeyRead::Known(Some(record)) => {
                self.add(key, &record.value, RecordMetadata::of(&record))?;
            }
            KeyRead::Known(None) => {}
            KeyRead::Locked(lock) => {
                // A locked key counts as a row, because its staged value may turn out to be visible.
                self.budget.add_row(key.len());
                if self.locks.iter().all(|known| known.txn != lock.txn) {
                    self.locks.push(lock);
                }
            }
        }
        Ok(())
    }

    #[inline]
    fn add(&mut self, key: &[u8], value: &[u8], metadata: RecordMetadata) -> Result<()> {
        let request = self.request;
        let hides_expired = !request.with_expired && request.at != Timestamp::MAX;
        if hides_expired && metadata.expiry.has_passed(request.at) {
            self.last_expiry = self.last_expiry.max(metadata.expiry.timestamp());
            self.budget.expired_bytes += value.len();
            return Ok(());
        }

        // Once a lock has been found, the caller must read the page again. The remaining rows are therefore only
        // counted, and not returned.
        let value = if request.keys_only { &[] } else { value };
        if self.locks.is_empty() {
            // A short page with a second row is likely to become full.
            if self.budget.rows == 1 && self.budget.max_rows <= MAX_SHORT_PAGE_ROWS {
                let fitting_rows = self.budget.max_bytes / self.budget.bytes.max(1);
                self.rows
                    .reserve_rows(fitting_rows.min(self.budget.max_rows - 1));
            }
            self.rows.add(key, value, metadata)?;
        }
        self.budget.add_row(key.len() + value.len());
        Ok(())
    }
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

/// A key, and the effect of its lock. The effect is boxed, because most keys have none.
type LockedKey = (Bytes, Box<LockEffect>);

/// The locks that affect a page, in the order of its scan.
struct LockScan<'v> {
    keys: Peekable<Box<dyn Iterator<Item = Result<LockedKey>> + 'v>>,
    /// The locks of deleted ranges, sorted.
    deletions: Vec<StoredLock>,
    request: &'v PageRequest,
    resolved: &'v ResolvedTxns,
}

impl<'v> LockScan<'v> {
    /// Returns `None` if there can't be any.
    fn new(
        view: &'v dyn View,
        counts: TxnCounts,
        request: &'v PageRequest,
        resolved: &'v ResolvedTxns,
    ) -> Result<Option<Self>> {
        if counts.write_locks() == 0 || request.range.is_empty() {
            return Ok(None);
        }
        let keys = lock::scan(view, &request.range, request.direction)
            .filter_ok(|held| !held.is_deletion())
            .filter_map_ok(|held| Some((held.key.clone(), effect_of(held, request.at, resolved)?)));
        let keys: Box<dyn Iterator<Item = _>> = Box::new(keys);
        Ok(Some(Self {
            keys: keys.peekable(),
            deletions: lock::deletions(view, counts, &request.range)?,
            request,
            resolved,
        }))
    }

    /// Takes the next locked key if `is_wanted` accepts it. Returns an error at once.
    fn next_if(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Result<Option<LockedKey>> {
        let next = self.keys.next_if(|next| match next {
            Ok((locked, _)) => is_wanted(locked),
            Err(_) => true,
        });
        next.transpose()
    }

    /// Takes the next locked key if the scan reaches it before `key`. `None` is the end of the range.
    fn next_before(&mut self, key: Option<&[u8]>) -> Result<Option<LockedKey>> {
        let direction = self.request.direction;
        self.next_if(|locked| match (key, direction) {
            (None, _) => true,
            (Some(key), Direction::Forward) => locked < key,
            (Some(key), Direction::Reverse) => locked > key,
        })
    }

    /// Returns the effect of the locks on a stored key. All earlier locked keys must have been taken.
    fn effect_on(&mut self, key: &[u8], has_version: bool) -> Result<Option<Box<LockEffect>>> {
        let locked = self.next_if(|locked| locked == key)?;

        // The lock of a deleted range applies to each key in it that has a version.
        let started = self.deletions.partition_point(|held| held.key <= key);
        if has_version
            && let Some(held) = self.deletions[..started].last()
            && held.range().contains(key)
        {
            return Ok(effect_of(held.clone(), self.request.at, self.resolved));
        }
        Ok(locked.map(|(_, effect)| effect))
    }
}

/// Returns `None` if the read ignores the lock.
fn effect_of(held: StoredLock, at: Timestamp, resolved: &ResolvedTxns) -> Option<Box<LockEffect>> {
    match lock_effect(held, at, resolved) {
        LockEffect::Ignored => None,
        effect => Some(Box::new(effect)),
    }
}
