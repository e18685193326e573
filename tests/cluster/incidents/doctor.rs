//! `kvorum doctor`, and its archive for bug reports.

use super::{command, require, runbook, wait_until_healthy};
use crate::support::{Cluster, Process, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_that_doctor_prints_fix_the_problems() {
    let cluster = Cluster::start(3, 1).await;
    let node = &cluster.nodes[0];
    wait_until_healthy(&cluster.nodes).await;
    assert_eq!(command(node, &["cluster", "drain", "3"]).await.0, 0);
    let text = eventually(
        "doctor finds the drained node and the paused repairs",
        async || {
            let (code, text) = command(node, &["doctor"]).await;
            require(code == 1 && text.contains("found 2 problems"), &text).map(|()| text)
        },
    )
    .await;
    for fix in text
        .split('`')
        .filter_map(|part| part.strip_prefix("kvorum "))
    {
        assert_eq!(
            command(node, &fix.split(' ').collect::<Vec<_>>()).await.0,
            0,
            "{fix}"
        );
    }
    eventually("doctor finds nothing", async || {
        let (code, text) = command(node, &["doctor"]).await;
        require(
            code == 0 && text == "found no problems (nodes: 3, shards: 1, written and read: 1)\n",
            text,
        )
    })
    .await;

    let mut waiting = Process::new(cluster.dir.path(), "waiting");
    waiting.join = vec![waiting.grpc.clone()];
    waiting.start();
    waiting.wait_state("waiting").await;
    let (code, text) = command(&waiting, &["doctor"]).await;
    assert!(code == 1 && text.contains("kvorum cluster init"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_archive_has_logs_status_and_metrics_but_no_keys_or_values() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster
        .client()
        .await
        .put("private/key", "private value")
        .await
        .expect("written");
    assert_eq!(
        command(
            &cluster.nodes[0],
            &["cluster", "split", "0", "--at", "private/m"]
        )
        .await
        .0,
        0
    );
    assert!(cluster.terminate(2).await.success());
    runbook::run(&cluster, "stalled#Collect a report", &[]).await;
    let directory = cluster.dir.path().join("directory.tar.gz");
    let arguments = [
        "doctor",
        "--data",
        &cluster.nodes[2].data.to_string_lossy(),
        "--archive",
        &directory.to_string_lossy(),
    ];
    let (code, text) = command(&cluster.nodes[0], &arguments).await;
    assert_eq!(code, 0, "{text}");

    let extract = |archive| {
        let tar = std::process::Command::new("tar")
            .arg("-xzOf")
            .arg(archive)
            .output()
            .expect("tar runs");
        assert!(tar.status.success());
        String::from_utf8(tar.stdout).expect("text")
    };
    let text = extract(cluster.dir.path().join("report.tar.gz")) + &extract(directory);
    for expected in [
        "the node has started",
        "split the shard",
        "kvorum_ready",
        "applied_index",
        "node_down",
    ] {
        assert!(text.contains(expected), "the archive lacks {expected:?}");
    }
    // The number is the same word in hexadecimal.
    assert!(
        !text.contains("private") && !text.contains("70726976617465"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn missing_replicas_fail_the_checksum_and_doctor_says_why() {
    let mut cluster = Cluster::start(1, 1).await;
    for name in ["second", "third"] {
        let mut node = Process::new(cluster.dir.path(), name);
        node.join = cluster.endpoints();
        node.start();
        cluster.nodes.push(node);
    }
    let first = &cluster.nodes[0];
    eventually("a new node says what it waits for", async || {
        let (_, text) = command(first, &["doctor"]).await;
        require(
            text.contains("error (catching_up")
                && text.contains("fix: changes of replicas are paused"),
            text,
        )
    })
    .await;
    let (code, text) = command(first, &["checksum", "--wait", "1s"]).await;
    assert!(code == 1 && text.contains("INCOMPLETE"), "{text}");
    assert!(
        command(first, &["status"])
            .await
            .1
            .contains("tolerates 0 node failures")
    );
    cluster.set_max_moves(2).await;
    eventually("one node may fail", async || {
        let (_, text) = command(first, &["status"]).await;
        let (_, overview) = super::http_get(first, "/api/v1/overview").await?;
        require(overview.contains(r#""tolerated_failures":1"#), overview)?;
        require(
            super::metric(first, "kvorum_tolerated_failures").await? > 0.0
                && text.contains("tolerates 1 node failure"),
            text,
        )
    })
    .await;
    assert_eq!(command(first, &["checksum", "--wait", "2m"]).await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_record_of_a_rebuild_is_reported() {
    let mut cluster = Cluster::start_single().await;
    cluster.terminate(0).await;
    let node = &cluster.nodes[0];
    std::fs::write(node.data.join("rebuild.json"), "").expect("written");
    let (code, text) = command(node, &["doctor", "--data", &node.data.to_string_lossy()]).await;
    assert!(code == 1 && text.contains("fix: run `rm "), "{text}");
}
