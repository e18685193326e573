//! If all nodes are ready, any one of them can be stopped. Slow nodes are ready, too.

use std::pin::pin;
use std::time::Duration;

use kvorum_client::Client;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChangePlacementRequest, SplitShard};
use kvorum_sim_hosts::{DiskBehavior, Machine};
use tokio::time::{Instant, sleep, timeout};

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

/// Lets a machine run for only one moment in each `period`, as if other programs took its CPU.
async fn starve(machine: Machine, period: Duration) {
    loop {
        machine.pause();
        sleep(period).await;
        machine.resume();
        sleep(SECOND / 200).await;
    }
}

fn knob(name: &str) -> u64 {
    std::env::var(name).map_or(300, |value| value.parse().unwrap())
}

/// Readiness promises no latency, so the monitor of the fault-injection tests must not assume one. If overload made nodes
/// unready, a load balancer would remove all of them at once.
#[test]
fn overloaded_nodes_stay_ready_and_complete_writes_that_take_more_than_five_seconds() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let client = cluster.client().await.with_deadline(60 * SECOND);
        for (at, machine) in (0..).zip(&cluster.machines) {
            machine.set_disk(DiskBehavior {
                max_latency: Duration::from_millis(knob("DISK")),
                ..DiskBehavior::default()
            });
            tokio::spawn(starve(
                *machine,
                Duration::from_millis(knob("CPU") + 10 * at),
            ));
        }

        for _ in 0..20 {
            let began = Instant::now();
            let mut write = pin!(client.add("z", 1));
            let mut were_all_ready = true;
            while timeout(SECOND / 20, &mut write)
                .await
                .map(|added| added.expect("the write succeeds"))
                .is_err()
            {
                were_all_ready &= cluster.ready_nodes() == 3;
            }
            eprintln!("{were_all_ready} {:?}", began.elapsed());
            if were_all_ready && began.elapsed() > 5 * SECOND {
                return;
            }
        }
        panic!("no write was slow while all nodes were ready");
    });
}
