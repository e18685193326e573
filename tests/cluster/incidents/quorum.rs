//! Nodes that are down, replicas that are behind, and whether a node can be stopped.

use kvorum_health::ProblemKind;
use rustix::process::Signal;

use super::{command, http_get, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, eventually};

async fn assert_no_quorum(survivor: &Process) {
    wait_for_problem(survivor, ProblemKind::NoQuorum).await;
    assert_eq!(
        http_get(survivor, "/livez").await.expect("a reply").0,
        200,
        "a restart would not help"
    );
    eventually("the console shows the problem", async || {
        let (_, overview) = http_get(survivor, "/api/v1/overview").await?;
        require(overview.contains("docs/runbooks/no-quorum.md"), overview)
    })
    .await;
    let (_, text) = command(survivor, &["--output", "json", "status"]).await;
    let status: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert!(status["shards"][0]["leader"].is_null(), "{status}");
    let (code, text) = command(survivor, &["doctor"]).await;
    assert!(
        code == 1 && text.contains("kvorum cluster recover") && text.contains("no-quorum.md"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_last_of_three_nodes_is_not_ready_as_a_follower() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    client.put("key", "value").await.expect("written");
    let leader = cluster.system_leader().await;
    let other = (leader + 1) % 3;
    let survivor = (leader + 2) % 3;
    cluster.kill(other);
    wait_for_problem(&cluster.nodes[survivor], ProblemKind::NodeDown).await;
    let found = runbook::run(&cluster, "node-down#Find the node", &[]).await;
    assert!(found.contains(&cluster.nodes[other].grpc), "{found}");
    let (code, text) = command(
        &cluster.nodes[leader],
        &["cluster", "drain", &(survivor + 1).to_string()],
    )
    .await;
    assert!(
        code == 1 && text.contains(&format!("node {} is down", other + 1)),
        "{text}"
    );

    cluster.kill(leader);
    assert_no_quorum(&cluster.nodes[survivor]).await;
    cluster.restart(leader);
    cluster.restart(other);
    runbook::run(&cluster, "node-down#Start the node", &[]).await;
    wait_until_healthy(&cluster.nodes).await;
    assert!(client.get("key").await.expect("read").is_some());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_last_of_three_nodes_is_not_ready_as_a_hibernating_leader() {
    let mut cluster = Cluster::start(3, 1).await;
    let leader = eventually("the leader hibernates", async || {
        let at = cluster.system_leader().await;
        let status = cluster.nodes[at]
            .status()
            .await
            .map_err(|error| error.to_string())?;
        require(
            status.replicas[0].hibernating && status.is_ready(),
            "it is awake",
        )
        .map(|()| at)
    })
    .await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    // Paused nodes keep their connections open.
    for at in others {
        cluster.nodes[at].signal(Signal::STOP);
    }
    cluster.nodes[leader].wait_state("not_ready").await;
    for at in others {
        cluster.kill(at);
    }
    assert_no_quorum(&cluster.nodes[leader]).await;
    let found = runbook::run(&cluster, "no-quorum#Find the missing nodes", &[]).await;
    for at in others {
        assert!(
            found.contains(&format!("node {} doesn't reply", at + 1)),
            "{found}"
        );
        cluster.restart(at);
    }
    runbook::run(&cluster, "no-quorum#Bring a majority back", &[]).await;
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_node_without_replicas_needs_the_system_shard() {
    let mut cluster = Cluster::start(4, 1).await;
    let statuses = cluster.statuses().await;
    let empty = statuses
        .iter()
        .position(|status| status.as_ref().expect("a status").replicas.is_empty());
    let empty = empty.expect("three replicas on four nodes");
    let leader = cluster.system_leader().await;
    let followers: Vec<usize> = (0..4).filter(|at| ![empty, leader].contains(at)).collect();
    for at in &followers {
        cluster.kill(*at);
    }
    wait_for_problem(&cluster.nodes[empty], ProblemKind::NoQuorum).await;

    cluster.restart(followers[0]);
    cluster.wait_serving().await;
    cluster.nodes.swap(0, leader);
    cluster.set_max_moves(2).await;
    runbook::run(
        &cluster,
        "node-down#Replace the node",
        &[("NODE", &(followers[1] + 1).to_string())],
    )
    .await;
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_follower_that_waits_for_a_snapshot_does_not_count() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_SNAPSHOT_MIB_PER_S", "1")]).await;
    let behind = (cluster.system_leader().await + 1) % 3;
    cluster.kill(behind);
    let client = cluster.client().await;
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    // A log is purged at 144 MiB. Its snapshot then takes more than a minute. The values must be compressible, because
    // a log that is smaller than the shard on disk is kept for the absent node.
    for number in 0..148 {
        client
            .put(format!("key/{number}"), vec![b'x'; 1 << 20])
            .await
            .expect("written");
    }
    for at in others {
        eventually("the log is purged", async || {
            let status = cluster.nodes[at]
                .status()
                .await
                .map_err(|error| error.to_string())?;
            require(
                status.replicas[0].first_log_index > 30,
                format!("{status:?}"),
            )
        })
        .await;
    }
    cluster.restart(behind);
    eventually("the node knows that it is behind", async || {
        let (code, body) = http_get(&cluster.nodes[behind], "/readyz").await?;
        assert_eq!(
            code, 503,
            "the node must never be ready before that: {body}"
        );
        require(body.contains("catching_up"), body)
    })
    .await;
    wait_for_problem(&cluster.nodes[behind], ProblemKind::CatchingUp).await;
    let (_, text) = command(&cluster.nodes[others[0]], &["status"]).await;
    assert!(
        text.contains("0 of 1 shards have 3 running replicas"),
        "{text}"
    );
    let id = (others[0] + 1).to_string();
    let (code, text) = command(&cluster.nodes[others[0]], &["cluster", "drain", &id]).await;
    assert!(
        code == 1
            && text.contains(&format!(
                "the replica on node {} is not up to date",
                behind + 1
            )),
        "{text}"
    );

    // The leader still accepts proposals, but can't commit.
    let leader = cluster.system_leader().await;
    cluster.kill(3 - leader - behind);
    wait_for_problem(&cluster.nodes[leader], ProblemKind::NoQuorum).await;

    // The nodes restart without the limit for snapshots.
    for at in others {
        cluster.kill(at);
        cluster.restart(at);
    }
    let output = runbook::run(&cluster, "catching-up", &[("NODE", &id)]).await;
    assert!(output.contains("it can be stopped"), "{output}");
    wait_until_healthy(&cluster.nodes).await;
    let (code, text) = command(
        &cluster.nodes[behind],
        &["cluster", "drain", &(behind + 1).to_string()],
    )
    .await;
    assert!(
        code == 1 && text.contains(&format!("node {id} is draining")),
        "{text}"
    );
}
