//! Invalid input, and requests near the size limits.

use super::*;

#[tokio::test]
async fn invalid_input_is_rejected_by_the_client() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let long = vec![b'k'; limits::MAX_KEY_BYTES + 1];
    let large = vec![0; limits::MAX_VALUE_BYTES + 1];
    let mut errors = vec![
        client.put("", "v").await.expect_err("empty key"),
        client.put(&long, "v").await.expect_err("long key"),
        client
            .put("k", large.clone())
            .await
            .expect_err("large value"),
        client.get("").await.expect_err("empty key"),
        client
            .get_at("k", Timestamp(u64::MAX))
            .await
            .expect_err("no timestamp"),
        client
            .get_at("k", Timestamp::ZERO)
            .await
            .expect_err("before everything"),
        client
            .get_many(Vec::<&str>::new())
            .await
            .expect_err("no keys"),
        client
            .get_many(vec!["k"; limits::MAX_GET_KEYS + 1])
            .await
            .expect_err("many keys"),
        client.delete(&long).await.expect_err("long key"),
        client.add("", 1).await.expect_err("empty key"),
        client
            .compare_and_swap("k", Expect::Value(large.into()), None)
            .await
            .expect_err("large"),
        client.batch(Batch::new()).await.expect_err("no steps"),
        client
            .batch(Batch::new().when("a", Expect::Absent))
            .await
            .expect_err("no steps"),
    ];
    for options in [
        ScanOptions::range("b", "a"),
        ScanOptions::all().limit_rows(0),
        ScanOptions::all().limit_bytes(0),
        ScanOptions::prefix(vec![1; limits::MAX_KEY_BYTES + 2]),
        ScanOptions::all().at(Timestamp(u64::MAX)),
    ] {
        errors.push(
            client
                .scan(options)
                .next()
                .await
                .expect("an item")
                .expect_err("wrong options"),
        );
    }

    for error in errors {
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    }
    assert!(cluster.state.lock().requests.is_empty());
    let none = Client::connect(Vec::<String>::new())
        .await
        .expect_err("no endpoints");
    assert_eq!(none.kind, ErrorKind::Invalid);
}

#[tokio::test]
async fn large_batches_and_values_are_accepted() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let value = Bytes::from(vec![7; limits::MAX_VALUE_BYTES]);
    let batch = (0..7).fold(Batch::new(), |batch, n| {
        batch.then_put(format!("b{n}"), value.clone())
    });
    client.batch(batch).await.expect("14 MiB");
    assert_eq!(
        client.get("b6").await.expect("get").expect("there").value,
        value
    );
    let batch = (0..9).fold(Batch::new(), |batch, n| {
        batch.then_put(format!("b{n}"), value.clone())
    });
    assert_eq!(
        client.batch(batch).await.expect_err("18 MiB").kind,
        ErrorKind::Invalid
    );
}

#[tokio::test]
async fn many_large_values_are_sent_concurrently() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await.with_read_policy(ReadPolicy::Leader);
    let value = Bytes::from(vec![7; limits::MAX_VALUE_BYTES]);
    let puts = join_all((0..30).map(|n| client.put(format!("b{n}"), value.clone()))).await;
    assert!(puts.iter().all(Result::is_ok));
    for got in join_all((0..30).map(|n| client.get(format!("b{n}")))).await {
        assert_eq!(got.expect("get").expect("there").value, value);
    }

    let error = client
        .get_many((0..30).map(|n| format!("b{n}")))
        .await
        .expect_err("60 MiB in one reply");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("several calls"),
        "{error}"
    );
    let values = client
        .get_many((0..7).map(|n| format!("b{n}")))
        .await
        .expect("within the limit");
    assert!(
        values
            .records
            .iter()
            .all(|got| got.as_ref().is_some_and(|got| got.value == value))
    );
    assert_eq!(
        cluster.state.lock().sessions,
        1,
        "no message was too large for the stream"
    );
}
