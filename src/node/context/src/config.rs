//! The configuration of a node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tonic::Extensions;

use kvorum_multiraft::Timing;
use kvorum_tls::TlsFiles;
use kvorum_types::{ClusterVersion, SupportedVersions};

/// How long the changelog and old versions of keys are kept. The oldest changes are deleted when the
/// changelog exceeds its age or its size, unless a protected timestamp needs them.
///
/// Old versions are always kept for at least [`limits::RETENTION_MS`](kvorum_types::limits::RETENTION_MS),
/// because running transactions may need them. Each shard uses the configuration of the node that leads it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangelogRetention {
    /// The maximum age of changes.
    pub time: Duration,
    /// The maximum size of a shard's changelog, in bytes.
    pub size_bytes: u64,
    /// The maximum size of the history that this node keeps for protected timestamps. Its disk space limits it, too.
    pub protected_bytes: Option<u64>,
}

impl Default for ChangelogRetention {
    fn default() -> Self {
        Self {
            time: Duration::from_secs(3600),
            size_bytes: 1024 * 1024 * 1024,
            protected_bytes: None,
        }
    }
}

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The data directory. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The gRPC address to listen on, as `host:port`. Port 0 selects a free port.
    pub listen: String,
    /// The gRPC address at which clients and other nodes reach this node. The default is the address of the
    /// listener.
    pub advertise: Option<String>,
    /// The HTTP address that is published in the node registry, or empty if HTTP is disabled.
    pub http_addr: String,
    /// The common names in the certificates of other nodes, in addition to `node` and this node's own name.
    pub node_names: Vec<String>,
    /// The addresses on which features serve their own APIs, as `host:port`, by the name of the port.
    pub ports: BTreeMap<&'static str, String>,
    /// The gRPC addresses of nodes of the cluster to join. A new node waits until one of them belongs to a
    /// cluster, or until `kvorum cluster init` includes the new node. If empty, a new node bootstraps a
    /// single-node cluster, which accepts no other nodes. Every node of a larger cluster needs these addresses.
    pub join: Vec<String>,
    /// If the node starts after or during its removal from the cluster, it deletes its data once it is removed, and joins
    /// as a new node. It does so only if it has handed over all its replicas.
    pub rejoin: bool,
    /// The node doesn't [rejoin](Self::rejoin) while this file exists.
    pub rejoin_unless: Option<PathBuf>,
    /// The zone (failure domain) of the node, such as a data centre. Empty if the cluster has no zones.
    pub zone: String,
    /// The node's certificate and key, and the cluster's CA. With TLS, the node also authenticates all callers, checks
    /// their permissions, and keeps an audit log.
    pub tls: Option<TlsFiles>,
    /// Allows the node to listen without TLS on an address that other machines can reach.
    pub insecure: bool,
    /// The file of the audit log. The default is `audit.log` in the data directory.
    pub audit_log: Option<PathBuf>,
    /// The maximum number of writes in progress, and also of calls for data outside of sessions. Further requests are
    /// rejected with a recommended pause.
    pub max_requests: u32,
    /// Requests that take at least this long are logged, with the reason.
    pub slow_request: Duration,
    /// The share of requests for which the node starts a trace, from 0 to 1. Requests that are already part of a
    /// trace are always traced. Has no effect unless the process exports traces.
    pub trace_ratio: f64,
    /// The memory limit of the node in MiB, at least 384. Its caches and the calls on all ports draw from it.
    pub memory_mib: u64,
    /// How long the changelog and old versions are kept.
    pub changelog: ChangelogRetention,
    /// How often the replicas of each shard are compared.
    pub compare_interval: Duration,
    /// The node's capacity in bytes. It receives no replica that would fill more than 90 % of it. `None` means that
    /// only the free disk space limits it. Writes to existing replicas are not limited.
    pub max_disk_bytes: Option<u64>,
    /// Writes that need space are refused while the disk has less free space than this. `None` means a fifth of the
    /// file system, but at most 2 GiB.
    pub min_free_disk_bytes: Option<u64>,
    /// The newest cluster version that the node accepts. With a lower value than the default, the cluster keeps
    /// its version after an upgrade, so that the nodes can still be downgraded.
    pub max_cluster_version: ClusterVersion,
    /// The Raft timeouts and the retention of the Raft log.
    pub timing: Timing,
    /// For tests: keep the data only in memory. The data is lost when the node stops.
    pub in_memory: bool,
    /// The settings of features. Each feature defines its own type for them.
    pub feature_settings: Extensions,
}

impl NodeConfig {
    /// Returns the [settings of a feature](Self::feature_settings), or their defaults.
    pub fn settings<T: Clone + Default + Send + Sync + 'static>(&self) -> T {
        self.feature_settings.get().cloned().unwrap_or_default()
    }

    /// Returns the cluster versions that the node accepts.
    pub fn supported_versions(&self) -> SupportedVersions {
        SupportedVersions::up_to(self.max_cluster_version)
    }

    /// Returns the default configuration with the given data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            listen: "127.0.0.1:7400".to_string(),
            advertise: None,
            http_addr: String::new(),
            ports: BTreeMap::new(),
            node_names: Vec::new(),
            join: Vec::new(),
            rejoin: false,
            rejoin_unless: None,
            zone: String::new(),
            tls: None,
            insecure: false,
            audit_log: None,
            max_requests: 16 * 1024,
            slow_request: Duration::from_secs(1),
            trace_ratio: 0.0,
            memory_mib: 1024,
            changelog: ChangelogRetention::default(),
            compare_interval: Duration::from_secs(24 * 3600),
            max_disk_bytes: None,
            min_free_disk_bytes: None,
            max_cluster_version: ClusterVersion::NEWEST,
            timing: Timing::default(),
            in_memory: false,
            feature_settings: Extensions::new(),
        }
    }
}
