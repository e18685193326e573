//! Counts the bytes that nodes send while a replica catches up or moves. The counts include all messages of all nodes.

use std::time::Duration;

use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{
    ChangePlacementRequest, CompactRequest, GetPlacementReply, GetPlacementRequest, MoveReplica,
    NodeState, PlacedShard, PlacementSettings, SetNodeState,
};
use kvorum_sim_hosts::LinkBehavior;
use kvorum_types::Timestamp;
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run, run_with_tick};

const KEYS: usize = 8000;
const VALUE_BYTES: usize = 1000;
/// The machine that receives the moved replica.
const RECEIVER: usize = 3;

struct LoadedCluster {
    nodes: Scenario,
    client: Client,
    shard: u64,
}

fn machine_of(node: u64) -> usize {
    node as usize - 1
}

impl LoadedCluster {
    async fn start(keys: usize, configure: fn(&mut NodeConfig)) -> Self {
        let nodes = Scenario::start_with_config(3, configure).await;
        nodes.pause_placement().await;
        let client = nodes.client().await;
        let mut cluster = Self {
            nodes,
            client,
            shard: 0,
        };
        cluster.write(0..keys).await;
        cluster.shard = cluster
            .client
            .connection()
            .cached_shard(b"n")
            .expect("a shard")
            .0;
        sleep(SECOND).await;
        cluster
    }

    async fn write(&self, numbers: impl Iterator<Item = usize>) {
        let keys: Vec<String> = numbers.map(|number| format!("n{number:05}")).collect();
        for batch in keys.chunks(250) {
            let written = self.client.transact(async |txn| {
                batch
                    .iter()
                    .try_for_each(|key| txn.put(key.clone(), vec![7; VALUE_BYTES]))
            });
            written.await.expect("written");
        }
    }

    /// Returns the bytes that all nodes have sent since the last call.
    fn take_sent_bytes(&self) -> u64 {
        self.nodes
            .machines
            .iter()
            .filter_map(|machine| machine.take_work().remove("bytes"))
            .sum()
    }

    fn running_machine(&self) -> usize {
        self.nodes
            .probes()
            .iter()
            .position(|probe| !probe.status.replicas.is_empty())
            .expect("a running node")
    }

    async fn placement(&self) -> GetPlacementReply {
        loop {
            let mut service = self.nodes.service(self.running_machine()).await;
            if let Ok(reply) = service.get_placement(GetPlacementRequest {}).await {
                return reply.into_inner();
            }
            sleep(SECOND).await;
        }
    }

    async fn placed(&self, id: u64) -> PlacedShard {
        self.placement()
            .await
            .shards
            .into_iter()
            .find(|shard| shard.id == id)
            .expect("the shard")
    }

    async fn change(&self, what: What) {
        let request = ChangePlacementRequest {
            what: Some(what),
            dry_run: false,
        };
        self.nodes
            .service(self.running_machine())
            .await
            .change_placement(request)
            .await
            .expect("accepted");
    }

    async fn drain(&self, node: u64) {
        self.change(What::NodeState(SetNodeState {
            node,
            state: NodeState::Draining.into(),
        }))
        .await;
        while self
            .placement()
            .await
            .shards
            .iter()
            .any(|shard| [0, node].contains(&shard.leader))
        {
            sleep(SECOND).await;
        }
    }

    fn narrow_links_to(&self, last: usize, kbit_per_s: u64) {
        let behavior = LinkBehavior {
            bytes_per_s: Some(kbit_per_s * 125),
            ..LinkBehavior::default()
        };
        for other in &self.nodes.machines[..last] {
            other.set_link(self.nodes.machines[last], behavior);
        }
    }

    async fn keep_resetting_connections(&self, last: usize) {
        loop {
            sleep(3 * SECOND).await;
            for other in &self.nodes.machines[..last] {
                other.reset_connections(self.nodes.machines[last]);
            }
        }
    }

    /// Restarts node 3, and returns the bytes that are sent until it has caught up.
    async fn catch_up(&self) -> u64 {
        sleep(3 * SECOND).await;
        self.take_sent_bytes();
        self.nodes.start_node(2);
        self.nodes.wait_until_ready().await;
        self.wait_until_caught_up().await;
        self.take_sent_bytes()
    }

    /// Reads a key from the replica of a node.
    async fn commit_ts_on(&self, at: usize, key: &'static str) -> Timestamp {
        let client = self.nodes.client_of(at).await;
        client
            .get(key)
            .await
            .expect("read")
            .expect("it exists")
            .commit_ts
    }

    async fn wait_until_caught_up(&self) {
        let applied_index = |at: usize| {
            let mut replicas = self.nodes.probes().remove(at).status.replicas;
            replicas.retain(|replica| {
                replica
                    .shard
                    .as_ref()
                    .is_some_and(|shard| shard.id == self.shard)
            });
            replicas[0].applied_index
        };
        while applied_index(2) < applied_index(0) {
            sleep(SECOND / 10).await;
        }
    }

    /// Adds a node, and returns a move to it from a node that is neither the sender nor the placement driver.
    async fn prepare_move(&mut self) -> MoveReplica {
        self.nodes.add_node();
        self.nodes.wait_until_ready().await;
        let leaders = [
            self.placed(0).await.leader,
            self.placed(self.shard).await.leader,
        ];
        assert_ne!(leaders[0], leaders[1]);
        let from = (1..=3)
            .find(|node| !leaders.contains(node))
            .expect("a third node");
        MoveReplica {
            shard: self.shard,
            from,
            to: RECEIVER as u64 + 1,
        }
    }

    async fn wait_until_moved(&self, moved: MoveReplica) {
        loop {
            sleep(2 * SECOND).await;
            let shard = self.placed(self.shard).await;
            if shard.leader != 0
                && shard.voters.contains(&moved.to)
                && !shard.voters.contains(&moved.from)
            {
                return;
            }
        }
    }
}

#[test]
fn a_restarted_follower_receives_at_most_twice_the_log_that_it_missed() {
    run(|| miss_log(false));
}

#[test]
fn a_new_leader_also_sends_at_most_twice_the_missed_log() {
    run(|| miss_log(true));
}

async fn miss_log(changes_leader: bool) {
    // A copy would never finish.
    let cluster = LoadedCluster::start(1000, |config| {
        config.timing.snapshot_bytes_per_s = 1;
        config.timing.log_keep_entries = 50;
    })
    .await;
    cluster.drain(3).await;
    cluster.nodes.kill(2);
    // These are five times as many entries as a log usually keeps.
    for number in 0..250 {
        cluster
            .client
            .put(format!("n{:05}+", number * 4), vec![7; 1600])
            .await
            .expect("written");
    }
    if changes_leader {
        cluster
            .drain(cluster.placed(cluster.shard).await.leader)
            .await;
    }
    let sent_bytes = cluster.catch_up().await;
    eprintln!("{sent_bytes} bytes were sent for 400,000 bytes of values");
    assert!(sent_bytes <= 2 * 400_000);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn with_default_settings_a_follower_that_misses_21_000_puts_receives_at_most_twice_their_log() {
    const PUTS: usize = 21_000;
    run_with_tick(SECOND / 500, || async {
        let cluster = LoadedCluster::start(KEYS, |config| config.timing = Default::default()).await;
        cluster.drain(3).await;
        cluster.nodes.kill(2);

        // Each put has 20 bytes, so they have 0.4 MiB in all.
        let remaining = cluster.nodes.machines[0];
        remaining.take_work();
        for number in 0..PUTS {
            let key = format!("n{:05}+{number:05}", number % KEYS);
            cluster.client.put(key, vec![7; 8]).await.expect("written");
        }
        let log_bytes = remaining.take_work()["log_bytes"];

        sleep(3 * SECOND).await;
        cluster.take_sent_bytes();
        cluster.nodes.start_node(2);
        cluster.nodes.wait_until_ready().await;
        cluster.wait_until_caught_up().await;
        let work: Vec<_> = cluster
            .nodes
            .machines
            .iter()
            .map(|machine| machine.take_work())
            .collect();
        let sent_bytes: u64 = work.iter().map(|work| work["bytes"]).sum();
        eprintln!("{sent_bytes} bytes were sent for a log of {log_bytes} bytes");
        assert!(sent_bytes <= 2 * log_bytes);
        assert!(
            work.iter()
                .all(|work| !work.contains_key("snapshot_read_bytes"))
        );
    });
}

#[test]
fn a_follower_catches_up_although_no_connection_lasts_for_a_whole_request() {
    run(|| async {
        let cluster =
            LoadedCluster::start(1, |config| config.timing.snapshot_bytes_per_s = 1).await;
        cluster.drain(3).await;
        cluster.nodes.kill(2);
        for first in (0..800).step_by(8) {
            cluster.write(first..first + 8).await;
        }
        cluster.narrow_links_to(2, 1000);
        tokio::select! {
            biased;
            sent = tokio::time::timeout(40 * SECOND, cluster.catch_up()) => eprintln!("{} bytes", sent.expect("in time")),
            () = cluster.keep_resetting_connections(2) => {}
        }
    });
}

#[test]
fn a_follower_without_its_log_receives_at_most_a_tenth_of_the_shard() {
    run(|| async {
        let cluster = LoadedCluster::start(KEYS, |config| {
            config.timing.log_backlog_bytes = 0;
            config.timing.log_keep_age = SECOND;
        })
        .await;
        cluster.drain(3).await;
        for step in [1, 100] {
            cluster.nodes.kill(2);
            cluster
                .write((0..KEYS).step_by(step).take(KEYS / 100))
                .await;
            let sent_bytes = cluster.catch_up().await;
            eprintln!(
                "{sent_bytes} bytes were sent for a shard of {} bytes",
                KEYS * VALUE_BYTES
            );
            assert!(sent_bytes <= (KEYS * VALUE_BYTES / 10) as u64);
        }
    });
}

#[test]
fn a_comparison_is_throttled_and_a_new_sender_repeats_at_most_a_tenth_of_it() {
    const SHARD_BYTES: u64 = (KEYS * VALUE_BYTES) as u64;
    run(|| async {
        let cluster = LoadedCluster::start(KEYS, |config| {
            config.timing.log_keep_age = 10 * SECOND;
            config.timing.snapshot_range_bytes = 1024;
            // A comparison reads four times as fast, and needs about 30 seconds.
            config.timing.snapshot_bytes_per_s = 64 << 10;
        })
        .await;
        cluster.drain(3).await;
        cluster.nodes.kill(2);
        cluster.write(0..1).await;
        for at in [0, 1] {
            let mut service = cluster.nodes.service(at).await;
            service
                .compact(CompactRequest { shard: None })
                .await
                .expect("the log is purged");
        }
        cluster.take_sent_bytes();
        cluster.nodes.start_node(2);

        sleep(15 * SECOND).await;
        let copy = cluster.placement().await.copies.remove(0);
        assert!(
            (30..70).contains(&(100 * copy.copied_bytes / copy.total_bytes)),
            "{copy:?}"
        );
        // This key is in a range that has already been compared.
        cluster.write(1000..1001).await;
        let sender = machine_of(copy.from_node);
        cluster.nodes.kill(sender);
        cluster.nodes.start_node(sender);
        cluster.nodes.wait_until_ready().await;
        cluster.wait_until_caught_up().await;

        let read_bytes: Vec<u64> = cluster
            .nodes
            .machines
            .iter()
            .map(|machine| {
                machine
                    .take_work()
                    .remove("snapshot_read_bytes")
                    .unwrap_or(0)
            })
            .collect();
        eprintln!(
            "the nodes have read {read_bytes:?} bytes of {}",
            copy.total_bytes
        );
        assert!(copy.total_bytes >= SHARD_BYTES);
        // The two changed ranges and the changelog are always read twice: for their hashes, and for their rows.
        let limit_bytes = copy.total_bytes * 11 / 10 + 3 * copy.total_bytes / 32;
        assert!(read_bytes[0] + read_bytes[1] <= limit_bytes);
        assert!(read_bytes[2] <= limit_bytes);
        assert_eq!(
            cluster.commit_ts_on(2, "n01000").await,
            cluster.commit_ts_on(0, "n01000").await
        );
    });
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Sender,
    Receiver,
    Driver,
    OldReplica,
    AllNodes,
}

async fn interrupt_move(victim: Victim) {
    let mut cluster = LoadedCluster::start(KEYS, |config| {
        config.timing.snapshot_range_bytes = 1024;
        config.timing.snapshot_bytes_per_s = 2 << 20;
        // The sender gives up its view before the receiver returns.
        config.timing.snapshot_stall = 5 * SECOND;
    })
    .await;
    let moved = cluster.prepare_move().await;
    let victims = match victim {
        Victim::Sender => vec![machine_of(cluster.placed(cluster.shard).await.leader)],
        Victim::Receiver => vec![RECEIVER],
        Victim::Driver => vec![machine_of(cluster.placed(0).await.leader)],
        Victim::OldReplica => vec![machine_of(moved.from)],
        Victim::AllNodes => Vec::from_iter(0..=RECEIVER),
    };
    cluster.take_sent_bytes();
    cluster.change(What::MoveReplica(moved)).await;
    sleep(2 * SECOND).await;
    // Each range changes, so none of them can be kept as a whole.
    cluster.write((0..KEYS).step_by(200)).await;
    let copy = cluster.placement().await.copies.remove(0);
    assert!(
        (35..65).contains(&(100 * copy.copied_bytes / copy.total_bytes)),
        "{copy:?}"
    );
    for at in &victims {
        cluster.nodes.kill(*at);
    }
    sleep(12 * SECOND).await;
    for at in &victims {
        cluster.nodes.start_node(*at);
    }
    cluster.nodes.wait_until_ready().await;
    cluster.wait_until_moved(moved).await;

    let work: Vec<_> = cluster
        .nodes
        .machines
        .iter()
        .map(|machine| machine.take_work())
        .collect();
    let total = |kind: &str| work.iter().filter_map(|work| work.get(kind)).sum::<u64>();
    let row_bytes = total("snapshot_bytes");
    let other_bytes = total("bytes") - row_bytes;
    eprintln!(
        "{victim:?}: {row_bytes} bytes of rows and {other_bytes} others were sent for {}",
        copy.total_bytes
    );
    assert!(row_bytes <= copy.total_bytes * 11 / 10);
    // These are mostly heartbeats, reports, the writes above, and the encoding of the rows.
    assert!(other_bytes <= copy.total_bytes / 9);
}

#[test]
fn a_move_repeats_at_most_a_tenth_after_a_kill_of_the_sender() {
    run(|| interrupt_move(Victim::Sender));
}

#[test]
fn a_move_repeats_at_most_a_tenth_after_a_kill_of_the_receiver() {
    run(|| interrupt_move(Victim::Receiver));
}

#[test]
fn a_move_repeats_at_most_a_tenth_after_a_kill_of_the_placement_driver() {
    run(|| interrupt_move(Victim::Driver));
}

#[test]
fn a_move_repeats_at_most_a_tenth_after_a_kill_of_the_old_replica() {
    run(|| interrupt_move(Victim::OldReplica));
}

#[test]
fn a_move_repeats_at_most_a_tenth_after_a_kill_of_all_nodes() {
    run(|| interrupt_move(Victim::AllNodes));
}

#[test]
fn a_shard_is_repaired_while_an_interrupted_copy_waits_for_its_receiver() {
    run(|| async {
        let mut cluster = LoadedCluster::start(800, |config| {
            config.timing.snapshot_range_bytes = 1024;
            config.timing.snapshot_bytes_per_s = 200 << 10;
            config.timing.snapshot_stall = 300 * SECOND;
        })
        .await;
        let leaving = cluster.prepare_move().await.from;
        cluster.nodes.add_node();
        cluster.nodes.wait_until_ready().await;

        // The move would replace the leader of the system shard, but the third node is lost.
        let from = cluster.placed(0).await.leader;
        let to = RECEIVER as u64 + 1;
        cluster
            .change(What::MoveReplica(MoveReplica {
                shard: cluster.shard,
                from,
                to,
            }))
            .await;
        sleep(2 * SECOND).await;
        cluster.nodes.kill(RECEIVER);
        cluster.nodes.kill(machine_of(leaving));
        sleep(3 * SECOND).await;
        let lost = SetNodeState {
            node: leaving,
            state: NodeState::Lost.into(),
        };
        cluster.change(What::NodeState(lost)).await;
        let resumed = PlacementSettings {
            max_moves: Some(2),
            ..Default::default()
        };
        cluster.change(What::Settings(resumed)).await;

        // The copy would wait for five minutes.
        let repair = MoveReplica {
            shard: cluster.shard,
            from: leaving,
            to: 5,
        };
        let repaired = tokio::time::timeout(60 * SECOND, cluster.wait_until_moved(repair));
        repaired.await.expect("repaired");
    });
}

/// Moves a shard that usually is a single range. All links to the receiver are narrow.
async fn move_over_bad_links(kbit_per_s: u64, resets_connections: bool, time_limit: Duration) {
    let mut cluster = LoadedCluster::start(800, |_| {}).await;
    let moved = cluster.prepare_move().await;
    cluster.narrow_links_to(RECEIVER, kbit_per_s);
    cluster.take_sent_bytes();
    cluster.change(What::MoveReplica(moved)).await;
    let began = tokio::time::Instant::now();
    tokio::select! {
        biased;
        () = cluster.wait_until_moved(moved) => {}
        () = cluster.keep_resetting_connections(RECEIVER), if resets_connections => {}
    }
    eprintln!(
        "{kbit_per_s} kbit/s: {} bytes were sent in {:?}",
        cluster.take_sent_bytes(),
        began.elapsed()
    );
    assert!(began.elapsed() < time_limit);
}

#[test]
fn a_move_finishes_at_128_kbit_per_s() {
    run(|| move_over_bad_links(128, false, 180 * SECOND));
}

#[test]
fn a_move_finishes_although_a_chunk_takes_longer_than_a_ping_may() {
    run(|| move_over_bad_links(400, false, 60 * SECOND));
}

#[test]
fn a_move_finishes_although_no_connection_lasts_for_a_whole_range() {
    run(|| move_over_bad_links(1000, true, 60 * SECOND));
}
