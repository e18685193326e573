//! A simulated cluster whose nodes can be inspected from inside.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_memory::{MemoryAccount, OwnWork, Purpose};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{ChangePlacementRequest, GetStatusReply, InitRequest, PlacementSettings};
use kvorum_server::{FEATURES, Node};
use kvorum_sim_hosts::{CrashKind, Machine, WorldOptions, simulate};
use kvorum_tls::Connector;
use kvorum_types::NodeId;
use tokio::time::sleep;
use tonic::transport::Channel;

pub const SECOND: Duration = Duration::from_secs(1);
pub const ETCD_PORT: u16 = 2379;
/// The limit for the concurrent writes of a node.
pub const MAX_REQUESTS: u32 = 32;
/// The variable that is set in the process that simulates.
const IS_ALONE: &str = "KVORUM_TEST_SCENARIO";

/// Runs the calling test in a process of its own, because a process can have only one simulation. `SEED` changes its seed.
pub fn run<F: Future<Output = ()> + 'static>(scenario: fn() -> F) {
    run_with_tick(SECOND / 200, scenario);
}

/// Like [`run`]. A message takes one tick.
pub fn run_with_tick<F: Future<Output = ()> + 'static>(tick: Duration, scenario: fn() -> F) {
    if std::env::var_os(IS_ALONE).is_none() {
        let output = own_process()
            .stderr(Stdio::inherit())
            .output()
            .expect("it starts");
        let text = String::from_utf8_lossy(&output.stdout);
        return assert!(
            output.status.success() && text.contains(" 1 passed"),
            "{text}"
        );
    }
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let log = std::env::var("KVORUM_LOG").ok();
    let report = simulate(
        WorldOptions {
            seed,
            tick,
            time_limit: 900 * SECOND,
            log,
        },
        scenario,
    );
    assert_eq!((report.output, report.panics), (Some(()), Vec::new()));
}

/// Runs the calling test with each of `seeds`, or only with `SEED`, on all cores. Yields the output of each seed that
/// fails, and starts further seeds only on demand. Returns `None` in the process of a single seed.
pub fn failures<F: Future<Output = ()> + 'static>(
    seeds: RangeInclusive<u64>,
    scenario: fn() -> F,
) -> Option<impl Iterator<Item = String>> {
    if std::env::var_os(IS_ALONE).is_some() {
        run(scenario);
        return None;
    }
    let mut seeds = std::env::var("SEED").map_or(seeds, |seed| {
        let seed = seed.parse().expect("a number");
        seed..=seed
    });
    let start = |seed: u64| {
        let mut test = own_process();
        test.env("SEED", seed.to_string());
        let child = test.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        (seed, child.expect("it starts"))
    };
    let failure = |(seed, child): (u64, std::process::Child)| {
        let output = child.wait_with_output().expect("it ends");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        let has_passed = output.status.success() && text.contains(" 1 passed");
        (!has_passed).then(|| format!("SEED={seed} has failed:\n{text}"))
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let batches = std::iter::from_fn(move || {
        let running = Vec::from_iter(seeds.by_ref().take(cores).map(start));
        (!running.is_empty()).then(|| Vec::from_iter(running.into_iter().filter_map(failure)))
    });
    Some(batches.flatten())
}

/// Returns the command that runs only the calling test, and lets it simulate.
fn own_process() -> Command {
    let mut test = Command::new(std::env::current_exe().expect("a path"));
    test.env(IS_ALONE, "1").args([
        "--exact",
        "--nocapture",
        // With more threads, the test runner waits with a timeout. With the replaced clock, that is a busy loop.
        "--test-threads=1",
        "--include-ignored",
        std::thread::current().name().expect("the name of the test"),
    ]);
    test
}

/// What a node has last reported about itself.
#[derive(Clone, Default)]
pub struct NodeProbe {
    pub status: GetStatusReply,
    pub tasks: usize,
    /// The memory of calls, without that of connections.
    pub reserved_bytes: usize,
    pub commit_account: Option<MemoryAccount>,
    pub participant_account: Option<MemoryAccount>,
}

pub struct Scenario {
    pub machines: Vec<Machine>,
    max_requests: u32,
    configure: fn(&mut NodeConfig),
    probes: Rc<RefCell<Vec<NodeProbe>>>,
}

impl Scenario {
    /// Starts a cluster with a shard boundary at the key `m`.
    pub async fn start(nodes: usize) -> Self {
        Self::start_with_split_keys(nodes, vec!["m".into()]).await
    }

    /// Without split keys, the cluster has a single shard, as by default.
    pub async fn start_with_split_keys(nodes: usize, split_keys: Vec<Bytes>) -> Self {
        Self::start_with_limit(nodes, split_keys, MAX_REQUESTS).await
    }

    /// `max_requests` is the limit for the concurrent writes of a node.
    pub async fn start_with_limit(nodes: usize, split_keys: Vec<Bytes>, max_requests: u32) -> Self {
        Self::start_nodes(nodes, split_keys, max_requests, |_| {}).await
    }

    /// Like [`start`](Self::start), but changes the settings of all nodes.
    pub async fn start_with_config(nodes: usize, configure: fn(&mut NodeConfig)) -> Self {
        Self::start_nodes(nodes, vec!["m".into()], MAX_REQUESTS, configure).await
    }

    async fn start_nodes(
        nodes: usize,
        split_keys: Vec<Bytes>,
        max_requests: u32,
        configure: fn(&mut NodeConfig),
    ) -> Self {
        let probes = Rc::new(RefCell::new(vec![NodeProbe::default(); nodes]));
        let cluster = Self {
            machines: (0..nodes).map(|_| Machine::add()).collect(),
            max_requests,
            configure,
            probes,
        };
        (0..nodes).for_each(|node| cluster.start_node(node));
        sleep(SECOND).await;
        let request = InitRequest {
            nodes: cluster.addresses(),
            split_keys,
            ..Default::default()
        };
        cluster
            .service(0)
            .await
            .init(request)
            .await
            .expect("a cluster");
        cluster.wait_until_ready().await;
        cluster
    }

    pub fn add_node(&mut self) {
        self.machines.push(Machine::add());
        self.probes.borrow_mut().push(NodeProbe::default());
        self.start_node(self.machines.len() - 1);
    }

    pub fn start_node(&self, at: usize) {
        self.start_configured_node(at, |_| {});
    }

    pub fn start_configured_node(&self, at: usize, configure: impl FnOnce(&mut NodeConfig)) {
        let mut config = self.machines[at].node_config();
        let probes = self.probes.clone();
        (config.join, config.max_requests) = (self.addresses(), self.max_requests);
        config
            .ports
            .insert("etcd", self.machines[at].addr(ETCD_PORT));
        config.timing.log_keep_entries = 200;
        (self.configure)(&mut config);
        configure(&mut config);
        self.machines[at].start(move || async move {
            let node = Node::start(config, FEATURES)
                .await
                .expect("the node starts");
            let gateway = node.handle().gateway;
            let account = |work| Some(gateway.memory().own_account(work).clone());
            loop {
                let of_calls = Purpose::ALL
                    .into_iter()
                    .filter(|purpose| *purpose != Purpose::Connections);
                probes.borrow_mut()[at] = NodeProbe {
                    status: gateway.status(),
                    tasks: tokio::runtime::Handle::current()
                        .metrics()
                        .num_alive_tasks(),
                    reserved_bytes: of_calls
                        .map(|purpose| gateway.memory().used_bytes(purpose))
                        .sum(),
                    commit_account: account(OwnWork::Commits),
                    participant_account: account(OwnWork::Participants),
                };
                sleep(Duration::from_millis(47)).await;
            }
        });
    }

    pub fn kill(&self, at: usize) {
        self.machines[at].crash(CrashKind::Kill);
        self.probes.borrow_mut()[at] = NodeProbe::default();
    }

    pub fn probes(&self) -> Vec<NodeProbe> {
        self.probes.borrow().clone()
    }

    pub fn ready_nodes(&self) -> usize {
        self.probes
            .borrow()
            .iter()
            .filter(|probe| probe.status.state == "serving")
            .count()
    }

    pub async fn wait_until_ready(&self) {
        while self.ready_nodes() < self.machines.len() {
            sleep(SECOND / 100).await;
        }
    }

    pub async fn service(&self, at: usize) -> ClusterClient<Channel> {
        let endpoint = Connector::endpoint(&self.addresses()[at]).expect("an address");
        ClusterClient::new(
            Connector::default()
                .connect(&endpoint)
                .await
                .expect("connected"),
        )
    }

    pub async fn pause_placement(&self) {
        let what = Some(What::Settings(PlacementSettings {
            max_moves: Some(0),
            ..Default::default()
        }));
        self.service(0)
            .await
            .change_placement(ChangePlacementRequest {
                what,
                dry_run: false,
            })
            .await
            .expect("paused");
    }

    /// Returns a client with the default deadline.
    pub async fn client(&self) -> Client {
        Client::builder()
            .endpoints(self.addresses())
            .connect()
            .await
            .expect("connected")
    }

    /// Returns a client that reads from the node `at` if it can.
    pub async fn client_of(&self, at: usize) -> Client {
        let builder = Client::builder().endpoints([self.addresses().remove(at)]);
        builder
            .prefer_node(NodeId(at as u64 + 1))
            .connect()
            .await
            .expect("connected")
    }

    /// Returns the nodes whose replica of the shard with the first key `start` has this role.
    pub fn nodes_with_role(&self, start: &[u8], role: &str) -> Vec<usize> {
        let mut nodes = Vec::new();
        for (at, probe) in self.probes().into_iter().enumerate() {
            for replica in probe.status.replicas {
                if replica.role == role && replica.shard.is_some_and(|shard| shard.start == start) {
                    nodes.push(at);
                }
            }
        }
        nodes
    }

    pub fn addresses(&self) -> Vec<String> {
        self.machines
            .iter()
            .map(|machine| machine.addr(7400))
            .collect()
    }
}
