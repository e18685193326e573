//! Invalid transactions, which fail without a retry.

use super::*;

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
