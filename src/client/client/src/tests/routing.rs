//! Routing of requests to leaders, also after leader changes and splits.

use super::*;

#[tokio::test]
async fn requests_go_directly_to_the_leader() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    for key in ["a", "i", "j", "z"] {
        client.put(key, "v").await.expect("put");
    }
    let state = cluster.state.lock();
    let count = |node| state.requests.get(&NodeId(node)).copied().unwrap_or(0);
    assert_eq!((count(1), count(2), count(3)), (1, 2, 1));
    assert_eq!(state.maps, 1);
}

#[tokio::test]
async fn leader_hints_are_applied_and_remembered() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    cluster.state.lock().shards[1].leader = NodeId(3);
    client.put("a", "1").await.expect("put");
    client.put("a", "2").await.expect("put");
    let state = cluster.state.lock();
    assert_eq!(
        state.requests[&NodeId(1)],
        1,
        "only the first request went to the old leader"
    );
    assert_eq!(state.requests[&NodeId(3)], 2);
    assert_eq!(state.effects, 2);
}

#[tokio::test]
async fn without_hints_the_client_tries_all_replicas() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    {
        let mut state = cluster.state.lock();
        state.hints = false;
        state.stale_map = Some(state.shards.clone());
        state.shards[1].leader = NodeId(2);
    }
    client
        .put("a", "1")
        .await
        .expect("one of the replicas is the leader");
    assert_eq!(cluster.state.lock().effects, 1);
}

#[tokio::test]
async fn hints_reveal_that_a_shard_was_split() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    {
        let mut state = cluster.state.lock();
        state.stale_map = Some(state.shards.clone());
        let mut left = shard(1, None, Some("d"), 1);
        let mut right = shard(9, Some("d"), Some("h"), 2);
        left.descriptor.epoch.0 = 2;
        right.descriptor.epoch.0 = 2;
        state.shards[1] = left;
        state.shards.push(right);
    }
    client.put("e", "1").await.expect("put");
    client.put("b", "2").await.expect("put");
    let values = client.get_many(["b", "e"]).await.expect("get_many");
    assert_eq!(values.records.iter().flatten().count(), 2);

    // The keys of this batch were in one shard before the split.
    let batch = Batch::new()
        .when("b", Expect::Value("2".into()))
        .then_add("b", 5)
        .then_delete("e")
        .then_get("b");
    let outcome = client.batch(batch.clone()).await.expect("a transaction");
    assert!(outcome.succeeded);
    let record = outcome.record(2).expect("a get").expect("a record").clone();
    assert_eq!(
        (&record.value[..], record.commit_ts),
        (&b"7"[..], outcome.commit_ts)
    );
    assert_eq!(client.get("b").await.expect("get").expect("there"), record);
    assert!(client.get("e").await.expect("get").is_none());

    // The results match the stored versions, even if a key is deleted and written again.
    let again = Batch::new()
        .then_delete("b")
        .then_put("b", "8")
        .then_get("b")
        .then_delete("missing")
        .then_put("e", "1");
    let outcome = client.batch(again).await.expect("a transaction");
    let stored = client.get("b").await.expect("get").expect("there");
    assert_eq!(
        (outcome.record(2).expect("a get"), stored.version),
        (Some(&stored), 3)
    );
    client.delete("e").await.expect("deleted");
    assert!(!client.batch(batch).await.expect("a transaction").succeeded);
}
