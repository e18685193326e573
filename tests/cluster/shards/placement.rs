//! Tests clusters whose nodes are added, removed and destroyed while clients write.

use std::process::Output;
use std::time::Duration;

use kvorum::{ErrorKind, Result};
use kvorum_protocol::convert;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{
    ChangePlacementRequest, GetPlacementReply, GetPlacementRequest, MoveReplica, NodeState,
    PlacedNode, PlacementSettings, PlacementStep, SetNodeState,
};
use kvorum_test_support::seeded;
use serde_json::Value;

use crate::support::{Cluster, Process, eventually, kvorum};
use crate::writers::Writers;

const SHARDS: u32 = 4;

impl Cluster {
    /// Starts a single node, and restarts it with `--join`, so that it accepts other nodes.
    async fn start_single_to_grow() -> Self {
        let mut cluster = Self::start_single().await;
        cluster.kill(0);
        cluster.nodes[0].join = cluster.endpoints();
        cluster.restart(0);
        cluster.wait_serving().await;
        cluster
    }

    /// Starts another node, which joins the cluster.
    async fn add_node(&mut self) {
        self.add_node_with(&[]).await;
    }

    /// Like [`add_node`](Self::add_node), with additional environment variables for the process.
    pub async fn add_node_with(&mut self, environment: &[(&str, &str)]) {
        let node = self.start_new_node(environment);
        node.wait_state("serving").await;
        let address = node.grpc.clone();
        // Wait until the other nodes are connected to the new node. Before that, commands that concern the
        // new node are rejected.
        eventually("the new node replies to the placement driver", async || {
            let placement = self.placement().await?;
            let replies = |placed: &PlacedNode| {
                placed.down_ms.is_none()
                    && placed
                        .node
                        .as_ref()
                        .is_some_and(|node| node.grpc_addr == address)
            };
            if placement.nodes.iter().any(replies) {
                Ok(())
            } else {
                Err(format!("{:?}", placement.nodes))
            }
        })
        .await;
    }

    /// Starts a node that joins the cluster, without waiting for it.
    pub fn start_new_node(&mut self, environment: &[(&str, &str)]) -> &Process {
        let mut node = Process::new(
            self.dir.path(),
            &format!("node-{}", seeded::random::<u32>()),
        );
        node.join = self.endpoints();
        node.start_with(environment);
        self.nodes.push(node);
        &self.nodes[self.nodes.len() - 1]
    }

    pub async fn placement(&self) -> Result<GetPlacementReply, String> {
        let mut reasons = Vec::new();
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            let ask = async {
                let reply = node
                    .service()
                    .await?
                    .get_placement(GetPlacementRequest {})
                    .await;
                reply
                    .map(tonic::Response::into_inner)
                    .map_err(|status| convert::error_from_status(&status))
            };
            match ask.await {
                Ok(placement) => return Ok(placement),
                Err(error) => reasons.push(error.to_string()),
            }
        }
        Err(reasons.join("; "))
    }

    pub async fn change(&self, what: What, dry_run: bool) -> Result<Vec<PlacementStep>> {
        let mut service = self.nodes[0].service().await?;
        let reply = service
            .change_placement(ChangePlacementRequest {
                what: Some(what),
                dry_run,
            })
            .await;
        Ok(reply
            .map_err(|status| convert::error_from_status(&status))?
            .into_inner()
            .next)
    }

    /// Waits until `check` accepts the nodes, and the placement driver has nothing left to do.
    pub async fn wait_placement(
        &self,
        what: &str,
        check: impl Fn(&[PlacedNode]) -> bool,
    ) -> GetPlacementReply {
        eventually(what, async || {
            let placement = self.placement().await?;
            if placement.next.is_empty() && placement.moving.is_empty() && check(&placement.nodes) {
                return Ok(placement);
            }
            let nodes = placement.nodes.iter().map(|node| {
                format!(
                    "{}: {} replicas, leads {}",
                    id(node),
                    node.replicas,
                    node.leaders
                )
            });
            Err(format!(
                "{:?}, next {:?}",
                nodes.collect::<Vec<_>>(),
                placement.next
            ))
        })
        .await
    }
}

fn id(node: &PlacedNode) -> u64 {
    node.node.as_ref().expect("a node").id
}

pub fn command(node: &Process, arguments: &[&str]) -> Output {
    kvorum()
        .args(["--endpoints", &node.grpc])
        .args(arguments)
        .output()
        .expect("runs")
}

fn settings(replicas: u32, grace_ms: u64) -> What {
    What::Settings(PlacementSettings {
        replicas: Some(replicas),
        grace_ms: Some(grace_ms),
        ..PlacementSettings::default()
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn three_nodes_grow_to_five_and_two_of_the_first_leave_without_a_failed_write() {
    let mut cluster = Cluster::start(3, SHARDS).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    let writers = Writers::start(&client);
    cluster.add_node().await;
    cluster.add_node().await;
    cluster
        .wait_placement("the replicas are balanced", |nodes| {
            nodes.len() == 5 && nodes.iter().all(|node| (5..=6).contains(&node.replicas))
        })
        .await;
    for node in ["1", "2"] {
        let output = command(&cluster.nodes[4], &["cluster", "decommission", node]);
        assert!(output.status.success(), "{output:?}");
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("was removed from the cluster"),
            "{output:?}"
        );
    }
    cluster
        .wait_placement("three nodes have all replicas", |nodes| {
            nodes.iter().map(id).eq([3, 4, 5]) && nodes.iter().all(|node| node.replicas == 9)
        })
        .await;
    for node in [0, 1] {
        cluster.terminate(node).await;
    }
    writers.stop_and_check(&client).await;
    cluster.nodes.drain(..2);
    cluster.assert_equal_replicas().await;
    let output = command(
        &cluster.nodes[0],
        &["--output", "json", "cluster", "events"],
    );
    let first: Value = serde_json::from_slice(
        output
            .stdout
            .split(|byte| *byte == b'\n')
            .next()
            .expect("a line"),
    )
    .expect("JSON");
    assert!(
        first["reason"]
            .as_str()
            .is_some_and(|reason| !reason.is_empty()),
        "{first}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_replicas_of_a_destroyed_node_are_rebuilt_after_the_grace_period() {
    let mut cluster = Cluster::start(4, SHARDS).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    cluster
        .change(settings(3, 5_000), false)
        .await
        .expect("changed");
    let writers = Writers::start(&client);
    cluster.kill(3);
    std::fs::remove_dir_all(&cluster.nodes[3].data).expect("deleted");
    cluster
        .wait_placement("the other nodes have all replicas", |nodes| {
            nodes
                .iter()
                .all(|node| node.replicas == if id(node) == 4 { 0 } else { 10 })
        })
        .await;
    let status = kvorum()
        .arg("--endpoints")
        .arg(&cluster.nodes[0].grpc)
        .arg("status")
        .output();
    let status = String::from_utf8(status.expect("the command runs").stdout).expect("text");
    assert!(
        status.contains("10 of 10 shards have 3 running replicas"),
        "{status}"
    );
    let lost = SetNodeState {
        node: 4,
        state: NodeState::Lost.into(),
    };
    cluster
        .change(What::NodeState(lost), false)
        .await
        .expect("it is down");
    cluster
        .wait_placement("the node is removed", |nodes| nodes.len() == 3)
        .await;
    writers.stop_and_check(&client).await;
    cluster.nodes.pop();
    cluster.assert_equal_replicas().await;
}

/// A replica that was replaced while its node was down is deleted when the node returns.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_node_that_returns_after_the_grace_period_gives_up_its_old_replicas() {
    let mut cluster = Cluster::start(4, SHARDS).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    client.put("1", "before").await.expect("written");
    cluster
        .change(settings(3, 5_000), false)
        .await
        .expect("changed");
    cluster.kill(3);
    let moved = |nodes: &[PlacedNode]| nodes.iter().all(|node| id(node) != 4 || node.replicas == 0);
    cluster
        .wait_placement("the replicas are replaced", moved)
        .await;
    client.put("1", "after").await.expect("written");
    cluster.restart(3);
    cluster
        .wait_placement("the replicas are balanced again", |nodes| {
            nodes.iter().all(|node| (7..=8).contains(&node.replicas))
        })
        .await;
    eventually("all replicas belong to their groups", async || {
        let shards = cluster
            .checksums()
            .await
            .map_err(|error| error.to_string())?;
        if shards.values().all(|replicas| replicas.len() == 3) {
            Ok(())
        } else {
            Err(format!(
                "{:?}",
                shards.values().map(Vec::len).collect::<Vec<_>>()
            ))
        }
    })
    .await;
    cluster.assert_equal_replicas().await;
    assert_eq!(
        client.get("1").await.expect("read").expect("exists").value,
        "after"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn impossible_changes_are_rejected_and_change_nothing() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster.set_max_moves(2).await;
    let state = |node, state: NodeState| {
        What::NodeState(SetNodeState {
            node,
            state: state.into(),
        })
    };
    let moving = |shard, from, to| What::MoveReplica(MoveReplica { shard, from, to });
    for (what, expected) in [
        (
            state(9, NodeState::Draining),
            "node 9 does not exist: the cluster has nodes 1, 2, 3",
        ),
        (state(3, NodeState::Lost), "node 3 is running"),
        (state(3, NodeState::Unspecified), "is not a state"),
        (
            state(3, NodeState::Decommissioning),
            "2 usable nodes would remain",
        ),
        (moving(7, 1, 2), "shard 7 does not exist"),
        (moving(0, 9, 2), "has no replica on node 9"),
        (moving(0, 1, 2), "already has a replica on node 2"),
        (settings(0, 5_000), "0 replicas"),
        (settings(8, 5_000), "8 replicas"),
        (settings(3, 100), "the minimum is 5000 ms"),
    ] {
        let error = cluster.change(what, false).await.expect_err("impossible");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(expected), "{error}");
    }
    let output = command(&cluster.nodes[0], &["cluster", "decommission", "3"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");

    // A dry run shows the steps, but changes nothing.
    cluster.add_node().await;
    let next = cluster
        .change(state(3, NodeState::Decommissioning), true)
        .await
        .expect("possible");
    assert!(
        next.iter()
            .any(|step| step.reason.contains("node 3 is being decommissioned")),
        "{next:?}"
    );
    tokio::time::sleep(Duration::from_secs(3)).await;
    let placement = cluster.placement().await.expect("a reply");
    assert!(
        placement
            .nodes
            .iter()
            .all(|node| node.state() == NodeState::Active),
        "{placement:?}"
    );
    assert_eq!(placement.events, [], "{placement:?}");
    cluster
        .change(moving(0, follower(&placement), 4), false)
        .await
        .expect("possible");
    let has_moved =
        |nodes: &[PlacedNode]| nodes.iter().any(|node| id(node) == 4 && node.replicas == 1);
    cluster
        .wait_placement("the replica has moved", has_moved)
        .await;
}

/// Returns a node that has a replica of the only shard, but doesn't lead it.
pub fn follower(placement: &GetPlacementReply) -> u64 {
    let follows = |node: &&PlacedNode| node.replicas == 1 && node.leaders == 0;
    id(placement.nodes.iter().find(follows).expect("a follower"))
}

/// The leader crashes at each step of a change. The next leader completes or reverts the change.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_crash_at_each_step_of_a_change_leaves_all_replicas() {
    for step in [
        "replica_created",
        "learner_added",
        "voters_changing",
        "replica_removed",
    ] {
        let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_FAILPOINT", step)]).await;
        cluster.set_max_moves(2).await;
        let client = cluster.client().await;
        for key in 0..100 {
            client
                .put(format!("key{key}"), "value")
                .await
                .expect("written");
        }
        cluster.add_node().await;
        let placement = cluster.placement().await.expect("a reply");
        let moving = MoveReplica {
            shard: 0,
            from: follower(&placement),
            to: 4,
        };
        // The node can crash before it has replied. The crash then proves that the change was accepted.
        if let Err(error) = cluster.change(What::MoveReplica(moving), false).await {
            assert_eq!(error.kind, ErrorKind::Undetermined, "{error}");
        }
        let mut crashes = 0;
        eventually(
            &format!("the shard has three replicas after a crash at {step}"),
            async || {
                // When the next leader reaches the failpoint, it crashes too. Restarted nodes have no failpoint.
                while let Some(crashed) = cluster.nodes.iter_mut().position(Process::has_exited) {
                    cluster.restart(crashed);
                    crashes += 1;
                }
                let placement = cluster.placement().await?;
                let replicas: u32 = placement.nodes.iter().map(|node| node.replicas).sum();
                if crashes > 0 && placement.next.is_empty() && replicas == 3 {
                    Ok(())
                } else {
                    Err(format!(
                        "{crashes} crashes, {replicas} replicas, next {:?}",
                        placement.next
                    ))
                }
            },
        )
        .await;
        cluster.wait_serving().await;
        let rows = client
            .get_many((0..100).map(|key| format!("key{key}")))
            .await
            .expect("read");
        assert!(
            rows.records.iter().all(Option::is_some),
            "after a crash at {step}"
        );
        eventually("no other replicas are left", async || {
            let shards = cluster
                .checksums()
                .await
                .map_err(|error| error.to_string())?;
            if shards[&0].len() == 3 {
                Ok(())
            } else {
                Err(format!("{} replicas", shards[&0].len()))
            }
        })
        .await;
        cluster.assert_equal_replicas().await;
    }
}

/// A single node grows into a cluster. Its data first moves to a second node, and later has three replicas.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_grows_to_a_cluster_and_moves_to_other_nodes() {
    let mut cluster = Cluster::start_single_to_grow().await;
    let client = cluster.client().await;
    client.put("key", "1").await.expect("written");
    cluster.add_node().await;
    let output = command(&cluster.nodes[0], &["cluster", "decommission", "1"]);
    assert!(output.status.success(), "{output:?}");
    cluster.terminate(0).await;
    cluster.nodes.remove(0);
    let client = cluster.client().await;
    assert_eq!(
        client
            .get("key")
            .await
            .expect("read")
            .expect("exists")
            .value,
        "1"
    );
    cluster.add_node().await;
    cluster.add_node().await;
    let has_three =
        |nodes: &[PlacedNode]| nodes.len() == 3 && nodes.iter().all(|node| node.replicas == 1);
    cluster
        .wait_placement("the shard has three replicas", has_three)
        .await;
    client.put("key", "2").await.expect("written");
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_removed_node_joins_again_only_if_it_is_started_with_rejoin() {
    const REJOIN: &[(&str, &str)] = &[("KVORUM_REJOIN", "true")];
    let mut cluster = Cluster::start_single_to_grow().await;
    cluster.add_node_with(REJOIN).await;
    eventually("the node has checked its state", async || {
        let log = cluster.nodes[1].log();
        if log.contains("this node is still a member") {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
    let output = command(&cluster.nodes[0], &["cluster", "decommission", "2"]);
    assert!(output.status.success(), "{output:?}");
    cluster.nodes[1].wait_state("removed").await;

    cluster.terminate(1).await;
    cluster.nodes[1].start_with(&[("KVORUM_REJOIN", "false")]);
    cluster.nodes[1].wait_state("removed").await;

    cluster.kill(1);
    let marker = cluster.dir.path().join("leaving");
    for file in [marker.clone(), cluster.nodes[1].data.join("forked.json")] {
        std::fs::write(&file, "").expect("written");
        cluster.nodes[1].start_with(&[
            REJOIN[0],
            ("KVORUM_REJOIN_UNLESS", marker.to_str().expect("UTF-8")),
        ]);
        eventually("the file prevents the join", async || {
            let log = cluster.nodes[1].log();
            if log.contains(&format!("{} exists", file.display())) {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;
        cluster.kill(1);
        std::fs::remove_file(file).expect("removed");
    }

    cluster.nodes[1].start_with(REJOIN);
    cluster
        .wait_placement("the node has a new ID", |nodes| {
            nodes.iter().map(id).eq([1, 3])
        })
        .await;
    cluster.wait_serving().await;
    assert!(!cluster.nodes[1].data.join("damaged").exists());
}

/// Restarts all nodes one after the other. No write fails, and the longest pause is printed.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_fails_no_write() {
    let mut cluster = Cluster::start(3, SHARDS).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    let writers = Writers::start(&client);
    for node in 0..3 {
        cluster.terminate(node).await;
        cluster.restart(node);
        cluster.wait_serving().await;
    }
    let longest_pause = writers.stop_and_check(&client).await;
    println!("the slowest write took {} ms", longest_pause.as_millis());
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_wait_for_the_election_of_the_system_shard() {
    let mut cluster = Cluster::start(3, 1).await;
    let leader = cluster.system_leader().await;
    cluster.kill(leader);
    let survivor = &cluster.nodes[(leader + 1) % 3];
    std::thread::scope(|scope| {
        for line in [
            "cluster shards",
            "cluster nodes",
            "cluster settings --grace 1h",
            "user list",
        ] {
            scope.spawn(move || {
                let arguments: Vec<_> = ["--deadline", "60s"]
                    .into_iter()
                    .chain(line.split(' '))
                    .collect();
                let output = command(survivor, &arguments);
                assert!(
                    output.status.success(),
                    "{line}: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
            });
        }
    });
}
