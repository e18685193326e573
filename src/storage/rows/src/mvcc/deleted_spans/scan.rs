//! A scan that jumps over the known spans, and reports new runs of tombstones.
//!
//! A *span* is a range that is known to contain only tombstones (†).
//! A *run* is a sequence of tombstones that the scan has read one by one. To *learn* a run means to try to make it a span.
//! The learned range begins directly after the row before the run, so it also covers the missing keys in between:
//!
//! ```text
//! rows      a=1   c†   d†   e†   g=2
//! learned      [-------------]          from after a, up to and including e
//! ```

use super::SkippingView;
use super::set::{DeletedSpan, above, below, only};
use crate::engine::{BorrowedRow, Family, RowCursor, RowIter};
use crate::mvcc::row_format::tombstone_ts;
use crate::tuning::{MAX_RUN_ROWS, MAX_SHORT_RUNS, MIN_RUN_ROWS};
use kvorum_types::{Direction, KeyRange, Result, Timestamp};

pub(super) struct SkippingScan<'v> {
    rows: RowIter<'v>,
    runs: Runs<'v>,
}

impl<'v> SkippingScan<'v> {
    pub fn new(
        view: &'v SkippingView<'v>,
        range: &KeyRange,
        direction: Direction,
        read_ts: Timestamp,
    ) -> Self {
        let mut runs = Runs {
            view,
            direction,
            read_ts,
            rest: None,
            has_jumped: false,
            before_run: None,
            last_tombstone: Vec::new(),
            run_rows: 0,
            short_runs: 0,
        };
        runs.seek(Some(range.clone()));
        let rows = RowIter::empty();
        Self { rows, runs }
    }
}

impl RowCursor for SkippingScan<'_> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        let runs = &mut self.runs;
        if std::mem::take(&mut runs.has_jumped) {
            self.rows = match &runs.rest {
                Some(range) => runs.view.base.scan(Family::Current, range, runs.direction),
                None => RowIter::empty(),
            };
        }

        let row = self.rows.advance()?;
        match row {
            Some(row) => runs.on_row(row)?,
            None => runs.end_run(None)?,
        }
        Ok(row)
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        self.rows.current()
    }
}

/// Follows the runs of a scan, and decides where it continues.
struct Runs<'v> {
    view: &'v SkippingView<'v>,
    direction: Direction,
    /// The timestamp of the snapshot that is read.
    read_ts: Timestamp,
    /// The range that is being scanned, or `None` if nothing is left.
    rest: Option<KeyRange>,
    /// Whether the scan must start again at the beginning of `rest`.
    has_jumped: bool,
    /// The last key of `rest` before the current run.
    before_run: Option<Vec<u8>>,
    /// The last key of the current run.
    last_tombstone: Vec<u8>,
    /// The length of the current run.
    run_rows: usize,
    /// The number of runs below [`MAX_RUN_ROWS`] that this scan has learned.
    short_runs: usize,
}

impl Runs<'_> {
    /// Continues with `rest`, after the spans at its beginning.
    fn seek(&mut self, mut rest: Option<KeyRange>) {
        let view = self.view;
        let mut set = view.spans.set.lock();
        while let Some(range) = &rest
            && let Some(span) = set.at_edge(range, self.direction)
            && self.may_skip(span)
        {
            rest = self.after(range, &span.range);
        }
        drop(set);

        self.rest = rest;
        self.has_jumped = true;
        self.before_run = None;
        self.run_rows = 0;
    }

    /// Whether all tombstones of a span are visible to this scan, and the span existed when its view was created.
    /// Spans are numbered by `generation`. The keys of a later span may still have values in this view.
    fn may_skip(&self, span: &DeletedSpan) -> bool {
        span.newest <= self.read_ts && span.generation <= self.view.generation
    }

    /// Returns the keys of `range` that the scan reaches after `other`.
    fn after(&self, range: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
        match self.direction {
            Direction::Forward => above(range, other),
            Direction::Reverse => below(range, other),
        }
    }

    /// Extends or ends the current run. If the row is in a known span, jumps to the end of the span.
    fn on_row(&mut self, (key, raw): BorrowedRow<'_>) -> Result<()> {
        let is_deleted = tombstone_ts(raw)?.is_some_and(|deleted_at| deleted_at <= self.read_ts);
        if !is_deleted {
            return self.end_run(Some(key));
        }

        let known = self.view.spans.set.lock().containing(key).cloned();
        if let Some(span) = known {
            if !self.may_skip(&span) {
                return self.end_run(Some(key));
            }
            return self.jump_over(&span.range);
        }

        key.clone_into(&mut self.last_tombstone);
        self.run_rows += 1;
        if self.run_rows == MAX_RUN_ROWS {
            return self.end_run(Some(key));
        }
        Ok(())
    }

    /// Ends the current run at a span that the scan has reached, and continues after the span.
    fn jump_over(&mut self, span: &KeyRange) -> Result<()> {
        // Learn even a short run, because it may be all that separates two spans.
        self.learn_run_before(span)?;
        let after_span = self.rest.as_ref().and_then(|rest| self.after(rest, span));
        self.seek(after_span);
        Ok(())
    }

    /// Ends the current run, and learns it if it is long enough. The next run begins after `key`, which is `None` at the
    /// end of the scan.
    ///
    /// The learned range ends at the last tombstone, and not at `key`. New keys are usually written just behind that
    /// tombstone, and a span must not contain a live row.
    fn end_run(&mut self, key: Option<&[u8]>) -> Result<()> {
        if self.run_rows >= MIN_RUN_ROWS {
            // Express the end of the run as the range of all keys after it, which works in both directions.
            let last_tombstone = only(&self.last_tombstone);
            if let Some(later_keys) = self.after(&KeyRange::all(), &last_tombstone) {
                self.learn_run_before(&later_keys)?;
            }
        }

        match key {
            Some(key) => key.clone_into(self.before_run.get_or_insert_default()),
            None => self.before_run = None,
        }
        self.run_rows = 0;
        Ok(())
    }

    /// Learns the current run, which ends where the scan reaches `later`. Writes that this scan can't see do no harm:
    /// `learn` checks the range again in a new view.
    fn learn_run_before(&mut self, later: &KeyRange) -> Result<()> {
        let Some(run) = self.run_before(later) else {
            return Ok(());
        };
        if self.run_rows < MAX_RUN_ROWS {
            if self.short_runs == MAX_SHORT_RUNS {
                return Ok(());
            }
            self.short_runs += 1;
        }

        let view = self.view;
        view.spans.learn(view.engine, view.tier, &run)
    }

    /// Returns the keys from the beginning of the current run until the scan reaches `later`.
    fn run_before(&self, later: &KeyRange) -> Option<KeyRange> {
        let rest = self.rest.as_ref()?;
        let passed = match self.direction {
            Direction::Forward => below(rest, later)?,
            Direction::Reverse => above(rest, later)?,
        };
        match &self.before_run {
            Some(key) => self.after(&passed, &only(key)),
            None => Some(passed),
        }
    }
}
