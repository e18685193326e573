//! Acknowledged writes that the cluster has lost, because the disk of one of their two nodes was rolled back.

use kvorum_health::ProblemKind;

use super::{assert_rebuilt, write_keys};
use crate::incidents::{command, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, eventually};

/// The role in which the node with the only copy has stored the writes.
#[derive(Clone, Copy)]
enum Role {
    Leader,
    Follower,
}

const ROLES: [Role; 2] = [Role::Leader, Role::Follower];

/// Returns a cluster that has lost the keys in `lost/`, and the index of the stopped node that still has them.
async fn with_fork(role: Role) -> (Cluster, usize) {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    // Node 3 never sees the other nodes after their copies were made, so it can't notice a rollback.
    let copies = ["copy-1", "copy-2"].map(|name| cluster.dir.path().join(name));
    for at in [2, 1, 0] {
        cluster.kill(at);
    }
    for (at, copy) in copies.iter().enumerate() {
        cluster.nodes[at].copy_data(copy);
        cluster.restart(at);
    }
    write_keys(&client, "lost").await;
    let leader = cluster.system_leader().await;
    let forked = match role {
        Role::Leader => leader,
        Role::Follower => 1 - leader,
    };
    let victim = 1 - forked;
    cluster.kill(forked);
    cluster.kill(victim);
    cluster.nodes[victim].roll_back(&copies[victim]);
    // Each round has an election. Afterwards, the term is higher than any that the forked node knows.
    for _ in 0..3 {
        for at in [victim, 2] {
            cluster.kill(at);
            cluster.restart(at);
        }
        // The first client has seen timestamps that these nodes have not issued yet.
        cluster.wait_serving().await;
        write_keys(&cluster.client().await, "kept").await;
    }
    (cluster, forked)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_removed_node_keeps_the_only_copy_of_writes_whether_or_not_it_knows_of_the_fork() {
    let kinds = [ProblemKind::NotMember, ProblemKind::Forked];
    for (kind, role) in kinds
        .iter()
        .flat_map(|kind| ROLES.map(|role| (*kind, role)))
    {
        let (mut cluster, forked) = with_fork(role).await;
        if kind == ProblemKind::Forked {
            cluster.restart(forked);
            wait_for_problem(&cluster.nodes[forked], kind).await;
            assert!(cluster.terminate(forked).await.success());
        }
        eventually("the node is marked as lost", async || {
            let id = (forked + 1).to_string();
            let (code, text) = command(&cluster.nodes[2], &["cluster", "mark-lost", &id]).await;
            require(code == 0, text)
        })
        .await;
        let (code, text) =
            command(&cluster.nodes[2], &["cluster", "settings", "--max-moves=8"]).await;
        assert_eq!(code, 0, "{text}");
        cluster.add_node_with(&[]).await;
        cluster
            .wait_placement("the node is removed", |nodes| nodes.len() == 3)
            .await;

        cluster.nodes[forked].start_with(&[("KVORUM_REJOIN", "true")]);
        let node = &cluster.nodes[forked];
        eventually("the node refuses to join", async || {
            require(node.log().contains("not joining again"), node.log())
        })
        .await;
        let (_, advice) = crate::incidents::http_get(node, "/readyz")
            .await
            .expect("a reply");
        assert!(
            advice.contains(kind.name()) && advice.contains("save its rows"),
            "{advice}"
        );
        assert!(
            !advice.contains("delete") && !node.log().contains("delete "),
            "{advice} {}",
            node.log()
        );
        assert!(cluster.terminate(forked).await.success());
        let data = cluster.nodes[forked].data.to_string_lossy().into_owned();
        runbook::run(&cluster, "forked#Save the lost writes", &[("DATA", &*data)]).await;
        assert_lost_writes_are_saved(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_replica_stops_instead_of_undoing_acknowledged_writes() {
    for role in ROLES {
        let (mut cluster, forked) = with_fork(role).await;
        let client = cluster.client().await;

        cluster.restart(forked);
        let message = wait_for_problem(&cluster.nodes[forked], ProblemKind::Forked).await;
        // The second reason applies if the rolled-back node has won the lost term again.
        let reasons = ["has committed entry", "the same term was led twice"];
        assert!(
            reasons.iter().any(|reason| message.contains(reason)),
            "{message}"
        );
        assert!(
            cluster.nodes[forked]
                .log()
                .contains("the data of this node is damaged")
        );
        for _ in 0..100 {
            assert_eq!(
                client.get("lost/00").await.expect("read"),
                None,
                "all reads agree"
            );
        }
        assert!(cluster.terminate(forked).await.success());
        let data = cluster.nodes[forked].data.to_string_lossy().into_owned();
        let (code, text) = command(&cluster.nodes[2], &["doctor", "--data", &data]).await;
        assert!(code == 1 && text.contains("error (forked)"), "{text}");
        let variables = [("DATA", &*data), ("NODE", &*(forked + 1).to_string())];
        runbook::run(&cluster, "forked#Save the lost writes", &variables).await;
        cluster.restart(forked);
        runbook::run(&cluster, "forked#Replace the node", &variables).await;
        assert_rebuilt(&cluster, forked, 20).await;
        assert_lost_writes_are_saved(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_replica_that_was_replaced_while_its_node_was_down_keeps_the_only_copy_of_writes() {
    for role in ROLES {
        let (mut cluster, forked) = with_fork(role).await;
        replace(&mut cluster, forked).await;

        cluster.restart(forked);
        let message = wait_for_problem(&cluster.nodes[forked], ProblemKind::Forked).await;
        assert!(message.contains("doesn't have it"), "{message}");
        assert!(cluster.terminate(forked).await.success());
        let data = cluster.nodes[forked].data.to_string_lossy().into_owned();
        runbook::run(&cluster, "forked#Save the lost writes", &[("DATA", &*data)]).await;
        assert_lost_writes_are_saved(&cluster).await;
    }
}

async fn assert_lost_writes_are_saved(cluster: &Cluster) {
    let mut salvage = Process::new(cluster.dir.path(), "salvage");
    salvage.start();
    salvage.wait_state("serving").await;
    let rows = runbook::run(
        cluster,
        "forked#Find the lost writes",
        &[("SCRATCH", &salvage.grpc)],
    )
    .await;
    assert!(rows.contains("lost/19"), "{rows}");
}

/// The rolled-back node wins the same term again, so Raft alone would take the two logs for equal.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_follower_stops_if_its_leader_has_reused_the_ids_of_its_entries() {
    for has_longer_log in [false, true] {
        let mut cluster = Cluster::start(3, 1).await;
        let copy = cluster.dir.path().join("copy");
        cluster.kill(2);
        let client = cluster.client().await;
        client.put("kept", "1").await.expect("written");
        let leader = cluster.system_leader().await;
        let follower = 1 - leader;
        cluster.kill(follower);
        // With the longest log, the leader wins both of the following elections.
        let unanswered = ["--deadline", "300ms", "put", "unanswered", "1"];
        command(&cluster.nodes[leader], &unanswered).await;
        cluster.kill(leader);
        cluster.nodes[leader].copy_data(&copy);

        cluster.restart(leader);
        cluster.restart(follower);
        write_keys(&client, "lost").await;
        cluster.kill(follower);
        cluster.kill(leader);
        cluster.nodes[leader].roll_back(&copy);
        cluster.restart(leader);
        cluster.restart(2);
        cluster.wait_serving().await;
        if has_longer_log {
            let client = cluster.client().await;
            write_keys(&client, "new").await;
            write_keys(&client, "newer").await;
        }

        cluster.restart(follower);
        wait_for_problem(&cluster.nodes[follower], ProblemKind::Forked).await;
        assert!(cluster.terminate(follower).await.success());
        let data = cluster.nodes[follower].data.to_string_lossy().into_owned();
        runbook::run(&cluster, "forked#Save the lost writes", &[("DATA", &*data)]).await;
        assert_lost_writes_are_saved(&cluster).await;
    }
}

/// Replaces the replica of a node that is down with one on a new node.
async fn replace(cluster: &mut Cluster, down: usize) {
    eventually("the cluster replaces nodes that are down", async || {
        let (code, text) = command(
            &cluster.nodes[2],
            &["cluster", "settings", "--max-moves=8", "--grace=5s"],
        )
        .await;
        require(code == 0, text)
    })
    .await;
    cluster.add_node_with(&[]).await;
    cluster
        .wait_placement("the replica is replaced", |nodes| {
            nodes.len() == 4 && nodes[3].replicas == 1 && nodes[down].replicas == 0
        })
        .await;
}

/// A follower learns of a commit only with the next message. The leader's disk is rolled back to just before the write,
/// which is then the only difference between the logs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_follower_keeps_the_only_copy_of_a_write_even_if_it_has_not_learned_of_the_commit() {
    for is_replaced in [false, true] {
        let mut cluster = Cluster::start(3, 1).await;
        cluster.kill(2);
        let client = cluster.client().await;
        client.put("kept", "1").await.expect("written");
        let leader = cluster.system_leader().await;
        let follower = 1 - leader;
        let copy = cluster.dir.path().join("copy");
        cluster.nodes[leader].snapshot_data(&copy);
        client.put("lost/19", "paid").await.expect("written");
        cluster.kill(follower);
        cluster.kill(leader);
        cluster.nodes[leader].roll_back(&copy);
        cluster.restart(leader);
        cluster.restart(2);
        cluster.wait_serving().await;
        let client = cluster.client().await;
        assert_eq!(client.get("lost/19").await.expect("read"), None);
        if is_replaced {
            replace(&mut cluster, follower).await;
        }

        cluster.restart(follower);
        let knows_commit = eventually("doctor finds the write", async || {
            let (_, text) = command(&cluster.nodes[2], &["doctor"]).await;
            let is_forked = text.contains("error (forked");
            require(is_forked || text.contains("(discarded_writes"), text)?;
            Ok(is_forked)
        })
        .await;
        let data = cluster.nodes[follower].data.to_string_lossy().into_owned();
        let variables = [("DATA", &*data)];
        if knows_commit {
            assert!(cluster.terminate(follower).await.success());
            runbook::run(&cluster, "forked#Save the lost writes", &variables).await;
            assert_lost_writes_are_saved(&cluster).await;
            continue;
        }

        eventually("only a replaced replica is deleted", async || {
            let status = cluster.nodes[follower].status().await;
            let replicas = status.map_err(|error| error.to_string())?.replicas;
            require(replicas.is_empty() == is_replaced, format!("{replicas:?}"))
        })
        .await;
        cluster.kill(follower);
        let (code, text) = command(&cluster.nodes[2], &["doctor", "--data", &data]).await;
        assert!(code == 1 && text.contains("discarded_writes"), "{text}");
        cluster.restart(follower);
        wait_for_problem(&cluster.nodes[follower], ProblemKind::DiscardedWrites).await;
        let writes = runbook::run(&cluster, "forked#Discarded writes", &variables).await;
        assert!(
            writes.contains(r#""key":"lost/19""#) && writes.contains(r#""value":"paid""#),
            "{writes}"
        );
        wait_until_healthy(&cluster.nodes[follower..=follower]).await;
    }
}
