//! The state machine of a projector, which turns changes of user rows into the transactions that update an
//! index.
//!
//! An [`IndexCheckpoint`] records the progress of an index. Each transaction that updates the index also
//! reads and writes the checkpoint. Each change therefore takes effect exactly once: if two projectors run at
//! the same time, the transaction of one of them fails.
//!
//! ```text
//! checkpoint ──> new ──> add_row, add_staged, advance_watermark ──> needed_keys ──> into_writes
//!     ^                                                                                 │
//!     └────────────── one transaction: index rows and the next checkpoint ──────────────┘
//! ```
//!
//! If a row can't be indexed, the index's [`RowErrorPolicy`] applies. The index either halts before the row's
//! transaction ([`IndexState::Halted`]), or continues without the row. With the policy `DeadLetter`, the
//! projector also stores a [`DeadLetter`]. The dead letter is deleted once the row can be indexed or no
//! longer exists.
//!
//! If the index rows of a user transaction don't fit into one batch, they are written in parts
//! ([`IndexState::Partial`]).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::expiries::{self, ExpiryChanges};
use super::{
    CombinedDeltas, Delta, IndexDefinition, IndexKind, IndexVersionId, RowError, RowErrorPolicy,
};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{BeforeImage, Change, Error, Expiry, KeyRange, Result, Timestamp, TxnWrite};

/// A batch is full when it has this size, or changes this number of index rows. Larger transactions would not be faster.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
const MAX_BATCH_WRITES: usize = 4_000;
/// The limit for a batch that [is coalescing](ProjectionBatch::is_coalescing).
const MAX_COALESCING_WRITES: usize = 20_000;
/// No further change is staged beyond these limits. They leave room for the largest row in an internal transaction.
const MAX_PART_WRITES: usize = 20_000;
const MAX_PART_BYTES: usize = 4 * 1024 * 1024;
const MAX_HALVINGS: u32 = 6;
/// Ends a batch even if its changes add nothing to write, so that the watermark advances while an index catches up.
const MAX_BATCH_CHANGES: usize = 50_000;
/// A batch with fewer user rows is so cheap that delaying it isn't worthwhile.
const MIN_COALESCING_ROWS: usize = 200;

/// The state of an index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum IndexState {
    /// The initial scan reads the user rows at one timestamp. The index does not serve queries yet.
    #[default]
    Building,
    /// The index consumes the changelog and serves queries.
    Ready,
    /// The index has stopped before a row or transaction that it can't process.
    Halted {
        /// The key of the row that can't be indexed.
        key: Bytes,
        /// The commit timestamp of the transaction; zero for a row of the initial scan.
        commit_ts: Timestamp,
        /// Why the row or the transaction can't be processed.
        reason: String,
    },
    /// The index contains only a part of the first transaction after its watermark.
    Partial {
        /// The number of this transaction's changes, in key order, that have been written.
        done_changes: u64,
        /// A timestamp before the first part was written. Queries read the index at this timestamp.
        read_ts: Timestamp,
    },
}

/// The progress of an index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IndexCheckpoint {
    /// The encoded position in the changelog or the initial scan; empty at the start.
    pub cursor: Bytes,
    /// The index contains all changes of user rows up to this timestamp. Zero during the initial scan.
    pub watermark: Timestamp,
    /// Whether the index is building, ready or halted.
    pub state: IndexState,
    /// The number of rows read by the initial scan.
    pub scanned_rows: u64,
    /// The number of changed rows processed since the initial scan.
    pub changed_rows: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// The keys of rows at which the index has halted, and which a user has decided to skip. All of them
    /// belong to the transaction that is processed next, or to the next batch of the initial scan.
    pub skip_keys: Vec<Bytes>,
    /// The first expiry among the user rows whose deletions the index has not received.
    pub first_expiry: Option<Timestamp>,
}

kvorum_types::stored!(DeadLetter, IndexCheckpoint);

impl IndexCheckpoint {
    /// Decodes a stored checkpoint.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are malformed.
    pub fn decode(stored: &[u8]) -> Result<Self> {
        codec::decode(stored, "the checkpoint of an index")
    }

    /// Resumes an index that has halted. With `skip_row`, the row at which it halted is left out of the index
    /// and recorded as a dead letter. Returns whether the index had halted.
    pub fn resume(&mut self, skip_row: bool) -> bool {
        let IndexState::Halted { key, .. } = &self.state else {
            return false;
        };
        // A transaction can contain several rows that can't be indexed, and the index halts at each of them
        // in turn. Keep all their keys until the whole transaction has been processed.
        if skip_row && !self.skip_keys.contains(key) {
            self.skip_keys.push(key.clone());
        }
        self.state = if self.watermark == Timestamp::ZERO {
            IndexState::Building
        } else {
            IndexState::Ready
        };
        true
    }

    /// Encodes the checkpoint for storage.
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }
}

/// Returns the key of the checkpoint of an index version.
pub fn checkpoint_key((id, version): IndexVersionId) -> Bytes {
    keyspace::index_prefix(id, version, keyspace::INDEX_CHECKPOINT).freeze()
}

/// Returns the key of the definition of an index version. The definition never changes.
pub fn definition_key((id, version): IndexVersionId) -> Bytes {
    keyspace::index_prefix(id, version, keyspace::INDEX_DEFINITION).freeze()
}

/// Returns the key range of an index version's dead letters. Each key consists of the start of this range,
/// followed by the user key of the row that can't be indexed.
pub fn dead_letter_range((id, version): IndexVersionId) -> KeyRange {
    KeyRange::prefix(keyspace::index_prefix(id, version, keyspace::INDEX_DEAD_LETTER).freeze())
}

/// A record of a row that can't be indexed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The commit timestamp of the row. For a row that the initial scan has found, the timestamp of the scan.
    pub commit_ts: Timestamp,
    /// Why the row can't be indexed.
    pub reason: String,
}

impl DeadLetter {
    /// Decodes a stored dead letter.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are malformed.
    pub fn decode(stored: &[u8]) -> Result<Self> {
        codec::decode(stored, "a dead letter of an index")
    }
}

/// The changes that a projector writes in one transaction.
#[derive(Clone, Debug)]
pub struct ProjectionBatch {
    definition: IndexDefinition,
    combined: CombinedDeltas,
    /// The dead letters to write, by the user keys of their rows. `None` deletes a dead letter.
    dead_letters: BTreeMap<Bytes, Option<DeadLetter>>,
    expiries: ExpiryChanges,
    /// The checkpoint after this batch.
    checkpoint: IndexCheckpoint,
    letter_bytes: usize,
    added_changes: usize,
    halvings: u32,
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
            staged: StagedChanges::default(),
        }
    }

    /// Halves the size limits of this batch `times` times, but at most six times.
    pub fn halve_limits(&mut self, times: u32) {
        self.halvings = times.min(MAX_HALVINGS);
    }

    /// Provides deltas for the next row or transaction, by user key, so that the batch needn't compute them. They must
    /// come from [`CombinedDeltas::delta`] of an empty batch.
    pub fn provide(&mut self, deltas: HashMap<Bytes, Delta>) {
        self.staged.provided = deltas;
    }

    /// Adds a row of the initial scan, read at the timestamp `at`.
    pub fn add_row(&mut self, key: &Bytes, value: &Bytes, expiry: Expiry, at: Timestamp) {
        self.stage_values(key, None, Some(value));
        self.staged.expiries.replace(key, Expiry::Never, expiry);
        if self.add(at, Timestamp::ZERO) {
            self.checkpoint.skip_keys.clear();
            self.checkpoint.scanned_rows += 1;
        }
    }

    /// Computes the index rows for the next changes of a transaction, as long as the batch [has capacity](Self::has_capacity).
    /// They are written only after [`add_staged`](Self::add_staged) or [`add_staged_part`](Self::add_staged_part).
    ///
    /// # Errors
    ///
    /// `Invalid` if a change lacks the row's previous value. All staged changes are then discarded.
    pub fn stage_until_full(&mut self, changes: &[Change]) -> Result<()> {
        for change in changes {
            if !self.has_capacity() {
                break;
            }
            let before =
                previous_value(change).inspect_err(|_| self.staged = StagedChanges::default())?;
            self.stage_values(&change.key, before, change.value.as_deref());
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
        let staged_writes = self.staged.max_writes + self.staged.expiries.write_count();
        let staged_bytes = self.staged.size_bytes + self.staged.expiries.size_bytes;
        !self.is_halted()
            && self.staged.halted_by.is_none()
            && self.max_writes() + staged_writes <= MAX_PART_WRITES >> self.halvings
            && self.size_bytes() + staged_bytes <= MAX_PART_BYTES >> self.halvings
    }

    /// Returns the position of the current transaction's first change that is neither written nor staged.
    pub fn next_change(&self) -> usize {
        match self.checkpoint.state {
            IndexState::Partial { done_changes, .. } => {
                done_changes as usize + self.staged.deltas.len()
            }
            _ => self.staged.deltas.len(),
        }
    }

    /// Adds the staged changes as the transaction at `commit_ts`. Adds none of them if the index has already halted,
    /// or if one of them causes it to halt.
    pub fn add_staged(&mut self, commit_ts: Timestamp) {
        let count = self.staged.deltas.len() as u64;
        if self.add(commit_ts, commit_ts) {
            self.checkpoint.changed_rows += count;
            self.checkpoint.watermark = commit_ts;
            self.checkpoint.skip_keys.clear();
            if self.is_partial() {
                self.checkpoint.state = IndexState::Ready;
            }
        }
    }

    /// Checks whether a change that didn't fit into the first part of its transaction halts the index. An index must not
    /// halt between two parts, so call this for all such changes before [`add_staged_part`](Self::add_staged_part).
    pub fn check_later_change(&mut self, change: &Change) {
        let may_halt = self.definition.spec().on_error == RowErrorPolicy::Halt
            && !self.checkpoint.skip_keys.contains(&change.key);
        if may_halt && !self.is_partial() && self.staged.halted_by.is_none() {
            self.staged.halted_by = self
                .combined
                .delta(&self.definition, &change.key, None, change.value.as_deref())
                .err();
        }
    }

    /// Adds the staged changes to an [empty](Self::is_empty) batch, as a part of the transaction at `commit_ts`. The next
    /// batch must continue this transaction. `now` is a timestamp after the commit of the previous batch.
    pub fn add_staged_part(&mut self, commit_ts: Timestamp, now: Timestamp) {
        let count = self.staged.deltas.len() as u64;
        let done_changes = self.next_change() as u64;
        let read_ts = if let IndexState::Partial { read_ts, .. } = self.checkpoint.state {
            read_ts
        } else {
            now
        };
        if self.add(commit_ts, commit_ts) {
            self.checkpoint.changed_rows += count;
            self.checkpoint.state = IndexState::Partial {
                done_changes,
                read_ts,
            };
        }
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

    /// Tries again to index a row that has a dead letter. `value` is the row's value at the watermark. If the
    /// row can be indexed or no longer exists, the dead letter is deleted.
    pub fn retry_dead_letter(&mut self, key: &Bytes, value: Option<&Bytes>) {
        if let Ok(delta) =
            self.combined
                .delta(&self.definition, key, None, value.map(|value| &value[..]))
            && delta.rejected.is_none()
        {
            self.combined.add(key, delta);
            self.set_dead_letter(key.clone(), true, None);
        }
    }

    /// Whether the index is halted after this batch. If so, no more rows or changes can be added to the batch.
    pub fn is_halted(&self) -> bool {
        matches!(self.checkpoint.state, IndexState::Halted { .. })
    }

    /// Returns an upper bound for the number of rows to write, with the checkpoint, but without segments.
    pub fn max_writes(&self) -> usize {
        self.combined.max_writes + self.dead_letters.len() + self.expiries.write_count() + 1
    }

    /// Whether the batch only writes the checkpoint.
    pub fn is_empty(&self) -> bool {
        self.max_writes() == 1
    }

    /// Whether the batch should be written before more is added.
    pub fn is_full(&self) -> bool {
        let (max_writes, max_bytes) = match self.definition.spec().kind {
            // Each batch becomes a segment, and large segments needn't be merged.
            IndexKind::Text => (MAX_PART_WRITES, MAX_PART_BYTES),
            _ if self.is_coalescing() => (MAX_COALESCING_WRITES, MAX_BATCH_BYTES),
            _ => (MAX_BATCH_WRITES, MAX_BATCH_BYTES),
        };
        self.max_writes() > max_writes >> self.halvings
            || self.added_changes > MAX_BATCH_CHANGES
            || self.size_bytes() + self.combined.user_key_bytes > max_bytes >> self.halvings
    }

    /// Whether many rows have changed, with at least one repeated change per 100 rows. A longer batch then writes less
    /// per change.
    pub fn is_coalescing(&self) -> bool {
        (MIN_COALESCING_ROWS..=100 * self.combined.repeats).contains(&self.combined.user_rows())
    }

    /// Whether waiting for more events saves work: rows change repeatedly, or the initial scan fills a segment.
    pub fn prefers_waiting(&self) -> bool {
        self.is_coalescing()
            || self.definition.spec().kind == IndexKind::Text
                && self.checkpoint.state == IndexState::Building
    }

    /// Returns the approximate size of the keys and values to write.
    pub fn size_bytes(&self) -> usize {
        self.combined.size_bytes + self.letter_bytes + self.expiries.size_bytes
    }

    /// Returns the checkpoint after this batch.
    pub fn checkpoint(&self) -> &IndexCheckpoint {
        &self.checkpoint
    }

    /// If the batch removes the first stored expiry, forgets it, and returns the range that contains the next one. Pass its
    /// keys in order to [`offer_expiry`](Self::offer_expiry), before [`into_writes`](Self::into_writes).
    pub fn begin_expiry_search(&mut self) -> Option<KeyRange> {
        let first = self
            .checkpoint
            .first_expiry
            .take_if(|first| self.expiries.removes(*first))?;
        Some(expiries::range_from(self.definition.version_id(), first))
    }

    /// Returns whether the batch keeps this stored row, which ends the search.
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
        let text = self.combined.text_changes(&self.definition, self.halvings);
        text.map_or(Ok(Vec::new()), |text| text.segment_keys(stored))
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
        let write = |key: Bytes, value: Option<Bytes>| match value {
            Some(value) => TxnWrite::put(key, value),
            None => TxnWrite::Delete { key },
        };
        self.checkpoint.first_expiry =
            Timestamp::earlier(self.checkpoint.first_expiry, self.expiries.first_added());
        let groups = self.combined.groups()?;
        let rows = match self.combined.text_changes(&self.definition, self.halvings) {
            Some(text) => text.writes(stored)?.into_iter().collect(),
            None => self.combined.into_entries(),
        };
        // The rows are in key order, so that the commit needn't sort them again.
        let mut writes = vec![write(
            checkpoint_key(self.definition.version_id()),
            Some(self.checkpoint.encode()),
        )];
        writes.extend(rows.into_iter().map(|(key, value)| write(key, value)));
        for (key, change) in groups {
            let value = change.apply(stored.get(&key).map(|value| &value[..]))?;
            writes.push(write(key, value));
        }
        let prefix = dead_letter_range(self.definition.version_id()).start;
        for (key, letter) in self.dead_letters {
            let internal = [&prefix[..], &key].concat().into();
            writes.push(write(
                internal,
                letter.map(|letter| codec::encode(&letter).into()),
            ));
        }
        writes.extend(self.expiries.into_writes(self.definition.version_id()));
        Ok((writes, self.checkpoint))
    }

    fn stage_values(&mut self, key: &Bytes, before: Option<&[u8]>, after: Option<&[u8]>) {
        if self.is_halted() || self.staged.halted_by.is_some() {
            return;
        }
        let lenient = self
            .checkpoint
            .skip_keys
            .contains(key)
            .then(|| self.definition.with_dead_letters());
        // A provided delta is only valid for the first change of a row in the batch.
        let is_provided = self.staged.provided.contains_key(key) && !self.combined.contains(key);
        let provided = if is_provided {
            self.staged.provided.remove(key)
        } else {
            None
        };
        let compute = || {
            self.combined.delta(
                lenient.as_ref().unwrap_or(&self.definition),
                key,
                before,
                after,
            )
        };
        match provided.map_or_else(compute, Ok) {
            Ok(delta) => {
                self.staged.size_bytes += key.len() + delta.size_bytes();
                self.staged.max_writes += delta.change.max_writes();
                self.staged.deltas.push((key.clone(), delta));
            }
            Err(error) => self.staged.halted_by = Some(error),
        }
    }

    /// Adds all staged changes, or none of them if the index has already halted or if one of the changes causes it
    /// to halt. Returns whether the changes were added. New dead letters contain the timestamp `letter_ts`.
    /// If the index halts, its state contains the timestamp `halt_ts`.
    fn add(&mut self, letter_ts: Timestamp, halt_ts: Timestamp) -> bool {
        let StagedChanges {
            deltas,
            expiries,
            halted_by,
            ..
        } = std::mem::take(&mut self.staged);
        if let Some(error) = halted_by {
            let reason = error.reason();
            self.checkpoint.state = IndexState::Halted {
                key: error.key,
                commit_ts: halt_ts,
                reason,
            };
        }
        if self.is_halted() {
            return false;
        }
        self.added_changes += deltas.len();
        self.expiries.extend(expiries);
        for (key, delta) in deltas {
            let had_letter = self
                .dead_letters
                .get(&key)
                .map_or(delta.rejected_before, Option::is_some);
            let reason = delta.rejected.as_ref().map(RowError::reason);
            self.combined.add(&key, delta);
            let letter = reason.map(|reason| DeadLetter {
                commit_ts: letter_ts,
                reason,
            });
            self.set_dead_letter(key, had_letter, letter);
        }
        true
    }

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
