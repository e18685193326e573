//! Tests indexes with the largest transactions, whose index rows are written in parts.

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{IndexKind, IndexSpec, Timestamp};

use super::{check_equal, create, wait_ready};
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
