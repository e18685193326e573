//! Lost replies, outdated start timestamps and exceeded deadlines.

use super::*;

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
