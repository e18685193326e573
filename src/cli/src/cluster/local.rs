//! `kvorum cluster local`: run a development cluster on this machine, one process per node.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::cert;
use crate::cluster::init;
use crate::cluster::supervise::{NodeProcess, Supervisor};
use crate::context::CliContext;
use crate::exit::{CliError, Exit, file_error};
use crate::output::{self, OutputFormat, print_line};
use crate::serve;
use kvorum_client::TlsFiles;
use kvorum_core::access::ROOT_USER;
use kvorum_rpc::v1::InitRequest;
use kvorum_types::Error;
use kvorum_types::Result;
use kvorum_types::limits::MAX_SHARDS;

const EXAMPLES: &str = "\
Examples:
  kvorum cluster local --nodes 3 --dir dev
  kvorum cluster local --nodes 3 --dir dev --shards 16
  kvorum cluster local --nodes 3 --dir dev --tls
  kvorum cluster local --nodes 3 --dir dev --etcd
  kvorum cluster local --nodes 3 --dir dev --temporal
  export KVORUM_ENDPOINTS=$(jq -r '[.nodes[].grpc] | join(\",\")' dev/cluster.json)

dev/cluster.json lists the ID, process ID, gRPC and HTTP address, data directory and log file of each node. \
It is written when the cluster is ready, and updated when a node is restarted. Nodes that exit are restarted \
automatically. Ctrl-C and SIGTERM stop all nodes cleanly. To restart the cluster, run the same command \
again.";

const CERTIFICATES: &str = "certs";
/// How long to wait for the cluster to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The number of nodes. Ignored if the directory already has a cluster.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=32))]
    nodes: u32,
    /// The directory for the nodes' data and logs and for cluster.json. It is created if it does not exist.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The number of shards of a new cluster. A single shard is fastest on one machine.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=MAX_SHARDS as i64))]
    shards: u32,
    /// A file with sample keys, one per line. Each shard of a new cluster gets about the same number of them.
    #[arg(long, value_name = "FILE")]
    sample_keys: Option<PathBuf>,
    /// Use TLS, and check users. The certificates are created in DIR/certs. Ignored if the directory already has a
    /// cluster.
    #[arg(long)]
    tls: bool,
    /// Also serve etcd's v3 API on each node.
    #[arg(long)]
    etcd: bool,
    /// Also serve Temporal's API on each node.
    #[arg(long)]
    temporal: bool,
    /// Don't restart nodes that exit.
    #[arg(long)]
    no_restart: bool,
}

/// The content of `cluster.json`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterFile {
    pub cluster_id: String,
    /// The nodes, in the order of their directories.
    pub nodes: Vec<NodeEntry>,
}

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

impl ClusterFile {
    fn read(path: &Path) -> Result<Option<Self>, CliError> {
        let text = match std::fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error(path, "read", &error)),
        };
        let file = serde_json::from_slice(&text)
            .map_err(|error| Error::corrupt(format!("{} is damaged: {error}", path.display())))?;
        Ok(Some(file))
    }

    /// Replaces the file atomically.
    pub fn write(&self, path: &Path) -> Result<(), CliError> {
        let next = path.with_extension("json.next");
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::invalid(format!("can't encode cluster.json: {error}")))?;
        std::fs::write(&next, text).map_err(|error| file_error(&next, "write", &error))?;
        std::fs::rename(&next, path).map_err(|error| file_error(path, "write", &error))
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    std::fs::create_dir_all(&args.dir).map_err(|error| file_error(&args.dir, "create", &error))?;
    let dir = args.dir.canonicalize().map_err(|error| file_error(&args.dir, "open", &error))?;
    let _lock = lock(&dir)?;
    let path = dir.join("cluster.json");
    let existing = ClusterFile::read(&path)?;
    let stop = CancellationToken::new();
    serve::stop_on_signals(&stop)?;
    if args.tls && existing.is_none() {
        cert::create_for_local_cluster(&dir.join(CERTIFICATES))?;
    }
    let certificates = certificates_in(&dir);
    let context =
        &context.without_credentials(certificates.as_ref().map(|dir| TlsFiles::in_directory(dir, ROOT_USER)));
    let nodes = configure_nodes(&dir, &args, existing.as_ref()).await?;
    let mut supervisor = Supervisor::start(nodes, !args.no_restart).await?;
    let result = tokio::select! {
        result = bootstrap(context, &args, &mut supervisor) => result,
        () = stop.cancelled() => Err(Error::unavailable("stopped before the cluster was ready").into()),
    };
    let cluster_id = match result {
        Ok(cluster_id) => cluster_id,
        Err(error) => {
            supervisor.stop().await;
            return Err(error);
        }
    };
    let write = |supervisor: &Supervisor| supervisor.cluster_file(&cluster_id).write(&path);
    let run = async {
        write(&supervisor)?;
        announce(context, &supervisor.cluster_file(&cluster_id), &path)?;
        while supervisor.run_until_restart(&stop).await {
            write(&supervisor)?;
        }
        Ok(Exit::Success)
    };
    let result = run.await;
    supervisor.stop().await;
    result
}

/// Locks the directory, so that a second supervisor can't start the same nodes.
fn lock(dir: &Path) -> Result<File, CliError> {
    let path = dir.join("supervisor.lock");
    let file = File::create(&path).map_err(|error| file_error(&path, "create", &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(Error::denied(format!("another `kvorum cluster local` is running in {}", dir.display()))
                .into())
        }
        Err(std::fs::TryLockError::Error(error)) => Err(file_error(&path, "lock", &error)),
    }
}

/// Returns the directory with the certificates of the cluster in `dir`, or `None` if it doesn't use TLS.
fn certificates_in(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(CERTIFICATES)).filter(|certificates| certificates.exists())
}

/// Returns the nodes to start: those of the existing cluster, or new ones. An existing node keeps its
/// addresses if their ports are still free.
async fn configure_nodes(
    dir: &Path,
    args: &Args,
    existing: Option<&ClusterFile>,
) -> Result<Vec<NodeProcess>, CliError> {
    let count = existing.map_or(args.nodes as usize, |cluster| cluster.nodes.len());
    let mut listeners = Vec::new();
    for index in 0..count {
        let entry = existing.and_then(|cluster| cluster.nodes.get(index));
        let grpc = bind(entry.map(|node| node.grpc.as_str())).await?;
        let http = bind(entry.map(|node| node.http.as_str())).await?;
        let etcd =
            if args.etcd { Some(bind(entry.and_then(|node| node.etcd.as_deref())).await?) } else { None };
        let temporal = if args.temporal {
            Some(bind(entry.and_then(|node| node.temporal.as_deref())).await?)
        } else {
            None
        };
        listeners.push((grpc, http, etcd, temporal));
    }
    // The listeners stay open until all ports are chosen, so that no port is chosen twice.
    let address = |listener: &tokio::net::TcpListener| listener.local_addr().map(|addr| addr.to_string());
    let addresses = listeners
        .into_iter()
        .map(|(grpc, http, etcd, temporal)| {
            let [etcd, temporal] =
                [etcd, temporal].map(|listener| listener.as_ref().map(address).transpose());
            Ok((address(&grpc)?, address(&http)?, etcd?, temporal?))
        })
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(|error| Error::unavailable(format!("can't read the address of a listener: {error}")))?;
    let join: Vec<String> = addresses.iter().map(|(grpc, ..)| grpc.clone()).collect();
    Ok(addresses
        .into_iter()
        .enumerate()
        .map(|(index, (grpc, http, etcd, temporal))| NodeProcess {
            entry: NodeEntry {
                id: existing.and_then(|cluster| cluster.nodes.get(index)).map_or(0, |node| node.id),
                pid: 0,
                grpc,
                http,
                etcd,
                temporal,
                data: dir.join(format!("node-{}", index + 1)),
                log: dir.join(format!("node-{}.log", index + 1)),
            },
            join: join.clone(),
            certificates: certificates_in(dir),
        })
        .collect())
}

/// Listens on `preferred` if it is free, otherwise on a free local port.
async fn bind(preferred: Option<&str>) -> Result<tokio::net::TcpListener> {
    if let Some(address) = preferred
        && let Ok(listener) = tokio::net::TcpListener::bind(address).await
    {
        return Ok(listener);
    }
    tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .map_err(|error| Error::unavailable(format!("can't find a free port on 127.0.0.1: {error}")))
}

/// Waits until all nodes reply, bootstraps the cluster if it is new, and waits until it is ready. Returns the
/// ID of the cluster.
async fn bootstrap(
    context: &CliContext,
    args: &Args,
    supervisor: &mut Supervisor,
) -> Result<String, CliError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut statuses = Vec::new();
    for node in supervisor.nodes().to_vec() {
        statuses.push(supervisor.wait_for(context, &node.entry, deadline, |_| true).await?);
    }
    if statuses.iter().all(|status| status.cluster_id.is_empty()) {
        let sample_keys = args.sample_keys.clone().map(init::sample_keys).transpose()?.unwrap_or_default();
        let nodes = supervisor.nodes().iter().map(|node| node.entry.grpc.clone()).collect();
        let request = InitRequest { nodes, shards: args.shards, sample_keys, ..InitRequest::default() };
        init::init(context, request, context.deadline.max(Duration::from_secs(60))).await?;
    }
    let mut cluster_id = String::new();
    for index in 0..supervisor.nodes().len() {
        let entry = supervisor.nodes()[index].entry.clone();
        let is_ready = kvorum_rpc::v1::GetStatusReply::is_ready;
        let status = supervisor.wait_for(context, &entry, deadline, is_ready).await?;
        supervisor.set_id(index, status.node.as_ref().map_or(0, |node| node.id));
        cluster_id = status.cluster_id;
    }
    Ok(cluster_id)
}

fn announce(context: &CliContext, cluster: &ClusterFile, path: &Path) -> Result<(), CliError> {
    let endpoints: Vec<&str> = cluster.nodes.iter().map(|node| node.grpc.as_str()).collect();
    let endpoints = endpoints.join(",");
    if context.output == OutputFormat::Json {
        return print_line(json!({ "event": "ready", "cluster": cluster, "endpoints": endpoints }));
    }
    let certificates = path.parent().and_then(certificates_in);
    let mut table = output::table(&["NODE", "PID", "GRPC", "CONSOLE", "LOG"]);
    for node in &cluster.nodes {
        table.add_row([
            node.id.to_string(),
            node.pid.to_string(),
            node.grpc.clone(),
            format!("{}://{}/", if certificates.is_some() { "https" } else { "http" }, node.http),
            node.log.display().to_string(),
        ]);
    }
    let tls = certificates.map_or(String::new(), |dir| {
        let files = [("CA", "ca.crt"), ("CERT", "root.crt"), ("KEY", "root.key")];
        files
            .map(|(name, file)| format!("\n  export KVORUM_TLS_{name}={}", dir.join(file).display()))
            .concat()
    });
    let etcd: Vec<&str> = cluster.nodes.iter().filter_map(|node| node.etcd.as_deref()).collect();
    let etcd = if etcd.is_empty() {
        String::new()
    } else {
        format!("\n  export ETCDCTL_ENDPOINTS={}", etcd.join(","))
    };
    let temporal = cluster.nodes.iter().find_map(|node| node.temporal.as_deref());
    let temporal =
        temporal.map_or_else(String::new, |address| format!("\n  export TEMPORAL_ADDRESS={address}"));
    print_line(format!(
        "cluster {} is ready; its nodes are also listed in {}\n\n{table}\n\nIn another terminal, run:\n  \
         export KVORUM_ENDPOINTS={endpoints}{tls}{etcd}{temporal}\n  kvorum status\n\nPress Ctrl-C to stop all nodes.",
        cluster.cluster_id,
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_file_is_read_back_unchanged() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("cluster.json");
        assert_eq!(ClusterFile::read(&path).expect("absent"), None);
        let node = NodeEntry {
            id: 1,
            pid: 2,
            grpc: "a:1".into(),
            http: "a:2".into(),
            etcd: None,
            temporal: None,
            data: "d".into(),
            log: "l".into(),
        };
        let file = ClusterFile { cluster_id: "c".to_owned(), nodes: vec![node] };
        file.write(&path).expect("written");
        assert_eq!(ClusterFile::read(&path).expect("read"), Some(file));
        std::fs::write(&path, "{").expect("written");
        assert!(ClusterFile::read(&path).is_err());
    }

    #[test]
    fn a_directory_has_at_most_one_supervisor() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = lock(dir.path()).expect("free");
        assert!(lock(dir.path()).is_err());
        drop(first);
        lock(dir.path()).expect("free again");
    }

    #[tokio::test]
    async fn an_address_in_use_is_replaced() {
        let first = bind(None).await.expect("a free port");
        let address = first.local_addr().expect("an address").to_string();
        let other = bind(Some(&address)).await.expect("another port");
        assert_ne!(other.local_addr().expect("an address").to_string(), address);
        drop(first);
        let again = bind(Some(&address)).await.expect("the same port");
        assert_eq!(again.local_addr().expect("an address").to_string(), address);
    }
}
