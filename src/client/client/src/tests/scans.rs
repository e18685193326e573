//! Scans: directions, limits, timestamps and pages.

use super::*;

#[tokio::test]
async fn scans_cross_shards_in_both_directions() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    let forward = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&forward), names);
    assert!(forward.iter().all(|row| row.key == row.record.value));
    let backward = client
        .scan(ScanOptions::all().reverse().keys_only())
        .collect_rows()
        .await
        .expect("scan");
    assert!(
        backward
            .iter()
            .rev()
            .map(|row| &row.key)
            .eq(forward.iter().map(|row| &row.key))
    );
    assert!(backward.iter().all(|row| row.record.value.is_empty()));
    let some = client
        .scan(ScanOptions::range("b27", "k04"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["b27", "k01"]);
    let some = client
        .scan(ScanOptions::range("b27", "k04").reverse())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["k01", "b27"]);
    let some = client
        .scan(ScanOptions::prefix("t0"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&some), ["t02", "t05", "t08"]);
    let from = client
        .scan(ScanOptions::from("t26"))
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&from), ["t26", "t29"]);
    for empty in [
        ScanOptions::prefix("zz"),
        ScanOptions::range("k", "k"),
        ScanOptions::range("x", "z"),
    ] {
        assert!(
            client
                .scan(empty.clone())
                .collect_rows()
                .await
                .expect("scan")
                .is_empty()
        );
        assert!(
            client
                .scan(empty.reverse())
                .collect_rows()
                .await
                .expect("scan")
                .is_empty()
        );
    }
}

#[tokio::test]
async fn limits_apply_to_the_whole_scan() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    for rows in [1, 2, 3, 4, 10, 11, 29] {
        for reverse in [false, true] {
            let mut options = ScanOptions::all().limit_rows(rows as u64);
            options.reverse = reverse;
            let mut scan = client.scan(options);
            let mut got = Vec::new();
            while let Some(row) = scan.next().await {
                got.push(row.expect("scan"));
            }
            let mut want = names.clone();
            if reverse {
                want.reverse();
            }
            assert_eq!(keys(&got), want[..rows]);
            assert!(scan.more(), "only {rows} of 30 rows were returned");
        }
    }

    let mut scan = client.scan(ScanOptions::all().limit_rows(31));
    while let Some(row) = scan.next().await {
        row.expect("scan");
    }
    assert!(!scan.more());

    // Each row has 6 bytes: three in the key and three in the value.
    for (bytes, rows) in [
        (1, 1),
        (6, 1),
        (11, 1),
        (12, 2),
        (62, 10),
        (68, 11),
        (180, 30),
    ] {
        let got = client
            .scan(ScanOptions::all().limit_bytes(bytes))
            .collect_rows()
            .await
            .expect("scan");
        assert_eq!(got.len(), rows, "within {bytes} bytes");
    }
}

#[tokio::test]
async fn a_scan_reads_at_one_timestamp() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    let mut scan = client.scan(ScanOptions::all());
    let first = scan.next().await.expect("a row").expect("scan");
    let at = scan
        .at_ts()
        .expect("the timestamp is known after the first row");
    for name in &names {
        client.delete(name).await.expect("delete");
    }

    let mut rows = vec![first];
    while let Some(row) = scan.next().await {
        rows.push(row.expect("scan"));
    }
    assert_eq!(keys(&rows), names);
    assert!(
        client
            .scan(ScanOptions::all())
            .collect_rows()
            .await
            .expect("scan")
            .is_empty()
    );
    assert_eq!(
        client
            .scan(ScanOptions::all().at(at))
            .collect_rows()
            .await
            .expect("scan")
            .len(),
        30
    );
}

#[tokio::test]
async fn failed_pages_are_retried() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let names = fill(&client, 30).await;
    for node in 1..=3 {
        cluster.inject(
            node,
            [
                NodeFault::Disconnect,
                NodeFault::Reply(ErrorKind::Unavailable),
                NodeFault::ApplyThenDisconnect,
            ],
        );
    }

    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scan");
    assert_eq!(keys(&rows), names);
}

#[tokio::test]
async fn scans_fetch_only_one_page_ahead() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    fill(&client, 30).await;
    let mut scan = client.scan(ScanOptions::all());
    scan.next().await.expect("a row").expect("scan");
    while cluster.state.lock().pages < 2 {
        tokio::task::yield_now().await;
    }

    // Give the scan time to request another page, which it must not do.
    for _ in 0..100 {
        client.get("b00").await.expect("get");
    }
    assert_eq!(cluster.state.lock().pages, 2);
    drop(scan);
}
