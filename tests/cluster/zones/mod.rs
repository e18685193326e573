//! Tests how much data is sent between zones when clients read, and how long the reads take. There are three
//! zones with a delay between them.
//!
//! Each zone is a network namespace with a node. The clients are `kvorum` commands that run in the namespace
//! of a zone. All traffic between zones passes through a relay in this process, which delays and counts it.
//!
//! ```text
//! zone 1            zone 2            zone 3
//! client   node 1   node 2            node 3
//!    │       │        │                 │
//!    └───────┴────────┴── relay, 20 ms ─┘
//! ```
//!
//! Both the relay and the kernel count the bytes, because neither count is sufficient on its own. The relay
//! counts the traffic of clients and nodes separately, which distinguishes a client that reads in another
//! zone from a node that asks the leader for each read. But traffic that bypasses the relay would not be
//! counted. The kernel counts all packets on the network link of the client's zone, but doesn't know who sent
//! them. Raft messages and closed-timestamp updates are always sent, so the traffic of reads is calculated by
//! subtracting the traffic of an equally long time without reads.

mod network;
mod routes;

use std::collections::BTreeMap;
use std::ops::Sub;
use std::process::Output;
use std::time::Duration;

use network::{Network, ZONES, zone_name};
use routes::{Routes, SourceKind};
use rustix::process::{Signal, geteuid};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Cluster, Process, TIMEOUT, eventually, lock_machine};

/// The delay between two zones in each direction.
const DELAY: Duration = Duration::from_millis(20);
const VALUE_BYTES: u64 = 256;
/// The size of a key, in bytes. All keys begin with [`PREFIX`].
const KEY_BYTES: u64 = 18;
const PREFIX: &[u8] = b"bench/";
const KEYS: &str = "1000";

/// An allowance for variations of the background traffic between zones, in bytes per read. The reads
/// themselves send nothing to other zones if they are served within their zone.
const BACKGROUND_BYTES_PER_READ: u64 = 4;
/// An allowance for each measurement, in bytes. It covers traffic between zones that doesn't depend on the
/// number of reads, such as requests for the shard map.
const BACKGROUND_BYTES: u64 = 32 * 1024;
/// The expected latency of a read that needs one round trip between zones, as a percentage of the measured
/// round trip. A read with two round trips would take 200 percent.
const ONE_ROUND_TRIP: std::ops::Range<u64> = 80..185;
const TWO_ROUND_TRIPS: std::ops::Range<u64> = 185..285;

/// A cluster with a node in each zone, and the network between the zones. The order of the fields matters:
/// the cluster must be dropped first, and the network last.
struct Zones {
    cluster: Cluster,
    routes: Routes,
    network: Network,
    /// This must be the last field, so that the network is removed before the next test creates one.
    _network_lock: MutexGuard<'static, ()>,
}

/// A process can have only one [`Network`] at a time.
static NETWORK_LOCK: Mutex<()> = Mutex::const_new(());

#[derive(Debug)]
struct BenchResult {
    ops: u64,
    errors: u64,
    p50: Duration,
    /// The number of reads that each zone's node served.
    served_by: BTreeMap<usize, u64>,
}

impl BenchResult {
    /// Returns the minimum number of bytes that the reads transfer: their keys and values.
    fn min_bytes(&self) -> u64 {
        self.ops * (KEY_BYTES + VALUE_BYTES)
    }
}

/// The number of bytes that a zone has sent and received since the start of the test.
#[derive(Clone, Copy, Debug)]
struct Traffic {
    /// Bytes exchanged between the zone's clients and the nodes in other zones.
    clients: u64,
    /// Bytes exchanged between the zone's node and the nodes in other zones.
    nodes: u64,
    /// Bytes on the zone's network link, as counted by the kernel.
    link: u64,
    /// Bytes on the zone's loopback device, as counted by the kernel.
    loopback: u64,
}

impl Sub for Traffic {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            clients: self.clients - before.clients,
            nodes: self.nodes - before.nodes,
            link: self.link - before.link,
            loopback: self.loopback - before.loopback,
        }
    }
}

impl Zones {
    /// Creates a cluster with one shard and some keys.
    async fn start() -> Self {
        Self::with_shards(1).await
    }

    async fn with_shards(shards: u32) -> Self {
        assert!(geteuid().is_root(), "network namespaces need root");
        let network_lock = NETWORK_LOCK.lock().await;
        // If other tests made a node stall, its reads would be sent to other zones.
        let machine = lock_machine().await;
        let (network, routes) = Self::create_network()
            .await
            .expect("the zones can be created");
        let dir = tempfile::tempdir().expect("a directory");
        let mut nodes = Vec::new();
        for zone in 0..ZONES {
            let mut node = Process::new(dir.path(), &format!("node-{}", zone + 1));
            node.grpc = network.grpc(zone).to_string();
            node.http = network.http(zone).to_string();
            node.join = (0..ZONES)
                .map(|zone| network.grpc(zone).to_string())
                .collect();
            node.start_as(network.node(zone));
            nodes.push(node);
        }
        let cluster = Cluster::bootstrap(nodes, dir, machine, shards).await;
        let zones = Self {
            cluster,
            routes,
            network,
            _network_lock: network_lock,
        };
        let loaded = zones
            .kvorum(0, &["bench", "get", "--keys", KEYS, "--seconds", "1"])
            .await;
        assert!(loaded.status.success(), "{loaded:?}");
        zones.cluster.assert_equal_replicas().await;
        zones
    }

    /// Creates the zones and the relay. This can fail even for root, for example in a container.
    async fn create_network() -> Result<(Network, Routes), String> {
        let network = Network::create()?;
        let nodes: Vec<_> = (0..ZONES).map(|zone| network.grpc(zone)).collect();
        let routes = Routes::start(network.relay_address(), &nodes, DELAY).await;
        network.redirect_to_relay(&routes.all)?;
        Ok((network, routes))
    }

    /// Returns the zones of two nodes. The first node leads neither the shard with the keys nor the system
    /// shard, and the second node leads the shard with the keys.
    async fn home_and_leader(&self) -> (usize, usize) {
        let leader = self.cluster.leader_of(PREFIX).await;
        let system = self.cluster.system_leader().await;
        let home = (0..ZONES)
            .find(|zone| *zone != leader && *zone != system)
            .expect("one of three");
        (home, leader)
    }

    /// Runs a `kvorum` command in a zone. The command knows the addresses of all nodes, and contacts the node
    /// in its own zone first.
    async fn kvorum(&self, home: usize, arguments: &[&str]) -> Output {
        let endpoints: Vec<_> = (0..ZONES)
            .map(|step| self.network.grpc((home + step) % ZONES).to_string())
            .collect();
        self.kvorum_at(home, &endpoints.join(","), arguments).await
    }

    async fn kvorum_at(&self, home: usize, endpoints: &str, arguments: &[&str]) -> Output {
        let mut command = self.network.client(home);
        command
            .args(["--endpoints", endpoints, "--output", "json"])
            .args(arguments);
        let mut command = tokio::process::Command::from(command);
        let run = command.kill_on_drop(true).output();
        timeout(TIMEOUT, run)
            .await
            .expect("the command ends")
            .expect("the command starts")
    }

    /// Runs `kvorum bench get` in a zone, for existing keys.
    async fn bench(&self, home: usize, seconds: u32, clients: u32, flags: &[&str]) -> BenchResult {
        let seconds = seconds.to_string();
        let clients = clients.to_string();
        let mut arguments = vec!["bench", "get", "--no-load", "--keys", KEYS];
        arguments.extend(["--seconds", &seconds, "--clients", &clients]);
        arguments.extend(flags);
        let output = self.kvorum(home, &arguments).await;
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let number = |name: &str| {
            report[name]
                .as_u64()
                .unwrap_or_else(|| panic!("no {name} in {report}"))
        };
        let served_by = report["served_by"]
            .as_object()
            .expect("reads by node")
            .iter();
        let zone_of = |node: &str| node.parse::<usize>().expect("a node's id") - 1;
        BenchResult {
            ops: number("ops"),
            errors: number("errors"),
            p50: Duration::from_micros(number("p50_us")),
            served_by: served_by
                .map(|(node, reads)| (zone_of(node), reads.as_u64().expect("reads")))
                .collect(),
        }
    }

    /// Returns which node served a read according to `kvorum get --explain`: its zone, its role, and whether
    /// it asked the leader.
    async fn explain(&self, home: usize, flags: &[&str]) -> (usize, String, bool) {
        let mut arguments = vec!["get", "bench/000000000007", "--explain"];
        arguments.extend(flags);
        let output = self.kvorum(home, &arguments).await;
        let result: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let served = &result["served"];
        let node = served["node"].as_u64().expect("a node's id") as usize;
        let role = served["role"].as_str().expect("a role").to_owned();
        (
            node - 1,
            role,
            served["asked_leader"].as_bool().expect("a boolean"),
        )
    }

    fn traffic(&self, home: usize) -> Traffic {
        Traffic {
            clients: self.routes.transferred_bytes(home, SourceKind::Clients),
            nodes: self.routes.transferred_bytes(home, SourceKind::Nodes),
            link: self.network.link_bytes(home),
            loopback: self.network.loopback_bytes(home),
        }
    }
}

fn nearest<'a>(level: &'a str, zone: &'a str) -> [&'a str; 6] {
    ["--level", level, "--policy", "nearest", "--zone", zone]
}

/// Checks that the node of this zone served all reads.
fn assert_served_by(run: &BenchResult, zone: usize) {
    let all = run.errors == 0 && run.served_by == BTreeMap::from([(zone, run.ops)]);
    assert!(
        all,
        "zone {} should have served all reads: {run:?}",
        zone + 1
    );
}

fn bytes_per_read(bytes: u64, run: &BenchResult) -> f64 {
    bytes as f64 / run.ops as f64
}

/// With the policy `nearest`, bounded reads are served in the client's zone, and send nothing to other zones.
/// If the client is configured with another zone, that zone serves the reads.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_nearest_bounded_reads_stay_in_their_zone() {
    let zones = Zones::start().await;
    let (home, leader) = zones.home_and_leader().await;
    local_reads_send_nothing(&zones, home).await;
    remote_reads_send_everything(&zones, home, leader).await;
    balanced_reads_use_several_zones(&zones, home).await;
    no_traffic_bypasses_the_relay(&zones, home, leader).await;
}

async fn local_reads_send_nothing(zones: &Zones, home: usize) {
    let before = zones.traffic(home);
    let began = Instant::now();
    let run = zones
        .bench(home, 5, 16, &nearest("bounded", &zone_name(home)))
        .await;
    let took = began.elapsed();
    let after = zones.traffic(home);
    let sent = after - before;
    sleep(took).await;
    let idle = zones.traffic(home) - after;
    println!(
        "{} reads within the zone in {took:?}: {sent:?}; idle for the same time: {idle:?}",
        run.ops
    );
    let extra = sent.link.saturating_sub(idle.link);
    println!(
        "between zones, without the idle traffic: {:.3} bytes per read",
        bytes_per_read(extra, &run)
    );

    assert_served_by(&run, home);
    let allowed = BACKGROUND_BYTES + BACKGROUND_BYTES_PER_READ * run.ops;
    assert!(
        sent.clients <= BACKGROUND_BYTES,
        "clients sent {} bytes between zones",
        sent.clients
    );
    for (what, sent, idle) in [
        ("nodes", sent.nodes, idle.nodes),
        ("the link", sent.link, idle.link),
    ] {
        let holds = sent <= idle + allowed;
        assert!(
            holds,
            "{what}: {sent} bytes for {} reads, and {idle} while idle",
            run.ops
        );
    }
    // The zone's own node must have sent the values, so the traffic within the zone must be at least as large
    // as the values.
    let min_bytes = run.min_bytes();
    assert!(
        sent.loopback >= min_bytes,
        "only {} bytes within the zone for {} reads",
        sent.loopback,
        run.ops
    );
    // The traffic that is allowed between zones must be much smaller than the values. Otherwise, this test
    // would not detect values from other zones.
    assert!(
        allowed * 10 <= min_bytes,
        "{} reads are too few for this measurement",
        run.ops
    );
}

/// Checks that a client in the zone `home` reads from the zone `other` if it is configured with that zone.
/// This shows that the test would detect traffic between zones.
async fn remote_reads_send_everything(zones: &Zones, home: usize, other: usize) {
    let before = zones.traffic(home);
    let run = zones
        .bench(home, 5, 64, &nearest("bounded", &zone_name(other)))
        .await;
    let sent = zones.traffic(home) - before;
    println!("{} reads in another zone: {sent:?}", run.ops);
    println!(
        "between zones: {:.0} bytes per read, {:.0} on the link",
        bytes_per_read(sent.clients, &run),
        bytes_per_read(sent.link, &run)
    );
    let min_bytes = run.min_bytes();
    assert!(sent.clients >= min_bytes, "{sent:?} of {run:?}");
    assert!(
        sent.link >= sent.clients,
        "{sent:?}: the kernel counts less than the relay"
    );
    assert_served_by(&run, other);
}

/// Balanced reads are sent to all zones at first, and later less often to slower zones.
async fn balanced_reads_use_several_zones(zones: &Zones, home: usize) {
    let before = zones.traffic(home);
    let run = zones
        .bench(home, 5, 64, &["--level", "bounded", "--policy", "balanced"])
        .await;
    let sent = zones.traffic(home) - before;
    println!(
        "{} balanced reads, by zone {:?}: {sent:?}",
        run.ops, run.served_by
    );
    let remote_reads: u64 = run
        .served_by
        .iter()
        .filter(|(zone, _)| **zone != home)
        .map(|(_, reads)| reads)
        .sum();
    assert!(run.errors == 0 && remote_reads > 0, "{run:?}");
    assert!(
        sent.clients >= remote_reads * (KEY_BYTES + VALUE_BYTES),
        "{sent:?} of {run:?}"
    );
}

/// Checks that no traffic has bypassed the relay so far, and that such traffic would be dropped.
async fn no_traffic_bypasses_the_relay(zones: &Zones, home: usize, other: usize) {
    let dropped: Vec<u64> = (0..ZONES).map(|zone| zones.network.dropped(zone)).collect();
    assert_eq!(
        dropped, [0; ZONES],
        "packets of each zone that bypassed the relay"
    );
    let direct = zones.network.http(other);
    TcpStream::connect(direct)
        .await
        .expect("connected from the root namespace");
    let output = zones
        .kvorum_at(home, &direct.to_string(), &["--deadline", "2s", "get", "k"])
        .await;
    assert!(!output.status.success(), "{output:?}");
    assert!(
        zones.network.dropped(home) > 0,
        "the connection to {direct} was not dropped: {output:?}"
    );
}

/// The latencies of reads from a shard whose leader is in another zone.
struct ReadLatencies {
    /// The round-trip times between zones, measured before and after the reads.
    round_trips: [Duration; 2],
    /// Linearizable reads with the policy `nearest`.
    nearest: BenchResult,
    /// Linearizable reads with the policy `leader`.
    leader: BenchResult,
    /// Bounded reads with the policy `nearest`.
    bounded: BenchResult,
}

impl ReadLatencies {
    async fn measure(zones: &Zones, home: usize) -> Self {
        let home_zone = zone_name(home);
        let before = zones.routes.round_trip().await;
        let nearest_run = zones
            .bench(home, 4, 4, &nearest("linearizable", &home_zone))
            .await;
        let leader = zones.bench(home, 4, 4, &["--policy", "leader"]).await;
        let bounded = zones
            .bench(home, 4, 4, &nearest("bounded", &home_zone))
            .await;
        let round_trips = [before, zones.routes.round_trip().await];
        Self {
            round_trips,
            nearest: nearest_run,
            leader,
            bounded,
        }
    }

    /// Returns the median latency of a run, as a percentage of the round-trip time between zones.
    fn hundredths(&self, run: &BenchResult) -> u64 {
        let trip = (self.round_trips[0] + self.round_trips[1]) / 2;
        (run.p50.as_micros() * 100 / trip.as_micros()) as u64
    }

    fn check(&self, home: usize, leader: usize) {
        let [nearest, led, bounded] =
            [&self.nearest, &self.leader, &self.bounded].map(|run| self.hundredths(run));
        println!(
            "round trips {:?}; medians: linearizable by nearest {:?} ({nearest} hundredths of a round trip), \
             by leader {:?} ({led}); bounded {:?} ({bounded})",
            self.round_trips, self.nearest.p50, self.leader.p50, self.bounded.p50
        );
        assert_served_by(&self.nearest, home);
        assert_served_by(&self.leader, leader);
        assert_served_by(&self.bounded, home);
        assert!(
            ONE_ROUND_TRIP.contains(&nearest),
            "expected one request to the leader from the node in the client's zone: {:?}",
            self.nearest
        );
        assert!(
            TWO_ROUND_TRIPS.contains(&led),
            "expected one request to the leader, and one to its followers: {:?}",
            self.leader
        );
        assert!(
            bounded < 30,
            "expected no request to another zone: {:?}",
            self.bounded
        );
    }
}

/// If the leader of a shard is in another zone, a linearizable read in the client's zone costs one round trip between
/// zones. At the leader, it costs two, because the leader must ask a follower whether it still leads. A bounded read costs
/// no round trip between zones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_linearizable_reads_cost_one_round_trip_between_zones() {
    let zones = Zones::start().await;
    let (home, leader) = zones.home_and_leader().await;
    let home_zone = zone_name(home);
    let served = [
        zones.explain(home, &["--policy", "leader"]).await,
        zones
            .explain(home, &nearest("linearizable", &home_zone))
            .await,
        zones.explain(home, &nearest("bounded", &home_zone)).await,
    ];
    let latencies = ReadLatencies::measure(&zones, home).await;
    let now = zones.cluster.leader_of(PREFIX).await;
    assert!(
        now == leader,
        "the leader was in zone {}, and is in zone {}",
        leader + 1,
        now + 1
    );
    let follower = || "follower".to_owned();
    let wanted = [
        (leader, "leader".to_owned(), false),
        (home, follower(), true),
        (home, follower(), false),
    ];
    assert!(
        served == wanted,
        "the nodes that served the reads, and whether they asked the leader: {served:?}"
    );
    latencies.check(home, leader);
}

/// While the node in the client's zone is stalled or down, reads with the policy `nearest` are served by
/// other zones, and none fails. After the node has recovered, it serves these reads again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_nearest_reads_fail_over_to_other_zones() {
    let mut zones = Zones::start().await;
    let (home, _) = zones.home_and_leader().await;
    let home_zone = zone_name(home);
    let near = nearest("bounded", &home_zone);

    // The node stalls while a client reads.
    let loopback = zones.traffic(home).loopback;
    let local_reads = eventually("reads return to the client's zone", async || {
        match zones.traffic(home).loopback - loopback {
            0..100_000 => Err("little traffic so far".to_owned()),
            _ => Ok(()),
        }
    });
    let stop = async {
        local_reads.await;
        zones.cluster.nodes[home].signal(Signal::STOP);
    };
    let (run, ()) = tokio::join!(zones.bench(home, 10, 4, &near), stop);
    println!("the node in the client's zone stalled: {run:?}");
    assert_eq!(run.errors, 0, "{run:?}");
    assert!(run.served_by.contains_key(&home), "{run:?}");
    assert!(run.served_by.keys().any(|zone| *zone != home), "{run:?}");

    assert_reads_fail_over(&zones, home, "is stalled").await;
    zones.cluster.nodes[home].signal(Signal::CONT);
    wait_for_local_reads(&zones, home).await;

    zones.cluster.kill(home);
    assert_reads_fail_over(&zones, home, "is down").await;
    zones.cluster.nodes[home].start_as(zones.network.node(home));
    zones.cluster.wait_serving().await;
    wait_for_local_reads(&zones, home).await;
}

/// Checks that other zones serve both the bounded and the linearizable reads of a new client.
async fn assert_reads_fail_over(zones: &Zones, home: usize, how: &str) {
    for level in ["bounded", "linearizable"] {
        let before = zones.traffic(home);
        let run = zones
            .bench(home, 6, 4, &nearest(level, &zone_name(home)))
            .await;
        let sent = zones.traffic(home) - before;
        println!(
            "the node in the client's zone {how}, {level}: {run:?}, {} bytes from other zones",
            sent.clients
        );
        assert_eq!(run.errors, 0, "{run:?}");
        assert!(run.ops > 0 && !run.served_by.contains_key(&home), "{run:?}");
        assert!(
            sent.clients >= run.min_bytes(),
            "{sent:?} of {} reads",
            run.ops
        );
    }
}

async fn wait_for_local_reads(zones: &Zones, home: usize) {
    eventually("reads return to the client's zone", async || {
        let run = zones
            .bench(home, 1, 4, &nearest("bounded", &zone_name(home)))
            .await;
        match run.served_by.get(&home) {
            Some(reads) if *reads == run.ops && run.errors == 0 => Ok(()),
            _ => Err(format!("{run:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_leaders_move_to_the_zone_of_the_timestamp_oracle() {
    let zones = Zones::with_shards(3).await;
    zones.cluster.set_max_moves(2).await;
    eventually("one node leads all shards", async || {
        let mut leaders = vec![zones.cluster.system_leader().await];
        for key in [b"0", b"h", b"z"] {
            leaders.push(zones.cluster.leader_of(key).await);
        }
        leaders.dedup();
        if leaders.len() == 1 {
            Ok(())
        } else {
            Err(format!("the leaders are in the zones {leaders:?}"))
        }
    })
    .await;
}
