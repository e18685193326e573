//! Range validation: checks long ranges for changes, outside of the sequencer.
//!
//! A transaction can only be committed if nothing has changed in the ranges that it has read. Such a range may have
//! millions of rows, and other commands must not wait while they are read. So the work is divided:
//!
//! ```text
//! evaluator    registers the ranges ─── checks each key that a later command writes ─── uses the result
//! driver                            waits for earlier entries ─── reads the ranges in pages ─┘
//! ```
//!
//! The *evaluator* executes the shard's commands one after another. The *driver* is the task that has submitted the
//! transaction's command, and runs concurrently with the evaluator.
//!
//! No write is missed. A write from before the registration is in the rows that the driver reads, because the driver first
//! waits until the earlier log entries are applied. The evaluator itself checks each write after the registration.
//!
//! A key can also disappear without a write, by expiring. So a validation also finds the earliest expiry in the ranges.
//!
//! The ranges that a transaction deletes under an overwrite guard are validated in the same way, but only for newer values.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::expiry::after_start;
use kvorum_rows::engine::View;
use kvorum_rows::mvcc::{VersionRow, VersionSummary};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Direction, KeyRange, Operation, Result, Timestamp, TxnPart};

/// The changes in a range that abort a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RangeCheck {
    /// Each write, deletion and expiry after this start timestamp. It must not be below the safe point, because tombstones
    /// might then be missing.
    Unchanged(Timestamp),
    /// The values that were written after the timestamp of this overwrite guard.
    NoNewerValues(Timestamp),
}

impl RangeCheck {
    /// Returns the ranges that a shard must validate for a part, and their check.
    pub fn of(part: &TxnPart, start_ts: Timestamp) -> (&[KeyRange], Self) {
        // A part with deleted ranges has no reads.
        match part.overwrite_guard() {
            Some(ts) if !part.deletions.is_empty() => (&part.deletions, Self::NoNewerValues(ts)),
            _ => (&part.ranges, Self::Unchanged(start_ts)),
        }
    }

    fn of_operation(operation: &Operation, start_ts: Timestamp) -> (&[KeyRange], Self) {
        match operation.txn_part() {
            Some(part) => Self::of(part, start_ts),
            None => (&[], Self::Unchanged(start_ts)),
        }
    }

    fn timestamp(self) -> Timestamp {
        let (Self::Unchanged(ts) | Self::NoNewerValues(ts)) = self;
        ts
    }

    /// Checks a row of the family `current`. Lowers `expires_at` to its expiry, if that would be a change.
    fn find_change(
        self,
        key: &Bytes,
        raw: &Bytes,
        expires_at: &mut Option<Timestamp>,
    ) -> Result<Option<AbortReason>> {
        let VersionSummary {
            commit_ts, expiry, ..
        } = VersionSummary::of(raw)?;
        if commit_ts <= self.timestamp() {
            if let Self::Unchanged(start_ts) = self {
                *expires_at = Timestamp::earlier(*expires_at, after_start(expiry, start_ts));
            }
            return Ok(None);
        }
        Ok(match self {
            Self::Unchanged(_) => Some(AbortReason::Changed {
                key: key.clone(),
                commit_ts,
            }),
            Self::NoNewerValues(ts) => newer_value(key, &VersionRow::decode(raw.clone())?, ts),
        })
    }
}

/// Returns a conflict if the current version `row` of a key is a value that was written after `ts`. Like all conditions,
/// this uses the timestamp that reads report.
pub(super) fn newer_value(key: &Bytes, row: &VersionRow, ts: Timestamp) -> Option<AbortReason> {
    let commit_ts = row.record_without_value()?.commit_ts;
    (commit_ts > ts).then(|| AbortReason::Changed {
        key: key.clone(),
        commit_ts,
    })
}

/// Checks that no key in some ranges has changed since the start of a transaction.
#[derive(Debug)]
pub struct RangeValidation {
    /// Sorted, and without overlaps.
    ranges: Vec<KeyRange>,
    check: RangeCheck,
    progress: Mutex<ValidationProgress>,
    /// The first expiry that `check` counts as a change.
    expires_at: Mutex<Option<Timestamp>>,
}

/// The state of a validation.
#[derive(Clone, Debug)]
pub(super) enum ValidationProgress {
    Changed(AbortReason),
    Unchanged,
    /// The validation is not complete, and continues at this key. The empty key means that it has not begun.
    Paused(Bytes),
}

/// Searches the keys from `from` on for a change. Reads at most `max_rows` rows. Lowers `expires_at` to the first expiry
/// that would be a change.
pub(super) fn validate_rows(
    view: &dyn View,
    ranges: &[KeyRange],
    from: &Bytes,
    check: RangeCheck,
    max_rows: usize,
    expires_at: &mut Option<Timestamp>,
) -> Result<ValidationProgress> {
    let rest = KeyRange::new(from.clone(), None);
    let ranges = ranges.iter().filter_map(|range| range.intersect(&rest));
    let at = check.timestamp();
    let rows = ranges.flat_map(|range| view.scan_current(&range, Direction::Forward, at));
    for (number, row) in rows.enumerate() {
        let (key, raw) = row?;
        if number == max_rows {
            return Ok(ValidationProgress::Paused(key));
        }
        if let Some(change) = check.find_change(&key, &raw, expires_at)? {
            return Ok(ValidationProgress::Changed(change));
        }
    }
    Ok(ValidationProgress::Unchanged)
}

impl RangeValidation {
    /// Creates the validation for a command of a transaction that has started at `start_ts`. Pass it to the evaluator with
    /// this command. The evaluator stops checking writes for it when it is dropped.
    pub fn new(operation: &Operation, start_ts: Timestamp) -> Arc<Self> {
        let (ranges, check) = RangeCheck::of_operation(operation, start_ts);
        let progress = Mutex::new(ValidationProgress::Paused(Bytes::new()));
        Arc::new(Self {
            ranges: ranges.to_vec(),
            check,
            progress,
            expires_at: Mutex::default(),
        })
    }

    /// Returns whether [`new`](Self::new) would create a validation of the same ranges, with the same check.
    pub fn is_for(&self, operation: &Operation, start_ts: Timestamp) -> bool {
        RangeCheck::of_operation(operation, start_ts) == (&self.ranges[..], self.check)
    }

    /// Reads the next `max_rows` rows, and returns whether the validation is complete. `view` must contain all entries
    /// up to the one with which the evaluator has asked for the validation. Each page may use another view.
    ///
    /// # Errors
    ///
    /// Errors of the storage engine; `Corrupt` if a row is malformed.
    pub fn read_page(&self, view: &dyn View, max_rows: usize) -> Result<bool> {
        let ValidationProgress::Paused(next) = self.progress() else {
            return Ok(true);
        };
        let mut expires_at = None;
        let step = validate_rows(
            view,
            &self.ranges,
            &next,
            self.check,
            max_rows,
            &mut expires_at,
        )?;
        self.record_expiry(expires_at);
        let is_complete = self.record(step);
        Ok(is_complete)
    }

    pub(super) fn expires_at(&self) -> Option<Timestamp> {
        *self.expires_at.lock()
    }

    fn record_expiry(&self, found: Option<Timestamp>) {
        let mut expires_at = self.expires_at.lock();
        *expires_at = Timestamp::earlier(*expires_at, found);
    }

    pub(super) fn progress(&self) -> ValidationProgress {
        self.progress.lock().clone()
    }

    /// Updates the progress, unless a change has already been found. Returns whether the validation is complete.
    fn record(&self, step: ValidationProgress) -> bool {
        let mut progress = self.progress.lock();
        if !matches!(*progress, ValidationProgress::Changed(_)) {
            *progress = step;
        }
        !matches!(*progress, ValidationProgress::Paused(_))
    }

    fn on_write(&self, key: &Bytes, raw: &Bytes) -> Result<()> {
        let started = self.ranges.partition_point(|range| range.start <= key);
        let is_in_ranges = self.ranges[..started]
            .last()
            .is_some_and(|range| range.contains(key));
        if !is_in_ranges {
            return Ok(());
        }

        let change = self
            .check
            .find_change(key, raw, &mut self.expires_at.lock())?;
        if let Some(reason) = change {
            self.record(ValidationProgress::Changed(reason));
        }
        Ok(())
    }
}

/// The validations for which an evaluator checks all writes. The driver limits their number.
#[derive(Default)]
pub(super) struct ActiveValidations(Vec<Weak<RangeValidation>>);

impl ActiveValidations {
    /// Adds a validation unless it is already active. A new validation starts from the beginning, because nobody has
    /// checked the writes since its earlier pages.
    pub fn register(&mut self, validation: &Arc<RangeValidation>) {
        self.0.retain(|known| known.strong_count() > 0);
        let weak = Arc::downgrade(validation);
        if !self.0.iter().any(|known| known.ptr_eq(&weak)) {
            *validation.progress.lock() = ValidationProgress::Paused(Bytes::new());
            self.0.push(weak);
        }
    }

    /// Checks a new row of the family `current`.
    pub fn on_write(&self, key: &Bytes, raw: &Bytes) -> Result<()> {
        if bugs::on(Bug::ValidationMissesLaterWrites) {
            return Ok(());
        }
        self.0
            .iter()
            .filter_map(Weak::upgrade)
            .try_for_each(|validation| validation.on_write(key, raw))
    }
}
