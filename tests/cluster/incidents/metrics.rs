//! The metrics show what is true now, and nothing else.

use kvorum::client::IndexKind;
use kvorum_test_support::seeded;
use std::collections::BTreeSet;
use std::path::Path;

use super::{command, http_get, metric, overview, require};
use crate::support::{Cluster, Process, WITH_ETCD, eventually};

const MIB: u64 = 1024 * 1024;

/// Returns the names and labels of all series that contain one of `words`.
async fn series(node: &Process, words: &[&str]) -> BTreeSet<String> {
    let (_, text) = http_get(node, "/metrics").await.expect("a reply");
    let samples = text.lines().filter(|line| line.starts_with("kvorum_"));
    let names = samples.filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned()));
    names
        .filter(|name| words.iter().any(|word| name.contains(word)))
        .collect()
}

fn directory_bytes(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory).expect("a directory").flatten();
    files
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.len())
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_reported_sizes_match_the_disk() {
    let mut cluster = Cluster::start_with(1, 1, &[WITH_ETCD]).await;
    let client = cluster.client().await;
    for key in 0..48 {
        let value = seeded::bytes(512 * 1024);
        client
            .put(format!("key/{key}"), value)
            .await
            .expect("written");
    }
    check_sizes(&cluster.nodes[0]).await;
    cluster.terminate(0).await;
    cluster.restart(0);
    cluster.wait_serving().await;
    check_sizes(&cluster.nodes[0]).await;
}

async fn check_sizes(node: &Process) {
    let mut etcd = etcd_client::Client::connect([&node.etcd], None)
        .await
        .expect("connected");
    eventually("the sizes match the files", async || {
        let on_disk =
            directory_bytes(&node.data.join("store")) + directory_bytes(&node.data.join("log"));
        let (_, placed) = command(node, &["cluster", "nodes", "--output", "json"]).await;
        let placed: serde_json::Value =
            serde_json::from_str(&placed).map_err(|_| placed.clone())?;
        let reported = [
            placed["nodes"][0]["store_bytes"]
                .as_u64()
                .filter(|bytes| *bytes > 0)
                .ok_or("no size is listed")?,
            metric(node, "kvorum_store_bytes").await? as u64,
            node.status().await.expect("a status").store_bytes,
            etcd.status()
                .await
                .expect("a status")
                .db_size()
                .cast_unsigned(),
        ];
        assert!(
            reported.iter().all(|bytes| *bytes >= 24 * MIB),
            "{reported:?}"
        );
        require(
            reported
                .iter()
                .all(|bytes| bytes.abs_diff(on_disk) < 2 * MIB),
            format!("{reported:?}, {on_disk}"),
        )?;
        let free = metric(node, "kvorum_disk_free_bytes").await?;
        require(
            free > 0.0 && free < metric(node, "kvorum_disk_size_bytes").await?,
            "the free space is wrong",
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_exist_before_their_first_event() {
    let cluster = Cluster::start_with(1, 1, &[WITH_ETCD, ("KVORUM_SLOW_REQUEST", "0s")]).await;
    let node = &cluster.nodes[0];
    let before = series(node, &["_total", "_bucket"]).await;
    let errors = [
        r#"kvorum_requests_total{kind="add",outcome="invalid"}"#,
        r#"kvorum_etcd_calls_total{code="NotFound"}"#,
    ];
    for name in errors.into_iter().chain(["kvorum_replica_faults_total"]) {
        assert_eq!(metric(node, name).await, Ok(0.0));
    }

    let client = cluster.client().await;
    client.put("text", "not a number").await.expect("written");
    client.get("text").await.expect("read");
    client
        .add("text", 1)
        .await
        .expect_err("the value is not a counter");
    let mut etcd = etcd_client::Client::connect([&node.etcd], None)
        .await
        .expect("connected");
    etcd.lease_revoke(7)
        .await
        .expect_err("the lease doesn't exist");

    for name in errors {
        assert_eq!(metric(node, name).await, Ok(1.0), "{name}");
    }
    let after = series(node, &["_total", "_bucket"]).await;
    assert_eq!(&after - &before, BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_gauges_of_removed_replicas_and_indexes_disappear() {
    let cluster = Cluster::start(1, 1).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    cluster.split(&client, 0, Some("m")).await;
    let index = kvorum::client::IndexSpec::new("all", IndexKind::Count)
        .prefix("row/")
        .on("$.a");
    client.indexes().ensure(index).await.expect("built");
    let shard = format!("shard=\"{}\"", cluster.shards(&client).await[1]);
    let labels = [shard.as_str(), "index=\"all\""];
    for label in labels {
        eventually("the gauges exist", async || {
            require(!series(node, &[label]).await.is_empty(), label)
        })
        .await;
    }

    cluster.merge(&client, 0).await;
    assert_eq!(command(node, &["index", "drop", "all"]).await.0, 0);
    eventually("the gauges have disappeared", async || {
        let left = series(node, &labels).await;
        require(left.is_empty(), format!("{left:?}"))
    })
    .await;
}

/// Returns a node's row in the overview that it serves.
async fn own_row(node: &Process) -> Result<serde_json::Value, String> {
    let overview = overview(node).await?;
    let mut rows = overview["nodes"].as_array().into_iter().flatten();
    rows.find(|row| row["address"] == node.grpc.as_str())
        .cloned()
        .ok_or_else(|| overview.to_string())
}

async fn wait_for_safe_to_stop(node: &Process, is_safe: bool) {
    eventually(
        "the console, the metrics and the command agree",
        async || {
            let row = own_row(node).await?;
            require(
                row["safe_to_stop"] == is_safe && row["stop_obstacle"].is_null() == is_safe,
                row.to_string(),
            )?;
            require(
                (metric(node, "kvorum_safe_to_stop").await? > 0.0) == is_safe,
                "the gauge is wrong",
            )?;
            let (_, text) = command(node, &["cluster", "nodes"]).await;
            let line = text
                .lines()
                .find(|line| line.contains(&node.grpc))
                .unwrap_or_default();
            require(
                line.trim_end()
                    .ends_with(if is_safe { "yes" } else { "no" }),
                &text,
            )
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_shows_its_resources_its_errors_and_whether_it_is_safe_to_stop() {
    let mut cluster = Cluster::start(3, 1).await;
    let leader = cluster.system_leader().await;
    let node = &cluster.nodes[leader];
    wait_for_safe_to_stop(node, true).await;
    eventually("the node has measured its resources", async || {
        let row = own_row(node).await?;
        let memory_bytes = metric(node, "process_resident_memory_bytes").await?;
        let ratio = row["memory_bytes"].as_f64().unwrap_or_default() / memory_bytes;
        require(
            memory_bytes > 1e7 && (0.9..1.1).contains(&ratio),
            format!("{memory_bytes}, {row}"),
        )?;
        let cpu_s = metric(node, "process_cpu_seconds_total").await?;
        require(
            cpu_s > 0.0 && row["cpu_cores"].as_f64() > Some(0.0),
            row.to_string(),
        )
    })
    .await;

    cluster.kill((leader + 1) % 3);
    wait_for_safe_to_stop(&cluster.nodes[leader], false).await;
    cluster.kill((leader + 2) % 3);
    let node = &cluster.nodes[leader];
    eventually("failed requests are counted", async || {
        command(node, &["get", "key", "--deadline", "1s"]).await;
        let row = own_row(node).await?;
        assert_ne!(row["safe_to_stop"], true);
        require(row["errors_per_s"].as_f64() > Some(0.0), row.to_string())
    })
    .await;
}
