//! A simulated replica: the real state machine, with its rows in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_rows::engine::{BatchEntry, Family, RowIter, View, WriteBatch};
use kvorum_rows::mvcc::{ShardRows, Version, VersionRow};
use kvorum_shard::{self as machine, AppliedEntry, Evaluator, PageRequest, ShardState};
use kvorum_types::{Direction, KeyRange, Result, ShardDescriptor, Timestamp};

use crate::message::{QueryKind, QueryReply, ShardQuery};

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

/// A version that a log entry wrote.
pub struct WrittenVersion {
    pub key: Bytes,
    pub version: Version,
}

pub struct SimReplica {
    pub state: ShardState,
    pub rows: ReplicaRows,
    /// Used while this replica leads, and kept in between.
    pub evaluator: Evaluator,
    /// The number of applied log entries.
    pub applied: usize,
    /// Whether the replica exists. The replica of a new shard exists only after the old shard's replica on
    /// the same node has applied the split. After a merge, the replica of the absorbed shard no longer exists.
    pub exists: bool,
}

/// A replica that an applied log entry has split off.
pub struct NewReplica {
    pub replica: usize,
    pub state: ShardState,
    /// The closed timestamp of the old shard's replica before it applied the entry.
    pub closed_before: Timestamp,
    pub rows: ReplicaRows,
}

impl SimReplica {
    pub fn new(descriptor: ShardDescriptor) -> Self {
        Self::with_rows(ShardState::new(descriptor), ReplicaRows::default())
    }

    pub fn with_rows(state: ShardState, rows: ReplicaRows) -> Self {
        Self {
            state,
            rows,
            evaluator: Evaluator::default(),
            applied: 0,
            exists: true,
        }
    }

    /// Lends the rows of this replica to the replica of the left neighbour, which may absorb them.
    pub fn lend_rows(&mut self, to: &mut Self) {
        for (from, to) in self.rows.0.iter_mut().zip(&mut to.rows.0) {
            to.append(from);
        }
    }

    /// Takes the rows back if the left neighbour has not absorbed them.
    pub fn take_back_rows(&mut self, from: &mut Self) {
        self.rows = from.take_rows(self.state.stored_range());
    }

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

    pub fn view(&self) -> &dyn View {
        &self.rows
    }

    /// Applies a log entry. Also returns the versions that were written.
    pub fn apply(&mut self, payload: &Bytes) -> Result<(AppliedEntry, Vec<WrittenVersion>)> {
        let mut batch = WriteBatch::new();
        let applied = machine::apply(&mut self.state, &self.rows, &mut batch, payload)?;
        assert!(
            !applied.has_diverged,
            "rule R16: a replica has the staged values of an entry"
        );
        let mut written = Vec::new();
        for entry in batch {
            match entry {
                BatchEntry::Put(family, key, value) => {
                    if family == Family::Current {
                        let version = VersionRow::decode(value.clone())?.load(&self.rows, &key)?;
                        written.push(WrittenVersion {
                            key: key.clone(),
                            version,
                        });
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
        self.applied += 1;
        Ok((applied, written))
    }

    /// Removes the rows that a compaction may remove.
    pub fn compact(&mut self) {
        let safe_point = self.state.safe_point;
        for family in Family::SHARD_DATA {
            self.rows.0[family as usize]
                .retain(|key, value| !machine::may_drop(family, key, value, safe_point));
        }
    }

    pub fn reply(&self, query: &ShardQuery) -> Result<QueryReply> {
        if query.at != Timestamp::MAX && machine::check_readable(&self.state, query.at).is_err() {
            return Ok(QueryReply::TooOld);
        }
        let view = self.view();
        let counts = self.state.counts;
        let range = &self.state.descriptor.range;
        let is_here = match &query.kind {
            QueryKind::Page(page) => range.covers(page),
            kind => range.contains(kind.key()),
        };
        if !is_here {
            return Ok(QueryReply::Failed);
        }
        Ok(match &query.kind {
            QueryKind::Key(key) => QueryReply::Key(machine::read_key(
                view,
                counts,
                key,
                query.at,
                &query.resolved,
            )?),
            QueryKind::Page(range) => {
                let request = PageRequest {
                    range: range.clone(),
                    direction: Direction::Forward,
                    keys_only: false,
                    at: query.at,
                    max_rows: usize::MAX,
                    max_bytes: usize::MAX,
                    with_expired: false,
                    is_bulk: false,
                };
                QueryReply::Page(machine::scan_page(view, counts, &request, &query.resolved)?)
            }
            QueryKind::Status { primary, txn } => {
                QueryReply::Status(machine::txn_status(view, &self.state, primary, *txn)?)
            }
            QueryKind::LockOf { key, txn } => {
                QueryReply::LockOf(machine::locked_at(view, key, *txn)?)
            }
        })
    }

    /// Removes the garbage of both replicas, and returns whether they are equal.
    pub fn same(&mut self, other: &mut Self) -> bool {
        self.compact();
        other.compact();
        self.state == other.state && self.rows.0 == other.rows.0
    }
}
