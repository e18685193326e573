//! The number of shards follows the number of nodes.

use std::collections::BTreeSet;

use kvorum_client::Client;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{
    ChangePlacementRequest, GetPlacementReply, GetPlacementRequest, NodeState, SetNodeState,
};
use kvorum_sim_hosts::{DiskBehavior, Machine};
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run_with_tick};

const BATCHES: usize = 24;
const ROWS_PER_BATCH: usize = 64;

/// Makes the 6 MiB of the test count as 6 GiB.
fn exaggerate_sizes(machines: &[Machine]) {
    for machine in machines {
        machine.set_disk(DiskBehavior {
            size_factor: 1024,
            ..DiskBehavior::default()
        });
    }
}

fn is_balanced(placement: &GetPlacementReply, nodes: usize) -> bool {
    let shards = &placement.shards;
    let ids: BTreeSet<u64> = shards
        .iter()
        .flat_map(|shard| shard.voters.iter().copied())
        .collect();
    let mean_bytes = 3 * shards.iter().map(|shard| shard.size_bytes).sum::<u64>() / nodes as u64;
    let has_share = |id: &u64| {
        let replicas = shards.iter().filter(|shard| shard.voters.contains(id));
        replicas
            .map(|shard| shard.size_bytes)
            .sum::<u64>()
            .abs_diff(mean_bytes)
            <= mean_bytes / 5
    };
    ids.len() == nodes
        && ids.iter().all(has_share)
        && shards.iter().all(|shard| shard.leader != 0)
        && placement.nodes.iter().all(|node| node.leaders <= 4)
}

/// Waits until the placement driver has nothing to do, and `is_done` returns true.
async fn settle(
    cluster: &Scenario,
    is_done: impl Fn(&GetPlacementReply) -> bool,
) -> GetPlacementReply {
    let mut last = None;
    for _ in 0..120 {
        sleep(2 * SECOND).await;
        let Ok(reply) = cluster
            .service(0)
            .await
            .get_placement(GetPlacementRequest {})
            .await
        else {
            continue;
        };
        let reply = reply.into_inner();
        if reply.next.is_empty() && reply.moving.is_empty() && is_done(&reply) {
            return reply;
        }
        last = Some(reply);
    }
    panic!("the placement has not settled: {last:#?}");
}

async fn set_state(cluster: &Scenario, node: u64, state: NodeState) {
    let request = || ChangePlacementRequest {
        what: Some(What::NodeState(SetNodeState {
            node,
            state: state.into(),
        })),
        dry_run: false,
    };
    while cluster
        .service(0)
        .await
        .change_placement(request())
        .await
        .is_err()
    {
        sleep(SECOND).await;
    }
}

async fn keep_writing(client: &Client) {
    for batch in (0..BATCHES).cycle() {
        client
            .put(format!("a/{batch:02}"), "")
            .await
            .expect("no write fails");
        sleep(SECOND / 5).await;
    }
}

async fn change_nodes(cluster: &mut Scenario, initial_shards: usize) {
    let is_initial = |placement: &GetPlacementReply| {
        is_balanced(placement, 3) && placement.shards.len() == initial_shards
    };
    settle(cluster, is_initial).await;
    // The nodes join one after the other, so the last machine is node 6.
    for _ in 0..3 {
        cluster.add_node();
        exaggerate_sizes(&cluster.machines);
        cluster.wait_until_ready().await;
    }
    settle(cluster, |placement| is_balanced(placement, 6)).await;
    cluster.kill(5);
    set_state(cluster, 6, NodeState::Lost).await;
    settle(cluster, |placement| is_balanced(placement, 5)).await;
    for node in [4, 5] {
        set_state(cluster, node, NodeState::Decommissioning).await;
    }
    settle(cluster, is_initial).await;
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn a_cluster_grows_loses_a_node_and_shrinks_under_writes() {
    // With longer round trips, the leaders would gather at the oracle.
    run_with_tick(SECOND / 500, || async {
        let mut cluster = Scenario::start(3).await;
        let client = cluster.client().await;
        let initial_shards = settle(&cluster, |placement| is_balanced(placement, 3))
            .await
            .shards
            .len();
        exaggerate_sizes(&cluster.machines);
        for batch in 0..BATCHES {
            let keys = (0..ROWS_PER_BATCH).map(|row| format!("a/{batch:02}/{row:02}"));
            let written = client
                .transact(async |txn| keys.clone().try_for_each(|key| txn.put(key, vec![7; 4096])));
            written.await.expect("written");
        }
        tokio::select! {
            biased;
            () = Box::pin(change_nodes(&mut cluster, initial_shards)) => {}
            () = Box::pin(keep_writing(&client)) => {}
        }
        for batch in 0..BATCHES {
            assert!(
                client
                    .get(format!("a/{batch:02}/00"))
                    .await
                    .expect("read")
                    .is_some()
            );
        }
    });
}
