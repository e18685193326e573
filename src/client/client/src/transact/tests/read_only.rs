//! Read-only transactions and snapshots.

use super::*;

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
