//! A simulated store for changelog tests: shards with committed changes, locks and closed timestamps. Shards
//! can be split and merged while pages are read from them or from lagging replicas.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::ChangelogPage;
use kvorum_types::{BeforeImage, Change, Changes, Epoch, Expiry, KeyRange, Timestamp};

/// The writes of a transaction. `None` deletes the key.
pub(super) type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// A key range that a shard holds or has held. The shard has the changes of this range after `from`, up to
/// and including `through`. `through` is `None` while the shard still holds the range. In that case, the
/// changes end at the shard's resolved timestamp.
#[derive(Clone, Debug)]
pub(super) struct HeldRange {
    pub(super) range: KeyRange,
    pub(super) from: Timestamp,
    pub(super) through: Option<Timestamp>,
}

impl HeldRange {
    fn is_present(&self) -> bool {
        self.through.is_none()
    }
}

#[derive(Clone, Debug)]
struct ModelLock {
    txn: String,
    prepare_ts: Timestamp,
    value: Option<Bytes>,
}

#[derive(Clone, Debug)]
pub(super) struct ModelShard {
    pub(super) epoch: Epoch,
    pub(super) held_ranges: Vec<HeldRange>,
    closed: Timestamp,
    locks: BTreeMap<Bytes, ModelLock>,
    records: BTreeMap<Timestamp, BTreeMap<Bytes, Change>>,
}

impl ModelShard {
    fn new(epoch: Epoch, held_ranges: Vec<HeldRange>, closed: Timestamp) -> Self {
        Self {
            epoch,
            held_ranges,
            closed,
            locks: BTreeMap::new(),
            records: BTreeMap::new(),
        }
    }

    pub(super) fn resolved(&self) -> Timestamp {
        let oldest = self.locks.values().map(|lock| lock.prepare_ts).min();
        oldest.map_or(self.closed, |prepare_ts| self.closed.min(prepare_ts.prev()))
    }

    /// Returns whether the shard can return the next changes of the key `start` after the timestamp `after`.
    pub(super) fn serves(&self, held_range: &HeldRange, start: &[u8], after: Timestamp) -> bool {
        let through = held_range.through.unwrap_or(self.resolved());
        held_range.range.contains(start) && held_range.from <= after && after < through
    }

    /// Returns a page with at most `max_transactions` transactions after the timestamp `after`. If the shard
    /// lacks the first changes after `after`, the page starts later. Returns `None` if `range` is outside
    /// `held_range`, or if the shard has only changes before `after`.
    pub(super) fn page(
        &self,
        held_range: &HeldRange,
        range: &KeyRange,
        after: Timestamp,
        max_transactions: usize,
    ) -> Option<ChangelogPage> {
        let mut held = held_range.range.clone();
        let after = after.max(held_range.from);

        // After a merge, a page covers the keys of both shards.
        while let Some(next) = self.held_ranges.iter().find(|next| {
            next.is_present()
                && held_range.is_present()
                && next.from <= after
                && Some(&next.range.start) == held.end.as_ref()
        }) {
            held.end.clone_from(&next.range.end);
        }

        let range = held.intersect(range)?;
        let mut through = held_range.through.unwrap_or(self.resolved());
        let mut transactions = Vec::new();
        for (commit_ts, changes) in self
            .records
            .iter()
            .filter(|(ts, _)| **ts > after && **ts <= through)
        {
            let inside = changes
                .values()
                .filter(|change| range.contains(&change.key));
            let changes: Vec<Change> = inside.cloned().collect();
            if !changes.is_empty() {
                transactions.push(Changes {
                    commit_ts: *commit_ts,
                    changes,
                });
            }
        }

        if transactions.len() > max_transactions {
            transactions.truncate(max_transactions);
            through = transactions.last().map_or(after, |last| last.commit_ts);
        }
        (after <= through).then_some(ChangelogPage {
            range,
            epoch: self.epoch,
            after,
            through,
            transactions,
        })
    }

    fn record(&mut self, commit_ts: Timestamp, key: &Bytes, value: Option<Bytes>) {
        let change = Change {
            key: key.clone(),
            create_ts: value.as_ref().map_or(Timestamp::ZERO, |_| commit_ts),
            version: u64::from(value.is_some()),
            value,
            before: BeforeImage::NotRequested,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Expiry::Never,
        };
        self.records
            .entry(commit_ts)
            .or_default()
            .insert(key.clone(), change);
    }

    fn take_above(&mut self, range: &KeyRange, ts: Timestamp) -> Vec<(Timestamp, Change)> {
        let mut removed = Vec::new();
        for (commit_ts, changes) in self
            .records
            .iter_mut()
            .filter(|(commit_ts, _)| **commit_ts > ts)
        {
            let moved = take_out(changes, |key, _| range.contains(key));
            removed.extend(moved.into_iter().map(|(_, change)| (*commit_ts, change)));
        }
        removed
    }

    /// Moves a range from the shard `other` to this shard: the locks in the range, and its changes after
    /// `ts`.
    fn take_over(&mut self, other: &mut ModelShard, range: &KeyRange, ts: Timestamp) {
        for (commit_ts, change) in other.take_above(range, ts) {
            self.records
                .entry(commit_ts)
                .or_default()
                .insert(change.key.clone(), change);
        }
        self.locks
            .extend(take_out(&mut other.locks, |key, _| range.contains(key)));
    }
}

fn take_out<V>(
    map: &mut BTreeMap<Bytes, V>,
    which: impl Fn(&Bytes, &V) -> bool,
) -> Vec<(Bytes, V)> {
    let all = std::mem::take(map).into_iter();
    let (out, rest): (Vec<_>, Vec<_>) = all.partition(|(key, value)| which(key, value));
    *map = rest.into_iter().collect();
    out
}

/// All shards, including those that were merged into others.
#[derive(Clone, Debug)]
pub(super) struct ModelStore {
    pub(super) shards: Vec<ModelShard>,
}

impl ModelStore {
    pub(super) fn new(split_keys: impl IntoIterator<Item = Bytes>) -> Self {
        let all = HeldRange {
            range: KeyRange::all(),
            from: Timestamp::ZERO,
            through: None,
        };
        let mut store = Self {
            shards: vec![ModelShard::new(Epoch(1), vec![all], Timestamp::ZERO)],
        };
        for at in split_keys {
            store.split(store.shard_of(&at), at);
        }
        for shard in &mut store.shards {
            shard.epoch = Epoch(1);
            shard.held_ranges.retain(HeldRange::is_present);
        }
        store
    }

    pub(super) fn shard_of(&self, key: &[u8]) -> usize {
        let holds = |shard: &ModelShard| {
            shard
                .held_ranges
                .iter()
                .any(|held| held.is_present() && held.range.contains(key))
        };
        self.shards
            .iter()
            .position(holds)
            .expect("every key is in a shard")
    }

    fn shard_mut(&mut self, key: &[u8]) -> &mut ModelShard {
        let index = self.shard_of(key);
        &mut self.shards[index]
    }

    /// Commits the writes in all affected shards, without locking the keys first.
    pub(super) fn write(&mut self, ts: Timestamp, writes: &Writes) {
        for (key, value) in writes {
            let shard = self.shard_mut(key);
            shard.record(ts, key, value.clone());
            shard.closed = shard.closed.max(ts);
        }
    }

    pub(super) fn prepare(&mut self, txn: &str, ts: Timestamp, writes: &Writes) {
        for (key, value) in writes {
            let shard = self.shard_mut(key);
            let lock = ModelLock {
                txn: txn.to_owned(),
                prepare_ts: ts,
                value: value.clone(),
            };
            shard.locks.insert(key.clone(), lock);
            shard.closed = shard.closed.max(ts);
        }
    }

    /// Finishes a transaction in one shard: removes its locks, and records the staged writes if it was
    /// committed.
    pub(super) fn resolve_locks(&mut self, txn: &str, committed: Option<Timestamp>, shard: usize) {
        let shard = &mut self.shards[shard];
        for (key, lock) in take_out(&mut shard.locks, |_, lock| lock.txn == txn) {
            if let Some(commit_ts) = committed {
                shard.record(commit_ts, &key, lock.value);
            }
        }
    }

    pub(super) fn locked(&self, txn: &str) -> Vec<usize> {
        let holds = |shard: &ModelShard| shard.locks.values().any(|lock| lock.txn == txn);
        (0..self.shards.len())
            .filter(|index| holds(&self.shards[*index]))
            .collect()
    }

    pub(super) fn is_locked(&self, key: &[u8]) -> bool {
        self.shards
            .iter()
            .any(|shard| shard.locks.contains_key(key))
    }

    pub(super) fn close(&mut self, shard: usize, ts: Timestamp) {
        let shard = &mut self.shards[shard];
        shard.closed = shard.closed.max(ts);
    }

    /// Splits a shard at the key `at`. The new shard gets the keys from `at` on, their locks, and their
    /// changes after the old shard's resolved timestamp. Returns the index of the new shard and this resolved
    /// timestamp.
    pub(super) fn split(&mut self, parent: usize, at: Bytes) -> (usize, Timestamp) {
        let old = &mut self.shards[parent];
        let r = old.resolved();
        old.epoch.0 += 1;
        let moved = KeyRange::new(at.clone(), None);
        let kept = KeyRange::new(Bytes::new(), Some(at));
        let mut child = ModelShard::new(old.epoch, Vec::new(), old.closed);
        let (present, mut held_ranges): (Vec<_>, Vec<_>) =
            old.held_ranges.drain(..).partition(HeldRange::is_present);
        for held in present {
            held_ranges.extend(held.range.intersect(&kept).map(|range| HeldRange {
                range,
                ..held.clone()
            }));
            let Some(range) = held.range.intersect(&moved) else {
                continue;
            };

            // `r` is the old shard's resolved timestamp. If the old shard got the range in a merge, it has
            // the changes of the range only after `held.from`, which may be later than `r`.
            let from = r.max(held.from);
            if held.from < from {
                held_ranges.push(HeldRange {
                    range: range.clone(),
                    from: held.from,
                    through: Some(from),
                });
            }

            child.take_over(old, &range, from);
            child.held_ranges.push(HeldRange {
                range,
                from,
                through: None,
            });
        }

        old.held_ranges = held_ranges;
        self.shards.push(child);
        (self.shards.len() - 1, r)
    }

    /// Merges the shard `other` into the shard `into`. `other` keeps only its changes up to its resolved
    /// timestamp, and receives no new changes. Returns the resolved timestamp of `other`.
    pub(super) fn merge(&mut self, into: usize, other: usize) -> Timestamp {
        let mut ended = self.shards[other].clone();
        let joined = &mut self.shards[into];
        let r = ended.resolved();
        joined.epoch = Epoch(joined.epoch.0.max(ended.epoch.0) + 1);
        let (present, mut formers): (Vec<_>, Vec<_>) =
            ended.held_ranges.drain(..).partition(HeldRange::is_present);
        for HeldRange { range, from, .. } in present {
            let through = r.max(from);
            joined.take_over(&mut ended, &range, through);
            joined.held_ranges.push(HeldRange {
                range: range.clone(),
                from: through,
                through: None,
            });
            formers.push(HeldRange {
                range,
                from,
                through: Some(through),
            });
        }

        ended.held_ranges = formers;
        self.shards[other] = ended;
        r
    }
}
