//! In-memory engine, for tests and as the reference implementation of [`Engine`].

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::gc::GcState;
use super::{
    BatchEntry, Durability, Engine, EngineStats, Family, KeyValue, ReadTier, RowIter, StagedName,
    Staging, View, WriteBatch,
};
use kvorum_types::{Direction, Error, KeyRange, Result};

type MemoryTable = BTreeMap<Bytes, Bytes>;

/// An engine of in-memory maps. Its data is lost when it is dropped.
#[derive(Default)]
pub struct MemoryEngine {
    tables: RwLock<Tables>,
    staged: Arc<Mutex<FinishedStagings>>,
    gc: GcState,
    syncs: AtomicU64,
}

impl MemoryEngine {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn into_view(self) -> Box<dyn View> {
        Box::new(self.tables.into_inner())
    }
}

impl Engine for MemoryEngine {
    fn view_of(&self, _tier: ReadTier) -> Box<dyn View + '_> {
        Box::new(self.tables.read().clone())
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        let mut tables = self.tables.write();
        for entry in batch {
            tables.apply(entry);
        }
        if durability == Durability::Synced {
            self.syncs.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.tables.read().table(family).get(key).cloned())
    }

    fn stage(&self) -> Result<Box<dyn Staging>> {
        Ok(Box::new(MemoryStaging {
            rows: Tables::default(),
            staged: self.staged.clone(),
        }))
    }

    fn staged(&self) -> Result<Vec<(StagedName, Option<Bytes>)>> {
        let staged = self.staged.lock();
        let sets = staged.finished.iter();
        Ok(sets
            .map(|(name, set)| (name.clone(), set.label.clone()))
            .collect())
    }

    fn view_staged(&self, staged: &str) -> Result<Box<dyn View + '_>> {
        match self.staged.lock().finished.get(staged) {
            Some(set) => Ok(Box::new(set.rows.clone())),
            None => Err(discarded(staged)),
        }
    }

    fn ingest(&self, staged: &[StagedName]) -> Result<()> {
        for name in staged {
            let set = match self.staged.lock().finished.get_mut(name) {
                Some(set) => std::mem::take(set),
                None => return Err(discarded(name)),
            };
            let mut tables = self.tables.write();
            for family in Family::ALL {
                tables
                    .table_mut(family)
                    .extend(set.rows.table(family).clone());
            }
        }
        Ok(())
    }

    fn discard_staged(&self, staged: &str) -> Result<()> {
        self.staged.lock().finished.remove(staged);
        Ok(())
    }

    fn gc(&self) -> &GcState {
        &self.gc
    }

    /// Deletes all rows of the range, as if each row were stored in its own file.
    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()> {
        if self.gc.is_allowed() {
            self.tables
                .write()
                .table_mut(family)
                .retain(|key, _| !range.contains(key));
        }
        Ok(())
    }

    fn compact_all(&self) -> Result<()> {
        let mut tables = self.tables.write();
        for family in Family::ALL {
            if let Some(may_drop) = self.gc.filter_for(family) {
                tables
                    .table_mut(family)
                    .retain(|key, value| !may_drop(key, value));
            }
        }
        Ok(())
    }

    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        let tables = self.tables.read().clone();
        let rows = tables
            .table(family)
            .iter()
            .filter(|(key, _)| range.contains(key));
        rows.map(|(key, value)| (key.len() + value.len()) as u64)
            .sum()
    }

    fn stats(&self) -> EngineStats {
        let sizes = Family::ALL.map(|family| self.approximate_bytes(family, &KeyRange::all()));
        EngineStats {
            size_bytes: sizes.iter().sum(),
            syncs: self.syncs.load(Ordering::Relaxed),
        }
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }
}

impl View for Tables {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.table(family).get(key).cloned())
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        if range.is_empty() {
            return RowIter::empty();
        }
        let end = range.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self
            .table(family)
            .range((Bound::Included(range.start.clone()), end))
            .map(|(key, value)| -> Result<KeyValue> { Ok((key.clone(), value.clone())) });
        match direction {
            Direction::Forward => RowIter::from_rows(rows),
            Direction::Reverse => RowIter::from_rows(rows.rev()),
        }
    }
}

struct MemoryStaging {
    rows: Tables,
    staged: Arc<Mutex<FinishedStagings>>,
}

impl Staging for MemoryStaging {
    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let table = self.rows.table_mut(family);
        if let Some((last, _)) = table.last_key_value()
            && &last[..] >= key
        {
            return Err(super::out_of_order(family, key));
        }
        table.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn finish(self: Box<Self>, label: &[u8]) -> Result<StagedName> {
        let mut staged = self.staged.lock();
        staged.next += 1;
        let name = format!("{:020}", staged.next);
        let set = StagedSet {
            label: Some(Bytes::copy_from_slice(label)),
            rows: self.rows,
        };
        staged.finished.insert(name.clone(), set);
        Ok(name)
    }
}

/// The tables of all families. Copied on write, so that views are immutable.
#[derive(Clone, Default)]
struct Tables([Arc<MemoryTable>; Family::ALL.len()]);

impl Tables {
    fn table(&self, family: Family) -> &MemoryTable {
        &self.0[family as usize]
    }

    fn table_mut(&mut self, family: Family) -> &mut MemoryTable {
        Arc::make_mut(&mut self.0[family as usize])
    }

    fn apply(&mut self, entry: BatchEntry) {
        match entry {
            BatchEntry::Put(family, key, value) => {
                self.table_mut(family).insert(key, value);
            }
            BatchEntry::Delete(family, key) => {
                self.table_mut(family).remove(&key);
            }
            BatchEntry::DeleteRange(family, range) => remove_range(self.table_mut(family), &range),
        }
    }
}

fn remove_range(table: &mut MemoryTable, range: &KeyRange) {
    if range.is_empty() {
        return;
    }
    // Cut off everything from the start of the range, and put back the rows after its end.
    let mut removed = table.split_off(&range.start);
    if let Some(end) = &range.end {
        table.append(&mut removed.split_off(end));
    }
}

/// A set of staged rows. After it has been ingested, it has neither a label nor rows.
#[derive(Default)]
struct StagedSet {
    label: Option<Bytes>,
    rows: Tables,
}

fn discarded(name: &str) -> Error {
    Error::corrupt(format!(
        "no staged rows named {name:?}: they were discarded"
    ))
}

#[derive(Default)]
struct FinishedStagings {
    finished: BTreeMap<StagedName, StagedSet>,
    next: u64,
}
