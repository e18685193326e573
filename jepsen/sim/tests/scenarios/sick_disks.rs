//! A sick disk does no more harm than a dead node (rule R14 in docs/architecture/rules.md).

use kvorum_sim_hosts::{DiskBehavior, Machine};
use kvorum_types::bugs::{self, Bug};
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

fn hanging_store() -> DiskBehavior {
    DiskBehavior {
        is_store_stalled: true,
        ..DiskBehavior::default()
    }
}

fn hanging_log() -> DiskBehavior {
    DiskBehavior {
        is_log_stalled: true,
        ..DiskBehavior::default()
    }
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn each_sickness_of_each_nodes_disk_is_survived() {
    run(|| async {
        let sicknesses = [
            ("hanging store", hanging_store()),
            ("hanging log", hanging_log()),
            (
                "crawling disk",
                DiskBehavior {
                    max_latency: 4 * SECOND,
                    ..DiskBehavior::default()
                },
            ),
            (
                "full disk",
                DiskBehavior {
                    is_full: true,
                    ..DiskBehavior::default()
                },
            ),
        ];
        let cluster = Scenario::start(3).await;
        let mut failures = Vec::new();
        for (name, behavior) in sicknesses {
            for (at, machine) in cluster.machines.iter().enumerate() {
                if let Err(failure) = cluster
                    .check_progress(async || machine.set_disk(behavior))
                    .await
                {
                    failures.push(format!("{name} on node {at}: {failure}"));
                }
                machine.set_disk(DiskBehavior::default());
                // A node may have stopped itself because of its disk.
                cluster.kill(at);
                sleep(SECOND).await;
                cluster.start_node(at);
                cluster.wait_until_ready().await;
            }
        }
        assert!(failures.is_empty(), "{failures:#?}");
    });
}

async fn works_while_the_leaders_store_hangs() -> Result<(), String> {
    // Otherwise it is a matter of chance whether the few transactions need the store.
    kvorum_sim_hosts::tune("cache_miss_percent", 100);
    let cluster = Scenario::start(3).await;
    let leader = cluster.machines[cluster.nodes_with_role(&[], "leader")[0]];
    cluster
        .check_progress(async || leader.set_disk(hanging_store()))
        .await
}

#[test]
fn a_leader_whose_store_hangs_is_replaced() {
    run(|| async {
        works_while_the_leaders_store_hangs()
            .await
            .expect("progress")
    });
}

#[test]
fn a_leader_that_stays_while_its_store_hangs_stops_the_cluster() {
    run(|| async {
        bugs::set(Some(Bug::StalledLeaderStays));
        works_while_the_leaders_store_hangs()
            .await
            .expect_err("no progress");
    });
}

#[test]
fn a_node_whose_store_fails_while_it_joins_exits_instead_of_retrying() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let machine = Machine::add();
        let mut config = machine.node_config();
        config.join = cluster.addresses();

        // The node opens its store, but gets no answer yet.
        cluster.machines.iter().for_each(|member| member.pause());
        machine.start_node(config);
        sleep(SECOND / 2).await;
        machine.set_disk(DiskBehavior {
            error_ratio: 1.0,
            ..DiskBehavior::default()
        });
        cluster.machines.iter().for_each(|member| member.resume());

        sleep(15 * SECOND).await;
        let error = machine
            .take_exit()
            .expect("the node has exited")
            .expect_err("a failure");
        assert!(error.contains("a write to the data directory"), "{error}");
    });
}
