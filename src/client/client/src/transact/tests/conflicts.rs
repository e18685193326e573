//! Conflicts between transactions, and the retries that they cause.

use super::*;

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
