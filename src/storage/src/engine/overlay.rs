//! Views combined with writes that the engine doesn't have yet. A leader evaluates commands on them, so that
//! each command sees the writes of the commands before it.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::sync::OnceLock;

use bytes::Bytes;

use super::{BatchEntry, Family, RowIter, View, WriteBatch};
use kvorum_types::{Direction, KeyRange, Result, Timestamp};

/// The rows that an [`Overlay`] has written. A deleted row has no value.
#[derive(Default)]
pub struct WrittenRows([FamilyRows; Family::ALL.len()]);

#[derive(Default)]
struct FamilyRows {
    values: HashMap<Bytes, Option<Bytes>, foldhash::fast::RandomState>,
    /// Built by the first scan, because most batches have none.
    sorted_keys: OnceLock<BTreeSet<Bytes>>,
}

impl WrittenRows {
    fn insert(&mut self, family: Family, key: Bytes, value: Option<Bytes>) {
        let rows = &mut self.0[family as usize];
        if let Some(sorted_keys) = rows.sorted_keys.get_mut() {
            sorted_keys.insert(key.clone());
        }
        rows.values.insert(key, value);
    }

    fn get(&self, family: Family, key: &[u8]) -> Option<&Option<Bytes>> {
        self.0[family as usize].values.get(key)
    }

    /// Merges the written rows of a range into `base`, which is a scan of this range.
    fn merge_into<'a>(
        &self,
        base: RowIter<'a>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
    ) -> RowIter<'a> {
        let FamilyRows { values, sorted_keys } = &self.0[family as usize];
        let keys = sorted_keys.get_or_init(|| values.keys().cloned().collect()).range(range.start.clone()..);
        let keys = keys.take_while(|key| range.contains(key));
        let mut written: Vec<_> = keys.map(|key| (key.clone(), values[key].clone())).collect();
        if written.is_empty() {
            return base;
        }
        if direction == Direction::Reverse {
            written.reverse();
        }
        merge_rows(base, written.into_iter().map(Ok), direction)
    }
}

/// A view with the writes of several earlier overlays on top.
pub struct Layered<'v> {
    pub base: &'v dyn View,
    /// The writes, oldest first.
    pub layers: Vec<&'v WrittenRows>,
}

impl View for Layered<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.layers.iter().rev().find_map(|layer| layer.get(family, key)) {
            Some(written) => Ok(written.clone()),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let base = self.base.scan(family, range, direction);
        self.layers.iter().fold(base, |below, layer| layer.merge_into(below, family, range, direction))
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        let base = self.base.scan_current(range, direction, at);
        self.layers
            .iter()
            .fold(base, |below, layer| layer.merge_into(below, Family::Current, range, direction))
    }
}

/// A view that includes the writes made through it. The writes are collected in a batch.
pub struct Overlay<'v> {
    base: &'v dyn View,
    written: WrittenRows,
    batch: WriteBatch,
}

impl<'v> Overlay<'v> {
    pub fn new(base: &'v dyn View) -> Self {
        Self { base, written: WrittenRows::default(), batch: WriteBatch::new() }
    }

    /// Allocates memory for replacing this number of versions, so that the tables don't have to grow in steps.
    pub fn with_capacity(mut self, versions: usize) -> Self {
        let families = [Family::Current, Family::History, Family::Request];
        for family in families {
            self.written.0[family as usize].values.reserve(versions);
        }
        // The changelog has a row for each version, too.
        self.batch.reserve(versions * (families.len() + 1));
        self
    }

    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        self.written.insert(family, key.clone(), Some(value.clone()));
        self.batch.put(family, key, value);
    }

    /// Adds a row that is never read through this overlay. This is cheaper than [`put`](Self::put).
    pub fn put_unread(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.batch.put(family, key, value);
    }

    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        let key = key.into();
        self.written.insert(family, key.clone(), None);
        self.batch.delete(family, key);
    }

    /// Undoes all writes except for the first `length`.
    pub fn roll_back(&mut self, length: usize) {
        if length >= self.batch.entries().len() {
            return;
        }
        self.batch.truncate(length);
        self.written = WrittenRows::default();
        for entry in self.batch.entries() {
            match entry {
                BatchEntry::Put(family, key, value) => {
                    self.written.insert(*family, key.clone(), Some(value.clone()));
                }
                BatchEntry::Delete(family, key) => self.written.insert(*family, key.clone(), None),
                // An overlay has no method that deletes a range.
                BatchEntry::DeleteRange(..) => {}
            }
        }
    }

    pub fn batch(&self) -> &WriteBatch {
        &self.batch
    }

    pub fn into_batch(self) -> WriteBatch {
        self.batch
    }

    pub fn into_parts(self) -> (WriteBatch, WrittenRows) {
        (self.batch, self.written)
    }
}

impl View for Overlay<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        match self.written.get(family, key) {
            Some(written) => Ok(written.clone()),
            None => self.base.get(family, key),
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        self.written.merge_into(self.base.scan(family, range, direction), family, range, direction)
    }

    fn scan_current(&self, range: &KeyRange, direction: Direction, at: Timestamp) -> RowIter<'_> {
        self.written.merge_into(
            self.base.scan_current(range, direction, at),
            Family::Current,
            range,
            direction,
        )
    }
}

/// Merges two scans in the same direction. A written row replaces the row of `base` with the same key, or deletes this
/// row if it has no value.
pub fn merge_rows<'a>(
    base: RowIter<'a>,
    written: impl Iterator<Item = Result<(Bytes, Option<Bytes>)>> + 'a,
    direction: Direction,
) -> RowIter<'a> {
    let (mut base, mut written, mut has_failed) = (base.fuse().peekable(), written.fuse().peekable(), false);
    Box::new(std::iter::from_fn(move || {
        while !has_failed {
            let order = match (written.peek(), base.peek()) {
                (None, _) | (_, Some(Err(_))) => Ordering::Greater,
                (Some(Err(_)), _) | (_, None) => Ordering::Less,
                (Some(Ok((key, _))), Some(Ok((below, _)))) => match direction {
                    Direction::Forward => key.cmp(below),
                    Direction::Reverse => below.cmp(key),
                },
            };
            if order.is_eq() {
                base.next();
            }
            let row = if order.is_gt() {
                base.next()?.map(Some)
            } else {
                written.next()?.map(|(key, value)| Some((key, value?)))
            };
            has_failed = row.is_err();
            if let Some(row) = row.transpose() {
                return Some(row);
            }
        }
        None
    }))
}
