//! Tests transactions with a fake cluster and injected faults.

mod application_errors;
mod scans;

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::fake::{FakeCluster, FakeState, NodeFault};
use crate::{ConflictReason, ReadPolicy, Record, Row, ScanOptions};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::{NodeId, RequestId, TxnPart, TxnWrite, limits};

const SHORT: Duration = Duration::from_millis(400);

fn text(record: Option<&Record>) -> Option<&str> {
    record.map(|record| std::str::from_utf8(&record.value).expect("the tests' values are text"))
}

fn number(record: Option<Record>) -> i64 {
    text(record.as_ref()).map_or(0, |text| text.parse().expect("a number"))
}

fn part(state: &FakeState, nth: usize) -> TxnPart {
    state.commits[nth].part.clone()
}

/// Returns the keys as text, without their keyspace byte.
fn names(keys: &[Bytes]) -> Vec<&str> {
    keys.iter()
        .map(|key| std::str::from_utf8(&key[1..]).expect("the tests' keys are text"))
        .collect()
}

async fn value_of(client: &Client, key: &str) -> Option<String> {
    client
        .get(key)
        .await
        .expect("get")
        .map(|record| String::from_utf8_lossy(&record.value).into_owned())
}

#[tokio::test]
async fn transactions_over_several_shards_commit_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("apple", "10").await.expect("put");
    client.put("zebra", "old").await.expect("put");
    let done = client
        .transact(|txn| async move {
            let held = txn.get_many(["zebra", "apple", "none"]).await?;
            assert_eq!(
                (text(held[0].as_ref()), text(held[1].as_ref())),
                (Some("old"), Some("10"))
            );
            assert_eq!(held[2], None);
            txn.put("kiwi", "new")?;
            txn.delete("zebra")?;
            txn.add("apple", 5)?;
            assert_eq!(
                text(txn.get("kiwi").await?.as_ref()),
                Some("new"),
                "own writes are seen"
            );
            assert_eq!(txn.get("zebra").await?, None);
            let apple = txn.get("apple").await?.expect("there");
            assert_eq!(
                (&apple.value[..], apple.commit_ts, apple.version),
                (&b"15"[..], Timestamp(0), 0)
            );
            txn.start_ts().await
        })
        .await
        .expect("committed");
    assert_eq!(done.attempts, 1);
    let records = client
        .get_many(["apple", "kiwi", "zebra"])
        .await
        .expect("get_many")
        .records;
    assert_eq!(
        (text(records[0].as_ref()), text(records[1].as_ref())),
        (Some("15"), Some("new"))
    );
    assert_eq!(records[2], None);
    assert!(
        records
            .iter()
            .flatten()
            .all(|record| record.commit_ts == done.commit_ts)
    );
    let state = cluster.state.lock();
    let sent = part(&state, 0);
    assert_eq!(names(&sent.reads), ["apple", "none", "zebra"]);
    let written: Vec<Bytes> = sent
        .writes
        .iter()
        .map(|write| write.key().clone())
        .collect();
    assert_eq!(names(&written), ["apple", "kiwi", "zebra"]);
    assert!(matches!(&sent.writes[0], TxnWrite::Add { delta: 5, .. }));
    assert_eq!(
        state.commits[0].id.seen_ts, done.value,
        "the id contains the start timestamp"
    );
}

#[tokio::test]
async fn the_first_read_determines_the_start_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_read_policy(ReadPolicy::Leader);
    let done = client
        .transact(|txn| async move {
            let held = number(txn.get("b").await?);
            txn.put("b", (held + 1).to_string())
        })
        .await
        .expect("committed");
    assert_eq!(done.attempts, 1);
    client
        .transact(|txn| async move {
            txn.put("b", "1")?;
            txn.put("t", "2")
        })
        .await
        .expect("committed");
    let state = cluster.state.lock();
    assert_eq!(state.timestamps, 0, "the start needs no extra round trip");
    assert_eq!(
        state.requests.values().sum::<usize>(),
        3,
        "one read and two commits"
    );
    assert_eq!(
        state.requests[&NodeId(1)],
        3,
        "a commit goes to the leader of its smallest written key"
    );
}

#[tokio::test]
async fn changes_to_keys_that_were_read_cause_a_retry() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    let runs = AtomicU32::new(0);
    let done = client
        .transact(|txn| {
            let runs = &runs;
            let client = &client;
            async move {
                let held = number(txn.get("b").await?);
                if runs.fetch_add(1, Ordering::Relaxed) < 2 {
                    client.add("b", 10).await?;
                }
                txn.put("t", (held * 2).to_string())?;
                Ok(held)
            }
        })
        .await
        .expect("committed");
    assert_eq!((done.value, done.attempts), (21, 3));
    assert_eq!(value_of(&client, "t").await.as_deref(), Some("42"));
    let ids: HashSet<RequestId> = cluster
        .state
        .lock()
        .commits
        .iter()
        .map(|came| came.id)
        .collect();
    assert_eq!(ids.len(), 3, "each attempt is a separate transaction");
}

#[tokio::test]
async fn blind_writes_do_not_conflict() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let done = client
        .transact(|txn| {
            let client = &client;
            async move {
                txn.get("other").await?;
                client.put("b", "theirs").await?;
                client.add("t", 1).await?;
                txn.put("b", "ours")?;
                txn.add("t", 1)
            }
        })
        .await
        .expect("committed");
    assert_eq!(done.attempts, 1);
    assert_eq!(value_of(&client, "b").await.as_deref(), Some("ours"));
    assert_eq!(value_of(&client, "t").await.as_deref(), Some("2"));
}

#[tokio::test]
async fn a_commit_without_a_reply_is_sent_again_with_its_id() {
    for faults in [
        vec![NodeFault::ApplyThenDisconnect],
        vec![
            NodeFault::Disconnect,
            NodeFault::Reply(ErrorKind::Unavailable),
        ],
        vec![
            NodeFault::ApplyThenUndetermined,
            NodeFault::ApplyThenDisconnect,
        ],
        // The second attempt is blocked by a lock. This doesn't mean that the first attempt had no effect.
        vec![
            NodeFault::ApplyThenDisconnect,
            NodeFault::Locked,
            NodeFault::Locked,
        ],
    ] {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        cluster.inject(1, faults.clone());
        let done = client
            .transact(|txn| async move { txn.add("counter", 1) })
            .await
            .expect("committed");
        assert_eq!(done.attempts, 1, "{faults:?}: the closure runs once");
        assert_eq!(value_of(&client, "counter").await.as_deref(), Some("1"));
        let state = cluster.state.lock();
        let ids: HashSet<_> = state.ids.iter().collect();
        assert_eq!((ids.len(), state.effects), (1, 1), "{faults:?}");
    }
}

#[tokio::test]
async fn a_recorded_conflict_is_the_outcome_of_earlier_attempts() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let runs = AtomicU32::new(0);
    let done = client
        .transact(|txn| {
            let runs = &runs;
            let cluster = &cluster;
            let client = &client;
            async move {
                txn.get("b").await?;
                if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                    client.put("b", "theirs").await?;
                    cluster.inject(1, [NodeFault::ApplyThenDisconnect]);
                }
                txn.put("c", "ours")
            }
        })
        .await
        .expect("committed");

    // The first commit was rejected, but the reply was lost. When the same commit was sent again, the node
    // returned the recorded conflict. The closure then ran a second time.
    assert_eq!((done.attempts, runs.into_inner()), (2, 2));
    assert_eq!(cluster.state.lock().commits.len(), 3);
}

#[tokio::test]
async fn only_unknown_outcomes_are_undetermined() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(SHORT);
    let named = || client.transaction().label("transfer 7");

    // If every attempt gets an error as its reply, it is certain that nothing was written.
    cluster.inject_always(NodeFault::Reply(ErrorKind::Unavailable));
    let error = named()
        .run(|txn| async move { txn.put("b", "1") })
        .await
        .expect_err("every node is unavailable");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");

    // One attempt gets no reply, and no later attempt reveals its outcome.
    for last in [
        NodeFault::Reply(ErrorKind::Unavailable),
        NodeFault::Locked,
        NodeFault::NoReply,
    ] {
        cluster.state.lock().always.clear();
        client
            .timestamp()
            .await
            .expect("a fresh timestamp for the id");
        cluster.inject_always(last);
        cluster.inject(1, [NodeFault::ApplyThenDisconnect]);
        let error = named()
            .run(|txn| async move { txn.put("b", "2") })
            .await
            .expect_err("unknown outcome");
        assert_eq!(error.kind, ErrorKind::Undetermined, "{last:?}: {error}");
        assert!(error.message.contains("transfer 7"), "{error}");
    }

    // The outcome also remains unknown if a retry is rejected because its id is too old. Use a new cluster
    // for this: a delayed retry of an earlier write could otherwise use up the injected fault.
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(SHORT);
    let named = || client.transaction().label("transfer 7");
    client
        .timestamp()
        .await
        .expect("a fresh timestamp for the id");
    cluster.inject_always(NodeFault::Reply(ErrorKind::TooOld));
    cluster.inject(1, [NodeFault::Disconnect]);
    let error = named()
        .run(|txn| async move { txn.put("b", "3") })
        .await
        .expect_err("unknown outcome");
    assert_eq!(error.kind, ErrorKind::Undetermined, "{error}");
}

#[tokio::test]
async fn conflicts_are_retried_until_the_deadline_or_the_maximum_number_of_attempts() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.inject_always(NodeFault::Locked);
    let blind = |txn: Txn| async move { txn.put("b", "1") };
    let error = client
        .transaction()
        .label("greedy")
        .max_attempts(3)
        .run(blind)
        .await
        .expect_err("always locked");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    assert!(
        error.message.contains("greedy") && error.message.contains("3 attempts"),
        "{error}"
    );
    let conflict = error.conflict.expect("details of the conflict");
    assert_eq!(
        (conflict.reason, conflict.key),
        (ConflictReason::Locked, Some("held".into()))
    );
    assert_eq!(cluster.state.lock().requests[&NodeId(1)], 3);
    let error = client
        .transaction()
        .deadline(SHORT)
        .run(blind)
        .await
        .expect_err("always locked");
    assert!(
        error.kind == ErrorKind::Conflict && error.message.contains("before the deadline"),
        "{error}"
    );
    assert!(
        cluster.state.lock().requests[&NodeId(1)] > 5,
        "the commit was retried"
    );
}

#[tokio::test]
async fn a_closure_that_exceeds_the_deadline_is_dropped() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let slow = client.transaction().label("slow").deadline(SHORT);
    let error = slow
        .run(|txn| async move {
            txn.put("b", "1")?;
            std::future::pending::<Result<()>>().await
        })
        .await
        .expect_err("the closure never returns");
    assert!(
        error.kind == ErrorKind::Unavailable && error.message.contains("slow"),
        "{error}"
    );
    let past = client.with_deadline(Duration::ZERO);
    let error = past
        .transact(|txn| async move { txn.put("b", "1") })
        .await
        .expect_err("past");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(cluster.state.lock().requests.is_empty());
}

#[derive(Debug, PartialEq)]
enum TransferError {
    InsufficientFunds(i64),
    Store(Error),
}

impl From<Error> for TransferError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

#[tokio::test]
async fn an_error_of_the_closure_ends_the_transaction() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "3").await.expect("put");
    let error = client
        .transaction()
        .try_run(|txn| async move {
            let held = number(txn.get("b").await?);
            txn.put("b", (held - 5).to_string())?;
            if held < 5 {
                return Err(TransferError::InsufficientFunds(held));
            }
            Ok(())
        })
        .await
        .expect_err("insufficient funds");
    assert_eq!(error, TransferError::InsufficientFunds(3));
    let error = client
        .transact(|txn| async move {
            txn.delete("b")?;
            Err::<(), _>(Error::invalid("not today"))
        })
        .await
        .expect_err("refused");
    assert_eq!(error, Error::invalid("not today"));
    assert!(cluster.state.lock().commits.is_empty());
    assert_eq!(value_of(&client, "b").await.as_deref(), Some("3"));
}

#[tokio::test]
async fn transactions_over_the_limits_are_rejected_by_the_client() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let keys = client
        .transact(|txn| async move {
            for n in 0..=limits::MAX_TXN_KEYS {
                txn.put(format!("k{n}"), "v")?;
            }
            Ok(())
        })
        .await
        .expect_err("10,001 keys");
    let bytes = client
        .transact(|txn| async move {
            for n in 0..8 {
                // The limit is enforced even if the closure ignores this error.
                let _refused = txn.put(format!("k{n}"), vec![0; limits::MAX_VALUE_BYTES]);
            }
            Ok(())
        })
        .await
        .expect_err("16 MiB of values, plus the keys");
    let ranges = client
        .transact(|txn| async move {
            let mut buffer = txn.inner.buffer.lock();
            for n in 0..=limits::MAX_TXN_RANGES {
                let scan = buffer.begin_scan();
                let start = format!("k{n:04}");
                let end = format!("k{n:04}a");
                buffer.record_scanned(scan, kvorum_types::KeyRange::new(start, Some(end.into())));
            }
            drop(buffer);
            txn.put("k", "v")
        })
        .await
        .expect_err("1,001 ranges");
    for (error, says) in [(keys, "10001"), (bytes, "16777216"), (ranges, "1001")] {
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains(says),
            "{error}"
        );
    }

    for wrong in ["", &"k".repeat(limits::MAX_KEY_BYTES + 1)] {
        let error = client
            .transact(|txn| async move { txn.add(wrong, 1) })
            .await
            .expect_err("wrong key");
        assert_eq!(error.kind, ErrorKind::Invalid);
    }
    assert!(cluster.state.lock().requests.is_empty());
}

#[tokio::test]
async fn transactions_that_only_read_need_no_commit_and_never_conflict() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    client.put("t", "1").await.expect("put");
    for read_only in [false, true] {
        let mut transaction = client.transaction();
        if read_only {
            transaction = transaction.read_only();
        }
        let done = transaction
            .run(|txn| {
                let client = &client;
                async move {
                    let before = txn.get("b").await?;
                    try_join(client.put("b", "9"), client.put("t", "9")).await?;
                    let after = txn.get_many(["b", "t"]).await?;
                    assert_eq!(before, after[0]);
                    let rows = txn.scan(ScanOptions::all()).collect_rows().await?;
                    assert_eq!(rows.len(), 2);
                    assert_eq!(rows[1].record, after[1].clone().expect("there"));
                    Ok((txn.start_ts().await?, after))
                }
            })
            .await
            .expect("read");
        let (start_ts, values) = done.value;
        assert_eq!((done.attempts, done.commit_ts), (1, start_ts));
        assert!(
            values
                .iter()
                .flatten()
                .all(|record| record.commit_ts < start_ts)
        );
    }

    let refused = client
        .read_only(|txn| async move { txn.put("b", "1") })
        .await
        .expect_err("read-only");
    assert_eq!(refused.kind, ErrorKind::Invalid);
    let nothing = client
        .transact(|_| async { Ok(()) })
        .await
        .expect("there is nothing to commit");
    assert_eq!(nothing.commit_ts, Timestamp::ZERO);
    let late = client
        .transact(|txn| async move {
            txn.put("b", "1")?;
            txn.read_only()
        })
        .await
        .expect_err("the transaction has already written");
    assert_eq!(late.kind, ErrorKind::Invalid);
    assert!(cluster.state.lock().commits.is_empty());
}

#[tokio::test]
async fn snapshots_read_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "1").await.expect("put");
    let snapshot = client.snapshot(client.timestamp().await.expect("timestamp"));
    client.put("b", "2").await.expect("put");
    client.put("t", "2").await.expect("put");
    assert_eq!(
        text(snapshot.get("b").await.expect("get").as_ref()),
        Some("1")
    );
    let records = snapshot.get_many(["t", "b"]).await.expect("get_many");
    assert_eq!(
        (records[0].as_ref(), text(records[1].as_ref())),
        (None, Some("1"))
    );
    assert_eq!(
        snapshot
            .scan(ScanOptions::all())
            .collect_rows()
            .await
            .expect("scan")
            .len(),
        1
    );
    assert!(
        snapshot
            .scan(ScanOptions::all().at(snapshot.at()))
            .next()
            .await
            .expect("a row")
            .is_ok()
    );
    let other = snapshot
        .scan(ScanOptions::all().at(Timestamp(1)))
        .next()
        .await
        .expect("an item");
    assert_eq!(
        other.expect_err("another timestamp").kind,
        ErrorKind::Invalid
    );
    let zero = client
        .snapshot(Timestamp::ZERO)
        .get("b")
        .await
        .expect_err("before everything");
    assert_eq!(zero.kind, ErrorKind::Invalid);
}

#[tokio::test]
async fn an_outdated_start_timestamp_is_replaced() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.inject(1, [NodeFault::Reply(ErrorKind::TooOld)]);
    let done = client
        .transact(|txn| async move { txn.put("b", "1") })
        .await
        .expect("committed");
    assert_eq!(done.attempts, 2);
    let state = cluster.state.lock();
    assert!(
        state.ids[0].seen_ts < state.ids[1].seen_ts,
        "the second attempt has a newer start timestamp"
    );
}

#[tokio::test]
async fn a_commit_follows_leader_hints_and_keeps_its_id() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.state.lock().shards[1].leader = NodeId(3);
    let done = client
        .transact(|txn| async move {
            txn.put("t", "1")?;
            txn.put("b", "1")
        })
        .await
        .expect("committed");
    assert_eq!(done.attempts, 1);
    let state = cluster.state.lock();
    assert_eq!(
        (state.requests[&NodeId(1)], state.requests[&NodeId(3)]),
        (1, 1),
        "node 1 named node 3 as the leader"
    );
    assert_eq!(state.effects, 1);
}

#[tokio::test]
async fn adding_to_a_text_is_invalid_and_not_retried() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("b", "text").await.expect("put");
    let runs = AtomicU32::new(0);
    let error = client
        .transact(|txn| {
            runs.fetch_add(1, Ordering::Relaxed);
            async move { txn.add("b", 1) }
        })
        .await
        .expect_err("not a counter");
    assert_eq!(
        (error.kind, runs.into_inner()),
        (ErrorKind::Invalid, 1),
        "{error}"
    );
    assert_eq!(
        error.conflict.expect("details of the conflict").reason,
        ConflictReason::Counter
    );
    let error = client
        .transact(|txn| async move {
            txn.add("b", 1)?;
            txn.get("b").await
        })
        .await
        .expect_err("not a counter");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("\"b\""),
        "{error}"
    );
}

#[tokio::test]
async fn a_transaction_handle_is_unusable_after_its_closure() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let txn = client
        .transact(|txn| async move { Ok(txn) })
        .await
        .expect("there is nothing to commit")
        .value;
    let mut errors = vec![
        txn.put("b", "1").expect_err("ended"),
        txn.get("b").await.expect_err("ended"),
        txn.start_ts().await.expect_err("ended"),
        txn.read_only().expect_err("ended"),
    ];
    errors.push(
        txn.scan(ScanOptions::all())
            .next()
            .await
            .expect("an item")
            .expect_err("ended"),
    );
    for error in errors {
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains("has ended"),
            "{error}"
        );
    }
    assert!(cluster.state.lock().requests.is_empty());
}

#[tokio::test]
async fn sixty_four_clients_of_one_key_need_few_retries() {
    let cluster = FakeCluster::start().await;
    let client = cluster
        .client()
        .await
        .with_deadline(Duration::from_secs(60));
    let increments = (0..64).map(|_| {
        let client = client.clone();
        tokio::spawn(async move {
            let increment = |txn: Txn| async move {
                let held = number(txn.get("b").await?);
                txn.put("b", (held + 1).to_string())
            };
            client
                .transact(increment)
                .await
                .expect("committed")
                .attempts
        })
    });
    let attempts: Vec<u32> = join_all(increments)
        .await
        .into_iter()
        .map(|attempts| attempts.expect("no panic"))
        .collect();
    assert_eq!(value_of(&client, "b").await.as_deref(), Some("64"));
    let all: u32 = attempts.iter().sum();
    assert!(all <= 64 * 10, "{all} attempts for 64 increments");
}

#[tokio::test]
async fn forwarded_commits_are_validated_and_applied_once() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let start_ts = client.timestamp().await.expect("timestamp");
    let put = |key: &'static str| {
        let put = v1::PutStep {
            key: key.into(),
            value: "1".into(),
            expiry: None,
        };
        v1::Write {
            write: Some(v1::write::Write::Put(put)),
        }
    };
    let commit = v1::CommitRequest {
        start_ts: start_ts.0,
        writes: vec![put("t"), put("b")],
        ..Default::default()
    };
    let id = RequestId {
        seen_ts: Timestamp::ZERO,
        unique: 7,
    };
    let mut committed = HashSet::new();
    for _ in 0..2 {
        match client
            .connection()
            .forward(Request::Commit(commit.clone()), Some(id))
            .await
            .expect("committed")
        {
            Reply::Commit(reply) => committed.insert(reply.commit_ts),
            other => panic!("{other:?}"),
        };
    }

    assert_eq!(committed.len(), 1, "a retry gets the first outcome");
    assert_eq!(
        cluster.state.lock().commits[0].id,
        RequestId {
            seen_ts: start_ts,
            unique: 7
        }
    );
    let sent = cluster.state.lock().requests.clone();
    for (wrong, id) in [
        (
            v1::CommitRequest {
                start_ts: 0,
                ..commit.clone()
            },
            None,
        ),
        (
            v1::CommitRequest {
                writes: vec![],
                ..commit.clone()
            },
            None,
        ),
        (
            v1::CommitRequest {
                writes: vec![put("b"), put("b")],
                ..commit.clone()
            },
            None,
        ),
        (
            commit.clone(),
            Some(RequestId {
                seen_ts: start_ts.prev(),
                unique: 7,
            }),
        ),
    ] {
        let error = client
            .connection()
            .forward(Request::Commit(wrong), id)
            .await
            .expect_err("wrong");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    }

    assert_eq!(cluster.state.lock().requests, sent, "nothing was sent");
    let future = v1::CommitRequest {
        start_ts: start_ts.0 + 1_000_000,
        ..commit
    };
    let error = client
        .connection()
        .forward(Request::Commit(future), None)
        .await
        .expect_err("a future timestamp");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("start_ts"),
        "{error}"
    );
}
