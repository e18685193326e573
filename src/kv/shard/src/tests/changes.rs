//! A model test of the changelog: pages of any size must return exactly the committed changes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest};
use kvorum_rows::engine::{Durability, Family, View};
use kvorum_rows::mvcc::{GcWatermarks, ShardRows};
use kvorum_types::{BeforeImage, Change, Changes, CommitWindow, Direction, Expect, Expiry, codec};

const KEYS: [&str; 5] = ["\x01a", "\x01b", "\x01c\0", "\x01c\0x", "\x01z"];

/// A step of the test. Keys and prepared transactions are identified by their index.
#[derive(Clone, Debug)]
enum ChangelogStep {
    Put(usize, u8),
    Delete(usize),
    CompareAndSwap(usize, u8),
    /// Prepares a transaction that writes two keys.
    Prepare(usize, usize, u8),
    /// Finishes a prepared transaction. Its commit timestamp is the prepare timestamp plus the given number.
    /// `None` aborts the transaction.
    ResolveLocks(usize, Option<u64>),
    /// Truncates the changelog up to the closed timestamp minus this number, and advances the safe point.
    Truncate(u64),
    SaveCounts,
    /// Splits the shard at a key. The test continues with the new shard if the flag is set, and with the
    /// other shard otherwise.
    Split(usize, bool),
    /// Merges the shard with its right neighbour if the flag is set, and with its left neighbour otherwise.
    Merge(bool),
    /// Reads the changelog page by page. The first page starts `back` timestamps before the last change.
    Read {
        back: u64,
        rows: usize,
        bytes: usize,
        start: usize,
        end: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<ChangelogStep>> {
    let key = || 0..KEYS.len();
    let step = prop_oneof![
        4 => (key(), any::<u8>()).prop_map(|(key, value)| ChangelogStep::Put(key, value)),
        2 => key().prop_map(ChangelogStep::Delete),
        2 => (key(), any::<u8>()).prop_map(|(key, value)| ChangelogStep::CompareAndSwap(key, value)),
        3 => (key(), key(), any::<u8>()).prop_map(|(a, b, value)| ChangelogStep::Prepare(a, b, value)),
        3 => (0..4_usize, proptest::option::weighted(0.7, 0..30_u64))
            .prop_map(|(one, at)| ChangelogStep::ResolveLocks(one, at)),
        1 => (0..200_u64).prop_map(ChangelogStep::Truncate),
        1 => Just(ChangelogStep::SaveCounts),
        1 => (key(), any::<bool>()).prop_map(|(at, to_new)| ChangelogStep::Split(at, to_new)),
        1 => any::<bool>().prop_map(ChangelogStep::Merge),
        3 => (0..400_u64, 1..5_usize, 1..20_usize, key(), key())
            .prop_map(|(back, rows, bytes, start, end)| {
                ChangelogStep::Read { back, rows, bytes, start, end }
            }),
    ];
    proptest::collection::vec(step, 1..60)
}

struct PreparedTxn {
    id: RequestId,
    prepare_ts: Timestamp,
    writes: Vec<(Bytes, Option<Bytes>)>,
}

/// The new and the previous value of a key.
type KeyChange = (Option<Bytes>, Option<Bytes>);

struct ChangelogModel {
    engine: MemoryEngine,
    state: ShardState,
    /// The shards that contain all other keys. They are idle.
    others: Vec<ShardState>,
    gc_watermarks: std::sync::Arc<GcWatermarks>,
    open: Vec<PreparedTxn>,
    /// The lock counts and the closed timestamp that an earlier step has saved. They simulate a reader that
    /// reads the state some time before it creates its view.
    earlier: (TxnCounts, Timestamp),
    /// The timestamp of the last command.
    now: Timestamp,
    /// The number of timestamps that the next command skips.
    jump: u64,
    current: BTreeMap<Bytes, Option<Bytes>>,
    committed: BTreeMap<Timestamp, BTreeMap<Bytes, KeyChange>>,
    /// The number of attempts to split the shard.
    splits: u64,
    /// These have rows in the changelog, but are not changes.
    tombstones_of_missing_keys: usize,
    /// The shards that the last command has split off.
    new_shards: Vec<ShardState>,
}

impl ChangelogModel {
    fn new() -> Self {
        let engine = MemoryEngine::new();
        let gc_watermarks = GcWatermarks::new(shard::may_drop);
        engine.gc().set_policy(gc_watermarks.clone());
        let current = BTreeMap::new();
        let committed = BTreeMap::new();
        Self {
            engine,
            state: new_state(),
            others: Vec::new(),
            gc_watermarks,
            open: Vec::new(),
            earlier: Default::default(),
            now: Timestamp(1 << 32),
            jump: 0,
            current,
            committed,
            splits: 0,
            tombstones_of_missing_keys: 0,
            new_shards: Vec::new(),
        }
    }

    fn apply(&mut self, id: Option<RequestId>, operation: Operation) -> (Timestamp, Outcome) {
        self.now = Timestamp(self.now.0 + 7 + std::mem::take(&mut self.jump));
        let timestamp = self.now;
        let fresh = RequestId {
            seen_ts: timestamp.prev(),
            unique: u128::from(timestamp.0),
        };
        let command = ShardCommand::new(id.unwrap_or(fresh), timestamp, operation);
        let batch = {
            let view = self.engine.view();
            let mut overlay = Overlay::new(view.as_ref());
            let (mut outcomes, applied) =
                execute(&mut self.state, &mut overlay, &[command]).expect("executes");
            self.new_shards = applied.new_shards;
            (overlay.into_batch(), outcomes.remove(0))
        };
        self.engine
            .write(batch.0, Durability::Buffered)
            .expect("writes");
        (timestamp, batch.1)
    }

    fn note(&mut self, commit_ts: Timestamp, key: Bytes, value: Option<Bytes>) {
        let before = self.current.insert(key.clone(), value.clone()).flatten();
        if value.is_some() || before.is_some() {
            self.committed
                .entry(commit_ts)
                .or_default()
                .insert(key, (value, before));
        } else {
            self.tombstones_of_missing_keys += 1;
        }
    }

    fn step(&mut self, step: &ChangelogStep) {
        let key = |index: &usize| Bytes::from_static(KEYS[*index].as_bytes());
        let value = |byte: &u8| Bytes::from(vec![*byte; usize::from(byte % 9)]);
        match step {
            ChangelogStep::Put(at, byte) => {
                let key = key(at);
                let value = value(byte);
                let (_, outcome) = self.apply(
                    None,
                    Operation::Put {
                        key: key.clone(),
                        value: value.clone(),
                        expiry: Expiry::Never,
                    },
                );
                if let Outcome::Put { commit_ts, .. } = outcome {
                    self.note(commit_ts, key, Some(value));
                }
            }
            ChangelogStep::Delete(at) => {
                let (_, outcome) = self.apply(None, Operation::Delete { key: key(at) });
                if let Outcome::Deleted {
                    commit_ts,
                    existed: true,
                } = outcome
                {
                    self.note(commit_ts, key(at), None);
                }
            }
            ChangelogStep::CompareAndSwap(at, byte) => {
                let key = key(at);
                let value = Some(value(byte));
                let expect = if byte % 2 == 0 {
                    Expect::Present
                } else {
                    Expect::Absent
                };
                let swap = Operation::CompareAndSwap {
                    key: key.clone(),
                    expect,
                    value: value.clone(),
                    expiry: Expiry::Never,
                };
                if let (_, Outcome::Put { commit_ts, .. }) = self.apply(None, swap) {
                    self.note(commit_ts, key, value);
                }
            }
            ChangelogStep::Prepare(a, b, byte) => self.prepare([key(a), key(b)], &value(byte)),
            ChangelogStep::ResolveLocks(which, at) => self.resolve_locks(*which, *at),
            ChangelogStep::Truncate(further) => self.truncate(*further),
            ChangelogStep::SaveCounts => self.earlier = (self.state.counts, self.state.closed),
            ChangelogStep::Split(at, to_new) => self.split(key(at), *to_new),
            ChangelogStep::Merge(with_right) => self.merge(*with_right),
            ChangelogStep::Read {
                back,
                rows,
                bytes,
                start,
                end,
            } => {
                let range = KeyRange::new(key(start.min(end)), Some(key(start.max(end))));
                for range in [KeyRange::all(), range] {
                    self.check(&range, *back, *rows, *bytes);
                }
            }
        }
    }

    fn split(&mut self, at: Bytes, to_new: bool) {
        self.splits += 1;
        let child = ShardId(self.splits);
        self.apply(
            None,
            Operation::Split {
                at,
                child,
                by_operator: true,
            },
        );
        if let Some(new) = self.new_shards.pop() {
            let other = if to_new {
                std::mem::replace(&mut self.state, new)
            } else {
                new
            };
            self.others.push(other);
        }

        // The saved counts belong to the shard before the split, so replace them.
        self.earlier = (self.state.counts, self.state.closed);
    }

    fn merge(&mut self, with_right: bool) {
        let range = self.state.descriptor.range.clone();
        let is_neighbour = |other: &ShardState| {
            if with_right {
                Some(&other.descriptor.range.start) == range.end.as_ref()
            } else {
                other.descriptor.range.end.as_ref() == Some(&range.start)
            }
        };
        let Some(at) = self.others.iter().position(is_neighbour) else {
            return;
        };

        let mut left = self.others.swap_remove(at);
        if with_right {
            std::mem::swap(&mut left, &mut self.state);
        }

        // Now, `self.state` is the right one of the two shards.
        let (_, outcome) = self.apply(
            None,
            Operation::Freeze {
                into: left.descriptor.id,
            },
        );
        assert!(matches!(outcome, Outcome::Frozen { .. }), "{outcome:?}");
        let right = std::mem::replace(&mut self.state, left);
        let (_, outcome) = self.apply(
            None,
            Operation::Absorb {
                state: codec::encode_message(&right).into(),
            },
        );
        assert!(matches!(outcome, Outcome::Absorbed { .. }), "{outcome:?}");
        self.gc_watermarks
            .publish(self.state.descriptor.id, self.state.retention());
        self.gc_watermarks.forget(right.descriptor.id);
        self.earlier = (self.state.counts, self.state.closed);
    }

    fn prepare(&mut self, keys: [Bytes; 2], value: &Bytes) {
        let [first, second] = keys;
        let mut writes = vec![(first.clone(), Some(value.clone()))];
        if second != first {
            // Delete the second key, which may not exist.
            writes.push((second, None));
        }
        let write = |(key, value): &(Bytes, Option<Bytes>)| match value {
            Some(value) => TxnWrite::put(key.clone(), value.clone()),
            None => TxnWrite::Delete { key: key.clone() },
        };
        let part = TxnPart {
            writes: writes.iter().map(write).collect(),
            ..TxnPart::default()
        };
        let id = RequestId {
            seen_ts: self.state.closed,
            unique: u128::from(self.state.closed.0) << 64,
        };
        let prepare = TxnCommand::Prepare {
            primary: "elsewhere".into(),
            part,
            listed: None,
        };
        if let (_, Outcome::Txn(TxnOutcome::Prepared(CommitWindow { prepare_ts, .. }))) =
            self.apply(Some(id), Operation::Txn(prepare))
        {
            self.open.push(PreparedTxn {
                id,
                prepare_ts,
                writes,
            });
        }
    }

    fn resolve_locks(&mut self, which: usize, at: Option<u64>) {
        if which >= self.open.len() {
            return;
        }

        let PreparedTxn {
            id,
            prepare_ts,
            writes,
        } = self.open.swap_remove(which);

        // Commit timestamps must be unique. If another change already has the chosen timestamp, abort the
        // transaction. The timestamps of commands are 7 apart, which leaves free timestamps between them.
        let is_used = |ts: &Timestamp| self.committed.contains_key(ts);
        let commit_ts = at.map(|later| Timestamp(prepare_ts.0 + later).min(self.state.closed));
        let decision = match commit_ts.filter(|ts| !is_used(ts)) {
            Some(commit_ts) => Decision::Committed { commit_ts },
            None => Decision::Aborted,
        };

        // After a split, the locks may be in several shards.
        for _ in 0..=self.others.len() {
            let span = self.state.descriptor.range.clone();
            self.apply(
                Some(id),
                Operation::Txn(TxnCommand::ResolveLocks { span, decision }),
            );
            if let Some(next) = self.others.pop() {
                self.others
                    .insert(0, std::mem::replace(&mut self.state, next));
            }
        }

        if let Decision::Committed { commit_ts } = decision {
            for (key, value) in writes {
                self.note(commit_ts, key, value);
            }
        }
    }

    /// Truncates the changelog, and deletes rows that are no longer needed. The time first jumps forward by
    /// more than the retention time, so that old versions can be deleted as well.
    fn truncate(&mut self, further: u64) {
        self.jump = Timestamp::from_ms(limits::RETENTION_MS + 1000).0;
        let safe_point = Timestamp(self.state.closed.0.saturating_sub(further.min(100)));
        let truncated = Timestamp(self.state.closed.0.saturating_sub(further));
        self.apply(
            None,
            Operation::AdvanceSafePoint {
                safe_point,
                truncated,
                is_urgent: false,
            },
        );
        for state in self.others.iter().chain([&self.state]) {
            self.gc_watermarks
                .publish(state.descriptor.id, state.retention());
        }

        self.check_spans();
        self.engine.compact_all().expect("compacts");
        for (family, range) in self.gc_watermarks.deletable() {
            self.engine
                .delete_files_in_range(family, &range)
                .expect("drops");
        }
    }

    /// Checks that the spans of each shard have the same rows as a search of the whole store.
    fn check_spans(&self) {
        let view = self.engine.view();
        for state in self.others.iter().chain([&self.state]) {
            for family in kvorum_rows::shard_history::FAMILIES {
                let keys = |parts: Vec<ShardRows>| -> Vec<Bytes> {
                    parts
                        .iter()
                        .flat_map(|part| part.scan(&*view))
                        .map(|row| row.expect("reads").0)
                        .collect()
                };
                let spans = state.spans();
                let watermark = state.gc_watermark();
                let mut expected = keys(vec![ShardRows::new(family, state.stored_range())]);
                assert_eq!(
                    keys(spans.all_rows(&*view, family).expect("reads")),
                    expected
                );
                expected.retain(|key| !shard::may_drop(family, key, &[], watermark.of(family)));
                assert_eq!(
                    keys(spans.needed_rows(&*view, family, watermark).expect("reads")),
                    expected
                );
            }
        }
    }

    fn check(&self, range: &KeyRange, back: u64, max_rows: usize, max_bytes: usize) {
        let Some(range) = &self.state.descriptor.range.intersect(range) else {
            return;
        };

        let newest = self
            .committed
            .keys()
            .last()
            .copied()
            .unwrap_or(self.state.closed);
        let begin = Timestamp(newest.0.saturating_sub(back)).max(self.state.truncated);
        let mut after = begin;
        let mut found = Vec::new();
        let view = self.engine.view();
        loop {
            let request = ChangesRequest {
                range: range.clone(),
                after,
                up_to: self.state.closed,
                before_images: true,
                max_bytes,
                max_rows,
                max_before_bytes: 1000,
            };
            let page = self.page(view.as_ref(), &request);
            let newest = page.transactions.last().map(|changes| changes.commit_ts);
            assert!(page.through >= after && newest.is_none_or(|newest| newest <= page.through));
            found.extend(page.transactions);
            let is_last = page.through == after;
            after = page.through;
            if is_last || after >= self.resolved_in(range).max(begin) {
                break;
            }
        }

        self.check_earlier(range, begin);
        let reached = self.resolved_in(range).max(begin);
        assert_eq!(
            after, reached,
            "the pages end before the oldest lock on the keys"
        );
        assert_eq!(found, self.expected(range, begin, reached));
    }

    /// Reads the changelog with lock counts and a closed timestamp that were read some time before. They were
    /// saved by [`ChangelogStep::SaveCounts`].
    fn check_earlier(&self, range: &KeyRange, begin: Timestamp) {
        let (counts, closed) = self.earlier;
        if begin > closed {
            return;
        }

        let request = ChangesRequest {
            range: range.clone(),
            after: begin,
            up_to: closed,
            before_images: true,
            max_bytes: usize::MAX,
            max_rows: usize::MAX,
            max_before_bytes: 1000,
        };
        let view = self.engine.view();
        let state = ShardState {
            counts,
            ..self.state.clone()
        };
        let plan = ChangesPagePlan::new(view.as_ref(), &state, &request).expect("reads");
        let page = plan.read_values(view.as_ref(), &request).expect("reads");
        let reached = self.resolved_in(range).min(closed).max(begin);
        assert_eq!(
            page.through, reached,
            "a later lock does not affect the earlier closed timestamp"
        );
        assert_eq!(page.transactions, self.expected(range, begin, reached));
    }

    fn resolved_in(&self, range: &KeyRange) -> Timestamp {
        let locks = self
            .open
            .iter()
            .filter(|open| open.writes.iter().any(|(key, _)| range.contains(key)));
        let oldest = locks.map(|open| open.prepare_ts.prev()).min();
        oldest.unwrap_or(Timestamp::MAX).min(self.state.closed)
    }

    fn page(&self, view: &dyn View, request: &ChangesRequest) -> ChangesPage {
        let plan = ChangesPagePlan::new(view, &self.state, request).expect("reads");
        plan.read_values(view, request).expect("reads")
    }

    fn expected(&self, range: &KeyRange, after: Timestamp, through: Timestamp) -> Vec<Changes> {
        let inside = self
            .committed
            .iter()
            .filter(|(ts, _)| **ts > after && **ts <= through);
        let changes = inside.map(|(commit_ts, keys)| {
            let kept = keys.iter().filter(|(key, _)| range.contains(key));
            let changes = kept.map(|(key, (value, before))| {
                // Compare the change with a read of the same version.
                let read_at = |at| {
                    let view = self.engine.view();
                    let seen = shard::read_key(
                        view.as_ref(),
                        TxnCounts::default(),
                        key,
                        at,
                        &ResolvedTxns::new(),
                    );
                    seen.and_then(ReadAttempt::unlocked).expect("reads")
                };
                let record = read_at(*commit_ts);
                let replaced = read_at(commit_ts.prev()).map(|old| kvorum_types::ReplacedVersion {
                    commit_ts: old.commit_ts,
                    create_ts: old.create_ts,
                    version: old.version,
                    lease: 0,
                    expiry: Expiry::Never,
                });
                assert_eq!(record.as_ref().map(|record| &record.value), value.as_ref());
                let before = before
                    .clone()
                    .map_or(BeforeImage::Absent, BeforeImage::Value);
                let (create_ts, version) = record.map_or((Timestamp::ZERO, 0), |record| {
                    (record.create_ts, record.version)
                });
                Change {
                    key: key.clone(),
                    value: value.clone(),
                    create_ts,
                    version,
                    before,
                    lease: 0,
                    replaced,
                    original_ts: None,
                    expiry: Expiry::Never,
                }
            });
            Changes {
                commit_ts: *commit_ts,
                changes: changes.collect(),
            }
        });
        changes
            .filter(|changes| !changes.changes.is_empty())
            .collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn pages_contain_the_committed_changes(steps in steps()) {
        let mut model = ChangelogModel::new();
        for step in &steps {
            model.step(step);
        }
        model.check(&KeyRange::all(), u64::MAX, 2, 10);
        model.check_spans();
        let rows = model.engine.view().scan(Family::Changelog, &KeyRange::all(), Direction::Forward).count();
        let committed = model.tombstones_of_missing_keys + model.committed.values().map(BTreeMap::len).sum::<usize>();
        if model.splits == 0 {
            prop_assert!(rows <= committed, "one row for each change");
            prop_assert_eq!(model.state.changes.entries, committed as u64);
        }
    }
}

#[test]
fn retries_and_old_snapshots_follow_a_key_through_splits_and_merges() {
    let mut model = ChangelogModel::new();
    let put = |value: usize| Operation::Put {
        key: "\x01z".into(),
        value: value.to_string().into(),
        expiry: Expiry::Never,
    };
    let mut attempts = Vec::new();
    for (round, shard) in [0, 1, 2, 2, 1, 0].into_iter().enumerate() {
        match round {
            0 => {}
            1 => model.split("\x01b".into(), true),
            2 => model.split("\x01c".into(), true),
            // This truncates the changelog, but retries still need the inherited histories.
            3 => drop(model.apply(None, Operation::DiscardHistory)),
            _ => model.merge(false),
        }

        assert_eq!(model.state.descriptor.id, ShardId(shard));
        for _ in 0..4 {
            let id = RequestId {
                seen_ts: model.now,
                unique: 1,
            };
            let (commit_ts, outcome) = model.apply(Some(id), put(attempts.len()));
            attempts.push((id, commit_ts, outcome));
        }

        for (value, (id, commit_ts, outcome)) in attempts.iter().enumerate() {
            assert_eq!(model.apply(Some(*id), put(value)).1, *outcome);
            let row =
                kvorum_rows::mvcc::at(&*model.engine.view(), b"\x01z", *commit_ts).expect("reads");
            assert_eq!(row.map(|row| row.version.id), Some(*id));
        }
    }
}

#[test]
fn a_large_changelog_is_truncated_to_its_maximum_size() {
    let mut model = ChangelogModel::new();
    for number in 0..100_u8 {
        model.step(&ChangelogStep::Put(usize::from(number) % KEYS.len(), 8));
    }
    let truncate = |model: &ChangelogModel, most| {
        shard::truncation_point(model.engine.view().as_ref(), &model.state, most).expect("reads")
    };
    let all = model.state.changes.size_bytes;
    assert_eq!(
        truncate(&model, all),
        None,
        "the changelog is within the limit"
    );
    let half = truncate(&model, all / 2).expect("the changelog must be truncated");
    let kept: usize = model.committed.range(half.plus(1)..).count();

    // About half of the changes remain. The number is not exact, because the changes have different sizes.
    assert!((47..=53).contains(&kept), "{kept} of 100 are kept");
    model.apply(
        None,
        Operation::AdvanceSafePoint {
            safe_point: Timestamp::ZERO,
            truncated: half,
            is_urgent: false,
        },
    );
    assert_eq!(model.state.truncated, half);
    assert_eq!(
        truncate(&model, all / 2),
        None,
        "it is within the limit after truncation"
    );
    let newest = model.committed.keys().last().copied();
    assert_eq!(
        truncate(&model, 0),
        newest,
        "a limit of 0 removes all changes"
    );
}

#[test]
fn before_images_over_the_limit_are_left_out() {
    let mut model = ChangelogModel::new();
    let value = |byte: u8| Bytes::from(vec![byte; 600]);
    for key in ["\x01a", "\x01b", "\x01z"] {
        model.apply(
            None,
            Operation::Put {
                key: key.into(),
                value: value(1),
                expiry: Expiry::Never,
            },
        );
    }

    let writes = ["\x01a", "\x01b", "\x01z"].map(|key| TxnWrite::Delete { key: key.into() });
    let part = TxnPart {
        writes: writes.to_vec(),
        ..TxnPart::default()
    };
    let after = model.state.closed;
    let id = RequestId {
        seen_ts: after,
        unique: 1,
    };
    model.apply(
        Some(id),
        Operation::Txn(TxnCommand::Commit {
            primary: "\x01a".into(),
            part,
        }),
    );
    let request = ChangesRequest {
        range: KeyRange::all(),
        after,
        up_to: model.state.closed,
        before_images: true,
        max_bytes: 1,
        max_rows: 1,
        max_before_bytes: 1300,
    };
    let page = model.page(model.engine.view().as_ref(), &request);
    let [changes] = &page.transactions[..] else {
        panic!("one complete transaction: {page:?}")
    };
    let before: Vec<&BeforeImage> = changes
        .changes
        .iter()
        .map(|change| &change.before)
        .collect();
    assert_eq!(
        before,
        [
            &BeforeImage::Value(value(1)),
            &BeforeImage::Value(value(1)),
            &BeforeImage::TooLarge
        ]
    );
}

#[test]
fn a_page_ends_before_a_transaction_that_does_not_fit() {
    let mut model = ChangelogModel::new();
    let after = model.state.closed;
    for size_bytes in [1, 1, 1, 1, 1, 1000, 1] {
        model.apply(
            None,
            Operation::Put {
                key: "\x01a".into(),
                value: vec![0; size_bytes].into(),
                expiry: Expiry::Never,
            },
        );
    }

    let mut request = ChangesRequest {
        range: KeyRange::all(),
        after,
        up_to: model.state.closed,
        before_images: true,
        // Enough for three small changes with their overhead.
        max_bytes: 3 * kvorum_types::limits::CHANGE_OVERHEAD_BYTES + 16,
        max_rows: usize::MAX,
        max_before_bytes: 1000,
    };
    for expected in [3, 2, 1, 1, 0] {
        let page = model.page(model.engine.view().as_ref(), &request);
        assert_eq!(page.transactions.len(), expected);
        request.after = page.through;
    }
}
