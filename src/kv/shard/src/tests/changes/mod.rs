//! A model test of the changelog: pages of any size must return exactly the committed changes.

mod checks;
mod steps;

use std::collections::BTreeMap;

use proptest::prelude::*;

use steps::{ChangelogStep, steps};

use super::*;
use crate::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest};
use kvorum_rows::engine::{Durability, Family, View};
use kvorum_rows::mvcc::{GcWatermarks, ShardRows};
use kvorum_types::{BeforeImage, Change, Changes, CommitWindow, Direction, Expect, Expiry, codec};

const KEYS: [&str; 5] = ["\x01a", "\x01b", "\x01c\0", "\x01c\0x", "\x01z"];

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
        ranges: vec![KeyRange::all()],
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
        ranges: vec![KeyRange::all()],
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
