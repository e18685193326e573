//! The state machine of a projector, which turns changes of user rows into the transactions that update an
//! index.
//!
//! An [`IndexCheckpoint`] records the progress of an index. Each transaction that updates the index also
//! reads and writes the checkpoint. Each change therefore takes effect exactly once: if two projectors run at
//! the same time, the transaction of one of them fails.
//!
//! A [`ProjectionBatch`] collects the writes of one such transaction. The projector calls its methods in this order:
//!
//! ```text
//! new(checkpoint)
//! for each event, until is_full:
//!     a row of the initial scan    add_row
//!     a transaction that fits      stage_until_full ─> add_staged
//!     a transaction to be split
//!         first batch              stage_until_full ─> check_later_change for each other change ─> add_staged_part
//!         middle batches           stage_until_full ─> add_staged_part
//!         last batch               stage_until_full ─> add_staged
//!     progress without changes     advance_watermark
//! begin_expiry_search ─> offer_expiry
//! needed_keys ─> segment_keys ─> into_writes, which returns the index rows and the next checkpoint
//! ```
//!
//! If a row can't be indexed, the index's [`RowErrorPolicy`] applies. The index either halts before the row's
//! transaction ([`IndexState::Halted`]), or continues with the suitable parts of the row. With the policy `DeadLetter`, the
//! projector also stores a [`DeadLetter`]. The dead letter is deleted once the row can be indexed or no
//! longer exists.
//!
//! The changes of a user transaction are first *staged*, and then added all at once, so a batch never halts in the middle
//! of a transaction. The *watermark* is the timestamp up to which the index contains all changes.
//!
//! If the index rows of a user transaction don't fit into one batch, they are written in parts
//! ([`IndexState::Partial`]).
//!
//! A [`Delta`] is the effect of one changed user row on the index. The index's rows are of these kinds:
//!
//! - An *entry* belongs to one user row, and is written without reading it first.
//! - A *group row* aggregates many user rows, for example as a count. It must be read before it can be updated.
//! - A `text` index also has *segments*: immutable parts of its inverted index. Each batch writes one, and may merge others.
//! - The *expiry list* contains the indexed rows that have an expiry, sorted by this time.
//!
//! A batch has three kinds of size limits:
//!
//! - The *small* limits interrupt it until the projector has the memory for more ([`needs_to_grow`](ProjectionBatch::needs_to_grow)).
//! - The *soft* limits end a batch between two transactions ([`is_full`](ProjectionBatch::is_full)). They are higher for
//!   a `text` index, and for a *coalescing* batch: one in which the same rows change repeatedly. Only the last state of
//!   each row is written, so a longer batch saves writes.
//! - The *hard* limits end it within a transaction ([`has_capacity`](ProjectionBatch::has_capacity)).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use super::checkpoint::{
    DeadLetter, IndexCheckpoint, IndexState, checkpoint_key, dead_letter_range,
};
use super::expiries::{self, ExpiryChanges};
use super::{
    CombinedDeltas, Delta, IndexDefinition, IndexKind, RowError, RowErrorPolicy, RowTimestamps,
};
use crate::tuning::{MAX_BATCH_CHANGES, MAX_HALVINGS, MAX_ROWS_PER_REPEAT, MIN_COALESCING_ROWS};
use kvorum_types::codec;
use kvorum_types::{
    BeforeImage, Change, Error, Expiry, KeyRange, Record, Result, Timestamp, TxnWrite, key_after,
};

/// The number of index rows that a batch writes, and their size.
#[derive(Clone, Copy)]
struct BatchSize {
    writes: usize,
    bytes: usize,
}

impl BatchSize {
    fn exceeds(self, limits: Self) -> bool {
        self.writes > limits.writes || self.bytes > limits.bytes
    }

    fn halved(self, times: u32) -> Self {
        Self {
            writes: self.writes >> times,
            bytes: self.bytes >> times,
        }
    }
}

/// The limits of a batch that is [kept small](ProjectionBatch::keep_small).
const SMALL_LIMITS: BatchSize = BatchSize {
    writes: 256,
    bytes: 64 * 1024,
};
/// The usual soft limits. Larger transactions would not be faster.
const SOFT_LIMITS: BatchSize = BatchSize {
    writes: 4_000,
    bytes: 1024 * 1024,
};
/// The soft limits of a batch that [is coalescing](ProjectionBatch::is_coalescing).
const COALESCING_SOFT_LIMITS: BatchSize = BatchSize {
    writes: 20_000,
    ..SOFT_LIMITS
};
/// No further change is staged beyond these limits. They leave room for the largest row in an internal transaction.
const HARD_LIMITS: BatchSize = BatchSize {
    writes: 20_000,
    bytes: 4 * 1024 * 1024,
};
/// The commit timestamp in [`IndexState::Halted`] for a row of the initial scan, which belongs to no transaction.
const NO_TRANSACTION: Timestamp = Timestamp::ZERO;

/// The changes that a projector writes in one transaction.
#[derive(Clone, Debug)]
pub struct ProjectionBatch {
    definition: IndexDefinition,
    /// The deltas that have been added, with one net change for each user row.
    combined: CombinedDeltas,
    /// The dead letters to write, by the user keys of their rows. `None` deletes a dead letter.
    dead_letters: BTreeMap<Bytes, Option<DeadLetter>>,
    expiries: ExpiryChanges,
    /// The checkpoint after this batch.
    checkpoint: IndexCheckpoint,
    /// The size of `dead_letters`.
    letter_bytes: usize,
    added_changes: usize,
    /// How often the size limits are halved.
    halvings: u32,
    is_kept_small: bool,
    /// The changes of the current transaction that are not in `combined` yet.
    staged: StagedChanges,
}

/// The effects of a transaction's first changes. They are kept apart, so that all changes are added or none.
#[derive(Clone, Debug, Default)]
struct StagedChanges {
    /// The deltas with their user keys.
    deltas: Vec<(Bytes, Delta)>,
    expiries: ExpiryChanges,
    size_bytes: usize,
    max_writes: usize,
    /// The first row that halts the index.
    halted_by: Option<RowError>,
    /// The deltas that another node has computed, by user key.
    provided: HashMap<Bytes, Delta>,
}

impl ProjectionBatch {
    /// Creates an empty batch that continues from a checkpoint.
    pub fn new(definition: IndexDefinition, checkpoint: IndexCheckpoint) -> Self {
        Self {
            definition,
            combined: CombinedDeltas::default(),
            dead_letters: BTreeMap::new(),
            expiries: ExpiryChanges::default(),
            checkpoint,
            letter_bytes: 0,
            added_changes: 0,
            halvings: 0,
            is_kept_small: false,
            staged: StagedChanges::default(),
        }
    }

    /// Halves the size limits of this batch `times` times, but at most six times.
    pub fn halve_limits(&mut self, times: u32) {
        self.halvings = times.min(MAX_HALVINGS);
    }

    /// Makes staging stop whenever the batch [needs to grow](Self::needs_to_grow).
    pub fn keep_small(&mut self) {
        self.is_kept_small = true;
    }

    /// Whether the batch has passed the small limits, and stages nothing until [`let_grow`](Self::let_grow) is called.
    pub fn needs_to_grow(&self) -> bool {
        self.is_kept_small && self.size_with_staged().exceeds(SMALL_LIMITS)
    }

    /// Removes the small limits.
    pub fn let_grow(&mut self) {
        self.is_kept_small = false;
    }

    /// Forgets the staged changes, which must then be staged again.
    pub fn discard_staged(&mut self) {
        self.staged = StagedChanges::default();
    }

    /// Provides deltas for the next row or transaction, by user key, so that the batch needn't compute them. They must
    /// come from [`CombinedDeltas::delta`] of an empty batch.
    pub fn provide(&mut self, deltas: HashMap<Bytes, Delta>) {
        self.staged.provided = deltas;
    }

    /// Adds a row of the initial scan, read at the timestamp `at`.
    pub fn add_row(&mut self, key: &Bytes, record: &Record, at: Timestamp) {
        // The row is new to the index, so it has no previous value or expiry.
        let timestamps = RowTimestamps::unchanged(record.commit_ts);
        self.stage_values(key, None, Some(&record.value), timestamps);
        self.staged
            .expiries
            .replace(key, Expiry::Never, record.expiry);
        self.halt_if_staged_row_fails(NO_TRANSACTION);
        if self.is_halted() {
            return;
        }

        self.combine_staged(at);
        // A user's decision to skip a row applies only to the event at which the index had halted.
        self.checkpoint.skip_keys.clear();
        self.checkpoint.scanned_rows += 1;
    }

    /// Computes the index rows for the next changes of a transaction, as long as the batch [has capacity](Self::has_capacity).
    /// They are written only after [`add_staged`](Self::add_staged) or [`add_staged_part`](Self::add_staged_part).
    ///
    /// # Errors
    ///
    /// `Invalid` if a change lacks the row's previous value. All staged changes are then discarded.
    pub fn stage_until_full(&mut self, changes: &[Change], commit_ts: Timestamp) -> Result<()> {
        for change in changes {
            if !self.has_capacity() || self.needs_to_grow() {
                break;
            }
            let before = match previous_value(change) {
                Ok(before) => before,
                Err(error) => {
                    self.discard_staged();
                    return Err(error);
                }
            };
            let timestamps = RowTimestamps::of(change, commit_ts);
            self.stage_values(&change.key, before, change.value.as_deref(), timestamps);

            let old_expiry = change.replaced.map_or(Expiry::Never, |old| old.expiry);
            let new_expiry = if change.value.is_some() {
                change.expiry
            } else {
                Expiry::Never
            };
            self.staged
                .expiries
                .replace(&change.key, old_expiry, new_expiry);
        }
        Ok(())
    }

    /// Whether another change can be staged: the batch is small enough, and no row halts the index.
    pub fn has_capacity(&self) -> bool {
        if self.is_halted() || self.staged.halted_by.is_some() {
            return false;
        }
        !self
            .size_with_staged()
            .exceeds(HARD_LIMITS.halved(self.halvings))
    }

    fn size_with_staged(&self) -> BatchSize {
        let staged_writes = self.staged.max_writes + self.staged.expiries.write_count();
        let staged_bytes = self.staged.size_bytes + self.staged.expiries.size_bytes;
        BatchSize {
            writes: self.max_writes() + staged_writes,
            bytes: self.size_bytes() + staged_bytes,
        }
    }

    /// Returns the position of the current transaction's first change that is neither written nor staged.
    pub fn next_change(&self) -> usize {
        let written = match self.checkpoint.state {
            IndexState::Partial { done_changes, .. } => done_changes as usize,
            _ => 0,
        };
        written + self.staged.deltas.len()
    }

    /// Adds the staged changes as the transaction at `commit_ts`. Adds none of them if the index has already halted,
    /// or if one of them causes it to halt.
    pub fn add_staged(&mut self, commit_ts: Timestamp) {
        self.halt_if_staged_row_fails(commit_ts);
        if self.is_halted() {
            return;
        }
        self.checkpoint.changed_rows += self.staged.deltas.len() as u64;
        self.combine_staged(commit_ts);

        self.checkpoint.watermark = commit_ts;
        self.checkpoint.skip_keys.clear();
        if self.is_partial() {
            self.checkpoint.state = IndexState::Ready;
        }
    }

    /// Checks whether a change that didn't fit into the first part of its transaction halts the index. An index must not
    /// halt between two parts, so call this for all such changes before [`add_staged_part`](Self::add_staged_part).
    pub fn check_later_change(&mut self, change: &Change, commit_ts: Timestamp) {
        // If a part has been written, the batch that wrote the first one has already checked all changes.
        if self.is_partial() {
            return;
        }
        // Only the first row that halts the index is reported.
        if self.staged.halted_by.is_some() {
            return;
        }
        let halts_on_errors = self.definition.spec().on_error == RowErrorPolicy::Halt;
        if !halts_on_errors || self.checkpoint.skip_keys.contains(&change.key) {
            return;
        }

        // Only a row's new value can halt the index, so its previous value isn't needed.
        let after = change.value.as_deref();
        let timestamps = RowTimestamps::of(change, commit_ts);
        let delta = self
            .combined
            .delta(&self.definition, &change.key, None, after, timestamps);
        self.staged.halted_by = delta.err();
    }

    /// Adds the staged changes to an [empty](Self::is_empty) batch, as a part of the transaction at `commit_ts`. The next
    /// batch must continue this transaction. `now` is a timestamp after the commit of the previous batch.
    pub fn add_staged_part(&mut self, commit_ts: Timestamp, now: Timestamp) {
        self.halt_if_staged_row_fails(commit_ts);
        if self.is_halted() {
            return;
        }
        // Queries keep reading the index as it was before the first part.
        let read_ts = match self.checkpoint.state {
            IndexState::Partial { read_ts, .. } => read_ts,
            _ => now,
        };
        self.checkpoint.state = IndexState::Partial {
            done_changes: self.next_change() as u64,
            read_ts,
        };
        self.checkpoint.changed_rows += self.staged.deltas.len() as u64;
        self.combine_staged(commit_ts);
    }

    /// Whether the index contains only a part of a transaction after this batch.
    pub fn is_partial(&self) -> bool {
        matches!(self.checkpoint.state, IndexState::Partial { .. })
    }

    /// Records that all changes up to the timestamp `ts` have been added. The first call after the initial scan makes
    /// the index ready.
    pub fn advance_watermark(&mut self, ts: Timestamp) {
        if self.is_halted() {
            return;
        }
        if self.checkpoint.state == IndexState::Building {
            self.checkpoint.state = IndexState::Ready;
        }
        self.checkpoint.watermark = ts;
    }

    /// Sets the position after the last event that was added without halting the index.
    pub fn set_cursor(&mut self, cursor: Bytes) {
        self.checkpoint.cursor = cursor;
    }

    /// Indexes a row that has a dead letter again. `record` is the row at the watermark. If the row can be indexed
    /// or no longer exists, the dead letter is deleted. Pass the rows in key order.
    pub fn retry_dead_letter(&mut self, key: &Bytes, record: Option<&Record>) {
        let after = record.map(|record| &record.value[..]);
        let commit_ts = record.map(|record| record.commit_ts).unwrap_or_default();
        let mut before = after;
        if let Some(from) = &mut self.checkpoint.bare_letters_from
            && *key >= *from
        {
            *from = key_after(key);
            before = None;
        }
        let lenient = self.definition.with_dead_letters();
        let delta = self
            .combined
            .delta(
                &lenient,
                key,
                before,
                after,
                RowTimestamps::unchanged(commit_ts),
            )
            .expect("with dead letters, no row halts an index");
        if delta.rejected.is_none() {
            let had_letter = true;
            self.set_dead_letter(key.clone(), had_letter, None);
        }
        self.combined.add(key, delta);
    }

    /// Records that all dead letters have been [retried](Self::retry_dead_letter), so that none of them is bare.
    pub fn end_bare_letters(&mut self) {
        self.checkpoint.bare_letters_from = None;
    }

    /// Whether the index is halted after this batch. If so, no more rows or changes can be added to the batch.
    pub fn is_halted(&self) -> bool {
        self.checkpoint.is_halted()
    }

    /// Returns an upper bound for the number of rows to write, with the checkpoint, but without segments.
    pub fn max_writes(&self) -> usize {
        self.combined.max_writes + self.dead_letters.len() + self.expiries.write_count() + 1
    }

    /// Whether the batch only writes the checkpoint.
    pub fn is_empty(&self) -> bool {
        // `max_writes` always counts one write for the checkpoint.
        self.max_writes() == 1
    }

    /// Whether the batch should be written before more is added.
    pub fn is_full(&self) -> bool {
        let size = BatchSize {
            writes: self.max_writes(),
            bytes: self.size_bytes() + self.combined.user_key_bytes,
        };
        size.exceeds(self.soft_limits().halved(self.halvings))
            || self.added_changes > MAX_BATCH_CHANGES
    }

    fn soft_limits(&self) -> BatchSize {
        if self.definition.spec().kind == IndexKind::Text {
            // Each batch becomes a segment, and large segments needn't be merged. So make it as large as possible.
            HARD_LIMITS
        } else if self.is_coalescing() {
            COALESCING_SOFT_LIMITS
        } else {
            SOFT_LIMITS
        }
    }

    /// Whether many rows have changed, with at least one repeated change per 100 rows. A longer batch then writes less
    /// per change.
    pub fn is_coalescing(&self) -> bool {
        let rows = self.combined.user_rows();
        rows >= MIN_COALESCING_ROWS && rows <= MAX_ROWS_PER_REPEAT * self.combined.repeats
    }

    /// Whether waiting for more events saves work: rows change repeatedly, or the initial scan fills a segment.
    pub fn prefers_waiting(&self) -> bool {
        let is_text = self.definition.spec().kind == IndexKind::Text;
        let fills_segment = is_text && self.checkpoint.state == IndexState::Building;
        self.is_coalescing() || fills_segment
    }

    /// Returns the approximate size of the keys and values to write.
    pub fn size_bytes(&self) -> usize {
        self.combined.size_bytes + self.letter_bytes + self.expiries.size_bytes
    }

    /// Returns the checkpoint after this batch.
    pub fn checkpoint(&self) -> &IndexCheckpoint {
        &self.checkpoint
    }

    /// The checkpoint contains the earliest expiry among the indexed rows. If the batch removes that one, returns the
    /// range of the expiry list in which to look for the next. Pass its keys in order to
    /// [`offer_expiry`](Self::offer_expiry), before [`into_writes`](Self::into_writes).
    pub fn begin_expiry_search(&mut self) -> Option<KeyRange> {
        let first = self
            .checkpoint
            .first_expiry
            .take_if(|first| self.expiries.removes(*first))?;
        Some(expiries::range_from(self.definition.version_id(), first))
    }

    /// Takes a row of the expiry list as the earliest expiry, unless the batch removes it. Returns true if the search is
    /// over.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the key is malformed.
    pub fn offer_expiry(&mut self, row: &Bytes) -> Result<bool> {
        self.checkpoint.first_expiry = self.expiries.kept(row)?;
        Ok(self.checkpoint.first_expiry.is_some())
    }

    /// Returns the keys of the stored rows that [`into_writes`](Self::into_writes) needs.
    ///
    /// # Errors
    ///
    /// As for [`CombinedDeltas::groups`].
    pub fn needed_keys(&self) -> Result<Vec<Bytes>> {
        match self.combined.text_changes(&self.definition, self.halvings) {
            Some(text) => Ok(text.first_keys()),
            None => Ok(self.combined.groups()?.into_keys().collect()),
        }
    }

    /// Returns the further keys that a `text` index needs, given the rows at [`needed_keys`](Self::needed_keys).
    ///
    /// # Errors
    ///
    /// `Corrupt` if these rows don't match the checkpoint.
    pub fn segment_keys(&self, stored: &BTreeMap<Bytes, Bytes>) -> Result<Vec<Bytes>> {
        match self.combined.text_changes(&self.definition, self.halvings) {
            Some(text) => text.segment_keys(stored),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the rows to write in one transaction, and the new checkpoint. The rows include the checkpoint.
    /// `stored` must contain the current values of all existing rows in
    /// [`needed_keys`](Self::needed_keys) and [`segment_keys`](Self::segment_keys).
    ///
    /// # Errors
    ///
    /// `Corrupt` if a change can't be applied to its group row, for example because the count would be
    /// negative. This means that the index does not match its checkpoint.
    pub fn into_writes(
        mut self,
        stored: &BTreeMap<Bytes, Bytes>,
    ) -> Result<(Vec<TxnWrite>, IndexCheckpoint)> {
        let id = self.definition.version_id();
        self.checkpoint.first_expiry =
            Timestamp::earlier(self.checkpoint.first_expiry, self.expiries.first_added());
        let groups = self.combined.groups()?;
        let mut entries = Vec::new();
        if let Some(text) = self.combined.text_changes(&self.definition, self.halvings) {
            entries.extend(text.writes(stored)?);
        }
        entries.extend(self.combined.into_entries());

        // Except for gaps, the rows are in key order, so that the commit needn't sort them again.
        let mut writes = vec![TxnWrite::put(checkpoint_key(id), self.checkpoint.encode())];
        writes.extend(
            entries
                .into_iter()
                .map(|(key, value)| put_or_delete(key, value)),
        );
        for (key, change) in groups {
            let old_value = stored.get(&key).map(|value| &value[..]);
            let new_value = change.apply(old_value)?;
            writes.push(put_or_delete(key, new_value));
        }
        let letter_prefix = dead_letter_range(id).start;
        for (user_key, letter) in self.dead_letters {
            let key = [&letter_prefix[..], &user_key].concat().into();
            let value = letter.map(|letter| codec::encode(&letter).into());
            writes.push(put_or_delete(key, value));
        }
        writes.extend(self.expiries.into_writes(id));
        Ok((writes, self.checkpoint))
    }

    /// Stages the change of a row's value, or the error with which it halts the index.
    fn stage_values(
        &mut self,
        key: &Bytes,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        timestamps: RowTimestamps,
    ) {
        if self.is_halted() || self.staged.halted_by.is_some() {
            return;
        }
        match self.delta_of(key, before, after, timestamps) {
            Ok(delta) => {
                self.staged.size_bytes += key.len() + delta.size_bytes();
                self.staged.max_writes += delta.change.max_writes();
                self.staged.deltas.push((key.clone(), delta));
            }
            Err(error) => self.staged.halted_by = Some(error),
        }
    }

    /// Returns the delta for a change: the [provided](Self::provide) one, which this consumes, or else a computed one.
    fn delta_of(
        &mut self,
        key: &Bytes,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        timestamps: RowTimestamps,
    ) -> Result<Delta, RowError> {
        // A provided delta was computed without knowledge of this batch. So it is only valid if the batch has no earlier
        // change of the row.
        if let Some(provided) = self.staged.provided.remove(key)
            && !self.combined.contains(key)
        {
            return Ok(provided);
        }
        // A row that a user has decided to skip becomes a dead letter, instead of halting the index again.
        if self.checkpoint.skip_keys.contains(key) {
            let lenient = self.definition.with_dead_letters();
            return self
                .combined
                .delta(&lenient, key, before, after, timestamps);
        }
        self.combined
            .delta(&self.definition, key, before, after, timestamps)
    }

    /// Halts the index before the transaction at `commit_ts` if one of the staged rows requires it. If the index is
    /// halted, now or from before, all staged changes are discarded.
    fn halt_if_staged_row_fails(&mut self, commit_ts: Timestamp) {
        if let Some(error) = self.staged.halted_by.take() {
            self.checkpoint.state = IndexState::Halted {
                reason: error.reason(),
                key: error.key,
                commit_ts,
            };
        }
        if self.is_halted() {
            self.discard_staged();
        }
    }

    /// Moves the staged changes into the batch. New dead letters get the timestamp `commit_ts`.
    fn combine_staged(&mut self, commit_ts: Timestamp) {
        let staged = std::mem::take(&mut self.staged);
        self.added_changes += staged.deltas.len();
        self.expiries.extend(staged.expiries);
        for (key, delta) in staged.deltas {
            // An earlier change in this batch may have created or deleted the row's dead letter.
            let had_letter = match self.dead_letters.get(&key) {
                Some(letter) => letter.is_some(),
                None => delta.rejected_before,
            };
            let letter = delta.rejected.as_ref().map(|error| DeadLetter {
                commit_ts,
                reason: error.reason(),
            });
            self.combined.add(&key, delta);
            self.set_dead_letter(key, had_letter, letter);
        }
    }

    /// Writes the dead letter of a row, or deletes it if `letter` is `None`, and updates their count in the checkpoint.
    /// `had_letter` is whether the row had one before.
    fn set_dead_letter(&mut self, key: Bytes, had_letter: bool, letter: Option<DeadLetter>) {
        match (had_letter, letter.is_some()) {
            (false, false) => return,
            (false, true) => self.checkpoint.dead_letters += 1,
            (true, false) => {
                self.checkpoint.dead_letters = self.checkpoint.dead_letters.saturating_sub(1)
            }
            (true, true) => {}
        }
        self.letter_bytes += key.len() + letter.as_ref().map_or(0, |letter| letter.reason.len());
        self.dead_letters.insert(key, letter);
    }
}

fn put_or_delete(key: Bytes, value: Option<Bytes>) -> TxnWrite {
    match value {
        Some(value) => TxnWrite::put(key, value),
        None => TxnWrite::Delete { key },
    }
}

fn previous_value(change: &Change) -> Result<Option<&[u8]>> {
    match &change.before {
        BeforeImage::Absent => Ok(None),
        BeforeImage::Value(value) => Ok(Some(value)),
        BeforeImage::NotRequested | BeforeImage::TooLarge => Err(Error::invalid(format!(
            "the change of \"{}\" does not contain the previous value: request previous values, and read \
             those that are too large",
            change.key.escape_ascii()
        ))),
    }
}
