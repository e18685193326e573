//! Tests of the shard's state machine: golden scripts, and comparisons with simple models.

mod budgets;
mod changes;
mod constraints;
mod counts;
mod entry_rows;
mod expiry;
mod formats;
mod history;
mod model;
mod offline;
mod script_txn;
mod scripts;
mod split_keys;
mod transactions;

use bytes::Bytes;

use super::{
    AppliedEntry, CommandResult, Evaluator, PageRequest, ReadAttempt, ResolvedTxns, RowsChecksum,
    ShardCommand, ShardEntry, ShardState, TxnCounts, apply, checksum_at, read_key, scan_page,
    scan_short_page,
};
use kvorum_rows::engine::{BatchEntry, Engine, MemoryEngine, Overlay, WriteBatch};
use kvorum_types::{
    BatchStep, BudgetExceeded, BudgetKind, CommitWindow, Decision, Epoch, Expiry, KeyRange,
    Operation, Outcome, Refusal, RequestId, Result, ShardDescriptor, ShardId, Timestamp,
    TxnCommand, TxnOutcome, TxnPart, TxnWrite, limits,
};

fn new_state() -> ShardState {
    ShardState::new(ShardDescriptor {
        id: ShardId::SYSTEM,
        range: KeyRange::all(),
        epoch: Epoch(1),
        replicas: Vec::new(),
    })
}

/// Applies an entry, and adds its rows to `overlay`.
fn apply_to(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    entry: &ShardEntry,
) -> Result<AppliedEntry> {
    let mut batch = WriteBatch::new();
    let applied = apply(state, overlay, &mut batch, &entry.encode())?;
    assert!(!applied.is_ignored && !applied.has_diverged);
    for write in batch {
        match write {
            BatchEntry::Put(family, key, value) => overlay.put(family, key, value),
            BatchEntry::Delete(family, key) => overlay.delete(family, key),
            BatchEntry::DeleteRange(..) => panic!("an entry deletes a range"),
        }
    }
    Ok(applied)
}

/// Evaluates commands, and applies their entry.
fn execute(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    commands: &[ShardCommand],
) -> Result<(Vec<Outcome>, AppliedEntry)> {
    let batch =
        Evaluator::default().evaluate(1, (state, overlay), commands, &|_, execute| execute())?;
    let applied = batch
        .entry
        .map(|entry| apply_to(state, overlay, &entry))
        .transpose()?;
    let outcomes = batch.results.into_iter().map(|result| match result {
        CommandResult::Outcome(outcome) => Ok(outcome),
        CommandResult::Failed(error) => Err(error),
        other => panic!("the command has no outcome: {other:?}"),
    });
    Ok((
        outcomes.collect::<Result<_>>()?,
        applied.unwrap_or_default(),
    ))
}

fn execute_one(
    state: &mut ShardState,
    overlay: &mut Overlay<'_>,
    command: ShardCommand,
) -> Outcome {
    execute(state, overlay, &[command])
        .expect("executes")
        .0
        .remove(0)
}

#[test]
fn a_batch_that_reads_too_much_is_refused() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    let mut run = |operation: Operation, timestamp: u64| {
        let id = RequestId {
            seen_ts: Timestamp(timestamp - 1),
            unique: 0,
        };
        let command = ShardCommand::new(id, Timestamp(timestamp), operation);
        execute_one(&mut state, &mut overlay, command)
    };
    let key = Bytes::from("k");
    let value = Bytes::from(vec![7; limits::MAX_VALUE_BYTES - 1]);
    run(
        Operation::Put {
            key: key.clone(),
            value,
            expiry: Expiry::Never,
        },
        10,
    );

    // Each read adds exactly `MAX_VALUE_BYTES` to the result: 1 byte for the key, and a value that is 1 byte
    // smaller than the limit.
    let max_values = limits::MAX_BATCH_RESULT_BYTES / limits::MAX_VALUE_BYTES;
    let mut gets = |count: usize, timestamp| {
        let mut then = vec![BatchStep::Put {
            key: "other".into(),
            value: "written".into(),
            expiry: Expiry::Never,
        }];
        then.extend((0..count).map(|_| BatchStep::Get { key: key.clone() }));
        run(
            Operation::Batch {
                conditions: Vec::new(),
                then,
                otherwise: Vec::new(),
            },
            timestamp,
        )
    };
    let kind = BudgetKind::ReturnedBytes;
    let amount = ((max_values + 1) * (limits::MAX_VALUE_BYTES - 1)) as u64;
    assert_eq!(
        gets(max_values + 1, 20),
        Outcome::Refused(Refusal::OverBudget(BudgetExceeded { kind, amount }))
    );
    assert!(
        matches!(gets(max_values, 30), Outcome::Batch { results, .. } if results.len() == max_values + 1)
    );
    let read = read_key(
        &overlay,
        TxnCounts::default(),
        b"other",
        Timestamp::MAX,
        &ResolvedTxns::new(),
    );
    let written = read
        .and_then(ReadAttempt::unlocked)
        .expect("reads")
        .expect("exists");
    assert_eq!(
        (written.commit_ts, written.version),
        (Timestamp(30), 1),
        "the refused batch wrote nothing"
    );
}

#[test]
fn a_short_scan_returns_the_complete_page_or_nothing() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    for n in 100..400_u64 {
        let put = Operation::Put {
            key: n.to_string().into(),
            value: vec![0_u8; 1024].into(),
            expiry: Expiry::Never,
        };
        let id = RequestId {
            seen_ts: Timestamp(n - 1),
            unique: 0,
        };
        execute_one(
            &mut state,
            &mut overlay,
            ShardCommand::new(id, Timestamp(n), put),
        );
    }

    // The second page has too many bytes. The third one has to examine all keys.
    for (max_rows, at, is_short) in [(100, 400, true), (200, 400, false), (100, 110, false)] {
        let request = PageRequest {
            max_rows,
            ..PageRequest::new(KeyRange::all(), Timestamp(at))
        };
        let complete =
            scan_page(&overlay, state.counts, &request, &ResolvedTxns::new()).expect("reads");
        let short =
            scan_short_page(&overlay, state.counts, &request, &ResolvedTxns::new()).expect("reads");
        assert_eq!(short, is_short.then_some(complete));
    }
}

/// Replicas are compared at a timestamp, because each of them may have applied a different number of commands.
#[test]
fn later_commands_do_not_change_the_checksum_at_a_timestamp() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    let mut run = |operation: Operation, timestamp: u64| -> [RowsChecksum; 2] {
        let id = RequestId {
            seen_ts: Timestamp(timestamp - 1),
            unique: 0,
        };
        let command = ShardCommand::new(id, Timestamp(timestamp), operation);
        execute_one(&mut state, &mut overlay, command);
        [20, 60]
            .map(|at| checksum_at(&overlay, KeyRange::all(), Timestamp(at), || ()).expect("reads"))
    };
    let put = |key: &'static str, value: &'static str| Operation::Put {
        key: key.into(),
        value: value.into(),
        expiry: Expiry::Never,
    };
    run(put("a", "1"), 10);
    let [before, _] = run(put("b", "1"), 20);
    assert_eq!(before.rows, 2);
    let part = TxnPart {
        writes: vec![TxnWrite::put("b".into(), "locked".into())],
        ..TxnPart::default()
    };
    let prepare = TxnCommand::Prepare {
        primary: "elsewhere".into(),
        part,
        listed: None,
    };
    for (operation, timestamp) in [
        (put("a", "2"), 30),
        (put("c", "1"), 40),
        (Operation::Delete { key: "c".into() }, 50),
        (Operation::Txn(prepare), 60),
    ] {
        let [then, now] = run(operation, timestamp);
        assert_eq!(then, before);
        assert_ne!(now, before);
    }
}

/// If a client uses the same id for two different commits, the second commit may receive the outcome of the
/// first commit. This must not affect other clients: values that were never committed are not written, and
/// the shard keeps working.
#[test]
fn resolving_the_locks_of_another_commit_with_the_same_id_writes_nothing() {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let mut state = new_state();
    let mut run = |unique: u128, operation: Operation, timestamp: u64| {
        let command = ShardCommand::new(
            RequestId {
                seen_ts: Timestamp(1),
                unique,
            },
            Timestamp(timestamp),
            operation,
        );
        execute_one(&mut state, &mut overlay, command)
    };
    let key = Bytes::from("k");
    run(
        1,
        Operation::Put {
            key: key.clone(),
            value: "kept".into(),
            expiry: Expiry::Never,
        },
        20,
    );
    let writes = vec![TxnWrite::put(key.clone(), "lost".into())];
    let part = TxnPart {
        writes,
        ..TxnPart::default()
    };
    let prepare = TxnCommand::Prepare {
        primary: "elsewhere".into(),
        part,
        listed: None,
    };
    let prepared = TxnOutcome::Prepared(CommitWindow::since(Timestamp(30)));
    assert_eq!(run(2, Operation::Txn(prepare), 30), Outcome::Txn(prepared));
    let decision = Decision::Committed {
        commit_ts: Timestamp(10),
    };
    run(
        2,
        Operation::Txn(TxnCommand::ResolveLocks {
            span: KeyRange::all(),
            decision,
        }),
        40,
    );
    let written = run(
        3,
        Operation::Put {
            key: key.clone(),
            value: "next".into(),
            expiry: Expiry::Never,
        },
        50,
    );
    assert!(
        matches!(written, Outcome::Put { version: 2, .. }),
        "the lock was released and nothing was written: {written:?}"
    );
}
