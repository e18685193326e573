//! The contents, timestamps and routing of commits.

use super::*;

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
async fn the_id_of_a_transaction_without_locks_is_drawn_at_its_commit() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let outer = client.transact(async |txn| {
        txn.get("apple").await?;
        client
            .transact(async |inner| inner.put("kiwi", "1"))
            .await?;
        txn.put("apple", "1")
    });
    outer.await.expect("committed");

    // The unique part begins with a counter.
    let state = cluster.state.lock();
    assert!(state.commits[0].id.unique < state.commits[1].id.unique);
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
