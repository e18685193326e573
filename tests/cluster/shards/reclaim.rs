//! Checks that the disk space of deleted data returns, and that scans stay correct when they skip deleted keys.

use kvorum::Client;
use kvorum::client::{Batch, ScanOptions};
use kvorum_test_support::seeded;

use crate::incidents::{command, require};
use crate::shards::hibernation::wait_for_hibernation;
use crate::support::{Cluster, eventually};

const DATA_MIB: u64 = 24;
const ENVIRONMENT: [(&str, &str); 2] = [
    ("KVORUM_CHANGELOG_RETENTION", "1s"),
    ("KVORUM_HIBERNATE_AFTER", "500ms"),
];

/// Writes and deletes values that can't be compressed. Half of the data is in small values.
async fn write_and_delete(client: &Client, size_mib: u64) {
    let mut deletions = Vec::new();
    for number in 0..size_mib {
        let random = seeded::bytes(1 << 20);
        let mut puts = Batch::new();
        let mut deletes = Batch::new();
        for (part, value) in random
            .chunks(if number % 2 == 0 { 2000 } else { 100_000 })
            .enumerate()
        {
            puts = puts.then_put(format!("old/{number:02}/{part}"), value.to_vec());
            deletes = deletes.then_delete(format!("old/{number:02}/{part}"));
        }
        client.batch(puts).await.expect("written");
        deletions.push(deletes);
    }
    for batch in deletions {
        client.batch(batch).await.expect("deleted");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: run scripts/test --all"]
async fn an_idle_node_frees_deleted_data_after_a_restart_and_hibernates_again() {
    let mut cluster = Cluster::start_with(1, 2, &ENVIRONMENT).await;
    let client = cluster.client().await;
    client.put("kept", "1").await.expect("written");
    write_and_delete(&client, DATA_MIB).await;
    assert!(
        cluster.nodes[0]
            .status()
            .await
            .expect("a status")
            .store_bytes
            > DATA_MIB << 20
    );
    cluster.kill(0);
    cluster.nodes[0].start_with_clock_and(15 * 60, &ENVIRONMENT);
    cluster.wait_serving().await;
    eventually("nine tenths of the space are free", async || {
        let size_bytes = cluster.nodes[0]
            .status()
            .await
            .map_err(|error| error.to_string())?
            .store_bytes;
        require(
            size_bytes < (DATA_MIB << 20) / 10,
            format!("the node has {size_bytes} bytes"),
        )
    })
    .await;
    wait_for_hibernation(&cluster).await;
    assert_eq!(
        cluster
            .client()
            .await
            .scan(ScanOptions::all())
            .collect_rows()
            .await
            .expect("read")
            .len(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_command_frees_space_keeps_the_history_and_reports_stopped_nodes() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let written = client.put("key", "1").await.expect("written").commit_ts;
    client.delete("key").await.expect("deleted");
    // These values are compressed in table files, but not in the Raft log.
    for _ in 0..4 {
        client
            .put("large", vec![0_u8; 1 << 20])
            .await
            .expect("written");
    }
    cluster.assert_equal_replicas().await;
    let (code, text) = command(
        &cluster.nodes[0],
        &["cluster", "compact", "--output", "json"],
    )
    .await;
    assert_eq!(code, 0, "{text}");
    let report: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    for node in 0..3 {
        let size_bytes = |name: &str| report["nodes"][node][name].as_u64().expect("a size");
        assert!(
            size_bytes("after_bytes") < size_bytes("before_bytes"),
            "{text}"
        );
    }
    assert_eq!(
        client
            .scan(ScanOptions::all().at(written))
            .collect_rows()
            .await
            .expect("read")
            .len(),
        1
    );

    let (code, text) = command(&cluster.nodes[0], &["cluster", "compact", "--node", "9"]).await;
    assert!(code == 2 && text.contains("no node 9"), "{code}: {text}");
    cluster.kill(0);
    eventually("the other nodes are compacted", async || {
        let (code, text) = command(
            &cluster.nodes[1],
            &["cluster", "compact", "--output", "json"],
        )
        .await;
        require(
            code == 3 && text.matches("\"error\":null").count() == 2,
            format!("{code}: {text}"),
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_find_keys_that_are_written_among_deleted_ones() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    write_and_delete(&client, 1).await;
    for count in 0..20 {
        assert_eq!(
            client
                .scan(ScanOptions::all())
                .collect_rows()
                .await
                .expect("read")
                .len(),
            count
        );
        client
            .put(format!("old/00/{}", count * 23), "new")
            .await
            .expect("written");
    }
}
