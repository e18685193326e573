//! The supervisor of a development cluster: starts and stops the processes of the nodes, and restarts a
//! process that exits.

use std::fs::OpenOptions;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admin;
use crate::cluster::local::{ClusterFile, NodeEntry};
use crate::context::CliContext;
use crate::exit::{CliError, file_error};
use kvorum_pacing::Backoff;
use kvorum_rpc::v1::GetStatusReply;
use kvorum_types::Error;
use kvorum_types::Result;

const RESTART_BACKOFF: Backoff = Backoff::from_millis(200, 10_000);
/// If a process has run for this long, the delays before its restarts begin at the minimum again.
const RESET_BACKOFF_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for a node to stop before killing it.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of bytes that are read from the end of a log file to show its last lines.
const TAIL_BYTES: u64 = 4 * 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug)]
pub struct NodeProcess {
    pub entry: NodeEntry,
    /// The gRPC addresses of all nodes.
    pub join: Vec<String>,
    /// The directory with the certificates, if the node uses TLS.
    pub certificates: Option<PathBuf>,
}

pub struct Supervisor {
    program: PathBuf,
    nodes: Vec<NodeProcess>,
    /// The state of each process, in the order of `nodes`.
    processes: Vec<SupervisedNode>,
    restart: bool,
}

struct SupervisedNode {
    state: ProcessState,
    backoff: Backoff,
}

enum ProcessState {
    Running {
        process: Box<Child>,
        /// The write end of the process's standard input. The node stops when this pipe is closed.
        _stdin: Option<ChildStdin>,
        since: Instant,
    },
    /// The process has exited. `restart_at` is `None` if it will not be restarted.
    Exited { restart_at: Option<Instant> },
}

enum SupervisorEvent {
    Exited { index: usize, status: String },
    RestartDue { index: usize },
    Stop,
}

impl Supervisor {
    pub async fn start(nodes: Vec<NodeProcess>, restart: bool) -> Result<Self, CliError> {
        let program = std::env::current_exe().map_err(|error| {
            Error::unavailable(format!("can't find the path of the running program: {error}"))
        })?;
        let mut supervisor = Self { program, nodes, processes: Vec::new(), restart };
        for index in 0..supervisor.nodes.len() {
            match supervisor.spawn(index) {
                Ok(state) => supervisor.processes.push(SupervisedNode { state, backoff: RESTART_BACKOFF }),
                Err(error) => {
                    supervisor.stop().await;
                    return Err(error);
                }
            }
        }
        Ok(supervisor)
    }

    pub fn nodes(&self) -> &[NodeProcess] {
        &self.nodes
    }

    /// Records the ID that the cluster assigned to a node.
    pub fn set_id(&mut self, index: usize, id: u64) {
        self.nodes[index].entry.id = id;
    }

    pub fn cluster_file(&self, cluster_id: &str) -> ClusterFile {
        ClusterFile {
            cluster_id: cluster_id.to_owned(),
            nodes: self.nodes.iter().map(|node| node.entry.clone()).collect(),
        }
    }

    fn spawn(&mut self, index: usize) -> Result<ProcessState, CliError> {
        let entry = &self.nodes[index].entry;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&entry.log)
            .map_err(|error| file_error(&entry.log, "open", &error))?;
        let errors = log.try_clone().map_err(|error| file_error(&entry.log, "open", &error))?;
        let mut command = Command::new(&self.program);
        command
            .arg("serve")
            .arg("--data")
            .arg(&entry.data)
            .args(["--listen", &entry.grpc, "--http", &entry.http, "--join"])
            .arg(self.nodes[index].join.join(","))
            .args(entry.etcd.iter().flat_map(|address| ["--etcd", address]))
            .args(entry.temporal.iter().flat_map(|address| ["--temporal", address]))
            .arg("--stop-on-stdin-eof")
            // If the supervisor exits for any reason, this pipe is closed, and the node stops too.
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(errors)
            // Start the node in its own process group. Ctrl-C in a terminal then signals only the supervisor,
            // which stops the nodes.
            .process_group(0)
            .kill_on_drop(true);
        for name in [
            "KVORUM_ADVERTISE",
            "KVORUM_ZONE",
            "KVORUM_CONFIG",
            "KVORUM_OUTPUT",
            "KVORUM_ETCD",
            "KVORUM_TEMPORAL",
        ] {
            command.env_remove(name);
        }
        for (name, file) in
            [("KVORUM_TLS_CA", "ca.crt"), ("KVORUM_TLS_CERT", "node.crt"), ("KVORUM_TLS_KEY", "node.key")]
        {
            match &self.nodes[index].certificates {
                Some(directory) => command.env(name, directory.join(file)),
                None => command.env_remove(name),
            };
        }
        let mut process = command.spawn().map_err(|error| {
            Error::unavailable(format!("can't start {}: {error}", self.program.display()))
        })?;
        self.nodes[index].entry.pid = process.id().unwrap_or(0);
        // Take the pipe out of `process`. Otherwise, `wait` would close the pipe, and the node would stop.
        let stdin = process.stdin.take();
        Ok(ProcessState::Running { process: Box::new(process), _stdin: stdin, since: Instant::now() })
    }

    /// Restarts nodes that exit. Returns `true` after a restart, so that the caller can update
    /// `cluster.json`, and `false` when `stop` is cancelled.
    pub async fn run_until_restart(&mut self, stop: &CancellationToken) -> bool {
        loop {
            let event = self.next_event(stop).await;
            match event {
                SupervisorEvent::Stop => return false,
                SupervisorEvent::Exited { index, status } => self.schedule_restart(index, &status),
                SupervisorEvent::RestartDue { index } => match self.spawn(index) {
                    Ok(state) => {
                        self.processes[index].state = state;
                        self.log(index, &format!("restarted as process {}", self.nodes[index].entry.pid));
                        return true;
                    }
                    Err(error) => self.schedule_restart(index, &format!("{error:?}")),
                },
            }
        }
    }

    async fn next_event(&mut self, stop: &CancellationToken) -> SupervisorEvent {
        let events = self.processes.iter_mut().enumerate().map(|(index, node)| {
            async move {
                match &mut node.state {
                    ProcessState::Running { process, .. } => {
                        let status = match process.wait().await {
                            Ok(status) => status.to_string(),
                            Err(error) => error.to_string(),
                        };
                        SupervisorEvent::Exited { index, status }
                    }
                    ProcessState::Exited { restart_at: Some(restart_at) } => {
                        tokio::time::sleep_until(*restart_at).await;
                        SupervisorEvent::RestartDue { index }
                    }
                    ProcessState::Exited { restart_at: None } => std::future::pending().await,
                }
            }
            .boxed()
        });
        let next = select_all(events);
        tokio::select! {
            (event, _, _) = next => event,
            () = stop.cancelled() => SupervisorEvent::Stop,
        }
    }

    /// Marks a node as exited, and schedules its restart unless restarts are disabled.
    fn schedule_restart(&mut self, index: usize, status: &str) {
        let node = &mut self.processes[index];
        if let ProcessState::Running { since, .. } = &node.state
            && since.elapsed() >= RESET_BACKOFF_AFTER
        {
            node.backoff.reset();
        }
        let delay = node.backoff.next_delay_with(1.0);
        let restart_at = self.restart.then(|| Instant::now() + delay);
        node.state = ProcessState::Exited { restart_at };
        let next = match restart_at {
            Some(_) => format!("restarting in {} ms", delay.as_millis()),
            None => "not restarting (--no-restart)".to_owned(),
        };
        self.log(index, &format!("process {} exited ({status}); {next}", self.nodes[index].entry.pid));
    }

    fn log(&self, index: usize, message: &str) {
        let entry = &self.nodes[index].entry;
        // Don't use `eprintln!`. It panics if standard error is closed, but the nodes must keep running.
        let _ = writeln!(std::io::stderr(), "node {}: {message}", entry.id);
    }

    /// Polls the status of a node until `is_ready` accepts it, and returns that status.
    ///
    /// # Errors
    /// `Unavailable` at the deadline, or if the process has exited.
    pub async fn wait_for(
        &mut self,
        context: &CliContext,
        entry: &NodeEntry,
        deadline: Instant,
        is_ready: impl Fn(&GetStatusReply) -> bool,
    ) -> Result<GetStatusReply> {
        loop {
            let status = admin::status_of(context, &entry.grpc, Duration::from_secs(2)).await;
            match status {
                Ok(status) if is_ready(&status) => return Ok(status),
                _ => {}
            }
            let exit_status = self.exit_status(entry.pid);
            if exit_status.is_some() || Instant::now() >= deadline {
                let problem = exit_status.map_or_else(
                    || "was not ready in time".to_owned(),
                    |status| format!("has exited ({status})"),
                );
                return Err(Error::unavailable(format!(
                    "the node at {} {problem}; last lines of {}:\n{}",
                    entry.grpc,
                    entry.log.display(),
                    tail(&entry.log)
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn exit_status(&mut self, pid: u32) -> Option<String> {
        let index = self.nodes.iter().position(|node| node.entry.pid == pid)?;
        match &mut self.processes[index].state {
            ProcessState::Running { process, .. } => {
                process.try_wait().ok().flatten().map(|status| status.to_string())
            }
            ProcessState::Exited { .. } => Some("status unknown".to_owned()),
        }
    }

    /// Stops all nodes with SIGTERM. Kills each node that has not exited after [`STOP_TIMEOUT`].
    pub async fn stop(&mut self) {
        for node in &self.processes {
            if let ProcessState::Running { process, .. } = &node.state {
                terminate(process);
            }
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for index in 0..self.processes.len() {
            let ProcessState::Running { process, .. } = &mut self.processes[index].state else { continue };
            if tokio::time::timeout_at(deadline, process.wait()).await.is_err() {
                // Errors are ignored, because there is no other way to stop the process.
                let _ = process.kill().await;
                self.log(index, "did not stop in time and was killed");
            }
        }
    }
}

fn terminate(process: &Child) {
    let pid = process.id().and_then(|pid| i32::try_from(pid).ok()).and_then(rustix::process::Pid::from_raw);
    if let Some(pid) = pid {
        // An error means that the process has already exited.
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
    }
}

/// Returns the last lines of a log file.
fn tail(path: &std::path::Path) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut text = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut text)?;
        Ok(text)
    };
    match read() {
        Ok(text) => {
            let text = String::from_utf8_lossy(&text);
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(10)..].join("\n")
        }
        Err(error) => format!("(can't read the file: {error})"),
    }
}
