//! The server processes of kvorum and etcd, their CPU time and their memory usage.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde::Serialize;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};

use crate::{Result, load};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The servers of kvorum and etcd, and the files of the benchmark.
pub struct Testbed {
    /// The kvorum binary.
    pub program: PathBuf,
    /// The directory for all data, which is deleted at the end.
    pub dir: TempDir,
    pub kvorum: Servers,
    pub etcd: Servers,
}

/// The total resource usage of several processes.
#[derive(Clone, Copy, Default, Serialize, Debug)]
pub struct ResourceUsage {
    pub memory_kib: u64,
    pub open_files: u64,
    pub threads: u64,
    /// The number of asynchronous tasks. 0 for etcd.
    pub tasks: u64,
}

pub struct Servers {
    pub endpoints: Vec<String>,
    /// The node ids, in the order of the endpoints. Empty for etcd.
    pub ids: Vec<u64>,
    pub version: String,
    /// The addresses of etcd's API, in the order of the endpoints.
    pub etcd_endpoints: Vec<String>,
    /// The HTTP addresses, in the order of the endpoints. Empty for etcd.
    http_addrs: Vec<String>,
    /// The process ids of the servers, in the order of the endpoints.
    pids: Vec<u32>,
    /// The child processes: the servers of etcd, or the supervisor of kvorum's servers.
    started: Vec<Child>,
}

impl Testbed {
    pub async fn start(program: &Path, etcd: &Path, shards: u32) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("kvorum-bench-").tempdir()?;
        eprintln!("starting three nodes of kvorum and of etcd in {}", dir.path().display());
        let kvorum = Servers::kvorum(program, &dir.path().join("kvorum"), shards).await?;
        let etcd = Servers::etcd(etcd, &dir.path().join("etcd")).await?;
        Ok(Self { program: program.to_owned(), dir, kvorum, etcd })
    }

    pub async fn stop(self) -> Result<()> {
        let (kvorum, etcd) = (self.kvorum.stop().await, self.etcd.stop().await);
        kvorum.and(etcd)
    }
}

impl Servers {
    /// Starts kvorum's nodes with `kvorum cluster local`.
    pub async fn kvorum(program: &Path, dir: &Path, shards: u32) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let sample = dir.join("sample-keys");
        fs::write(&sample, load::sample_keys())?;
        let mut supervisor = Command::new(program)
            .args(["--output", "json", "cluster", "local", "--nodes", "3", "--no-restart", "--etcd"])
            .args(["--shards", &shards.to_string()])
            .arg("--dir")
            .arg(dir.join("nodes"))
            .arg("--sample-keys")
            .arg(&sample)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{} can't be started: {error}", program.display()))?;
        let stdout = supervisor.stdout.take().ok_or("standard output is not piped")?;
        let mut lines = BufReader::new(stdout).lines();
        let ready = tokio::time::timeout(START_TIMEOUT, lines.next_line()).await??;
        let ready: serde_json::Value =
            serde_json::from_str(&ready.ok_or("kvorum's cluster exited immediately")?)?;
        let nodes = ready["cluster"]["nodes"].as_array().ok_or("the ready event contains no nodes")?;
        let endpoints = nodes.iter().filter_map(|node| node["grpc"].as_str()).map(str::to_owned).collect();
        let http_addrs = nodes.iter().filter_map(|node| node["http"].as_str()).map(str::to_owned).collect();
        let etcd_endpoints =
            nodes.iter().filter_map(|node| node["etcd"].as_str()).map(str::to_owned).collect();
        let ids = nodes.iter().filter_map(|node| node["id"].as_u64()).collect();
        let pids = nodes.iter().filter_map(|node| node["pid"].as_u64()).map(|pid| pid as u32).collect();
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Self { endpoints, ids, version, etcd_endpoints, http_addrs, pids, started: vec![supervisor] })
    }

    pub async fn etcd(program: &Path, dir: &Path) -> Result<Self> {
        let version = Command::new(program)
            .arg("--version")
            .output()
            .await
            .map_err(|error| format!("{} can't be started: {error}", program.display()))?;
        let version = String::from_utf8_lossy(&version.stdout).lines().next().unwrap_or("etcd").to_owned();
        fs::create_dir_all(dir)?;
        let mut listeners = Vec::new();
        for _ in 0..6 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await?);
        }
        let urls: Vec<String> = listeners
            .iter()
            .map(|listener| Ok(format!("http://{}", listener.local_addr()?)))
            .collect::<std::io::Result<_>>()?;
        drop(listeners);
        let (clients, peers) = urls.split_at(3);
        let cluster: Vec<String> =
            peers.iter().enumerate().map(|(at, peer)| format!("e{at}={peer}")).collect();
        let mut started = Vec::new();
        for at in 0..3 {
            let log = File::create(dir.join(format!("e{at}.log")))?;
            let child = Command::new(program)
                .args(["--name", &format!("e{at}"), "--data-dir"])
                .arg(dir.join(format!("e{at}")))
                .args(["--listen-client-urls", &clients[at], "--advertise-client-urls", &clients[at]])
                .args(["--listen-peer-urls", &peers[at], "--initial-advertise-peer-urls", &peers[at]])
                .args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"])
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .kill_on_drop(true)
                .spawn()?;
            started.push(child);
        }
        let pids = started.iter().filter_map(Child::id).collect();
        tokio::time::timeout(START_TIMEOUT, wait_for_leader(clients))
            .await
            .map_err(|_| format!("etcd has no leader after {START_TIMEOUT:?}; see {}", dir.display()))?;
        Ok(Self {
            endpoints: clients.to_vec(),
            etcd_endpoints: clients.to_vec(),
            ids: Vec::new(),
            version,
            http_addrs: Vec::new(),
            pids,
            started,
        })
    }

    pub fn pid_of(&self, node: u64) -> Option<u32> {
        self.ids.iter().zip(&self.pids).find(|(id, _)| **id == node).map(|(_, pid)| *pid)
    }

    /// Returns the user and system time of all servers since their start.
    pub fn cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|pid| cpu_time(&pid.to_string(), UTIME..CUTIME)).sum()
    }

    /// Returns the largest amount of resident memory that any server has used since its start, in KiB.
    pub fn peak_memory_kib(&self) -> Result<u64> {
        let mut peak = 0;
        for pid in &self.pids {
            peak = peak.max(read_status(*pid, "VmHWM:")?);
        }
        Ok(peak)
    }

    /// Returns the current resource usage of all servers together.
    pub async fn usage(&self) -> Result<ResourceUsage> {
        let mut usage = ResourceUsage::default();
        for pid in &self.pids {
            usage.memory_kib += read_status(*pid, "VmRSS:")?;
            usage.threads += read_status(*pid, "Threads:")?;
            usage.open_files += fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        }
        for addr in &self.http_addrs {
            usage.tasks += read_metric(addr, "kvorum_async_tasks").await?;
        }
        Ok(usage)
    }

    pub async fn stop(mut self) -> Result<()> {
        for child in &self.started {
            let pid =
                child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
            if let Some(pid) = pid {
                rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
            }
        }
        for child in &mut self.started {
            tokio::time::timeout(Duration::from_secs(30), child.wait()).await??;
        }
        Ok(())
    }
}

/// Positions in /proc/PID/stat, counted from the field after the process name. The fields `utime` and `stime`
/// contain the CPU time of the process. The next two fields, `cutime` and `cstime`, contain the CPU time of
/// its exited child processes.
const UTIME: usize = 11;
const CUTIME: usize = 13;

/// Returns the CPU time of this process and of its exited child processes, such as `kvorum import`.
pub fn own_cpu_time() -> Result<Duration> {
    cpu_time("self", UTIME..CUTIME + 2)
}

fn cpu_time(pid: &str, fields: Range<usize>) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))
        .map_err(|error| format!("process {pid} has exited: {error}"))?;
    // The second field is the name in parentheses, which may contain spaces.
    let after_name = stat.rsplit_once(')').ok_or("/proc/PID/stat has no name")?.1;
    let times: Vec<&str> = after_name.split_whitespace().skip(fields.start).take(fields.len()).collect();
    let ticks = times.iter().map(|ticks| ticks.parse::<u64>()).sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns a number from /proc/PID/status. Amounts of memory are in KiB.
fn read_status(pid: u32, name: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let line = line.ok_or_else(|| format!("/proc/{pid}/status has no line {name}"))?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}

/// Returns the value of a metric without labels from the HTTP port of one of kvorum's nodes.
async fn read_metric(addr: &str, name: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let value = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.ok_or_else(|| format!("the node at {addr} has no metric {name}"))?.parse()?)
}

async fn wait_for_leader(clients: &[String]) {
    loop {
        if all_have_a_leader(clients).await.unwrap_or(false) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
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
