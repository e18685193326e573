//! A model test with random transactions, locks, splits, merges and pages, and a consumer that crashes. After
//! each operation, the consumer must have received exactly the transactions committed up to its position. At
//! the end, it must have received all transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::store::{ModelShard, ModelStore, Writes};
use crate::{ChangelogMerger, ChangelogPage, ChangelogRequest, Cursor, CursorState, RangeProgress};
use kvorum_types::{Changes, ClusterId, Epoch, KeyRange, Timestamp};

const CLUSTER: ClusterId = ClusterId(7);

/// The number of keys. It is small, so that transactions conflict.
const KEYS: u8 = 12;

const MAX_IN_TRANSIT: usize = 24;

/// A random operation. To select an existing item, the fields `which` and `shard` are taken modulo the number
/// of items.
#[derive(Clone, Debug)]
enum ConsumerOp {
    Write {
        keys: Vec<u8>,
    },
    Prepare {
        keys: Vec<u8>,
        parallel: bool,
    },
    ResolveLocks {
        which: usize,
        shard: usize,
    },
    Abort {
        which: usize,
    },
    Close {
        shard: usize,
    },
    Split {
        key: u8,
    },
    Merge {
        key: u8,
    },
    /// Copies the key's shard. The copy is a lagging replica, which applies no further entries.
    Lag {
        key: u8,
    },
    /// Replies to one of the consumer's requests with a page from any shard or lagging replica, even if the
    /// requested changes are missing there. The page starts `back` timestamps before the requested timestamp.
    /// With `wide`, it covers all keys of the shard instead of only the requested ones.
    RequestAny {
        which: usize,
        shard: usize,
        held_range: usize,
        most: usize,
        lagging: bool,
        back: u64,
        wide: bool,
    },
    /// Replies to one of the consumer's requests with a page from a shard that has the requested changes.
    RequestValid {
        which: usize,
        most: usize,
    },
    Arrive {
        which: usize,
        again: bool,
    },
    Next {
        most: usize,
    },
    Save,
    Crash,
}

fn ops() -> impl Strategy<Value = ConsumerOp> {
    let keys = || proptest::collection::vec(0..KEYS, 1..5);
    let one = || 0..1_000usize;
    let most = || prop_oneof![1..4usize, Just(usize::MAX)];
    prop_oneof![
        6 => keys().prop_map(|keys| ConsumerOp::Write { keys }),
        4 => (keys(), any::<bool>()).prop_map(|(keys, parallel)| ConsumerOp::Prepare { keys, parallel }),
        6 => (one(), one()).prop_map(|(which, shard)| ConsumerOp::ResolveLocks { which, shard }),
        1 => one().prop_map(|which| ConsumerOp::Abort { which }),
        4 => one().prop_map(|shard| ConsumerOp::Close { shard }),
        2 => (0..KEYS).prop_map(|key| ConsumerOp::Split { key }),
        1 => (0..KEYS).prop_map(|key| ConsumerOp::Merge { key }),
        2 => (0..KEYS).prop_map(|key| ConsumerOp::Lag { key }),
        6 => (one(), one(), one(), most(), any::<bool>(), prop_oneof![Just(0), 0..30u64], any::<bool>())
            .prop_map(|(which, shard, held_range, most, lagging, back, wide)| {
                ConsumerOp::RequestAny { which, shard, held_range, most, lagging, back, wide }
            }),
        8 => (one(), most()).prop_map(|(which, most)| ConsumerOp::RequestValid { which, most }),
        16 => (one(), any::<bool>()).prop_map(|(which, again)| ConsumerOp::Arrive { which, again }),
        6 => most().prop_map(|most| ConsumerOp::Next { most }),
        3 => Just(ConsumerOp::Save),
        1 => Just(ConsumerOp::Crash),
    ]
}

fn subscribed() -> impl Strategy<Value = Vec<KeyRange>> {
    let some = (0..KEYS, 1..6u8).prop_map(|(start, keys)| {
        KeyRange::new(key(start), (start + keys < KEYS).then(|| key(start + keys)))
    });
    prop_oneof![
        Just(vec![KeyRange::all()]),
        proptest::collection::vec(some, 1..4)
    ]
}

fn key(number: u8) -> Bytes {
    vec![b'a' + number].into()
}

struct ModelTxn {
    name: String,
    writes: Writes,
    /// `None` until the transaction is committed. A parallel commit takes effect when the last key is
    /// prepared. Any other commit takes effect when the first shard finishes the transaction.
    commit_ts: Option<Timestamp>,
}

struct ConsumerModel {
    store: ModelStore,
    clock: Timestamp,
    txns: Vec<ModelTxn>,
    committed: BTreeMap<Timestamp, Writes>,
    lagging: Vec<ModelShard>,
    in_transit: Vec<ChangelogPage>,
    subscribed: Vec<KeyRange>,
    merger: ChangelogMerger,
    received: Vec<Changes>,
    /// The saved cursor, and the number of transactions that had been received when it was saved.
    saved: (String, usize),
}

impl ConsumerModel {
    fn new(subscribed: Vec<KeyRange>, split_keys: &[u8]) -> Self {
        let merger = ChangelogMerger::new(subscribed.clone(), Timestamp::ZERO).expect("keys");
        let mut split_keys = split_keys.to_vec();
        split_keys.sort_unstable();
        split_keys.dedup();
        let mut model = Self {
            store: ModelStore::new(split_keys.into_iter().map(key)),
            clock: Timestamp(0),
            txns: Vec::new(),
            committed: BTreeMap::new(),
            lagging: Vec::new(),
            in_transit: Vec::new(),
            subscribed,
            merger,
            received: Vec::new(),
            saved: (String::new(), 0),
        };
        model.save();
        model
    }

    fn tick(&mut self) -> Timestamp {
        self.clock = self.clock.plus(1);
        self.clock
    }

    /// Returns writes to the given keys, except for locked keys. Some of the writes are deletions.
    fn writes(&self, keys: &[u8]) -> Writes {
        let free = keys
            .iter()
            .map(|number| key(*number))
            .filter(|key| !self.store.is_locked(key));
        let value = |key: &Bytes| !(self.clock.0 + u64::from(key[0])).is_multiple_of(4);
        free.map(|key| {
            (
                key.clone(),
                value(&key).then(|| self.clock.to_string().into()),
            )
        })
        .collect()
    }

    fn prepare(&mut self, keys: &[u8], parallel: bool) {
        let writes = self.writes(keys);
        if writes.is_empty() {
            return;
        }

        let name = self.tick().to_string();
        for (key, value) in &writes {
            let prepare_ts = self.tick();
            self.store
                .prepare(&name, prepare_ts, &[(key.clone(), value.clone())].into());
        }

        let commit_ts = parallel.then_some(self.clock);
        self.committed
            .extend(commit_ts.map(|ts| (ts, writes.clone())));
        self.txns.push(ModelTxn {
            name,
            writes,
            commit_ts,
        });
    }

    /// Finishes a transaction in one of the shards where the transaction still has locks.
    fn resolve_locks(&mut self, which: usize, shard: usize) {
        let Some(index) = which.checked_rem(self.txns.len()) else {
            return;
        };
        let now = self.tick();
        let txn = &mut self.txns[index];
        let commit_ts = *txn.commit_ts.get_or_insert(now);
        self.committed
            .entry(commit_ts)
            .or_insert_with(|| txn.writes.clone());
        let shards = self.store.locked(&txn.name);
        self.store
            .resolve_locks(&txn.name, Some(commit_ts), shards[shard % shards.len()]);
        if shards.len() == 1 {
            self.txns.remove(index);
        }
    }

    fn abort(&mut self, which: usize) {
        let undecided = |txn: &&ModelTxn| txn.commit_ts.is_none();
        let names: Vec<String> = self
            .txns
            .iter()
            .filter(undecided)
            .map(|txn| txn.name.clone())
            .collect();
        let Some(index) = which.checked_rem(names.len()) else {
            return;
        };
        let name = &names[index];
        for shard in self.store.locked(name) {
            self.store.resolve_locks(name, None, shard);
        }
        self.txns.retain(|txn| txn.name != *name);
    }

    fn split(&mut self, at: u8) {
        let shard = self.store.shard_of(&key(at));
        let begins = |shard: &ModelShard| {
            shard
                .held_ranges
                .iter()
                .any(|held| held.range.start == key(at))
        };
        if !begins(&self.store.shards[shard]) && at > 0 {
            self.store.split(shard, key(at));
        }
    }

    fn merge(&mut self, at: u8) {
        let left = self.store.shard_of(&key(at));
        let right = self.store.shard_of(&key((at + 1) % KEYS));
        if left != right {
            self.store.merge(left, right);
        }
    }

    fn send(&mut self, page: Option<ChangelogPage>) {
        self.in_transit.extend(page);
        if self.in_transit.len() > MAX_IN_TRANSIT {
            self.in_transit.remove(0);
        }
    }

    fn pick_request(&self, which: usize) -> ChangelogRequest {
        let requests = self.merger.next_requests(1_000);
        requests[which % requests.len()].clone()
    }

    /// Returns a page for a request. The page comes from a shard that has the changes of the first requested
    /// key, and may cover only a part of the requested range.
    fn page_for(&self, request: &ChangelogRequest, most: usize) -> Option<ChangelogPage> {
        self.store.shards.iter().find_map(|shard| {
            let serves = |held: &&_| shard.serves(held, &request.range.start, request.after);
            let held_range = shard.held_ranges.iter().find(serves)?;
            shard.page(held_range, &request.range, request.after, most)
        })
    }

    fn accept(&mut self, page: ChangelogPage) {
        let shown = format!("{page:?}");
        let after = page.after;
        let through = page.through;
        let range = page.range.clone();
        let before = self.merger.ranges().to_vec();
        let overlaps: Vec<&RangeProgress> = before
            .iter()
            .filter(|progress| progress.range.intersect(&range).is_some())
            .collect();
        let new = overlaps
            .iter()
            .any(|part| after <= part.position && part.position < through);
        let advanced = self
            .merger
            .accept(page)
            .unwrap_or_else(|error| panic!("{error}: {shown}"));
        assert_eq!(advanced, new, "the result is correct: {shown}");
        let requests = self.merger.next_requests(usize::MAX);
        for late in overlaps.iter().filter(|progress| progress.position < after) {
            let fills_gap = |request: &ChangelogRequest| {
                request.after == late.position && request.range.covers(&late.range)
            };
            assert!(
                requests.iter().any(fills_gap),
                "the missing changes are requested: {shown}"
            );
        }
    }

    fn next(&mut self, most: usize) {
        for _ in 0..most {
            let delivered = self.merger.position();
            let Some(transaction) = self.merger.next() else {
                break;
            };
            assert!(
                delivered < transaction.commit_ts
                    && transaction.commit_ts <= self.merger.position()
            );
            self.received.push(transaction);
        }
    }

    fn save(&mut self) {
        let state = CursorState::Streaming {
            after: self.merger.position(),
        };
        self.saved = (
            Cursor::new(CLUSTER, &self.subscribed, state).to_string(),
            self.received.len(),
        );
    }

    fn crash(&mut self) {
        let cursor: Cursor = self.saved.0.parse().expect("a valid cursor");
        cursor
            .check(CLUSTER, &self.subscribed)
            .expect("the original ranges");
        let CursorState::Streaming { after } = *cursor.state() else {
            panic!("the consumer was streaming")
        };
        self.merger = ChangelogMerger::new(self.subscribed.clone(), after).expect("keys");
        self.received.truncate(self.saved.1);
    }

    fn run(&mut self, op: ConsumerOp) {
        match op {
            ConsumerOp::Write { keys } => {
                let ts = self.tick();
                let writes = self.writes(&keys);
                self.store.write(ts, &writes);
                self.committed
                    .extend((!writes.is_empty()).then_some((ts, writes)));
            }
            ConsumerOp::Prepare { keys, parallel } => self.prepare(&keys, parallel),
            ConsumerOp::ResolveLocks { which, shard } => self.resolve_locks(which, shard),
            ConsumerOp::Abort { which } => self.abort(which),
            ConsumerOp::Close { shard } => {
                let ts = self.tick();
                self.store.close(shard % self.store.shards.len(), ts);
            }
            ConsumerOp::Split { key } => self.split(key),
            ConsumerOp::Merge { key } => self.merge(key),
            ConsumerOp::Lag { key: number } => {
                self.lagging
                    .push(self.store.shards[self.store.shard_of(&key(number))].clone());
            }
            ConsumerOp::RequestAny {
                which,
                shard,
                held_range,
                most,
                lagging,
                back,
                wide,
            } => {
                let request = self.pick_request(which);
                let shards = if lagging {
                    &self.lagging
                } else {
                    &self.store.shards
                };
                let Some(index) = shard.checked_rem(shards.len()) else {
                    return;
                };
                let shard = &shards[index];
                let held_range = &shard.held_ranges[held_range % shard.held_ranges.len()];
                let range = if wide { KeyRange::all() } else { request.range };
                let page = shard.page(
                    held_range,
                    &range,
                    Timestamp(request.after.0.saturating_sub(back)),
                    most,
                );
                self.send(page);
            }
            ConsumerOp::RequestValid { which, most } => {
                self.send(self.page_for(&self.pick_request(which), most))
            }
            ConsumerOp::Arrive { which, again } => {
                let Some(index) = which.checked_rem(self.in_transit.len()) else {
                    return;
                };
                let page = if again {
                    self.in_transit[index].clone()
                } else {
                    self.in_transit.remove(index)
                };
                self.accept(page);
            }
            ConsumerOp::Next { most } => self.next(most),
            ConsumerOp::Save => self.save(),
            ConsumerOp::Crash => self.crash(),
        }
    }

    /// Returns the changes of the subscribed keys that were committed up to a timestamp.
    fn expected(&self, through: Timestamp) -> Vec<(Timestamp, Writes)> {
        let subscribed = |key: &Bytes| self.subscribed.iter().any(|range| range.contains(key));
        let part = |writes: &Writes| -> Writes {
            writes
                .iter()
                .filter(|(key, _)| subscribed(key))
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect()
        };
        let all = self
            .committed
            .range(..=through)
            .map(|(ts, writes)| (*ts, part(writes)));
        all.filter(|(_, writes)| !writes.is_empty()).collect()
    }

    fn check(&self) {
        self.merger.assert_sound(&self.subscribed);
        let received = self.received.iter().map(|transaction| {
            let changes = transaction
                .changes
                .iter()
                .map(|change| (change.key.clone(), change.value.clone()));
            let writes: Writes = changes.collect();
            assert_eq!(
                writes.len(),
                transaction.changes.len(),
                "each key occurs once"
            );
            assert!(
                transaction.changes.is_sorted_by(|a, b| a.key < b.key),
                "changes are sorted"
            );
            (transaction.commit_ts, writes)
        });
        assert_eq!(
            received.collect::<Vec<_>>(),
            self.expected(self.merger.position())
        );
    }

    /// Finishes all transactions and lets the consumer catch up.
    fn settle(&mut self) {
        while !self.txns.is_empty() {
            self.resolve_locks(0, 0);
        }
        let end = self.tick();
        (0..self.store.shards.len()).for_each(|shard| self.store.close(shard, end));
        let mut rounds = 0;
        while self.merger.position() < end {
            rounds += 1;
            assert!(
                rounds < 2_000,
                "the consumer catches up: {:?}",
                self.merger.ranges()
            );

            // With this low limit for buffered changes, most calls request only the ranges that are furthest
            // behind.
            let requests = self.merger.next_requests(200);
            let furthest = |request: &ChangelogRequest| request.after == self.merger.watermark();
            assert!(
                furthest(&requests[0]),
                "the request that is furthest behind comes first"
            );
            for request in requests {
                let page = self.page_for(&request, 2);
                assert!(
                    page.is_some() || request.after == end,
                    "a shard can serve {request:?}"
                );
                if let Some(page) = page {
                    self.accept(page);
                }
            }
            self.next(usize::MAX);
            self.check();
        }

        assert_eq!((self.merger.position(), self.merger.buffered()), (end, 0));
        assert_eq!(self.received.len(), self.expected(Timestamp::MAX).len());

        // Once all ranges have the same position, the merger combines them again.
        let after = end;
        let through = end.plus(1);
        self.accept(ChangelogPage {
            range: KeyRange::all(),
            epoch: Epoch(99),
            after,
            through,
            transactions: Vec::new(),
        });
        assert_eq!(
            self.merger.ranges().len(),
            KeyRange::merge(self.subscribed.clone()).len()
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(2_048)))]
    #[test]
    fn the_consumer_receives_exactly_what_was_committed(
        subscribed in subscribed(),
        split_keys in proptest::collection::vec(1..KEYS, 0..4),
        ops in proptest::collection::vec(ops(), 0..160),
    ) {
        let mut model = ConsumerModel::new(subscribed, &split_keys);
        for op in ops {
            model.run(op);
            model.check();
        }
        model.settle();
    }
}

/// One shard has many changes, but a second shard delays their delivery. The merger must not buffer more than
/// the limit plus one page.
#[test]
fn buffered_changes_are_limited() {
    const LIMIT: usize = 10 * ChangelogMerger::CHANGE_OVERHEAD;
    let mut model = ConsumerModel::new(vec![KeyRange::all()], &[6]);
    for _ in 0..1_000 {
        model.run(ConsumerOp::Write { keys: vec![0] });
    }
    model.store.close(0, Timestamp(2_000));
    let mut max_buffered = 0;
    let mut pages = 0;
    for closed in 0..=2_000 {
        model.store.close(1, Timestamp(closed));
        for request in model.merger.next_requests(LIMIT) {
            pages += 1;
            model
                .page_for(&request, 5)
                .into_iter()
                .for_each(|page| model.accept(page));
        }
        model.next(usize::MAX);
        max_buffered = max_buffered.max(model.merger.buffered());
        assert!(
            max_buffered <= LIMIT + 5 * (ChangelogMerger::CHANGE_OVERHEAD + 8),
            "{max_buffered} bytes are buffered"
        );
    }

    model.check();
    assert_eq!(
        (model.received.len(), model.merger.position()),
        (1_000, Timestamp(2_000))
    );
    assert!(
        max_buffered > LIMIT && pages > 2_000,
        "the limit was reached: {max_buffered} bytes, {pages} pages"
    );
}
