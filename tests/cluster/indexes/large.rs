//! Tests indexes with the largest transactions, whose index rows are written in parts.

use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{IndexKind, IndexSpec, Timestamp};
use kvorum_index_core::RowErrorPolicy;
use kvorum_routing::calls::index_pacer::IndexPacer;

use super::{check_equal, create, wait_ready};
use crate::raw::{Memory, check_growth, reset_peak};
use crate::support::Cluster;

/// Writes `rows` rows in one transaction. Each row contains a text of `pad_bytes` bytes.
async fn write(client: &Client, rows: usize, pad_bytes: usize, round: u32) -> Timestamp {
    let pad = "x".repeat(pad_bytes);
    let rows: Vec<(String, Bytes)> = (0..rows)
        .map(|n| {
            let row = format!(
                r#"{{"team": "team {}", "name": "{n} {round}", "pad": "{pad}"}}"#,
                n % 10
            );
            (
                format!("{}/{n:05}", (b'a' + (n % 26) as u8) as char),
                row.into(),
            )
        })
        .collect();
    let written = client.transact(|txn| {
        let rows = rows.clone();
        async move {
            rows.into_iter()
                .try_for_each(|(key, row)| txn.put(key, row))
        }
    });
    written.await.expect("committed").commit_ts
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn an_index_processes_the_largest_transaction() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let unique = IndexSpec::new("unique_index", IndexKind::Unique)
        .on("$.name")
        .on("$.team");
    let mut wide = IndexSpec::new("wide", IndexKind::Value).on("$.name");
    for n in 0..15 {
        wide = wide.covering(format!("pad{n}=$.pad"));
    }
    create(&client, vec![unique, wide]).await;
    wait_ready(&client, "unique_index").await;
    wait_ready(&client, "wide").await;
    // The second round changes the names of all rows. The indexes must then replace their entries for all
    // rows.
    for round in 0..2 {
        let written = write(&client, 9_900, 20, round).await;
        for name in ["unique_index", "wide"] {
            let page = client
                .query(name)
                .limit(1)
                .at_least(written)
                .page()
                .await
                .expect("queried");
            assert!(page.watermark >= written);
            check_equal(&client, name).await;
        }
    }
    // The 700 rows have 2.7 MiB in total. The index `wide` contains the text of each row 15 times, which is
    // too large for one transaction.
    let large = write(&client, 700, 4 * 1024, 2).await;
    let page = client
        .query("unique_index")
        .limit(1)
        .at_least(large)
        .page()
        .await
        .expect("queried");
    assert!(page.watermark >= large);
    client
        .query("wide")
        .limit(1)
        .at_least(large)
        .page()
        .await
        .expect("queried");
    check_equal(&client, "wide").await;
    check_equal(&client, "unique_index").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn many_indexes_do_not_all_build_a_large_batch_at_once() {
    const INDEXES: usize = 60;
    let cluster = Cluster::start_with(1, 1, &[("KVORUM_MEMORY_MIB", "384")]).await;
    let client = cluster.client().await;
    let name = |number| format!("tags_{number}");
    let index = |number| IndexSpec::new(name(number), IndexKind::Value).on("$.tags[*]");
    create(&client, (0..INDEXES).map(index).collect()).await;
    for number in 0..INDEXES {
        wait_ready(&client, &name(number)).await;
    }

    let node = &cluster.nodes[0];
    reset_peak(node);
    let before = Memory::of(node);
    let row = serde_json::json!({ "tags": Vec::from_iter(0..1000) }).to_string();
    let write = client.transact(|txn| {
        let row = row.clone();
        async move { (0..10).try_for_each(|key| txn.put(format!("row/{key}"), row.clone())) }
    });
    let written = write.await.expect("committed").commit_ts;
    for number in 0..INDEXES {
        let query = client
            .with_deadline(Duration::from_secs(120))
            .query(name(number));
        query
            .limit(1)
            .at_least(written)
            .page()
            .await
            .expect("queried");
    }
    check_growth("large batches", node, before, 150);
    check_equal(&client, &name(INDEXES - 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bulk_work_waits_for_its_indexes_but_not_for_a_halted_one() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let names = IndexSpec::new("names", IndexKind::Value).on("$.name");
    let halting = IndexSpec::new("halting", IndexKind::Sum)
        .on("$.team")
        .measure("$.name")
        .on_error(RowErrorPolicy::Halt);
    create(&client, vec![names, halting]).await;
    let record = wait_ready(&client, "names").await.record;
    wait_ready(&client, "halting").await;

    let mut pacer = IndexPacer::new(client.connection());
    let mut previous = Timestamp::ZERO;
    for round in 0..3 {
        let written = write(&client, 2_000, 0, round).await;
        for _ in 0..2_000 {
            pacer.record(&"a/00000".into(), written);
        }
        pacer.wait().await;
        let progress = client.connection().index_progress(record.id, 1).await;
        assert!(progress.expect("answered").watermark >= previous.0);
        previous = written;
    }
}
