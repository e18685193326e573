//! The rows of a simulated store. Batches are numbered, so a view is a number, and so is the durable state.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use kvorum_rows::engine::{BatchEntry, Family, GcFilter, KeyValue, StagedName, WriteBatch};
use kvorum_types::{Direction, KeyRange};

/// The writes of a key, oldest first: the number of the batch, and the value, or `None` for a deletion.
type NumberedWrites = Vec<(u64, Option<Bytes>)>;
pub type RowBounds = (Bound<Bytes>, Bound<Bytes>);

#[derive(Clone, Default)]
pub struct NumberedRows {
    families: [BTreeMap<Bytes, NumberedWrites>; Family::ALL.len()],
    pub last_batch: u64,
    pub durable_batch: u64,
    /// The batches at which open views read.
    pub views: Vec<u64>,
    /// The label and the rows of each set.
    pub staged: BTreeMap<StagedName, (Option<Bytes>, WriteBatch)>,
    /// The size of the rows at the last compaction.
    pub size_bytes: u64,
    /// A key of [`Family::Current`] that is in a damaged block.
    pub damaged_key: Option<Bytes>,
}

pub fn bounds(range: &KeyRange) -> RowBounds {
    let end = range.end.as_ref().map(|end| end.max(&range.start).clone());
    (
        Bound::Included(range.start.clone()),
        end.map_or(Bound::Unbounded, Bound::Excluded),
    )
}

fn value_at(writes: &NumberedWrites, batch: u64) -> Option<&Bytes> {
    writes
        .iter()
        .rfind(|(number, _)| *number <= batch)?
        .1
        .as_ref()
}

impl NumberedRows {
    pub fn write(&mut self, batch: WriteBatch) {
        self.last_batch += 1;
        for entry in batch {
            let (family, key, value) = match entry {
                BatchEntry::Put(family, key, value) => (family, key, Some(value)),
                BatchEntry::Delete(family, key) => (family, key, None),
                BatchEntry::DeleteRange(family, range) => {
                    for (_, writes) in self.families[family as usize].range_mut(bounds(&range)) {
                        writes.push((self.last_batch, None));
                    }
                    continue;
                }
            };
            self.families[family as usize]
                .entry(key)
                .or_default()
                .push((self.last_batch, value));
        }
    }

    pub fn get(&self, family: Family, key: &[u8], batch: u64) -> Option<Bytes> {
        value_at(self.families[family as usize].get(key)?, batch).cloned()
    }

    /// Returns the next row, and removes it from `rest`.
    pub fn next_row(
        &self,
        family: Family,
        rest: &mut RowBounds,
        direction: Direction,
        batch: u64,
    ) -> Option<KeyValue> {
        let rows =
            self.families[family as usize].range::<Bytes, _>((rest.0.as_ref(), rest.1.as_ref()));
        let mut rows = rows.filter_map(|(key, writes)| {
            value_at(writes, batch).map(|value| (key.clone(), value.clone()))
        });
        let (row, bound) = match direction {
            Direction::Forward => (rows.next()?, &mut rest.0),
            Direction::Reverse => (rows.next_back()?, &mut rest.1),
        };
        *bound = Bound::Excluded(row.0.clone());
        Some(row)
    }

    pub fn range_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        let rows = self.families[family as usize].range(bounds(range));
        rows.filter_map(|(key, writes)| {
            Some((key.len() + value_at(writes, u64::MAX)?.len()) as u64)
        })
        .sum()
    }

    /// Forgets the batches that were not durable.
    pub fn recover(&mut self) {
        self.views.clear();
        self.last_batch = self.durable_batch;
        for family in &mut self.families {
            family.retain(|_, writes| {
                writes.retain(|(number, _)| *number <= self.durable_batch);
                !writes.is_empty()
            });
        }
    }

    /// Frees the writes that nobody can read any more, and deletes the durable rows that `filter` selects. As in
    /// RocksDB, these rows also disappear from open views.
    pub fn compact(&mut self, family: Family, filter: Option<GcFilter>) {
        let oldest = self
            .views
            .iter()
            .copied()
            .fold(self.durable_batch, u64::min);
        self.families[family as usize].retain(|key, writes| {
            let hidden = writes
                .partition_point(|(number, _)| *number <= oldest)
                .saturating_sub(1);
            if hidden > 0 {
                writes.drain(..hidden);
            }
            match writes.as_slice() {
                [(_, None)] => false,
                [(number, Some(value))] if *number <= self.durable_batch => !filter
                    .as_ref()
                    .is_some_and(|may_delete| may_delete(key, value)),
                _ => true,
            }
        });
    }

    /// Damages the block of a random row. Returns `false` if there is none.
    pub fn damage(&mut self) -> bool {
        let rows = self.families[Family::Current as usize].iter();
        let keys: Vec<_> = rows
            .filter(|(_, writes)| value_at(writes, self.durable_batch).is_some())
            .collect();
        self.damaged_key = keys
            .get(rand::random_range(0..keys.len().max(1)))
            .map(|(key, _)| (*key).clone());
        self.damaged_key.is_some()
    }
}
