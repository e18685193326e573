//! Nodes whose wall clocks are wrong.

use std::time::{SystemTime, UNIX_EPOCH};

use kvorum_health::ProblemKind;
use kvorum_protocol::v1::InitRequest;

use super::{metric, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, connect_client, eventually, share_machine};

const DAY_S: i64 = 24 * 60 * 60;

/// Writes a key, and checks that its timestamp is about `offset_s` seconds ahead of the real time.
async fn assert_time(nodes: &[Process], offset_s: i64) {
    let now_s = || {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("a date")
            .as_secs()
            .cast_signed()
    };
    let client = connect_client(nodes.iter().map(|node| &node.grpc)).await;
    let before_s = now_s();
    let written = client.put("key", "value").await.expect("written");
    let found_s = (written.commit_ts.unix_ms() / 1000).cast_signed() - offset_s;
    assert!(
        (before_s - 60..now_s() + 60).contains(&found_s),
        "the time is wrong by {} s",
        found_s - before_s
    );
}

async fn wait_for_skew(node: &Process, offset_s: i64) {
    eventually(&format!("the clock's offset is {offset_s} s"), async || {
        let found_s = metric(node, "kvorum_clock_offset_seconds").await? as i64;
        require(
            found_s.abs_diff(offset_s) <= 2,
            format!("it is {found_s} s"),
        )
    })
    .await;
    let message = wait_for_problem(node, ProblemKind::ClockSkew).await;
    assert!(
        message.contains(if offset_s > 0 { "ahead of" } else { "behind" }),
        "{message}"
    );
}

/// Makes the third node the leader: for a moment, it is the only running node that has the latest write.
async fn elect_third_node(cluster: &mut Cluster) {
    cluster.kill(0);
    cluster
        .client()
        .await
        .put("key", "value")
        .await
        .expect("written");
    cluster.kill(1);
    cluster.restart(0);
    assert_eq!(cluster.system_leader().await, 2);
    cluster.restart(1);
}

fn restart_with_clocks(cluster: &mut Cluster, offsets_s: &[i64]) {
    cluster.nodes.iter_mut().for_each(Process::kill);
    for (node, offset_s) in cluster.nodes.iter_mut().zip(offsets_s) {
        node.start_with_clock(*offset_s);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: run scripts/test --all"]
async fn a_leader_with_a_wrong_clock_uses_the_time_of_the_majority() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.kill(2);
    cluster.nodes[2].start_with_clock(300 * DAY_S);
    elect_third_node(&mut cluster).await;
    for offset_s in [300 * DAY_S, -400 * DAY_S, 600] {
        cluster.nodes[2].set_clock(offset_s);
        wait_for_skew(&cluster.nodes[2], offset_s).await;
        assert_time(&cluster.nodes, 0).await;
    }
    let found = runbook::run(&cluster, "clock-skew#Find the wrong clock", &[]).await;
    assert!(found.contains("ahead of the median"), "{found}");

    // Only one correct clock is left.
    cluster.kill(0);
    eventually("the node compares only two clocks", async || {
        let message = wait_for_problem(&cluster.nodes[2], ProblemKind::ClockSkew).await;
        require(message.contains("of 2 nodes"), message)
    })
    .await;
    cluster.nodes[1].wait_state("serving").await;
    assert_time(&cluster.nodes, 0).await;

    cluster.restart(0);
    cluster.nodes[2].set_clock(0);
    wait_until_healthy(&cluster.nodes).await;
    runbook::run(&cluster, "clock-skew#Correct the clock", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: run scripts/test --all"]
async fn the_clock_of_the_founder_does_not_set_the_time() {
    let _machine = share_machine().await;
    for (count, offset_s) in [(2, 400 * DAY_S), (3, -300 * DAY_S)] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut nodes: Vec<_> = (1..=count)
            .map(|id| Process::new(dir.path(), &format!("node-{id}")))
            .collect();
        let join: Vec<String> = nodes.iter().map(|node| node.grpc.clone()).collect();
        for (node, offset_s) in nodes.iter_mut().zip([offset_s, 0, 0]) {
            node.join.clone_from(&join);
            node.start_with_clock(offset_s);
            node.wait_state("waiting").await;
        }
        let mut founder = nodes[0].service().await.expect("connected");
        founder
            .init(InitRequest {
                nodes: join,
                ..InitRequest::default()
            })
            .await
            .expect("bootstrapped");
        wait_for_skew(&nodes[0], offset_s).await;
        assert_time(&nodes, 0).await;
        nodes[1].wait_state("serving").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: run scripts/test --all"]
async fn a_cluster_works_after_400_days_without_power() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster
        .client()
        .await
        .put("old", "value")
        .await
        .expect("written");
    restart_with_clocks(&mut cluster, &[400 * DAY_S; 3]);
    assert_time(&cluster.nodes, 400 * DAY_S).await;
    assert!(
        cluster
            .client()
            .await
            .get("old")
            .await
            .expect("read")
            .is_some()
    );
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: run scripts/test --all"]
async fn a_single_node_accepts_a_large_jump_only_after_a_restart() {
    let mut cluster = Cluster::start_single().await;
    restart_with_clocks(&mut cluster, &[0]);
    assert_time(&cluster.nodes, 0).await;
    cluster.nodes[0].set_clock(400 * DAY_S);
    assert_time(&cluster.nodes, 0).await;
    assert!(
        wait_for_problem(&cluster.nodes[0], ProblemKind::ClusterTime)
            .await
            .contains("400 days behind")
    );

    restart_with_clocks(&mut cluster, &[400 * DAY_S]);
    assert_time(&cluster.nodes, 400 * DAY_S).await;
    wait_until_healthy(&cluster.nodes).await;

    cluster.nodes[0].set_clock(0);
    assert_time(&cluster.nodes, 400 * DAY_S).await;
    assert!(
        wait_for_problem(&cluster.nodes[0], ProblemKind::ClusterTime)
            .await
            .contains("400 days ahead")
    );
}
