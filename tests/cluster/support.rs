//! Clusters of real processes for the tests.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kvorum::types::limits::MAX_MESSAGE_BYTES;
use kvorum::{Client, Error, Result};
use kvorum_launcher::{Bootstrap, NodeOptions, Signal, isolated_command, log_tail};
use kvorum_protocol::convert;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{
    ChangePlacementRequest, ChecksumRequest, GetStatusReply, GetStatusRequest, InitRequest,
    PlacementSettings, ReplicaChecksum, ReplicaScanRequest,
};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

/// How long a test waits for a condition before it fails. This is long, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// An environment variable that makes a node serve etcd's API at [`Process::etcd`].
pub const WITH_ETCD: (&str, &str) = ("KVORUM_ETCD", "");
/// An environment variable that makes a node serve Temporal's API at [`Process::temporal`].
pub const WITH_TEMPORAL: (&str, &str) = ("KVORUM_TEMPORAL", "");
const POLL: Duration = Duration::from_millis(50);
/// The maximum duration of a call to one node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of lines of each node's log that a failing test prints.
const TAIL_LINES: usize = 40;

/// The number of replicas of each shard, if there are enough nodes.
const REPLICAS: usize = 3;

/// The maximum number of clusters that the tests of this process run at a time. `.config/nextest.toml` has
/// the same limit for cargo-nextest, which runs each test in its own process.
const MAX_CLUSTERS: u32 = 3;

static MACHINE: Semaphore = Semaphore::const_new(MAX_CLUSTERS as usize);

/// Waits until fewer than [`MAX_CLUSTERS`] other tests in this process run a cluster.
pub async fn share_machine() -> SemaphorePermit<'static> {
    MACHINE
        .acquire()
        .await
        .expect("the semaphore is never closed")
}

/// Waits until no other test in this process runs a cluster.
pub async fn lock_machine() -> SemaphorePermit<'static> {
    MACHINE
        .acquire_many(MAX_CLUSTERS)
        .await
        .expect("the semaphore is never closed")
}

/// Repeats `check` until it succeeds. After [`TIMEOUT`], fails the test with the last reason.
pub async fn eventually<T>(what: &str, check: impl AsyncFnMut() -> Result<T, String>) -> T {
    eventually_within(TIMEOUT, what, check).await
}

/// Like [`eventually`], for work that takes minutes.
pub async fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let give_up_at = Instant::now() + timeout;
    let mut why = "there was none".to_owned();
    loop {
        why = match tokio::time::timeout_at(give_up_at, check()).await {
            Ok(Ok(found)) => return found,
            Ok(Err(why)) => why,
            Err(_) => format!("the last check did not return. The previous one: {why}"),
        };
        assert!(
            Instant::now() < give_up_at,
            "timed out after {timeout:?}, waiting until {what}: {why}"
        );
        tokio::time::sleep(POLL).await;
    }
}

/// Returns an address on which nothing listens, and a socket that reserves it.
pub fn reserve_address() -> (String, UdpSocket) {
    kvorum_launcher::reserve_address().expect("a free port")
}

/// Returns the `kvorum` command without settings from the environment. `KVORUM_TEST_BIN` selects another build.
pub fn kvorum() -> Command {
    let program = std::env::var_os("KVORUM_TEST_BIN");
    let mut command = isolated_command(
        program.unwrap_or_else(|| kvorum_test_support::build_dir().join("kvorum").into()),
    );
    command.stdin(Stdio::null());
    command
}

/// A node: its settings, and its process while it runs. Dropping it kills the process.
pub struct Process {
    pub data: PathBuf,
    pub grpc: String,
    pub http: String,
    /// The address of etcd's API. It is used if the node was started with [`WITH_ETCD`], also after a restart.
    pub etcd: String,
    serves_etcd: bool,
    /// The address of Temporal's API. It is used if the node was started with [`WITH_TEMPORAL`], also after a restart.
    pub temporal: String,
    serves_temporal: bool,
    /// The value of `--join`. If this is empty, `--join` is omitted.
    pub join: Vec<String>,
    log: PathBuf,
    reservations: Vec<UdpSocket>,
    child: Option<kvorum_launcher::Process>,
}

impl Process {
    /// Creates a node on free ports, without starting it.
    pub fn new(dir: &Path, name: &str) -> Self {
        let (grpc, grpc_reservation) = reserve_address();
        let (http, http_reservation) = reserve_address();
        let (etcd, etcd_reservation) = reserve_address();
        let (temporal, temporal_reservation) = reserve_address();
        Self {
            data: dir.join(name),
            grpc,
            http,
            reservations: vec![
                grpc_reservation,
                http_reservation,
                etcd_reservation,
                temporal_reservation,
            ],
            etcd,
            serves_etcd: false,
            temporal,
            serves_temporal: false,
            join: Vec::new(),
            log: dir.join(format!("{name}.log")),
            child: None,
        }
    }

    /// Gives a stopped node other ports. The old ports stay reserved, so nothing answers there.
    pub fn change_addresses(&mut self) {
        assert!(
            self.child.is_none(),
            "the node at {} is still running",
            self.grpc
        );
        for address in [
            &mut self.grpc,
            &mut self.http,
            &mut self.etcd,
            &mut self.temporal,
        ] {
            let (new, reservation) = reserve_address();
            *address = new;
            self.reservations.push(reservation);
        }
    }

    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    pub fn start_with(&mut self, environment: &[(&str, &str)]) {
        let mut command = kvorum();
        command.envs(environment.iter().copied());
        self.start_as(command);
    }

    /// Starts the process with `command`, which must run `kvorum`, for example in a shell. Adds the arguments
    /// of `kvorum serve`.
    pub fn start_as(&mut self, mut command: Command) {
        assert!(
            self.child.is_none(),
            "the node at {} is already running",
            self.grpc
        );
        let options = NodeOptions {
            data: self.data.clone(),
            listen: self.grpc.clone(),
            http: Some(self.http.clone()),
            join: self.join.clone(),
            ..NodeOptions::default()
        };
        command.args(options.args());
        for (variable, is_served, address) in [
            (WITH_ETCD.0, &mut self.serves_etcd, &self.etcd),
            (WITH_TEMPORAL.0, &mut self.serves_temporal, &self.temporal),
        ] {
            *is_served |= command
                .get_envs()
                .any(|(name, value)| name == variable && value.is_some());
            if *is_served {
                command.env(variable, address);
            }
        }
        self.child = Some(
            kvorum_launcher::Process::spawn(&mut command, &self.log).expect("the program starts"),
        );
    }

    /// Kills the process with SIGKILL and waits for its end. Does nothing if it isn't running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("killed");
        }
    }

    pub async fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.exit().await
    }

    /// Waits until the process exits by itself.
    pub async fn exit(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("the node runs");
        let check = async || {
            child
                .try_wait()
                .expect("a status")
                .ok_or_else(|| "it still runs".to_owned())
        };
        let status = eventually("the process exits", check).await;
        self.child = None;
        status
    }

    /// Returns whether the process has exited by itself.
    pub fn has_exited(&mut self) -> bool {
        !self.is_running() || self.exit_status().is_some()
    }

    /// Returns the status once, if the process has exited by itself.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child
            .as_mut()?
            .try_wait()
            .expect("a status")
            .inspect(|_| self.child = None)
    }

    pub fn signal(&self, signal: Signal) {
        self.child
            .as_ref()
            .expect("the node runs")
            .signal(signal)
            .expect("signalled");
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node runs").id()
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub async fn service(&self) -> Result<ClusterClient<Channel>> {
        service(&self.grpc).await
    }

    pub async fn status(&self) -> Result<GetStatusReply> {
        let reply = self.service().await?.get_status(GetStatusRequest {}).await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| convert::error_from_status(&status))
    }

    /// Returns all user rows that the node stores.
    pub async fn replica_rows(&self) -> Result<BTreeMap<Bytes, Bytes>> {
        let mut service = self.service().await?;
        let mut found = BTreeMap::new();
        for shard in self
            .status()
            .await?
            .replicas
            .into_iter()
            .filter_map(|one| one.shard)
        {
            let mut request = tonic::Request::new(ReplicaScanRequest { shard: shard.id });
            request.set_timeout(TIMEOUT);
            let reply = service.replica_scan(request).await;
            let to_error = |status: tonic::Status| convert::error_from_status(&status);
            let mut pages = reply.map_err(to_error)?.into_inner();
            while let Some(page) = pages.message().await.map_err(to_error)? {
                let rows = page.rows.into_iter();
                found.extend(rows.map(|row| (row.key, row.record.unwrap_or_default().value)));
            }
        }
        Ok(found)
    }

    /// Waits until the node is in this state: `waiting`, `not_ready` or `serving`.
    pub async fn wait_state(&self, expected: &str) {
        eventually(
            &format!("the node at {} is {expected}", self.grpc),
            async || {
                let status = self.status().await.map_err(|error| error.to_string())?;
                if status.state == expected {
                    Ok(())
                } else {
                    Err(format!("it is {}", status.state))
                }
            },
        )
        .await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let tail = log_tail(&self.log, TAIL_LINES);
            eprintln!(
                "---- the end of {} ({}):\n{tail}",
                self.log.display(),
                self.grpc
            );
        }
    }
}

pub async fn service(addr: &str) -> Result<ClusterClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
    let channel = endpoint
        .connect_timeout(CALL_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .connect()
        .await;
    let channel = channel
        .map_err(|error| Error::unavailable(format!("no node answers at {addr}: {error}")))?;
    Ok(ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

pub async fn connect_client<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Client {
    Client::builder()
        .endpoints(endpoints)
        .deadline(TIMEOUT)
        .connect()
        .await
        .expect("connected")
}

/// The checksums of all replicas, by shard id. Each checksum has the id of the replica's node.
pub type Checksums = BTreeMap<u64, Vec<(u64, ReplicaChecksum)>>;

/// A bootstrapped cluster. At most [`MAX_CLUSTERS`] exist at a time in this process.
pub struct Cluster {
    /// The nodes, ordered by their ids, which start at 1.
    pub nodes: Vec<Process>,
    pub dir: TempDir,
    _machine: SemaphorePermit<'static>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!(
                "---- data and logs are kept in {}",
                self.dir.path().display()
            );
        }
    }
}

impl Cluster {
    /// Starts `nodes` processes, bootstraps a cluster with `shards` shards, and waits until it serves.
    pub async fn start(nodes: usize, shards: u32) -> Self {
        Self::start_with(nodes, shards, &[]).await
    }

    /// Like [`start`](Self::start), with additional environment variables for the processes.
    pub async fn start_with(nodes: usize, shards: u32, environment: &[(&str, &str)]) -> Self {
        Self::start_with_permit(nodes, shards, environment, share_machine().await).await
    }

    /// Like [`start`](Self::start), but no other cluster runs in this process at the same time.
    pub async fn start_exclusive(nodes: usize, shards: u32, environment: &[(&str, &str)]) -> Self {
        Self::start_with_permit(nodes, shards, environment, lock_machine().await).await
    }

    /// Starts a single node without `--join`, which bootstraps itself.
    pub async fn start_single() -> Self {
        let machine = share_machine().await;
        let dir = tempfile::tempdir().expect("a directory");
        let mut node = Process::new(dir.path(), "node-1");
        node.start();
        node.wait_state("serving").await;
        Self {
            nodes: vec![node],
            dir,
            _machine: machine,
        }
    }

    async fn start_with_permit(
        nodes: usize,
        shards: u32,
        environment: &[(&str, &str)],
        machine: SemaphorePermit<'static>,
    ) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let names = (1..=nodes).map(|id| format!("node-{id}"));
        let mut nodes: Vec<Process> = names.map(|name| Process::new(dir.path(), &name)).collect();
        let join: Vec<String> = nodes.iter().map(|node| node.grpc.clone()).collect();
        for node in &mut nodes {
            node.join.clone_from(&join);
            node.start_with(environment);
        }
        Self::bootstrap(nodes, dir, machine, shards).await
    }

    /// Bootstraps a cluster from running processes, and waits until it serves.
    pub async fn bootstrap(
        nodes: Vec<Process>,
        dir: TempDir,
        machine: SemaphorePermit<'static>,
        shards: u32,
    ) -> Self {
        let cluster = Self {
            nodes,
            dir,
            _machine: machine,
        };
        cluster.wait_until_waiting().await;
        cluster.init(shards).await;
        cluster.wait_serving().await;
        cluster
    }

    async fn wait_until_waiting(&self) {
        for node in &self.nodes {
            node.wait_state("waiting").await;
        }
    }

    async fn init(&self, shards: u32) {
        // With a separate call for this setting, the placement driver could move a replica in between.
        let max_moves = Some(0);
        let request = InitRequest {
            nodes: self.endpoints(),
            shards,
            max_moves,
            ..InitRequest::default()
        };
        if kvorum_launcher::bootstrap(request, TIMEOUT)
            .await
            .expect("a cluster")
            == Bootstrap::Interrupted
        {
            self.set_max_moves(0).await;
        }
    }

    /// Sets how many shards may change their replicas at the same time. Most tests depend on the locations of
    /// replicas and leaders. `init` therefore sets this number to 0, and nothing moves by itself.
    pub async fn set_max_moves(&self, max_moves: u32) {
        let settings = PlacementSettings {
            max_moves: Some(max_moves),
            ..PlacementSettings::default()
        };
        let request = ChangePlacementRequest {
            what: Some(What::Settings(settings)),
            dry_run: false,
        };
        eventually("the settings are changed", async || {
            let mut service = self.nodes[0]
                .service()
                .await
                .map_err(|error| error.to_string())?;
            service
                .change_placement(request.clone())
                .await
                .map(drop)
                .map_err(|status| status.to_string())
        })
        .await;
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.grpc.clone()).collect()
    }

    /// Connects a client to the cluster, with a deadline of [`TIMEOUT`].
    pub async fn client(&self) -> Client {
        connect_client(self.endpoints()).await
    }

    pub fn kill(&mut self, at: usize) {
        self.nodes[at].kill();
    }

    pub async fn terminate(&mut self, at: usize) -> ExitStatus {
        self.nodes[at].terminate().await
    }

    pub fn restart(&mut self, at: usize) {
        self.nodes[at].start();
    }

    /// Waits until each running node is ready.
    pub async fn wait_serving(&self) {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            node.wait_state("serving").await;
        }
    }

    pub async fn statuses(&self) -> Vec<Result<GetStatusReply>> {
        join_all(self.nodes.iter().map(Process::status)).await
    }

    /// Returns the index of the node that leads the shard with `key`.
    pub async fn leader_of(&self, key: &[u8]) -> usize {
        self.leader_of_internal(&kvorum_types::codec::keyspace::user_key(key))
            .await
    }

    /// Like [`leader_of`](Self::leader_of), for an internal key.
    pub async fn leader_of_internal(&self, inner: &[u8]) -> usize {
        eventually("the shard of the key has a leader", async || {
            let mut reasons = Vec::new();
            for (at, node) in self
                .nodes
                .iter()
                .enumerate()
                .filter(|(_, node)| node.is_running())
            {
                match node.status().await {
                    Ok(status) => {
                        let is_leader = status.replicas.iter().any(|replica| {
                            let shard = replica.shard.as_ref().expect("a shard");
                            let contains_key = shard.start[..] <= *inner
                                && shard.end.as_ref().is_none_or(|end| *inner < end[..]);
                            contains_key && replica.role == "leader"
                        });
                        if is_leader {
                            return Ok(at);
                        }
                        reasons.push(format!("{} is not the leader", node.grpc));
                    }
                    Err(error) => reasons.push(error.to_string()),
                }
            }
            Err(reasons.join("; "))
        })
        .await
    }

    /// Returns the index of the node that leads the system shard. This node also runs the timestamp oracle.
    pub async fn system_leader(&self) -> usize {
        eventually("the system shard has a leader", async || {
            for (at, status) in self.statuses().await.into_iter().enumerate() {
                let replicas = status.map(|status| status.replicas).unwrap_or_default();
                let is_system = |shard: &kvorum_protocol::v1::Shard| shard.id == 0;
                if replicas.iter().any(|replica| {
                    replica.role == "leader" && replica.shard.as_ref().is_some_and(is_system)
                }) {
                    return Ok(at);
                }
            }
            Err("no node is the leader".to_owned())
        })
        .await
    }

    /// Returns the checksums of all replicas, computed from all rows on disk. All nodes must reply.
    pub async fn checksums(&self) -> Result<Checksums> {
        let mut shards = Checksums::new();
        for (at, node) in self.nodes.iter().enumerate() {
            let mut request = tonic::Request::new(ChecksumRequest::default());
            request.set_timeout(TIMEOUT);
            let reply = node.service().await?.checksum(request).await;
            let reply = reply
                .map_err(|status| convert::error_from_status(&status))?
                .into_inner();
            for replica in reply.replicas {
                shards
                    .entry(replica.shard)
                    .or_default()
                    .push((at as u64 + 1, replica));
            }
        }
        Ok(shards)
    }

    /// Waits until all replicas of each shard have applied the same log index, and checks that their rows are
    /// equal. There must be no writers.
    pub async fn assert_equal_replicas(&self) -> Checksums {
        let shards = eventually("all replicas have applied the same log index", async || {
            let shards = self.checksums().await.map_err(|error| error.to_string())?;
            for (shard, replicas) in &shards {
                let indexes: Vec<u64> = replicas
                    .iter()
                    .map(|(_, replica)| replica.applied_index)
                    .collect();
                let is_complete = indexes.len() >= self.nodes.len().min(REPLICAS);
                if !is_complete || indexes.windows(2).any(|pair| pair[0] != pair[1]) {
                    return Err(format!("shard {shard}: applied indexes {indexes:?}"));
                }
            }
            Ok(shards)
        })
        .await;
        for (shard, replicas) in &shards {
            assert_eq!(
                replicas.len(),
                self.nodes.len().min(REPLICAS),
                "replicas of shard {shard}: {replicas:?}"
            );
            let content =
                |(_, one): &(u64, ReplicaChecksum)| (one.running, one.rows_checksum, one.rows);
            assert!(
                replicas
                    .iter()
                    .all(|one| content(one) == content(&replicas[0])),
                "the replicas of shard {shard} differ: {replicas:#?}"
            );
        }
        shards
    }

    /// Returns all user rows that one node stores, including the rows of shards that this node doesn't lead.
    pub async fn replica_rows(&self, at: usize) -> BTreeMap<Bytes, Bytes> {
        let read = self.nodes[at].replica_rows();
        read.await
            .unwrap_or_else(|error| panic!("reading the rows of node {} failed: {error}", at + 1))
    }
}
