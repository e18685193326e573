//! Entries that refer to staged values (rule R16), and lists of cleanup commands (rule R15).

use kvorum_rows::engine::{Family, View};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::{Direction, TxnListItem};

use super::*;

fn txn(unique: u128) -> RequestId {
    RequestId {
        seen_ts: Timestamp(1),
        unique,
    }
}

/// Returns a value that compression can't shorten.
fn value(size_bytes: usize) -> Bytes {
    (0..size_bytes)
        .map(|position| xxhash_rust::xxh3::xxh3_64(&position.to_le_bytes()) as u8)
        .collect()
}

fn prepare(key: &str, value: Bytes) -> Operation {
    let key = user_key(key.as_bytes());
    let part = TxnPart {
        writes: vec![TxnWrite::put(key.clone(), value)],
        ..TxnPart::default()
    };
    Operation::Txn(TxnCommand::Prepare {
        primary: key,
        part,
        listed: None,
    })
}

fn resolve(key: &str, commit_ts: u64) -> TxnCommand {
    let span = KeyRange::single(user_key(key.as_bytes()));
    TxnCommand::ResolveLocks {
        span,
        decision: Decision::Committed {
            commit_ts: Timestamp(commit_ts),
        },
    }
}

/// The entries of a leader, and the rows that it has computed for them.
struct LeaderLog {
    payloads: Vec<Bytes>,
    rows: Vec<BatchEntry>,
    outcomes: Vec<CommandResult>,
}

/// Evaluates batches of commands with their transactions. The timestamps are 10, 20, and so on.
fn evaluate(batches: Vec<Vec<(u128, Operation)>>) -> LeaderLog {
    let engine = MemoryEngine::new();
    let mut evaluator = Evaluator::default();
    let mut log = LeaderLog {
        payloads: Vec::new(),
        rows: Vec::new(),
        outcomes: Vec::new(),
    };
    let mut timestamps = (10..).step_by(10).map(Timestamp);
    for batch in batches {
        let commands = batch.into_iter().zip(&mut timestamps);
        let commands: Vec<_> = commands
            .map(|((unique, it), ts)| ShardCommand::new(txn(unique), ts, it))
            .collect();
        let batch = evaluator.evaluate(
            1,
            (&new_state(), &*engine.view()),
            &commands,
            &|_, execute| execute(),
        );
        let batch = batch.expect("evaluates");
        let entry = batch.entry.expect("writes rows");
        if let ShardEntry::Writes(_, rows) = &entry {
            log.rows.extend_from_slice(rows.batch().entries());
        }
        log.payloads.push(entry.encode());
        log.outcomes.extend(batch.results);
    }
    log
}

fn all_rows(writes: impl IntoIterator<Item = BatchEntry>) -> Vec<(Bytes, Bytes)> {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(&*view);
    add_writes(&mut overlay, writes);
    let rows = Family::ALL
        .into_iter()
        .flat_map(|family| overlay.scan(family, &KeyRange::all(), Direction::Forward));
    rows.collect::<Result<_>>().expect("rows")
}

fn add_writes(overlay: &mut Overlay<'_>, writes: impl IntoIterator<Item = BatchEntry>) {
    for write in writes {
        match write {
            BatchEntry::Put(family, key, value) => overlay.put(family, key, value),
            BatchEntry::Delete(family, key) => overlay.delete(family, key),
            BatchEntry::DeleteRange(..) => panic!("an entry deletes a range"),
        }
    }
}

/// Applies a log in chunks that share a write batch. Returns the rows, or `None` if the replica has diverged.
fn replicate(
    log: &LeaderLog,
    chunk_entries: usize,
    damage: impl Fn(&mut Overlay<'_>),
) -> Option<Vec<(Bytes, Bytes)>> {
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut stored = Overlay::new(&*view);
    let mut state = new_state();
    for chunk in log.payloads.chunks(chunk_entries) {
        let mut batch = WriteBatch::new();
        for payload in chunk {
            let before_bytes = batch.size_bytes();
            if apply(&mut state, &stored, &mut batch, payload)
                .expect("applies")
                .has_diverged
            {
                return None;
            }
            assert!(batch.size_bytes() - before_bytes <= crate::applied_bytes(payload));
        }
        add_writes(&mut stored, batch);
        damage(&mut stored);
    }
    Some(all_rows(stored.into_batch()))
}

fn commit_in_two_entries(size_bytes: usize) -> LeaderLog {
    evaluate(vec![
        vec![(1, prepare("a", value(size_bytes)))],
        vec![(1, Operation::Txn(resolve("a", 10)))],
    ])
}

#[test]
fn a_replica_gets_the_leaders_rows_however_entries_are_grouped() {
    for size_bytes in [
        0,
        1,
        256,
        limits::MAX_INLINE_VALUE_BYTES,
        limits::MAX_INLINE_VALUE_BYTES + 1,
        1_500_000,
    ] {
        let put = Operation::Put {
            key: user_key(b"a"),
            value: "put".into(),
            expiry: Default::default(),
        };
        let log = evaluate(vec![
            vec![(1, prepare("a", value(size_bytes)))],
            // The key is committed, overwritten and locked again in one entry.
            vec![
                (1, Operation::Txn(resolve("a", 10))),
                (2, put),
                (3, prepare("a", "third".into())),
            ],
            // The second lock is released in its own entry.
            vec![
                (3, Operation::Txn(resolve("a", 40))),
                (4, prepare("a", "fourth".into())),
                (4, Operation::Txn(resolve("a", 60))),
            ],
        ]);
        for chunk_entries in 1..=3 {
            let replicated = replicate(&log, chunk_entries, |_| {});
            assert!(
                replicated == Some(all_rows(log.rows.clone())),
                "{size_bytes} bytes, chunks of {chunk_entries}"
            );
        }
    }
}

#[test]
fn a_staged_value_is_in_only_one_entry() {
    let log = commit_in_two_entries(2000);
    assert!(
        log.payloads[0].len() > 2000 && log.payloads[1].len() < 250,
        "{}",
        log.payloads[1].len()
    );
}

#[test]
fn a_replica_with_a_missing_or_wrong_lock_has_diverged() {
    let log = commit_in_two_entries(100);
    let BatchEntry::Put(Family::Lock, row, lock) = &log.rows[0] else {
        panic!("the first row is the lock")
    };
    let mut changed = lock.to_vec();
    changed[lock.len() - 50] ^= 1;
    assert_eq!(
        replicate(&log, 1, |rows| rows.delete(Family::Lock, row.clone())),
        None
    );
    assert_eq!(
        replicate(&log, 1, |rows| rows.put(
            Family::Lock,
            row.clone(),
            changed.clone()
        )),
        None
    );
    assert_eq!(
        replicate(&log, 1, |rows| rows.put(
            Family::Lock,
            row.clone(),
            "malformed"
        )),
        None
    );
}

#[test]
fn a_replica_that_ignores_the_locks_in_its_batch_is_noticed() {
    let log = commit_in_two_entries(100);
    bugs::set(Some(Bug::StagedValueOnlyFromStore));
    let replicated = replicate(&log, 2, |_| {});
    bugs::set(None);
    assert_eq!(replicated, None);
}

#[test]
fn a_truncated_entry_with_packed_rows_is_an_error() {
    let payload = &commit_in_two_entries(100).payloads[0];
    for length in 0..payload.len() {
        let applied = apply(
            &mut new_state(),
            &*MemoryEngine::new().view(),
            &mut WriteBatch::new(),
            &payload.slice(..length),
        );
        assert!(applied.is_err(), "{length} of {} bytes", payload.len());
    }
}

#[test]
fn each_item_of_a_list_succeeds_or_fails_by_itself() {
    let item = |unique, command| TxnListItem {
        txn: txn(unique),
        command,
    };
    let Operation::Txn(not_cleanup) = prepare("c", "3".into()) else {
        unreachable!()
    };
    let items = vec![
        item(1, resolve("a", 9999)),
        item(3, not_cleanup),
        item(2, resolve("b", 20)),
    ];
    let log = evaluate(vec![
        vec![(1, prepare("a", "1".into())), (2, prepare("b", "2".into()))],
        vec![(1, Operation::Cleanup(items))],
    ]);
    let resolved = TxnOutcome::LocksResolved {
        covered: KeyRange::single(user_key(b"b")),
    };
    assert_eq!(
        log.outcomes[2],
        CommandResult::Outcome(Outcome::Cleanup(vec![None, None, Some(resolved)]))
    );

    let versions = log
        .rows
        .iter()
        .filter(|write| matches!(write, BatchEntry::Put(Family::Current, ..)));
    assert_eq!(versions.count(), 1);
}
