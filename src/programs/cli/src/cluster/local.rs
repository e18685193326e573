//! `kvorum cluster local`: run a development cluster on this machine, one process per node.

use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use futures::future::{join_all, try_join_all};
use itertools::Itertools;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::cert;
use crate::cluster::init;
use crate::cluster::supervise::{NodeEntry, NodeProcess};
use crate::signals;
use crate::tuning::{CLUSTER_START_TIMEOUT, MIN_INIT_TIMEOUT};
use kvorum_access::ROOT_USER;
use kvorum_client::TlsFiles;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_command::output::{self, cells};
use kvorum_launcher::Ports;
use kvorum_platform::private;
use kvorum_protocol::v1::{GetStatusReply, InitRequest};
use kvorum_types::limits::MAX_SHARDS;
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum cluster local --nodes 3 --dir dev
  kvorum cluster local --nodes 3 --dir dev --port 7400
  kvorum cluster local --nodes 3 --dir dev --shards 16
  kvorum cluster local --nodes 3 --dir dev --tls
  kvorum cluster local --nodes 3 --dir dev --etcd
  kvorum cluster local --nodes 3 --dir dev --temporal
  export KVORUM_ENDPOINTS=$(jq -r '[.nodes[].grpc] | join(\",\")' dev/cluster.json)

dev/cluster.json lists the ID, process ID, gRPC and HTTP address, data directory and log file of each node. \
It is written when the cluster is ready, and updated when a node is restarted. dev/node-1.pid has the process ID of \
the first node. Nodes that exit are restarted automatically. Ctrl-C and SIGTERM stop all nodes cleanly. To restart the cluster, run the same command \
again.";

const CERTIFICATES: &str = "certs";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The number of nodes. Ignored if the directory already has a cluster.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=32))]
    nodes: u32,
    /// The directory for the nodes' data and logs and for cluster.json. It is created if it does not exist.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    // The first node is the first leader. A client that knows only this port keeps its node if that leader is killed.
    /// The gRPC port of the last node. With 7400, commands and clients need no endpoints. All other ports are chosen
    /// automatically.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Divides the text keys and the tuples of a new cluster into N shards each, as in `kvorum cluster init`. A single shard is fastest on one machine.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=MAX_SHARDS as i64))]
    shards: u32,
    /// A file with sample keys or tuples, one per line. Each shard of a new cluster gets about the same number of them.
    #[arg(long, value_name = "FILE")]
    sample_keys: Option<PathBuf>,
    /// Use TLS, and check users. Missing certificates are created in DIR/certs. A cluster that has used TLS always
    /// uses it.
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

impl ClusterFile {
    fn read(path: &Path) -> Result<Option<Self>> {
        let text = match std::fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error(path, "read", &error)),
        };
        serde_json::from_slice(&text)
            .map(Some)
            .map_err(|error| Error::corrupt(format!("{} is damaged: {error}", path.display())))
    }

    /// Replaces the file atomically.
    pub fn write(&self, path: &Path) -> Result<()> {
        let next = path.with_extension("json.next");
        let text = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::invalid(format!("can't encode cluster.json: {error}")))?;
        create_file(&next)
            .and_then(|mut file| file.write_all(&text))
            .map_err(|error| file_error(&next, "write", &error))?;
        std::fs::rename(&next, path).map_err(|error| file_error(path, "write", &error))
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    private::create_dir_all(&args.dir).map_err(|error| file_error(&args.dir, "create", &error))?;
    let dir = args
        .dir
        .canonicalize()
        .map_err(|error| file_error(&args.dir, "open", &error))?;
    let _lock = lock(&dir)?;
    let path = dir.join("cluster.json");
    let existing = ClusterFile::read(&path)?;
    private::tighten(&dir, is_of_cluster);
    let stop = signals::stop_on_signals()?;

    // The command connects as root if the cluster uses TLS.
    if args.tls {
        cert::create_for_local_cluster(&dir.join(CERTIFICATES))?;
    }
    let certificates = certificates_in(&dir);
    let root_files = certificates
        .as_ref()
        .map(|dir| TlsFiles::in_directory(dir, ROOT_USER));
    let context = context.without_credentials(root_files);

    // The ports stay reserved while a node restarts.
    let mut ports = Ports::default();
    let entries = configure_nodes(&dir, &args, existing.as_ref(), &mut ports)?;
    let join: Vec<String> = entries.iter().map(|entry| entry.grpc.clone()).collect();
    let mut nodes = Vec::new();
    for entry in entries {
        nodes.push(NodeProcess::new(entry, &join, certificates.as_deref())?);
    }

    // Stop the nodes after an error, too.
    let result = supervise(&context, &args, &mut nodes, &path, &stop).await;
    join_all(nodes.iter_mut().map(NodeProcess::stop)).await;
    result
}

/// Starts the nodes, and keeps them running until `stop` is cancelled. Keeps the cluster file at `path` up to date.
async fn supervise(
    context: &CliContext,
    args: &Args,
    nodes: &mut [NodeProcess],
    path: &Path,
    stop: &CancellationToken,
) -> Result<Exit, CliError> {
    for node in &mut *nodes {
        node.spawn()?;
    }
    let Some(bootstrapped) = stop
        .run_until_cancelled(bootstrap(context, args, nodes, path))
        .await
    else {
        return Err(Error::unavailable("stopped before the cluster was ready").into());
    };
    let cluster = bootstrapped?;
    cluster.write(path)?;
    announce(context, &cluster, path)?;

    // A restarted node has a new process ID, which the file must show.
    let cluster = &Mutex::new(cluster);
    let running = nodes.iter_mut().enumerate().map(|(index, node)| {
        node.keep_running(!args.no_restart, move |pid| {
            let mut cluster = cluster.lock();
            cluster.nodes[index].pid = pid;
            cluster.write(path)
        })
    });
    if let Some(Err(error)) = stop.run_until_cancelled(try_join_all(running)).await {
        return Err(error.into());
    }
    Ok(Exit::Success)
}

/// Returns whether this command has created an entry of its directory.
fn is_of_cluster(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let number = stem.strip_prefix("node-");
    number.is_some_and(|number| number.parse::<usize>().is_ok())
        || ["cluster.json", "supervisor.lock", CERTIFICATES].contains(&name)
}

fn create_file(path: &Path) -> std::io::Result<File> {
    private::file()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)
}

/// Locks the directory, so that a second supervisor can't start the same nodes.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("supervisor.lock");
    let file = create_file(&path).map_err(|error| file_error(&path, "create", &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => Err(Error::denied(format!(
            "another `kvorum cluster local` is running in {}",
            dir.display()
        ))),
        Err(std::fs::TryLockError::Error(error)) => Err(file_error(&path, "lock", &error)),
    }
}

/// Returns the directory with the certificates of the cluster in `dir`, or `None` if it doesn't use TLS.
fn certificates_in(dir: &Path) -> Option<PathBuf> {
    Some(dir.join(CERTIFICATES)).filter(|certificates| certificates.exists())
}

/// Returns the nodes to start: those of the existing cluster, or new ones. An existing node keeps its
/// addresses if their ports are still free.
fn configure_nodes(
    dir: &Path,
    args: &Args,
    existing: Option<&ClusterFile>,
    ports: &mut Ports,
) -> Result<Vec<NodeEntry>> {
    let mut choose = |preferred: Option<&str>| {
        ports
            .reserve_preferring(preferred)
            .map_err(|error| Error::unavailable(error.to_string()))
    };
    let count = existing.map_or(args.nodes as usize, |cluster| cluster.nodes.len());

    let mut nodes = Vec::new();
    for index in 0..count {
        let old = existing.map(|cluster| &cluster.nodes[index]);
        let etcd = old.and_then(|old| old.etcd.as_deref());
        let temporal = old.and_then(|old| old.temporal.as_deref());
        nodes.push(NodeEntry {
            id: old.map_or(0, |old| old.id),
            pid: 0,
            grpc: choose(old.map(|old| old.grpc.as_str()))?,
            http: choose(old.map(|old| old.http.as_str()))?,
            etcd: if args.etcd { Some(choose(etcd)?) } else { None },
            temporal: if args.temporal {
                Some(choose(temporal)?)
            } else {
                None
            },
            data: dir.join(format!("node-{}", index + 1)),
            log: dir.join(format!("node-{}.log", index + 1)),
        });
    }

    if let Some(port) = args.port
        && let Some(last) = nodes.last_mut()
    {
        last.grpc = free_address(port)?;
    }
    Ok(nodes)
}

/// Returns the local address with this port. Fails if it is in use, because the supervisor would mistake the other program
/// for its own node.
fn free_address(port: u16) -> Result<String> {
    let address = format!("127.0.0.1:{port}");
    match TcpListener::bind(&address) {
        Ok(_) => Ok(address),
        Err(error) => Err(Error::unavailable(format!(
            "can't listen on {address}, so no node was started: {error}. Stop the program that uses this port, or omit --port"
        ))),
    }
}

/// Waits until all nodes reply, bootstraps the cluster if it is new, and waits until it is ready.
async fn bootstrap(
    context: &CliContext,
    args: &Args,
    nodes: &mut [NodeProcess],
    path: &Path,
) -> Result<ClusterFile> {
    let deadline = Instant::now() + CLUSTER_START_TIMEOUT;
    let mut is_new = true;
    for node in &mut *nodes {
        let status = node.wait_for(context, deadline, |_| true).await?;
        is_new &= status.cluster_id.is_empty();
    }

    if is_new {
        if let Some(old) = ClusterFile::read(path)? {
            return Err(Error::denied(format!(
                "{0} lists cluster {1}, but none of its nodes has data. No cluster was created: restore the data \
                 directories, or delete {0} to begin with an empty cluster",
                path.display(),
                old.cluster_id
            )));
        }
        let nodes = nodes.iter().map(|node| node.entry.grpc.clone()).collect();
        let request = InitRequest {
            nodes,
            ..init::request_for_shards(args.shards, args.sample_keys.clone())?
        };
        init::init(context, request, context.deadline.max(MIN_INIT_TIMEOUT)).await?;
    }

    let mut cluster = ClusterFile::default();
    for node in nodes {
        let status = node
            .wait_for(context, deadline, GetStatusReply::is_ready)
            .await?;
        node.entry.id = status.node.map_or(0, |node| node.id);
        cluster.cluster_id = status.cluster_id;
        cluster.nodes.push(node.entry.clone());
    }
    Ok(cluster)
}

fn announce(context: &CliContext, cluster: &ClusterFile, path: &Path) -> Result<(), CliError> {
    let certificates = path.parent().and_then(certificates_in);
    let has_console = cfg!(feature = "console");
    let scheme = if certificates.is_some() {
        "https"
    } else {
        "http"
    };
    let mut table = output::table(&[
        "NODE",
        "PID",
        "GRPC",
        if has_console { "CONSOLE" } else { "HTTP" },
        "LOG",
    ]);
    for node in &cluster.nodes {
        let http = if has_console {
            format!("{scheme}://{}/", node.http)
        } else {
            node.http.clone()
        };
        table.add_row(cells![
            node.id,
            node.pid,
            node.grpc,
            http,
            node.log.display()
        ]);
    }

    let endpoints = cluster.nodes.iter().map(|node| &node.grpc).join(",");
    let mut variables = vec![format!("KVORUM_ENDPOINTS={endpoints}")];
    if let Some(dir) = certificates {
        for (name, file) in [("CA", "ca.crt"), ("CERT", "root.crt"), ("KEY", "root.key")] {
            variables.push(format!("KVORUM_TLS_{name}={}", dir.join(file).display()));
        }
    }
    let etcd = cluster.nodes.iter().flat_map(|node| &node.etcd).join(",");
    if !etcd.is_empty() {
        variables.push(format!("ETCDCTL_ENDPOINTS={etcd}"));
    }
    if let Some(address) = cluster.nodes.iter().find_map(|node| node.temporal.as_ref()) {
        variables.push(format!("TEMPORAL_ADDRESS={address}"));
    }

    let mut text = output::Text::from(format!(
        "cluster {} is ready; its nodes are also listed in {}",
        cluster.cluster_id,
        path.display()
    ));
    text.paragraph(table);
    text.paragraph("In another terminal, run:");
    for variable in variables {
        text.push(format!("  export {variable}"));
    }
    text.push("  kvorum status");
    text.paragraph("Press Ctrl-C to stop all nodes.");
    context.print(
        text,
        json!({ "event": "ready", "cluster": cluster, "endpoints": endpoints }),
    )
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
        let file = ClusterFile {
            cluster_id: "c".to_owned(),
            nodes: vec![node],
        };
        file.write(&path).expect("written");
        assert_eq!(ClusterFile::read(&path).expect("read"), Some(file));
        std::fs::write(&path, "{").expect("written");
        assert!(ClusterFile::read(&path).is_err());
    }

    #[test]
    fn a_port_that_is_in_use_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let error = free_address(port).expect_err("in use");
        assert!(error.message.contains("omit --port"), "{error}");
    }

    #[test]
    fn a_directory_has_at_most_one_supervisor() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = lock(dir.path()).expect("free");
        assert!(lock(dir.path()).is_err());
        drop(first);
        lock(dir.path()).expect("free again");
    }
}
