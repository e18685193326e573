//! A replica: the real state machine, with its rows in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_rows::engine::{BatchEntry, Family, RowIter, View, WriteBatch};
use kvorum_rows::mvcc::{ShardRows, VersionRow};
use kvorum_shard::{AppliedEntry, ShardState};
use kvorum_types::{Direction, KeyRange, Result};

use crate::check::Versions;

/// The rows of a replica, in one map for each family.
#[derive(Clone, Debug, Default)]
pub struct ReplicaRows(pub [BTreeMap<Bytes, Bytes>; Family::ALL.len()]);

impl View for ReplicaRows {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0[family as usize].get(key).cloned())
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let table = &self.0[family as usize];
        let range = range.clone();
        if table.is_empty() || range.is_empty() {
            return RowIter::empty();
        }
        let start = std::ops::Bound::Included(range.start);
        let end = range
            .end
            .map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let rows = table
            .range((start, end))
            .map(|(key, value)| Ok((key.clone(), value.clone())));
        match direction {
            Direction::Forward => RowIter::from_rows(rows),
            Direction::Reverse => RowIter::from_rows(rows.rev()),
        }
    }
}

#[derive(Debug)]
pub struct Replica {
    pub state: ShardState,
    pub rows: ReplicaRows,
    /// The versions that the applied entries have written.
    pub versions: Versions,
}

impl Replica {
    /// Removes the rows of a range, and returns them.
    pub fn take_rows(&mut self, range: &KeyRange) -> ReplicaRows {
        let mut taken = ReplicaRows::default();
        for family in Family::SHARD_DATA {
            let moved = ShardRows::new(family, range);
            let rows = std::mem::take(&mut self.rows.0[family as usize]).into_iter();
            let (moved, kept) = rows.partition(|(key, _)| moved.contains(key));
            (taken.0[family as usize], self.rows.0[family as usize]) = (moved, kept);
        }
        taken
    }

    pub fn apply(&mut self, payload: &Bytes) -> Result<AppliedEntry> {
        let mut batch = WriteBatch::new();
        let applied = kvorum_shard::apply(&mut self.state, &self.rows, &mut batch, payload)?;
        assert!(
            !applied.has_diverged,
            "rule R16: a replica has the staged values of an entry"
        );
        for entry in batch {
            match entry {
                BatchEntry::Put(family, key, value) => {
                    if family == Family::Current {
                        let version = VersionRow::decode(value.clone())?.load(&self.rows, &key)?;
                        self.versions.entry(key.clone()).or_default().push(version);
                    }
                    self.rows.0[family as usize].insert(key, value);
                }
                BatchEntry::Delete(family, key) => {
                    self.rows.0[family as usize].remove(&key);
                }
                BatchEntry::DeleteRange(family, range) => {
                    self.rows.0[family as usize].retain(|key, _| !range.contains(key));
                }
            }
        }
        Ok(applied)
    }
}
