//! The cluster under attack, and the checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::{Header, PutRequest};
use kvorum_tls::Connector;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::calls::Port;
use super::connection::{Connection, Failure, HostileRequest, Reply};
use crate::security::{SecureCluster, http_client};
use crate::support::{TIMEOUT, WITH_ETCD, WITH_TEMPORAL, eventually};

const LIMIT_MIB: u64 = 512;
/// A node that needs more memory is killed, to protect the machine.
const FATAL_MIB: u64 = 2048;
/// The limit in addition to one thread for each core. It is half of Tokio's threads for blocking work: if requests occupy
/// all of these, writes can't be applied.
const MAX_EXTRA_THREADS: u64 = 256;
const ENVIRONMENT: [(&str, &str); 3] = [("KVORUM_MEMORY_MIB", "512"), WITH_ETCD, WITH_TEMPORAL];
/// The pause between two puts of the bystander, and between two measurements of memory.
const PAUSE: Duration = Duration::from_millis(10);
/// The smallest flow control window of HTTP/2. The node can't send more of a reply that isn't read.
const SMALL_WINDOW_BYTES: u32 = 65_535;
const LARGE_WINDOW_BYTES: u32 = 1 << 30;

/// May do everything.
pub const ATTACKER: &str = "attacker";
/// May only read the keys with the prefix `r/`.
pub const READER: &str = "reader";
/// Has no credentials.
pub const ANONYMOUS: &str = "anonymous";
const BYSTANDER: &str = "bystander";

/// Returns a number from `/proc/PID/status`, or `None` if the process has ended.
fn status_field(pid: u32, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find(|line| line.starts_with(field))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn memory_mib(pid: u32, field: &str) -> Option<u64> {
    Some(status_field(pid, field)?.div_ceil(1024))
}

/// What the bystander has seen during a case.
#[derive(Default)]
struct PutResults {
    errors: Vec<String>,
    max_latency: Duration,
}

pub struct Target {
    /// The bystander, and the task that kills nodes above [`FATAL_MIB`].
    background: JoinSet<()>,
    pub cluster: SecureCluster,
    /// The number of puts that the bystander has finished.
    puts: watch::Sender<u64>,
    put_results: Arc<Mutex<PutResults>>,
    problems: Vec<String>,
    peak_mib: u64,
    /// A token of [`ATTACKER`].
    token: String,
}

impl Target {
    /// Starts a cluster with one shard for users' keys, and the bystander.
    pub async fn start(nodes: usize) -> Self {
        let cluster = SecureCluster::start_with(nodes, 1, &ENVIRONMENT).await;
        cluster.create_user(ATTACKER, "admin cluster");
        cluster.create_user(READER, "read keys r/");
        cluster.create_user(BYSTANDER, "write keys bystander/");
        let mut target = Self {
            background: JoinSet::new(),
            token: cluster.token(ATTACKER, "1h"),
            cluster,
            puts: watch::Sender::new(0),
            put_results: Arc::default(),
            problems: Vec::new(),
            peak_mib: 0,
        };
        target.start_background().await;
        target
    }

    async fn start_background(&mut self) {
        let pids = self.pids();
        self.background.spawn(async move {
            loop {
                for pid in pids
                    .iter()
                    .filter(|pid| memory_mib(**pid, "VmRSS:") > Some(FATAL_MIB))
                {
                    // This fails if the process has just ended.
                    let _ = kill_process(Pid::from_raw(*pid as i32).expect("not 0"), Signal::KILL);
                }
                sleep(PAUSE).await;
            }
        });
        let mut clients = Vec::new();
        for node in 0..self.cluster.nodes.len() {
            let client = eventually("the node accepts puts", async || {
                let mut client =
                    KvClient::new(self.channel(node, Port::Kvorum, BYSTANDER, None).await?);
                client
                    .put(bystander_put(0))
                    .await
                    .map(|_| client)
                    .map_err(|status| status.to_string())
            });
            clients.push(client.await);
        }
        self.background.spawn(put_forever(
            clients,
            self.puts.clone(),
            self.put_results.clone(),
        ));
    }

    /// Kills all nodes, and starts them again.
    pub async fn restart(&mut self) {
        self.background.shutdown().await;
        self.cluster.nodes.iter_mut().for_each(|node| node.kill());
        for node in &mut self.cluster.nodes {
            let mut command = self.cluster.certificates.command("node");
            command.envs(ENVIRONMENT);
            node.start_as(command);
        }
        self.start_background().await;
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster.nodes.iter().map(|node| node.pid()).collect()
    }

    /// Opens a connection. `window_bytes` limits how much of each reply the node can send before the test reads it.
    pub async fn channel(
        &self,
        node: usize,
        port: Port,
        user: &str,
        window_bytes: Option<u32>,
    ) -> Result<Channel, String> {
        let node = &self.cluster.nodes[node];
        let certificates = &self.cluster.certificates;
        let address = match port {
            Port::Kvorum => &node.grpc,
            Port::Etcd => &node.etcd,
            Port::Temporal => &node.temporal,
            Port::Http => &node.http,
        };
        let files = if user == ANONYMOUS {
            certificates.only_ca()
        } else {
            certificates.files(user)
        };
        let endpoint = Connector::endpoint(address).expect("an address");
        // By default, the client closes its own connection if many frames arrive for calls that it has cancelled.
        let endpoint = endpoint
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(LARGE_WINDOW_BYTES);
        Connector::new(Some(files))
            .expect("valid files")
            .connect(&endpoint)
            .await
            .map_err(|error| error.message)
    }

    /// Connects to the first node. Requests to the HTTP port always come from [`ATTACKER`].
    pub async fn connect(&self, port: Port, user: &str, window_bytes: Option<u32>) -> Connection {
        if port != Port::Http {
            let channel = self.channel(0, port, user, window_bytes).await;
            return Connection::Http2(channel.unwrap_or_else(|error| self.abort(&error)));
        }
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.cluster.certificates.path("ca.crt"));
        roots.add(ca.expect("a certificate")).expect("a CA");
        let address = self.cluster.nodes[0].http.clone();
        Connection::Http1 {
            client: http_client(roots),
            address,
            token: self.token.clone(),
        }
    }

    /// Sends all requests at once, and reads only the first bytes of each reply. Returns when the node has done all the
    /// work that it is willing to do for now.
    pub async fn flood(&self, user: &str, requests: Vec<HostileRequest>) -> Flood {
        let connection = self
            .connect(requests[0].call.port, user, Some(SMALL_WINDOW_BYTES))
            .await;
        let mut flood = Flood {
            calls: JoinSet::new(),
            answered: Arc::default(),
        };
        for request in requests {
            let connection = connection.clone();
            let answered = flood.answered.clone();
            flood.calls.spawn(async move {
                let answer = async {
                    let mut reply = connection.send(&request).await?;
                    reply.next().await.map(|_| reply)
                };
                let answer = answer.await;
                answered.fetch_add(1, Ordering::Relaxed);
                answer
            });
        }
        self.settle(&flood).await;
        flood
    }

    /// Waits until the bystander has made some puts during which no reply has arrived and no node has grown.
    pub async fn settle(&self, flood: &Flood) {
        let progress = || {
            let used_mib: u64 = self
                .pids()
                .into_iter()
                .filter_map(|pid| memory_mib(pid, "VmRSS:"))
                .sum();
            (flood.answered.load(Ordering::Relaxed), used_mib)
        };
        loop {
            let (answered, used_mib) = progress();
            self.wait_for_puts(3).await;
            let now = progress();
            if now.0 == answered && now.1 <= used_mib + 1 {
                return;
            }
        }
    }

    /// Waits until the bystander has finished `count` more puts.
    pub async fn wait_for_puts(&self, count: u64) {
        let mut puts = self.puts.subscribe();
        let wanted = *puts.borrow() + count;
        if timeout(TIMEOUT, puts.wait_for(|puts| *puts >= wanted))
            .await
            .is_err()
        {
            self.abort("the bystander's puts don't finish");
        }
    }

    /// Cancels the calls of a flood that have been answered, and checks that the node then answers the others. Returns
    /// how often each outcome has occurred.
    pub async fn drain(&mut self, what: &str, mut flood: Flood) -> BTreeMap<String, usize> {
        let mut outcomes = BTreeMap::new();
        loop {
            let Ok(answer) = timeout(TIMEOUT, flood.calls.join_next()).await else {
                self.abort(&format!(
                    "{what}: {} requests have no reply",
                    flood.calls.len()
                ))
            };
            let Some(answer) = answer else {
                return outcomes;
            };
            let outcome = self.outcome(what, answer.expect("no panic").map(drop));
            *outcomes.entry(outcome).or_default() += 1;
        }
    }

    /// Like [`drain`](Self::drain), for calls that may wait for ever. Cancels all of them.
    pub fn cancel(&mut self, what: &str, mut flood: Flood) -> BTreeMap<String, usize> {
        let mut outcomes = BTreeMap::new();
        while let Some(answer) = flood.calls.try_join_next() {
            let outcome = self.outcome(what, answer.expect("no panic").map(drop));
            *outcomes.entry(outcome).or_default() += 1;
        }
        outcomes
    }

    /// Checks that a request has succeeded or was refused. Returns the name of the outcome.
    pub fn outcome(&mut self, what: &str, result: Result<(), Failure>) -> String {
        match result {
            Ok(()) => "Ok".to_owned(),
            Err(Failure::Refused { code, .. }) => format!("{code:?}"),
            Err(Failure::Broken(reason)) => {
                self.report(what, &reason);
                "Broken".to_owned()
            }
        }
    }

    /// Records a problem. The test continues, so that one run finds all problems.
    pub fn report(&mut self, what: &str, problem: &str) {
        if self
            .problems
            .last()
            .is_none_or(|last| !last.starts_with(what))
        {
            println!("PROBLEM {what}: {problem}");
            self.problems.push(format!("{what}: {problem}"));
        }
    }

    fn abort(&self, problem: &str) -> ! {
        panic!("{problem}\nEarlier problems:\n{}", self.problems.join("\n"))
    }

    /// Returns the latency of the bystander's slowest put since the last call.
    pub fn take_max_put_latency(&self) -> Duration {
        std::mem::take(&mut self.put_results.lock().max_latency)
    }

    /// Returns the largest number of threads in a running node. It includes those that have worked in the last ten
    /// seconds, because Tokio keeps idle threads for this time.
    pub fn threads(&self) -> u64 {
        let pids = self.pids().into_iter();
        let counts = pids.filter_map(|pid| status_field(pid, "Threads:"));
        counts
            .max()
            .unwrap_or_else(|| self.abort("no node is running"))
    }

    /// Checks the memory and the threads of the nodes, and the puts of the bystander. Returns the largest current memory in MiB.
    pub fn check(&mut self, what: &str) -> u64 {
        let measure = |field| {
            let values: Option<Vec<u64>> = self
                .pids()
                .into_iter()
                .map(|pid| memory_mib(pid, field))
                .collect();
            let ended = || {
                self.abort(&format!(
                    "{what}: a node has crashed, or has exceeded {FATAL_MIB} MiB"
                ))
            };
            values
                .unwrap_or_else(ended)
                .into_iter()
                .max()
                .expect("a node")
        };
        let peak_mib = measure("VmHWM:");
        let used_mib = measure("VmRSS:");
        if peak_mib > self.peak_mib.max(LIMIT_MIB) {
            self.report(
                &format!("the memory after {what}"),
                &format!("a node has used {peak_mib} MiB"),
            );
        }
        self.peak_mib = self.peak_mib.max(peak_mib);

        let threads = self.threads();
        let cores = std::thread::available_parallelism().expect("a number of cores");
        let max_threads = cores.get() as u64 + MAX_EXTRA_THREADS;
        if threads > max_threads {
            self.report(
                &format!("the threads after {what}"),
                &format!("a node has {threads} threads, but the limit is {max_threads}"),
            );
        }

        let failed_puts = std::mem::take(&mut self.put_results.lock().errors);
        if let Some(error) = failed_puts.first() {
            let problem = format!(
                "{} puts have failed, the first with: {error}",
                failed_puts.len()
            );
            self.report(&format!("the bystander during {what}"), &problem);
        }
        used_mib
    }

    /// Makes the checks a last time, and fails the test if there was any problem.
    pub async fn finish(mut self) {
        self.wait_for_puts(10).await;
        self.check("the end of the test");
        println!(
            "peak memory: {} MiB; puts of the bystander: {}",
            self.peak_mib,
            *self.puts.borrow()
        );
        assert!(self.problems.is_empty(), "{}", self.problems.join("\n"));
    }
}

/// Calls whose replies are not being read.
pub struct Flood {
    pub calls: JoinSet<Result<Reply, Failure>>,
    answered: Arc<AtomicUsize>,
}

fn bystander_put(number: usize) -> PutRequest {
    let header = Some(Header {
        deadline_ms: 60_000,
        ..Header::default()
    });
    PutRequest {
        header,
        key: format!("bystander/{}", number % 100).into(),
        value: "value".into(),
        expiry: None,
    }
}

/// Sends puts to the nodes in turn. It doesn't use the client library, which would hide a refusal by retrying.
async fn put_forever(
    mut clients: Vec<KvClient<Channel>>,
    puts: watch::Sender<u64>,
    put_results: Arc<Mutex<PutResults>>,
) {
    let nodes = clients.len();
    for number in 0..usize::MAX {
        let began = Instant::now();
        let result = clients[number % nodes].put(bystander_put(number)).await;
        {
            let mut results = put_results.lock();
            results
                .errors
                .extend(result.err().map(|status| status.message().to_owned()));
            results.max_latency = results.max_latency.max(began.elapsed());
        }
        puts.send_modify(|puts| *puts += 1);
        sleep(PAUSE).await;
    }
}
