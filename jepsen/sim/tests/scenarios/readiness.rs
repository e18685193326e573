//! If all nodes are ready, any one of them can be stopped.

use kvorum_client::Client;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChangePlacementRequest, SplitShard};
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

async fn write_all_shards(client: &Client) {
    for key in ["a", "n", "z"] {
        client
            .with_deadline(6 * SECOND)
            .add(key, 1)
            .await
            .expect("the shard serves after an election");
    }
}

async fn replace_all_nodes(nodes: usize) {
    let cluster = Scenario::start(nodes).await;
    let client = cluster.client().await;
    let tolerated = |node: usize| cluster.probes()[node].status.tolerated_failures;
    for node in 0..3 {
        cluster.kill(node);
        write_all_shards(&client).await;
        cluster.machines[node].wipe_disk();
        cluster.start_node(node);
        // A restart must not make the new node forget that it is one.
        for _ in 0..2 {
            sleep(5 * SECOND).await;
            assert_eq!(
                (cluster.ready_nodes(), tolerated((node + 1) % nodes)),
                (nodes - 1, Some(0))
            );
            cluster.kill(node);
            cluster.start_node(node);
        }
        cluster.wait_until_ready().await;
        assert_eq!(tolerated(node), Some(1));
    }
    assert_eq!(client.counter("z").await, Ok(3));
}

#[test]
fn three_nodes_return_one_at_a_time_with_empty_disks() {
    run(|| replace_all_nodes(3));
}

#[test]
fn an_empty_node_also_waits_for_the_replicas_that_go_to_other_nodes() {
    run(|| replace_all_nodes(5));
}

#[test]
fn a_node_that_has_missed_a_split_is_not_ready_without_the_new_shard() {
    run(|| async {
        let cluster =
            Scenario::start_with_config(3, |config| config.timing.log_backlog_bytes = 0).await;
        let client = cluster.client().await;
        cluster.kill(2);
        write_all_shards(&client).await;
        sleep(3 * SECOND).await;
        let shard = client.connection().cached_shard(b"z").expect("a shard").0;
        let what = Some(What::SplitShard(SplitShard {
            shard,
            at: Some("x".into()),
        }));
        let mut service = cluster.service(0).await;
        service
            .change_placement(ChangePlacementRequest {
                what,
                dry_run: false,
            })
            .await
            .expect("split");
        // The node then receives the old shard in a snapshot.
        for _ in 0..400 {
            client.add("n", 1).await.expect("written");
        }
        cluster.start_node(2);
        cluster.wait_until_ready().await;
        let replicas = Vec::from_iter(
            cluster
                .probes()
                .iter()
                .map(|probe| probe.status.replicas.len()),
        );
        assert_eq!(replicas[2], replicas[0]);
        cluster.kill(0);
        write_all_shards(&client).await;
    });
}
