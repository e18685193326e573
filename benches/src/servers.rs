//! The server processes of kvorum and etcd.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kvorum_launcher::{NodeOptions, Ports, Process, Relay};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::data::sample_keys;
use crate::procfs::{cpu_time, read_status};
use crate::sockets::owns_port;
use crate::{KEYS, Result};

/// The time limit of [`wait_for`].
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The configuration of a cluster of kvorum.
#[derive(Clone)]
pub struct ServerSetup {
    pub nodes: usize,
    pub shards: u32,
    /// The number of keys that the shards divide evenly.
    pub keys: u64,
    /// The boundaries of the shards, as arguments of `--split-key`. If there are any, `shards` and `keys` are ignored.
    pub split_keys: Vec<String>,
    /// The time that relays add to each round trip between two nodes.
    pub round_trip: Option<Duration>,
    pub environment: Vec<(&'static str, String)>,
    /// Whether the nodes serve etcd's API. The program of `scripts/bench build` lacks it.
    pub serves_etcd: bool,
    pub serves_temporal: bool,
}

impl ServerSetup {
    pub fn new(nodes: usize, shards: u32) -> Self {
        Self {
            nodes,
            shards,
            keys: KEYS,
            split_keys: Vec::new(),
            round_trip: None,
            environment: Vec::new(),
            serves_etcd: true,
            serves_temporal: false,
        }
    }
}

/// The addresses of one server.
struct ServerPorts {
    /// Where the server accepts connections from other nodes.
    listen: String,
    /// The address of the relay in front of `listen`, or `listen` itself.
    advertise: String,
    etcd: String,
    http: String,
}

/// The servers of one cluster. Dropping them kills the processes, and deletes their data.
pub struct Servers {
    /// The advertised addresses of kvorum's nodes. Empty for etcd.
    pub endpoints: Vec<String>,
    /// The ids of kvorum's nodes, in the order of the endpoints.
    pub ids: Vec<u64>,
    /// The addresses of etcd's API, which are never delayed.
    pub etcd_endpoints: Vec<String>,
    /// The HTTP addresses, in the order of the endpoints.
    http_addrs: Vec<String>,
    program: PathBuf,
    processes: Vec<Process>,
    /// The options of kvorum's nodes, in the order of the endpoints.
    options: Vec<NodeOptions>,
    environment: Vec<(&'static str, String)>,
    serves_etcd: bool,
    serves_temporal: bool,
    removed_nodes: usize,
    /// The peak memory of the processes that were killed.
    killed_peak_kib: u64,
    ports: Ports,
    /// Each node advertises the address of its own relay, so every connection between two nodes passes one relay.
    /// The relays have the order of the processes.
    relays: Vec<Relay>,
    /// The ids of the processes that were killed and not started again.
    killed_pids: Vec<u32>,
    dir: TempDir,
}

impl Drop for Servers {
    fn drop(&mut self) {
        // A node that counts its branches for scripts/release saves the counts only if it exits normally.
        let saves_counts =
            !self.endpoints.is_empty() && std::env::var_os("LLVM_PROFILE_FILE").is_some();
        for process in self
            .processes
            .iter_mut()
            .filter(|process| !self.killed_pids.contains(&process.id()))
        {
            if let Err(error) = process.check_running() {
                eprintln!("{}: {error}", self.program.display());
            } else if let Err(error) = stop(process, saves_counts) {
                eprintln!("process {} can't be stopped: {error}", process.id());
            }
        }
    }
}

/// Kills a process. If `is_graceful`, first closes its input, and gives it up to [`TIMEOUT`] to exit.
fn stop(process: &mut Process, is_graceful: bool) -> std::io::Result<()> {
    if is_graceful {
        process.close_stdin();
        let began = Instant::now();
        while process.try_wait()?.is_none() {
            if began.elapsed() > TIMEOUT {
                eprintln!(
                    "process {} has not exited within {TIMEOUT:?}, and is killed",
                    process.id()
                );
                break;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    process.kill().map(drop)
}

impl Servers {
    fn new(program: &Path) -> Result<Self> {
        Ok(Self {
            endpoints: Vec::new(),
            ids: Vec::new(),
            etcd_endpoints: Vec::new(),
            http_addrs: Vec::new(),
            program: program.to_owned(),
            processes: Vec::new(),
            options: Vec::new(),
            environment: Vec::new(),
            serves_etcd: true,
            serves_temporal: false,
            removed_nodes: 0,
            killed_peak_kib: 0,
            ports: Ports::default(),
            relays: Vec::new(),
            killed_pids: Vec::new(),
            dir: tempfile::Builder::new().prefix("kvorum-bench-").tempdir()?,
        })
    }

    /// Starts a cluster of kvorum, and waits until every shard has a leader.
    pub async fn kvorum(program: &Path, setup: ServerSetup) -> Result<Self> {
        let mut servers = Self::new(program)?;
        servers.environment.clone_from(&setup.environment);
        servers.serves_etcd = setup.serves_etcd;
        servers.serves_temporal = setup.serves_temporal;
        servers.start_nodes(setup.nodes, setup.round_trip).await?;
        let sample = servers.dir.path().join("sample-keys").display().to_string();
        fs::write(&sample, sample_keys(setup.keys))?;
        let shards = setup.shards.to_string();
        let mut init = vec!["cluster", "init", "--deadline", "60s"];
        if setup.split_keys.is_empty() {
            init.extend([
                "--shards",
                shards.as_str(),
                "--sample-keys",
                sample.as_str(),
            ]);
        }
        init.extend(
            setup
                .split_keys
                .iter()
                .flat_map(|key| ["--split-key", key.as_str()]),
        );
        servers.command(&init).await?;
        let client = kvorum::Client::connect(servers.endpoints.iter().cloned()).await?;
        for endpoint in &servers.endpoints {
            let node = wait_for("kvorum's nodes to be ready", async || {
                let status = client.connection().status(endpoint).await?;
                Ok(if status.is_ready() { status.node } else { None })
            });
            servers.ids.push(node.await?.id);
        }
        servers.leaders().await?;
        Ok(servers)
    }

    /// Waits until every shard has a leader, and returns the leaders in the order of the shards.
    pub async fn leaders(&self) -> Result<Vec<u64>> {
        let client = kvorum::Client::connect(self.endpoints.iter().cloned()).await?;
        wait_for("kvorum's leaders", async || {
            // A node's map lacks the leaders of the shards of which it has no replica.
            let mut leaders: BTreeMap<u64, u64> = BTreeMap::new();
            for endpoint in &self.endpoints {
                let replicas = client.connection().status(endpoint).await?.replicas;
                let led = replicas.into_iter().filter(|replica| replica.leader != 0);
                leaders.extend(led.filter_map(|replica| Some((replica.shard?.id, replica.leader))));
            }
            let shards = client.connection().map().await?.shards;
            let found: Option<Vec<u64>> = shards
                .into_iter()
                .map(|placed| leaders.get(&placed.shard?.id).copied())
                .collect();
            Ok(found)
        })
        .await
    }

    /// Starts another node of kvorum, and waits until it has joined the cluster.
    pub async fn add_node(&mut self) -> Result<()> {
        let client = kvorum::Client::connect(self.endpoints.iter().cloned()).await?;
        let at = self.endpoints.len();
        self.start_nodes(1, None).await?;
        let id = wait_for("a node to join", async || {
            let nodes = client.connection().map().await?.nodes;
            Ok(nodes
                .iter()
                .find(|node| node.grpc_addr == self.endpoints[at])
                .map(|node| node.id))
        })
        .await?;
        self.ids.push(id);
        Ok(())
    }

    /// Sends SIGKILL to a node of kvorum, and returns its position.
    fn kill_node(&mut self, node: u64) -> Result<usize> {
        let at = self
            .ids
            .iter()
            .position(|id| *id == node)
            .ok_or_else(|| format!("unknown node {node}"))?;
        self.killed_peak_kib = self.peak_memory_kib()?;
        self.processes[at].kill()?;
        Ok(at)
    }

    /// Sends SIGKILL to the server at this position.
    pub fn kill_at(&mut self, position: usize) -> Result<()> {
        self.killed_pids.push(self.processes[position].id());
        self.signal(position, Signal::KILL)
    }

    pub fn signal(&self, position: usize, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(self.processes[position].id().cast_signed())
            .ok_or("a server has no id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Makes the relays discard all data from and to the server at this position.
    pub fn cut_off(&self, position: usize) -> Result<()> {
        if position >= self.relays.len() {
            return Err("the cluster has no relays".into());
        }

        // Connections to the server pass its own relay. Connections from it pass the relays of the others.
        let pid = self.processes[position].id();
        for (target, relay) in self.relays.iter().enumerate() {
            relay.cut(move |source| target == position || owns_port(pid, source.port()))?;
        }
        Ok(())
    }

    /// Kills a node of kvorum, and starts it again with its data.
    pub async fn restart_node(&mut self, node: u64) -> Result<()> {
        let at = self.kill_node(node)?;
        let process = self.spawn_node(&self.options[at]).await?;
        self.processes[at] = process;
        Ok(())
    }

    /// Kills a node of kvorum, and deletes its data.
    pub fn destroy_node(&mut self, node: u64) -> Result<()> {
        let at = self.kill_node(node)?;
        for addresses in [
            &mut self.endpoints,
            &mut self.etcd_endpoints,
            &mut self.http_addrs,
        ] {
            addresses.remove(at);
        }
        self.ids.remove(at);
        self.processes.remove(at);
        self.removed_nodes += 1;
        Ok(fs::remove_dir_all(self.options.remove(at).data)?)
    }

    /// Fails with the end of a server's log if the server has exited.
    pub fn check_running(&mut self) -> Result<()> {
        Ok(self
            .processes
            .iter_mut()
            .try_for_each(Process::check_running)?)
    }

    async fn spawn_node(&self, options: &NodeOptions) -> Result<Process> {
        let mut command = Command::new(&self.program);
        command
            .envs(self.environment.iter().cloned())
            .args(options.args());
        let mut process = Process::spawn(&mut command, &options.data.with_extension("log"))?;
        process.wait_listening(&options.listen, TIMEOUT).await?;
        Ok(process)
    }

    async fn start_nodes(&mut self, count: usize, round_trip: Option<Duration>) -> Result<()> {
        let nodes = self.choose_ports(count, round_trip).await?;
        self.endpoints
            .extend(nodes.iter().map(|node| node.advertise.clone()));
        for node in nodes {
            let options = NodeOptions {
                data: self.next_data_dir(),
                listen: node.listen,
                advertise: Some(node.advertise),
                http: Some(node.http.clone()),
                etcd: self.serves_etcd.then(|| node.etcd.clone()),
                temporal: self
                    .serves_temporal
                    .then(|| self.ports.reserve())
                    .transpose()?,
                join: self.endpoints.clone(),
            };
            let process = self.spawn_node(&options).await?;
            self.options.push(options);
            self.processes.push(process);
            self.etcd_endpoints.push(node.etcd);
            self.http_addrs.push(node.http);
        }
        Ok(())
    }

    /// Starts three nodes of etcd, and waits until they have a leader.
    pub async fn etcd(program: &Path, round_trip: Option<Duration>) -> Result<Self> {
        let mut servers = Self::new(program)?;
        let nodes = servers.choose_ports(3, round_trip).await?;
        let cluster: Vec<String> = nodes
            .iter()
            .enumerate()
            .map(|(at, node)| format!("e{at}=http://{}", node.advertise))
            .collect();
        for (at, node) in nodes.into_iter().enumerate() {
            let [client, listen, advertise] =
                [node.etcd, node.listen, node.advertise].map(|addr| format!("http://{addr}"));
            let mut command = Command::new(program);
            command
                .args(["--name", &format!("e{at}")])
                .args([
                    "--listen-client-urls",
                    &client,
                    "--advertise-client-urls",
                    &client,
                ])
                .args([
                    "--listen-peer-urls",
                    &listen,
                    "--initial-advertise-peer-urls",
                    &advertise,
                ])
                .args([
                    "--initial-cluster",
                    &cluster.join(","),
                    "--initial-cluster-state",
                    "new",
                ]);
            let data = servers.next_data_dir();
            command.arg("--data-dir").arg(&data);
            servers
                .processes
                .push(Process::spawn(&mut command, &data.with_extension("log"))?);
            servers.etcd_endpoints.push(client);
        }
        wait_for("etcd's leader", async || {
            servers.check_running()?;
            Ok(all_have_a_leader(&servers.etcd_endpoints)
                .await
                .unwrap_or(false)
                .then_some(()))
        })
        .await?;
        Ok(servers)
    }

    /// Chooses free ports. With a round trip, also starts a relay for each node.
    async fn choose_ports(
        &mut self,
        nodes: usize,
        round_trip: Option<Duration>,
    ) -> Result<Vec<ServerPorts>> {
        let mut ports = Vec::new();
        for _ in 0..nodes {
            let listen = self.ports.reserve()?;
            let mut advertise = listen.clone();
            if let Some(round_trip) = round_trip {
                let target: SocketAddr = listen.parse()?;
                let relay = Relay::start(target.ip(), target, round_trip / 2).await?;
                advertise = relay.address().to_string();
                self.relays.push(relay);
            }
            ports.push(ServerPorts {
                listen,
                advertise,
                etcd: self.ports.reserve()?,
                http: self.ports.reserve()?,
            });
        }
        Ok(ports)
    }

    /// Returns the data directory for the next server.
    fn next_data_dir(&self) -> PathBuf {
        self.dir
            .path()
            .join((self.processes.len() + self.removed_nodes).to_string())
    }

    /// Runs a command of kvorum against this cluster.
    pub async fn command(&self, arguments: &[&str]) -> Result<()> {
        self.output_of(arguments).await.map(drop)
    }

    /// Runs a command of kvorum against this cluster, and returns its standard output.
    pub async fn output_of(&self, arguments: &[&str]) -> Result<String> {
        let output = tokio::process::Command::new(&self.program)
            .args(["--endpoints", &self.endpoints.join(",")])
            .args(arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await?;
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout)?);
        }
        Err(format!(
            "`kvorum {}` failed: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        )
        .into())
    }

    /// Prevents splits, merges and moves of kvorum's shards.
    pub async fn pause_placement(&self) -> Result<()> {
        self.command(&["cluster", "settings", "--max-moves", "0"])
            .await
    }

    /// Returns the address of Temporal's API on the first node.
    pub fn temporal_endpoint(&self) -> Option<&str> {
        self.options.first()?.temporal.as_deref()
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(Process::id)
    }

    pub fn pid_of(&self, node: u64) -> Option<u32> {
        self.ids
            .iter()
            .zip(self.pids())
            .find(|(id, _)| **id == node)
            .map(|(_, pid)| pid)
    }

    /// Returns the user and system time of all servers since their start. Fails if a server has exited.
    pub fn cpu_time(&self) -> Result<Duration> {
        Ok(self.cpu_times()?.into_iter().sum())
    }

    /// Returns the CPU time of each server.
    pub fn cpu_times(&self) -> Result<Vec<Duration>> {
        self.pids().map(cpu_time).collect()
    }

    /// Returns the largest amount of resident memory that any server has used since its start, in KiB.
    pub fn peak_memory_kib(&self) -> Result<u64> {
        self.pids().try_fold(self.killed_peak_kib, |peak, pid| {
            Ok(read_status(pid, "VmHWM:")?.max(peak))
        })
    }

    /// Reads all files in a subdirectory of the first node's data directory, and returns their total size.
    pub fn read_directory(&self, name: &str) -> Result<u64> {
        let mut bytes = 0;
        for entry in fs::read_dir(self.dir.path().join("0").join(name))? {
            let entry = entry?;
            bytes += match File::open(entry.path()) {
                Ok(found) if found.metadata()?.is_dir() => {
                    self.read_directory(&format!("{name}/{}", entry.file_name().to_string_lossy()))?
                }
                Ok(mut found) => std::io::copy(&mut found, &mut std::io::sink())?,
                // The node has just deleted the file.
                Err(error) if error.kind() == ErrorKind::NotFound => 0,
                Err(error) => return Err(error.into()),
            };
        }
        Ok(bytes)
    }

    /// Returns metrics without labels from the node with the endpoint at this position.
    pub async fn metrics<const N: usize>(
        &self,
        at: usize,
        names: [&str; N],
    ) -> Result<[Option<u64>; N]> {
        let text = self.metrics_text(at).await?;
        Ok(names.map(|name| find_metric(&text, name)))
    }

    /// Returns all metrics of the node with the endpoint at this position, in Prometheus's format.
    pub async fn metrics_text(&self, at: usize) -> Result<String> {
        let mut stream = TcpStream::connect(&self.http_addrs[at]).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

/// Returns the value of a metric without labels.
pub fn find_metric(text: &str, name: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the first line of `etcd --version`.
pub fn etcd_version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output =
        output.map_err(|error| format!("{} can't be started: {error}", program.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .unwrap_or("etcd")
        .to_owned())
}

/// Repeats `poll` until it returns a value or an error.
pub async fn wait_for<T>(
    what: &str,
    mut poll: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let polling = async {
        loop {
            if let Some(result) = poll().await.transpose() {
                return result;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, polling)
        .await
        .map_err(|_| format!("timed out after {TIMEOUT:?} while waiting for {what}"))?
}

async fn all_have_a_leader(clients: &[String]) -> Result<bool> {
    for client in clients {
        let mut client = etcd_client::Client::connect([client], None).await?;
        if client.status().await?.leader() == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}
