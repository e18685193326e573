//! Tests of the evaluator: the work that commands cause, their budgets, and pending entries.

use super::*;
use crate::{CommandBudget, EvaluatedBatch, RangeValidation};
use kvorum_rows::engine::{Durability, Family};
use kvorum_rows::mvcc::{self, GcWatermarks};
use kvorum_types::{AbortReason, Direction, Error, Expect, Expiry};

/// A leader with its replica.
struct TestLeader {
    engine: MemoryEngine,
    state: ShardState,
    evaluator: Evaluator,
    now: Timestamp,
}

impl TestLeader {
    fn new() -> Self {
        Self {
            engine: MemoryEngine::new(),
            state: new_state(),
            evaluator: Evaluator::default(),
            now: Timestamp(10),
        }
    }

    /// Returns a command with a new id and the largest budget.
    fn command(&mut self, operation: Operation) -> ShardCommand {
        self.now = self.now.plus(1);
        ShardCommand::new(
            RequestId {
                seen_ts: self.now.prev(),
                unique: self.now.0.into(),
            },
            self.now,
            operation,
        )
    }

    /// Evaluates a command at a new timestamp, without applying its entry.
    fn evaluate(&mut self, command: &ShardCommand) -> EvaluatedBatch {
        self.now = self.now.plus(1);
        let commands = [ShardCommand {
            timestamp: self.now,
            ..command.clone()
        }];
        let view = self.engine.view();
        self.evaluator
            .evaluate(1, (&self.state, &*view), &commands, &|_, execute| execute())
            .expect("evaluates")
    }

    /// Applies the entry of a batch, and returns its size. Returns `None` if the entry is ignored.
    fn apply(&mut self, batch: &EvaluatedBatch) -> Option<usize> {
        let Some(payload) = batch.entry.as_ref().map(ShardEntry::encode) else {
            return Some(0);
        };
        let mut rows = WriteBatch::new();
        let applied =
            apply(&mut self.state, &*self.engine.view(), &mut rows, &payload).expect("applies");
        self.engine
            .write(rows, Durability::Buffered)
            .expect("writes");
        (!applied.is_ignored).then_some(payload.len())
    }

    fn submit(&mut self, command: &ShardCommand) -> CommandResult {
        let mut batch = self.evaluate(command);
        self.apply(&batch).expect("is applied");
        batch.results.remove(0)
    }

    fn run(&mut self, operation: Operation) -> Outcome {
        let command = self.command(operation);
        match self.submit(&command) {
            CommandResult::Outcome(outcome) => outcome,
            other => panic!("the command has no outcome: {other:?}"),
        }
    }

    fn get(&self, key: &str) -> Option<Bytes> {
        let read = read_key(
            &*self.engine.view(),
            self.state.counts,
            key.as_bytes(),
            Timestamp::MAX,
            &ResolvedTxns::new(),
        );
        read.and_then(ReadAttempt::unlocked)
            .expect("reads")
            .map(|record| record.value)
    }

    fn rows(&self, family: Family) -> usize {
        self.engine
            .view()
            .scan(family, &KeyRange::all(), Direction::Forward)
            .count()
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Operation {
    Operation::Put {
        key: key.into(),
        value: value.into(),
        expiry: Expiry::Never,
    }
}

fn add(key: &'static str) -> Operation {
    Operation::Add {
        key: key.into(),
        delta: 1,
        expiry: Expiry::Never,
    }
}

fn commit(ranges: Vec<KeyRange>, writes: Vec<TxnWrite>) -> Operation {
    let primary = writes[0].key().clone();
    Operation::Txn(TxnCommand::Commit {
        primary,
        part: TxnPart {
            ranges,
            writes,
            ..TxnPart::default()
        },
    })
}

fn key(number: usize) -> Bytes {
    format!("k{number:05}").into()
}

fn large() -> Bytes {
    vec![7; limits::MAX_VALUE_BYTES].into()
}

#[test]
fn commands_and_retries_read_as_many_rows_however_often_their_key_was_written() {
    let swap = Operation::CompareAndSwap {
        key: "hot".into(),
        expect: Expect::Present,
        value: Some("1".into()),
        expiry: Expiry::Never,
    };
    let txn = commit(
        Vec::new(),
        vec![TxnWrite::Add {
            key: "hot".into(),
            delta: 1,
            expiry: Expiry::Never,
        }],
    );
    for operation in [put("hot", "1"), add("hot"), swap, txn] {
        let read_rows = |writes: usize| {
            let mut leader = TestLeader::new();
            leader.run(add("hot"));
            let retried = leader.command(operation.clone());
            let delayed = leader.command(operation.clone());
            let first = leader.submit(&retried);
            for _ in 0..writes {
                leader.run(add("hot"));
            }
            let retry = leader.evaluate(&retried);
            assert_eq!((&retry.results[0], retry.entry.is_none()), (&first, true));
            [retry.read_rows, leader.evaluate(&delayed).read_rows]
        };
        assert_eq!(read_rows(2048), read_rows(1), "{operation:?}");
        assert!(
            read_rows(1).iter().all(|rows| (1..=5).contains(rows)),
            "{operation:?}"
        );
    }
}

#[test]
fn large_values_are_not_read_or_copied_when_they_are_deleted_and_are_collected_later() {
    let mut leader = TestLeader::new();
    for number in 0..41 {
        leader.run(put(key(number), large()));
    }
    let deletes = (0..40)
        .map(|number| TxnWrite::Delete { key: key(number) })
        .collect();
    let command = leader.command(commit(vec![KeyRange::all()], deletes));
    let budget = CommandBudget {
        read_bytes: 64 * 1024,
        ..CommandBudget::SMALL.larger()
    };
    let batch = leader.evaluate(&ShardCommand { budget, ..command });
    assert!(matches!(
        batch.results[..],
        [CommandResult::Outcome(Outcome::Txn(
            TxnOutcome::Committed { .. }
        ))]
    ));
    assert!(leader.apply(&batch).expect("is applied") < 40 * 512);
    let collect = |leader: &TestLeader| {
        let watermarks = GcWatermarks::new(crate::may_drop);
        watermarks.publish(ShardId::SYSTEM, leader.state.retention());
        let filter = kvorum_rows::engine::GcPolicy::filter_for(&*watermarks, Family::History)
            .expect("a filter");
        let (batch, _) =
            mvcc::delete_values(&*leader.engine.view(), &KeyRange::all(), &filter).expect("reads");
        leader
            .engine
            .write(batch, Durability::Buffered)
            .expect("writes");
        [Family::Value, Family::Garbage].map(|family| leader.rows(family))
    };
    leader.state.safe_point = leader.now.prev();
    assert_eq!(
        collect(&leader),
        [41, 40],
        "snapshots before the deletion need the values"
    );
    leader.state.safe_point = leader.now;
    assert_eq!(collect(&leader), [1, 0]);
    assert_eq!(leader.get("k00040"), Some(large()));
}

#[test]
fn a_recorded_outcome_has_no_values_but_a_retry_returns_them() {
    let then = vec![
        BatchStep::Get {
            key: "large".into(),
        },
        BatchStep::Delete {
            key: "other".into(),
        },
    ];
    let batch = Operation::Batch {
        conditions: Vec::new(),
        then,
        otherwise: Vec::new(),
    };
    for operation in [
        batch,
        Operation::CompareAndSwap {
            key: "large".into(),
            expect: Expect::Absent,
            value: None,
            expiry: Expiry::Never,
        },
    ] {
        let mut leader = TestLeader::new();
        leader.run(put("large", large()));
        let command = leader.command(operation);
        let small = ShardCommand {
            budget: CommandBudget::SMALL,
            ..command.clone()
        };
        assert_eq!(leader.submit(&small), CommandResult::NeedsLargerBudget);
        let first = leader.evaluate(&command);
        assert!(leader.apply(&first).expect("is applied") < 512);
        leader.run(put("large", "replaced"));
        assert!(leader.submit(&command) == first.results[0]);
    }
}

#[test]
fn a_transaction_over_the_largest_budget_is_aborted_for_all_attempts() {
    let mut leader = TestLeader::new();
    // Each lock contains the primary key, and the first one lists all others.
    let long_key = |number| Bytes::from([&key(number)[..], &[b'k'; 1500]].concat());
    let writes = (0..limits::MAX_TXN_KEYS)
        .map(|number| TxnWrite::Delete {
            key: long_key(number),
        })
        .collect();
    let primary = vec![b'a'; limits::MAX_KEY_BYTES].into();
    let part = TxnPart {
        writes,
        ..TxnPart::default()
    };
    let command = leader.command(Operation::Txn(TxnCommand::Prepare {
        primary,
        part: part.clone(),
        listed: None,
    }));
    let refused = leader.submit(&command);
    let CommandResult::Outcome(Outcome::Txn(TxnOutcome::Aborted {
        reason: AbortReason::OverBudget(excess),
    })) = refused
    else {
        panic!("the transaction was not aborted: {refused:?}")
    };
    assert_eq!(excess.kind, BudgetKind::WrittenBytes);
    assert_eq!(
        (leader.rows(Family::Lock), leader.state.counts),
        (0, TxnCounts::default())
    );
    let cheaper = Operation::Txn(TxnCommand::Prepare {
        primary: "a".into(),
        part,
        listed: None,
    });
    assert_eq!(
        leader.submit(&ShardCommand {
            operation: cheaper,
            ..command
        }),
        refused
    );
}

#[test]
fn a_failed_command_is_undone_and_the_others_of_its_batch_are_not() {
    let mut leader = TestLeader::new();
    let writes = vec![TxnWrite::Add {
        key: "n".into(),
        delta: 100,
        expiry: Expiry::Never,
    }];
    let part = TxnPart {
        writes,
        ranges: vec![KeyRange::new("m", None)],
        ..TxnPart::default()
    };
    let prepare = Operation::Txn(TxnCommand::Prepare {
        primary: "n".into(),
        part,
        listed: None,
    });
    let freeze = Operation::Freeze { into: ShardId(9) };
    let commands = [add("a"), add("a"), prepare, freeze, add("a"), add("n")]
        .map(|operation| leader.command(operation));
    let wrapper = |position: usize, execute: &mut dyn FnMut() -> Result<Outcome>| {
        execute().and_then(|outcome| {
            if (1..4).contains(&position) {
                Err(Error::corrupt("a bug"))
            } else {
                Ok(outcome)
            }
        })
    };
    let batch = leader.evaluator.evaluate(
        1,
        (&leader.state, &*leader.engine.view()),
        &commands,
        &wrapper,
    );
    leader
        .apply(&batch.expect("evaluates"))
        .expect("is applied");
    assert_eq!(
        [leader.get("a"), leader.get("n")],
        [Some("2".into()), Some("1".into())]
    );
    assert_eq!(
        (leader.state.counts, &leader.state.frozen),
        (TxnCounts::default(), &None)
    );
}

#[test]
fn entries_build_on_pending_ones_and_are_ignored_without_them() {
    let mut leader = TestLeader::new();
    let batches = [(); 3].map(|()| {
        let command = leader.command(add("a"));
        leader.evaluate(&command)
    });
    assert!(matches!(
        batches[2].results[..],
        [CommandResult::Outcome(Outcome::Added { value: 3, .. })]
    ));
    assert!(leader.apply(&batches[0]).is_some() && leader.apply(&batches[2]).is_none());
    leader.state.replicas_changing = true;
    assert!(
        leader.apply(&batches[1]).is_none(),
        "the replicas have changed since its evaluation"
    );
    leader.evaluator.reset();
    assert!(matches!(
        leader.run(add("a")),
        Outcome::Added { value: 2, .. }
    ));
}

#[test]
fn a_long_range_is_validated_outside_of_the_evaluator_and_no_change_is_missed() {
    for (changed_before, changed_during) in
        [(None, None), (Some(key(4000)), None), (None, Some(key(0)))]
    {
        let mut leader = TestLeader::new();
        let fill = (0..5000)
            .map(|number| TxnWrite::put(key(number), Bytes::new()))
            .collect();
        leader.run(commit(Vec::new(), fill));
        let mut command = leader.command(commit(
            vec![KeyRange::prefix("k")],
            vec![TxnWrite::Delete { key: "z".into() }],
        ));
        if let Some(key) = &changed_before {
            drop(leader.run(put(key.clone(), "new")));
        }

        let first = leader.evaluate(&command);
        assert_eq!(first.results, [CommandResult::NeedsRangeValidation]);
        assert!(first.read_rows < CommandBudget::LARGEST.range_rows + 10);
        let validation = RangeValidation::new(&command.operation, command.id.seen_ts);
        command.validation = Some(validation.clone());
        assert_eq!(leader.submit(&command), CommandResult::NeedsRangeValidation);
        while !validation
            .read_page(&*leader.engine.view(), 1000)
            .expect("reads")
        {
            leader.run(put(
                changed_during.clone().unwrap_or("outside".into()),
                "new",
            ));
        }

        let last = leader.evaluate(&command);
        assert!(last.read_rows < 10);
        let changed = match &last.results[0] {
            CommandResult::Outcome(Outcome::Txn(TxnOutcome::Committed { .. })) => None,
            CommandResult::Outcome(Outcome::Txn(TxnOutcome::Aborted {
                reason: AbortReason::Changed { key, .. },
            })) => Some(key.clone()),
            other => panic!("unexpected result: {other:?}"),
        };
        assert_eq!(changed, changed_before.or(changed_during));
    }
}

#[test]
fn a_put_does_not_read_the_locks_of_other_keys() {
    let mut leader = TestLeader::new();
    let reads = (0..5000).map(key).collect();
    let part = TxnPart {
        reads,
        ranges: vec![KeyRange::prefix("a")],
        ..TxnPart::default()
    };
    leader.run(Operation::Txn(TxnCommand::Prepare {
        primary: "elsewhere".into(),
        part,
        listed: None,
    }));
    for _ in 0..2 {
        let command = ShardCommand {
            budget: CommandBudget::SMALL,
            ..leader.command(put("z", "1"))
        };
        assert!(matches!(
            leader.submit(&command),
            CommandResult::Outcome(Outcome::Put { .. })
        ));
        assert!(matches!(
            leader.run(put("a1", "1")),
            Outcome::Refused(Refusal::Locked(_))
        ));

        // A new leader has to read the range locks once.
        leader.evaluator.reset();
    }
}

#[test]
fn a_range_is_deleted_in_small_steps_and_a_late_prepare_deletes_nothing() {
    use crate::{ChangesPagePlan, ChangesRequest};
    use kvorum_changelog::{ChangelogMerger, ChangelogPage};

    const KEYS: usize = 2 * limits::MAX_TXN_KEYS + 500;
    let mut leader = TestLeader::new();
    let range = KeyRange::prefix("k");
    leader.run(commit(
        Vec::new(),
        (0..KEYS)
            .map(|number| TxnWrite::put(key(number), "v".into()))
            .collect(),
    ));
    let part = TxnPart {
        deletions: vec![range.clone()],
        ..TxnPart::default()
    };
    let prepare = leader.command(Operation::Txn(TxnCommand::Prepare {
        primary: "p".into(),
        part,
        listed: None,
    }));
    leader.submit(&prepare);
    assert!(matches!(
        leader.run(put("k-new", "v")),
        Outcome::Refused(Refusal::Locked(_))
    ));
    let commit_ts = leader.now;
    let resolve = TxnCommand::ResolveLocks {
        span: range.clone(),
        decision: Decision::Committed { commit_ts },
    };
    let resolve = ShardCommand {
        operation: Operation::Txn(resolve),
        ..prepare.clone()
    };
    leader.submit(&resolve);
    assert!(matches!(
        leader.run(put(key(0), "later")),
        Outcome::Put { version: 1, .. }
    ));
    leader.submit(&prepare);
    assert_eq!(leader.state.counts.deletion_locks, 2);
    for _ in 0..KEYS / 1000 {
        let batch = leader.evaluate(&resolve);
        assert!(leader.apply(&batch).expect("is applied") < 1024 * 1024);
    }

    assert_eq!(leader.state.counts, TxnCounts::default());
    assert_eq!(
        (leader.get("k00000"), leader.get("k20499")),
        (Some("later".into()), None)
    );

    // The first page ends before the deletion. A merger that omits the deletion doesn't need its last part.
    for (max_changes, expected) in [(None, (KEYS, 4)), (Some(limits::MAX_TXN_KEYS), (0, 3))] {
        let merger = ChangelogMerger::new(vec![range.clone()], prepare.id.seen_ts).expect("keys");
        let mut merger = merger.with_max_changes(max_changes);
        let mut pages = 0;
        while merger.watermark() < commit_ts {
            let next = merger.next_requests(usize::MAX).remove(0);
            let request = ChangesRequest {
                ranges: vec![next.range.clone()],
                after: next.after,
                up_to: commit_ts,
                before_images: false,
                max_bytes: limits::MAX_PAGE_BYTES,
                max_rows: 100,
                max_before_bytes: 0,
            };
            let view = leader.engine.view();
            let plan = ChangesPagePlan::new(&*view, &leader.state, &request).expect("reads");
            let page = plan.read_values(&*view, &request).expect("reads");
            let range = KeyRange::new(next.range.start, page.rest.or(next.range.end));
            let after = next.after;
            let through = page.through;
            let transactions = page.transactions;
            merger
                .accept(ChangelogPage {
                    range,
                    epoch: Epoch(1),
                    after,
                    through,
                    transactions,
                })
                .expect("valid");
            pages += 1;
        }

        assert_eq!(
            (merger.next().expect("the deletion").changes.len(), pages),
            expected
        );
    }

    // The parts of the deletion have only the keys of the requested ranges, which count together towards the limit.
    let between = |first, end| KeyRange::new(key(first), Some(key(end)));
    let request = ChangesRequest {
        ranges: vec![
            between(10, 6010),
            between(7000, 7001),
            between(9000, 15_000),
        ],
        after: commit_ts.prev(),
        up_to: commit_ts,
        before_images: false,
        max_bytes: limits::MAX_PAGE_BYTES,
        max_rows: 100,
        max_before_bytes: 0,
    };
    let view = leader.engine.view();
    let plan = ChangesPagePlan::new(&*view, &leader.state, &request).expect("reads");
    let page = plan.read_values(&*view, &request).expect("reads");
    let keys = page.transactions[0]
        .changes
        .iter()
        .map(|change| &change.key);
    let expected = (10..6010).chain([7000]).chain(9000..12_999).map(key);
    assert!(keys.cloned().eq(expected));
    assert_eq!(page.rest, Some(key(12_999)));
}

/// Each step copies its values to the history. A full disk has room only for the copies of a few steps.
#[test]
fn the_history_of_a_committed_deletion_can_be_discarded_after_each_small_step() {
    const KEYS: usize = 3000;
    let range = KeyRange::prefix("k");
    let as_range = TxnPart {
        deletions: vec![range.clone()],
        ..TxnPart::default()
    };
    let key_by_key = TxnPart {
        writes: (0..KEYS)
            .map(|number| TxnWrite::Delete { key: key(number) })
            .collect(),
        ..TxnPart::default()
    };

    for part in [as_range, key_by_key] {
        let mut leader = TestLeader::new();
        let value = Bytes::from(vec![7; limits::MAX_INLINE_VALUE_BYTES]);
        let puts = (0..KEYS).map(|number| TxnWrite::put(key(number), value.clone()));
        leader.run(commit(Vec::new(), puts.collect()));
        let prepare = leader.command(Operation::Txn(TxnCommand::Prepare {
            primary: "p".into(),
            part,
            listed: None,
        }));
        leader.submit(&prepare);
        let commit_ts = leader.now.plus(1);

        let discarded = leader.run(Operation::AdvanceSafePoint {
            safe_point: commit_ts,
            truncated: commit_ts,
            is_urgent: true,
        });
        let safe_point = commit_ts;
        assert_eq!(discarded, Outcome::SafePoint { safe_point });
        assert_eq!(leader.state.truncated, commit_ts);

        let resolve = ShardCommand {
            operation: Operation::Txn(TxnCommand::ResolveLocks {
                span: range.clone(),
                decision: Decision::Committed { commit_ts },
            }),
            ..prepare.clone()
        };
        for _ in 0..KEYS / 250 {
            let batch = leader.evaluate(&resolve);
            assert!(leader.apply(&batch).expect("is applied") < 1024 * 1024);
        }
        assert_eq!(leader.state.counts, TxnCounts::default());
        assert_eq!((leader.get("k00000"), leader.get("k02999")), (None, None));

        let expired = mvcc::expired_versions(&*leader.engine.view(), ShardId::SYSTEM, safe_point);
        let expired_bytes = expired.expect("reads").expect("old versions").size_bytes;
        assert!(expired_bytes > (KEYS * value.len()) as u64);

        // No tombstone proves the commit any more, so a late prepare must be refused for its age.
        leader.submit(&prepare);
        assert_eq!(leader.state.counts, TxnCounts::default());
    }
}

#[test]
fn an_overwrite_guard_finds_each_newer_value_and_ignores_deletions_and_expiries() {
    use kvorum_types::Condition;
    use kvorum_types::codec::keyspace::user_key;

    let key = |number: usize| user_key(&key(number));
    let expires_at = Timestamp::from_ms(1);
    let expiry = Expiry::from_unix_ms(expires_at.unix_ms());
    let cases = [(None, None), (Some(key(4000)), None), (None, Some(key(9)))];
    let cases = cases.iter().flat_map(|case| [(case, true), (case, false)]);
    for ((written_before, written_during), deletes_range) in cases {
        let mut leader = TestLeader::new();
        let puts = |expiry| {
            let put = |number| TxnWrite::expiring_put(key(number), Bytes::new(), expiry);
            (0..5000).map(put).collect::<Vec<_>>()
        };
        leader.run(commit(Vec::new(), puts(expiry)));
        let mut part = TxnPart::default();
        part.conditions.push(Condition {
            key: user_key(b""),
            expect: Expect::NotWrittenAfter(leader.now),
        });
        if deletes_range {
            part.deletions = vec![KeyRange::prefix(user_key(b"k"))];
        } else {
            part.writes = puts(Expiry::Never);
        }
        let mut command = leader.command(Operation::Txn(TxnCommand::Prepare {
            primary: user_key(b"primary"),
            part,
            listed: None,
        }));

        leader.run(Operation::Delete { key: key(1) });
        leader.now = expires_at;
        let expire = |number| Operation::Expire {
            keys: vec![key(number)],
            now_unix_ms: expires_at.unix_ms(),
        };
        assert_eq!(leader.run(expire(2)), Outcome::Expired { deleted_keys: 1 });
        // An empty value must not pass for a tombstone.
        if let Some(key) = written_before {
            leader.run(put(key.clone(), ""));
        }
        if deletes_range {
            assert_eq!(leader.submit(&command), CommandResult::NeedsRangeValidation);
            let validation = RangeValidation::new(&command.operation, command.id.seen_ts);
            command.validation = Some(validation.clone());
            assert_eq!(leader.submit(&command), CommandResult::NeedsRangeValidation);
            let view = leader.engine.view();
            while !validation.read_page(&*view, 1000).expect("reads") {}
        }
        leader.run(expire(3));
        if let Some(key) = written_during {
            leader.run(put(key.clone(), ""));
        }

        let refused = match leader.submit(&command) {
            CommandResult::Outcome(Outcome::Txn(TxnOutcome::Prepared(window))) => {
                assert_eq!(window.expires_at, None);
                None
            }
            CommandResult::Outcome(Outcome::Txn(TxnOutcome::Aborted {
                reason: AbortReason::Changed { key, .. },
            })) => Some(key),
            other => panic!("unexpected result: {other:?}"),
        };
        assert_eq!(refused, written_before.clone().or(written_during.clone()));
    }
}
