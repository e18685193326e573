//! Views combined with writes that the engine doesn't have yet. A leader evaluates commands on them, so that
//! each command sees the writes of the commands before it.
//!
//! ```text
//! Overlay        the writes of the commands that are being evaluated
//! LayeredView    the writes of earlier batches that were proposed, but are not applied yet
//! base view      the engine
//! ```

use bytes::{Bytes, BytesMut};

use super::{Family, RowIter, View, WriteBatch, WrittenRows};
use crate::tuning::MAX_SPARE_BYTES;
use kvorum_types::{Direction, KeyRange, Result, Timestamp};

/// Replacing a version writes a row to each of `current`, `history`, `request` and `changelog`.
const ROWS_PER_VERSION: usize = 4;

/// A view that includes the writes made through it. The writes are collected in a batch.
pub struct Overlay<'v> {
    base: &'v dyn View,
    written: WrittenRows,
    /// The unused part of the newest shared allocation.
    spare: BytesMut,
}

impl<'v> Overlay<'v> {
    pub fn new(base: &'v dyn View) -> Self {
        Self {
            base,
            written: WrittenRows::default(),
            spare: BytesMut::new(),
        }
    }

    /// Allocates memory for replacing this number of versions, so that the tables don't have to grow in steps.
    pub fn with_capacity(mut self, versions: usize) -> Self {
        self.written.reserve(versions, versions * ROWS_PER_VERSION);
        self
    }

    /// Returns the key or value that `encode` appends to an empty buffer with room for `max_bytes`. This is much cheaper
    /// than a separate allocation.
    pub fn allocate(&mut self, max_bytes: usize, encode: impl FnOnce(&mut BytesMut)) -> Bytes {
        if self.spare.capacity() < max_bytes {
            // The allocations grow with the batch, so that a small batch stays small.
            let spare_bytes = self.batch().size_bytes().min(MAX_SPARE_BYTES);
            self.spare = BytesMut::with_capacity(max_bytes + spare_bytes);
        }
        encode(&mut self.spare);
        self.spare.split().freeze()
    }

    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.written.put(family, key, value);
    }

    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.written.delete(family, key);
    }

    /// Undoes all writes except for the first `length`.
    pub fn roll_back(&mut self, length: usize) {
        self.written.truncate(length);
    }

    pub fn batch(&self) -> &WriteBatch {
        self.written.batch()
    }

    pub fn into_batch(self) -> WriteBatch {
        self.written.into_batch()
    }

    pub fn into_rows(self) -> WrittenRows {
        self.written
    }
}

impl View for Overlay<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.written.get(family, key) {
            Some(written) => Ok(written),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let base = self.base.scan(family, range, direction);
        self.written.merge_into(base, family, range, direction)
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let base = self.base.scan_current(range, direction, at);
        self.written
            .merge_into(base, Family::Current, range, direction)
    }
}

/// A view with the writes of several earlier overlays on top.
pub struct LayeredView<'v> {
    pub base: &'v dyn View,
    /// The writes, oldest first.
    pub layers: Vec<&'v WrittenRows>,
}

impl View for LayeredView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        for layer in self.layers.iter().rev() {
            if let Some(written) = layer.get(family, key) {
                return Ok(written);
            }
        }
        self.base.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let mut rows = self.base.scan(family, range, direction);
        for layer in &self.layers {
            rows = layer.merge_into(rows, family, range, direction);
        }
        rows
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let mut rows = self.base.scan_current(range, direction, at);
        for layer in &self.layers {
            rows = layer.merge_into(rows, Family::Current, range, direction);
        }
        rows
    }
}
