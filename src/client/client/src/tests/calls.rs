//! The results of reads, writes and batches.

use super::*;

#[tokio::test]
async fn calls_return_their_results() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    assert_eq!(client.connection().cluster_id(), CLUSTER);

    let first = client.put("apple", "red").await.expect("put");
    assert_eq!((first.version, first.create_ts), (1, first.commit_ts));
    let second = client.put("apple", "green").await.expect("put");
    assert_eq!((second.version, second.create_ts), (2, first.commit_ts));
    let record = client.get("apple").await.expect("get").expect("there");
    assert_eq!((record.value, record.version), (Bytes::from("green"), 2));
    let old = client
        .get_at("apple", first.commit_ts)
        .await
        .expect("get_at")
        .expect("there");
    assert_eq!(old.value, "red");

    let swap = client
        .compare_and_swap("apple", Expect::Version(1), Some("x".into()))
        .await
        .expect("cas");
    assert!(
        matches!(swap, CasResult::Mismatch { current: Some(record), .. } if record.version == 2)
    );
    let swap = client
        .compare_and_swap("apple", Expect::Value("green".into()), None)
        .await
        .expect("cas");
    assert!(swap.swapped());
    assert_eq!(client.get("apple").await.expect("get"), None);
    assert!(!client.delete("apple").await.expect("delete").existed);

    assert_eq!(client.add("pears", -3).await.expect("add").value, -3);
    let batch = Batch::new()
        .when("pears", Expect::Value("-3".into()))
        .then_add("pears", 5)
        .then_get("pears");
    let outcome = client.batch(batch.clone()).await.expect("batch");
    assert!(outcome.succeeded);
    assert_eq!(outcome.results[0], BatchResult::Add { value: 2 });
    assert_eq!(outcome.record(1).expect("a get").expect("there").value, "2");
    assert!(outcome.record(0).is_err());
    assert!(!client.batch(batch).await.expect("batch").succeeded);

    assert!(client.timestamp().await.expect("timestamp") > outcome.commit_ts);
    client.connection().empty("payload").await.expect("empty");
    let nodes = client.connection().map().await.expect("map").nodes;
    assert_eq!(nodes.len(), 3);
    for node in nodes {
        let status = client
            .connection()
            .status(&node.grpc_addr)
            .await
            .expect("status");
        assert_eq!(status.node.map(|info| info.id), Some(node.id));
    }
}

#[tokio::test]
async fn a_batch_without_results_does_not_read_what_it_overwrites() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    client.put("a", "old").await.expect("put");
    let puts = Batch::new()
        .without_results()
        .then_put("a", "1")
        .then_put("z", "2");
    assert!(
        client
            .batch(puts.clone())
            .await
            .expect("a transaction")
            .results
            .is_empty()
    );
    assert_eq!(cluster.state.lock().commits[0].part.reads.len(), 0);
    client
        .batch(puts.then_delete("a"))
        .await
        .expect("a transaction");
    assert_eq!(cluster.state.lock().commits[1].part.reads.len(), 1);
    assert!(client.get("a").await.expect("get").is_none());
    assert_eq!(
        client.get("z").await.expect("get").expect("there").value,
        "2"
    );
}

#[tokio::test]
async fn get_many_reads_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    fill(&client, 6).await;
    let before = cluster.state.lock().timestamps;
    let values = client
        .get_many(["t02", "none", "b00", "k01", "b00"])
        .await
        .expect("get_many");
    let got: Vec<_> = values
        .records
        .iter()
        .map(|r| r.as_ref().map(|r| r.value.clone()))
        .collect();
    assert_eq!(
        got,
        [
            Some("t02".into()),
            None,
            Some("b00".into()),
            Some("k01".into()),
            Some("b00".into())
        ]
    );
    let one = client.get_many(["b00", "b03"]).await.expect("get_many");
    assert_eq!(
        cluster.state.lock().timestamps,
        before,
        "the node that reads chooses the timestamp"
    );
    let from_leaders = client.with_read_policy(crate::ReadPolicy::Leader);
    from_leaders
        .get_many(["t02", "b00"])
        .await
        .expect("get_many");
    assert_eq!(
        cluster.state.lock().timestamps,
        before + 1,
        "one timestamp for all leaders"
    );
    client.put("b00", "new").await.expect("put");
    let again = client
        .get_many_at(["b00", "t02"], one.at_ts)
        .await
        .expect("get_many_at");
    assert_eq!(again.records[0].as_ref().expect("there").value, "b00");
    assert_eq!(again.at_ts, one.at_ts);
}
