//! Lets scans skip long runs of tombstones, such as the consumed part of a queue.
//!
//! Each replica remembers *spans*: ranges of `current` that contain only tombstones, with the newest of their
//! timestamps. A scan at or after this timestamp jumps over the span. Scans and large deletions find the spans, and writes cut them:
//!
//! ```text
//! current          a†3  b†4  c†5  d†6  e=1
//! after a scan     [------ at 6 -----]          a scan at 7 begins at e; a scan at 5 reads all rows
//! after put b=2    [-]       [- at 6 ]
//! ```
//!
//! A span is true of every state of the engine from its insertion until it is cut:
//!
//! - A writer cuts the spans *before* it writes.
//! - A range is first *claimed*, at a moment when no write is in progress. It is then checked in a new view. Each
//!   write is either in this view, or cancels the claim.
//!
//! A view uses only the spans that were inserted before it was created, so these are true of the view. To tell
//! which these are, the spans are numbered in the order of their insertion. This number is a span's *generation*, and a view
//! remembers the newest generation at its creation.
//!
//! A writer *announces* its rows by calling `begin_write`, which cuts the spans at the keys that it puts, or
//! `begin_replacement`, which discards all spans. The returned guard prevents new claims until the rows are written.

mod scan;
mod set;

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::row_format::tombstone_ts;
use crate::engine::{Engine, Family, ReadTier, RowIter, View, WriteBatch};
use crate::tuning::{MAX_RUN_ROWS, MIN_WRITTEN_RUN_ROWS};
use kvorum_types::{Direction, KeyRange, Result, Timestamp, key_after};
use set::SpanSet;

/// A tombstone contains at least the id of its request.
const MIN_TOMBSTONE_BYTES: usize = 16;

/// The spans of one replica.
pub struct DeletedSpans {
    /// The replica's range. Other replicas write outside of it. Locked while rows are written.
    range: Mutex<KeyRange>,
    set: Mutex<SpanSet>,
    /// Held while a range is claimed.
    learning: Mutex<()>,
    /// The number of spans that were ever inserted.
    generation: AtomicU64,
}

/// Must be held until the announced rows have been written.
#[must_use = "scans can miss rows that are written after this guard is dropped"]
pub struct WriteGuard<'s> {
    _range: MutexGuard<'s, KeyRange>,
}

impl DeletedSpans {
    /// Every later write to `range` must be announced.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range: Mutex::new(range),
            set: Mutex::default(),
            learning: Mutex::new(()),
            generation: AtomicU64::new(0),
        }
    }

    /// Announces a batch, after which the replica has the range `range`.
    pub fn begin_write(&self, batch: &WriteBatch, range: &KeyRange) -> WriteGuard<'_> {
        let own = self.range.lock();
        if *own != *range {
            drop(own);
            return self.begin_replacement(range);
        }

        let mut set = self.set.lock();
        if !set.is_empty() {
            for (key, _) in batch.puts(Family::Current) {
                set.cut(key);
            }
        }
        WriteGuard { _range: own }
    }

    /// Announces that any row may change, and that the replica then has the range `range`.
    pub fn begin_replacement(&self, range: &KeyRange) -> WriteGuard<'_> {
        let mut own = self.range.lock();
        own.clone_from(range);
        *self.set.lock() = SpanSet::default();
        WriteGuard { _range: own }
    }

    /// Returns a view whose [`scan_current`](View::scan_current) uses and extends the spans.
    pub fn view<'v>(&'v self, engine: &'v dyn Engine, tier: ReadTier) -> Box<dyn View + 'v> {
        let generation = self.generation.load(Ordering::Acquire);
        Box::new(SkippingView {
            spans: self,
            engine,
            tier,
            generation,
            base: engine.view_of(tier),
        })
    }

    /// Returns the ranges in which a batch deletes many ascending keys. Pass them to [`learn_written`](Self::learn_written).
    pub fn runs_of(batch: &WriteBatch) -> Vec<KeyRange> {
        let mut runs = Vec::new();
        let mut run: Vec<&[u8]> = Vec::new();
        let mut end_run = |run: &mut Vec<&[u8]>| {
            if run.len() >= MIN_WRITTEN_RUN_ROWS {
                let start = Bytes::copy_from_slice(run[0]);
                runs.push(KeyRange::new(start, Some(key_after(run[run.len() - 1]))));
            }
            run.clear();
        };
        if batch.encoded_bytes() < MIN_WRITTEN_RUN_ROWS * MIN_TOMBSTONE_BYTES {
            return Vec::new();
        }
        for (key, raw) in batch.puts(Family::Current) {
            let is_deleted = matches!(tombstone_ts(raw), Ok(Some(_)));
            let is_ascending = run.last().is_none_or(|last| **last < *key);
            if !is_deleted || !is_ascending || run.len() == MAX_RUN_ROWS {
                end_run(&mut run);
            }
            if is_deleted {
                run.push(key);
            }
        }
        end_run(&mut run);
        runs
    }

    /// Remembers a run of a written batch if it contains only tombstones, so that not even the first scan steps over it.
    /// Includes the keys since the previous span if possible, because only adjacent spans can be merged. Waits for a write
    /// in progress.
    ///
    /// # Errors
    ///
    /// Errors of the engine, and `Corrupt` if a row is malformed.
    pub fn learn_written(&self, engine: &dyn Engine, run: &KeyRange) -> Result<()> {
        let learn = |range: &KeyRange| {
            let claim = self.claim_with(self.learning.lock(), &self.range.lock(), range);
            claim.map_or(Ok(false), |_claim| {
                self.check_claim(engine, ReadTier::Disk, range)
            })
        };
        let previous_end = self.set.lock().end_before(&run.start);
        if let Some(start) = previous_end
            && learn(&KeyRange::new(start, run.end.clone()))?
        {
            return Ok(());
        }
        learn(run).map(drop)
    }

    /// Remembers `range` if it contains only tombstones. Never waits for a write: a later scan tries again.
    fn learn(&self, engine: &dyn Engine, tier: ReadTier, range: &KeyRange) -> Result<()> {
        let Some(_claim) = self.claim(range) else {
            return Ok(());
        };
        self.check_claim(engine, tier, range).map(drop)
    }

    /// Ends the claim of `range`. Returns whether it contains only tombstones.
    fn check_claim(&self, engine: &dyn Engine, tier: ReadTier, range: &KeyRange) -> Result<bool> {
        // The view is created after the claim. So each write is either in the view, or cancels the claim.
        let newest = newest_tombstone(&*engine.view_of(tier), range);
        match newest {
            Ok(newest) => {
                self.end_claim(newest);
                Ok(newest.is_some())
            }
            Err(error) => {
                self.end_claim(None);
                Err(error)
            }
        }
    }

    /// Claims a part of the replica's range. Returns `None` during a write or another claim.
    fn claim(&self, range: &KeyRange) -> Option<MutexGuard<'_, ()>> {
        let learning = self.learning.try_lock()?;
        self.claim_with(learning, &*self.range.try_lock()?, range)
    }

    /// Claims `range`, unless it is outside `own_range`. The caller must hold the lock of that range.
    fn claim_with<'s>(
        &self,
        learning: MutexGuard<'s, ()>,
        own_range: &KeyRange,
        range: &KeyRange,
    ) -> Option<MutexGuard<'s, ()>> {
        if !own_range.covers(range) {
            return None;
        }

        // A key can be a slice of a much larger buffer.
        let start = Bytes::copy_from_slice(&range.start);
        let end = range.end.as_deref().map(Bytes::copy_from_slice);
        self.set.lock().claim = Some(KeyRange::new(start, end));
        Some(learning)
    }

    /// Turns the claim into a span, unless a write has cancelled it, or `newest` is `None`.
    fn end_claim(&self, newest: Option<Timestamp>) {
        let mut set = self.set.lock();
        if let Some(range) = set.claim.take()
            && let Some(newest) = newest
        {
            let generation = self.generation.fetch_add(1, Ordering::AcqRel) + 1;
            set.insert(range, newest, generation);
        }
    }
}

/// Returns the timestamp of the newest tombstone in `range`, or `None` if the range has a value or too many rows.
fn newest_tombstone(view: &dyn View, range: &KeyRange) -> Result<Option<Timestamp>> {
    let mut newest = Timestamp::ZERO;
    let mut rows = view.scan(Family::Current, range, Direction::Forward);
    for _ in 0..=2 * MAX_RUN_ROWS {
        let Some((_, raw)) = rows.advance()? else {
            return Ok(Some(newest));
        };
        let Some(deleted_at) = tombstone_ts(raw)? else {
            return Ok(None);
        };
        newest = newest.max(deleted_at);
    }
    Ok(None)
}

struct SkippingView<'v> {
    spans: &'v DeletedSpans,
    engine: &'v dyn Engine,
    tier: ReadTier,
    /// Spans of later generations may not be true of `base`.
    generation: u64,
    base: Box<dyn View + 'v>,
}

impl View for SkippingView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.base.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        self.base.scan(family, range, direction)
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        RowIter::new(scan::SkippingScan::new(self, range, direction, at))
    }

    fn prefetch(&self, keys: Vec<&Bytes>) {
        self.base.prefetch(keys);
    }
}
