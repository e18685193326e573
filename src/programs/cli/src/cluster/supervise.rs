//! The supervisor of a development cluster: starts and stops the processes of the nodes, and restarts a
//! process that exits.

use std::future::pending;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::admin;
use crate::tuning::{NODE_POLL_INTERVAL, NODE_STOP_TIMEOUT, RESET_BACKOFF_AFTER, RESTART_BACKOFF};
use kvorum_command::context::CliContext;
use kvorum_command::exit::file_error;
use kvorum_command::output;
use kvorum_launcher::{NodeOptions, Process, Signal, log_tail};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::GetStatusReply;
use kvorum_types::{Error, Result};

/// The number of log lines in the error about a node that does not start.
const TAIL_LINES: usize = 10;

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct NodeEntry {
    /// The ID that the cluster has assigned to the node, or 0 if it has not assigned one yet.
    pub id: u64,
    /// The ID of the node's process. If the node is not running, the ID of its last process.
    pub pid: u32,
    pub grpc: String,
    pub http: String,
    /// The address of the etcd API, if it is enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<String>,
    /// The address of the Temporal API, if it is enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub temporal: Option<String>,
    pub data: PathBuf,
    pub log: PathBuf,
}

pub struct NodeProcess {
    pub entry: NodeEntry,
    command: Command,
    /// The last process that was started, which may have exited.
    process: Option<Process>,
    since: Instant,
}

impl NodeProcess {
    /// Prepares a node without starting it. `join` has the gRPC addresses of all nodes. `certificates` is the
    /// directory with the certificates, if the node uses TLS.
    pub fn new(entry: NodeEntry, join: &[String], certificates: Option<&Path>) -> Result<Self> {
        let program = std::env::current_exe().map_err(|error| {
            Error::unavailable(format!(
                "can't find the path of the running program: {error}"
            ))
        })?;
        let options = NodeOptions {
            data: entry.data.clone(),
            listen: entry.grpc.clone(),
            advertise: None,
            http: Some(entry.http.clone()),
            etcd: entry.etcd.clone(),
            temporal: entry.temporal.clone(),
            join: join.to_vec(),
        };
        let mut command = Command::new(program);
        // Start the node in its own process group. Ctrl-C in a terminal then signals only the supervisor,
        // which stops the nodes.
        command.args(options.args()).process_group(0);
        // Don't let the node inherit settings that can't apply to every node.
        for name in [
            "ADVERTISE",
            "ZONE",
            "CONFIG",
            "OUTPUT",
            "ETCD",
            "TEMPORAL",
            "PROBES",
            "AUDIT_LOG",
        ] {
            command.env_remove(format!("KVORUM_{name}"));
        }
        for (name, file) in [
            ("KVORUM_TLS_CA", "ca.crt"),
            ("KVORUM_TLS_CERT", "node.crt"),
            ("KVORUM_TLS_KEY", "node.key"),
        ] {
            match certificates {
                Some(directory) => command.env(name, directory.join(file)),
                None => command.env_remove(name),
            };
        }
        Ok(Self {
            entry,
            command,
            process: None,
            since: Instant::now(),
        })
    }

    pub fn spawn(&mut self) -> Result<()> {
        let process = Process::spawn(&mut self.command, &self.entry.log)
            .map_err(|error| Error::unavailable(error.to_string()))?;
        self.entry.pid = process.id();
        self.process = Some(process);
        self.since = Instant::now();

        let path = self.pid_file();
        std::fs::write(&path, format!("{}\n", self.entry.pid))
            .map_err(|error| file_error(&path, "write", &error))
    }

    fn pid_file(&self) -> PathBuf {
        self.entry.data.with_extension("pid")
    }

    /// Restarts the node whenever it exits, if `restarts` is set, and passes the ID of each new process to
    /// `restarted`. Returns only if that function fails.
    pub async fn keep_running(
        &mut self,
        restarts: bool,
        restarted: impl Fn(u32) -> Result<()>,
    ) -> Result<()> {
        let mut backoff = RESTART_BACKOFF;
        let mut status = self.exited(&mut backoff).await;
        loop {
            let exited = format!("process {} exited ({status})", self.entry.pid);
            if !restarts {
                self.log(&format!("{exited}; not restarting (--no-restart)"));
                return pending().await;
            }
            let delay = backoff.next_delay_with(1.0);
            self.log(&format!("{exited}; restarting in {} ms", delay.as_millis()));
            tokio::time::sleep(delay).await;
            status = match self.spawn() {
                Ok(()) => {
                    self.log(&format!("restarted as process {}", self.entry.pid));
                    restarted(self.entry.pid)?;
                    self.exited(&mut backoff).await
                }
                Err(error) => error.message,
            };
        }
    }

    /// Waits until the process has exited, and returns its status. Resets `backoff` after a long run.
    async fn exited(&mut self, backoff: &mut Backoff) -> String {
        let Some(process) = &mut self.process else {
            return pending().await;
        };
        let status = process.wait().await;
        if self.since.elapsed() >= RESET_BACKOFF_AFTER {
            backoff.reset();
        }
        match status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }

    fn log(&self, message: &str) {
        output::note(format!("node {}: {message}", self.entry.id));
    }

    /// Polls the status of the node until `is_ready` accepts it, and returns that status.
    ///
    /// # Errors
    /// `Unavailable` at the deadline, or if the process has exited.
    pub async fn wait_for(
        &mut self,
        context: &CliContext,
        deadline: Instant,
        is_ready: impl Fn(&GetStatusReply) -> bool,
    ) -> Result<GetStatusReply> {
        let NodeEntry { grpc, log, .. } = &self.entry;
        let problem = loop {
            let status = admin::status_of(context, grpc, Duration::from_secs(2)).await;
            if let Ok(status) = status
                && is_ready(&status)
            {
                return Ok(status);
            }
            if let Some(process) = &mut self.process
                && let Ok(Some(exit_status)) = process.try_wait()
            {
                break format!("has exited ({exit_status})");
            }
            if Instant::now() >= deadline {
                break "was not ready in time".to_owned();
            }
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
        };
        let tail = log_tail(log, TAIL_LINES);
        output::note(tail.lines().collect::<output::Text>());
        let message = format!(
            "the node at {grpc} {problem}; the last lines of {} are shown above",
            log.display()
        );
        Err(Error::unavailable(message))
    }

    /// Stops the node with SIGTERM, and kills it if it has not exited after [`NODE_STOP_TIMEOUT`].
    pub async fn stop(&mut self) {
        let Some(process) = &mut self.process else {
            return;
        };
        // An error means that the process has already exited.
        let _ = process.signal(Signal::TERM);
        let stopped = process.wait_or_kill(NODE_STOP_TIMEOUT).await;
        match stopped {
            Ok(Some(_)) => {}
            Ok(None) => self.log("did not stop in time and was killed"),
            Err(error) => self.log(&format!("can't be stopped: {error}")),
        }

        // Another process can now get this ID.
        if let Err(error) = std::fs::remove_file(self.pid_file()) {
            self.log(&format!(
                "can't delete {}: {error}",
                self.pid_file().display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_do_not_inherit_ports_or_files() {
        let entry =
            r#"{"id": 0, "pid": 0, "grpc": "a:1", "http": "a:2", "data": "data", "log": "log"}"#;
        let node = NodeProcess::new(serde_json::from_str(entry).unwrap(), &[], None).unwrap();
        for removed in [
            "KVORUM_ETCD",
            "KVORUM_TEMPORAL",
            "KVORUM_PROBES",
            "KVORUM_AUDIT_LOG",
        ] {
            let mut variables = node.command.get_envs();
            assert!(
                variables.any(|(name, value)| name == removed && value.is_none()),
                "{removed}"
            );
        }
    }
}
