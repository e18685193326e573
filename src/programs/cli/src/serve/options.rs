//! The options of `kvorum serve`, from flags, environment variables and the configuration file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use kvorum_client::TlsFiles;
use kvorum_command::context::{TlsArgs, check_address};
use kvorum_command::exit::file_error;
use kvorum_command::settings;
use kvorum_server::{EtcdSettings, NodeConfig, check_memory_mib, default_memory_mib};
use kvorum_types::{ClusterVersion, Error, Result};

const DEFAULT_DATA: &str = "./kvorum-data";
const DEFAULT_LISTEN: &str = "127.0.0.1:7400";
const DEFAULT_HTTP: &str = "127.0.0.1:7480";
/// The minimum retention time of the changelog.
const MIN_RETENTION: Duration = Duration::from_secs(1);
const MAX_CONFIG_BYTES: usize = 1024 * 1024;
const MIN_COMPARE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

const MIN_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Examples:
  kvorum serve                                      run a single-node store in ./kvorum-data
  kvorum serve --etcd 127.0.0.1:2379                also accept the clients of etcd
  kvorum serve --temporal 127.0.0.1:7233            also accept the clients and workers of Temporal
  kvorum serve --data /var/lib/kvorum --config /etc/kvorum.toml
  kvorum serve --listen 10.0.0.1:7400 --join 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 \\
      --tls-ca ca.crt --tls-cert node.crt --tls-key node.key
                                                    run one of three nodes; once all are running,
                                                    bootstrap the cluster with `kvorum cluster init`
  kvorum serve --listen 10.0.0.4:7400 --join 10.0.0.1:7400 --insecure
                                                    add a node to a running cluster without TLS

With TLS, the node also checks users and their permissions, and keeps an audit log. Without TLS, it listens only on \
loopback addresses, unless you add --insecure. A node that has run with TLS doesn't start without it: see \
`kvorum cluster disable-tls`.

Flags take precedence over environment variables (KVORUM_DATA, KVORUM_LISTEN, ...), which take precedence \
over the configuration file. The file is in TOML, with these keys: data, listen, advertise, http, join, rejoin, \
rejoin_unless, zone, election_timeout, changelog_retention, changelog_mib, protected_mib, compare_interval, memory_mib, max_disk_mib, snapshot_mib_per_s, \
max_cluster_version, tls_ca, tls_cert, tls_key, insecure, audit_log, probes, max_requests, slow_request, \
min_free_disk_mib, trace_ratio, etcd, etcd_prefix, etcd_cors, etcd_quota_mib, etcd_progress_interval, temporal, node_names.

SIGTERM and Ctrl-C stop the node cleanly. If the disk is almost full, writes that need its space are refused. \
If a write to disk fails, \
the node stops with exit code 3. Restart it, or have a supervisor restart it.";

// The flags are also the keys of the configuration file. Unknown keys are rejected, so that a misspelt key is not
// silently ignored.
#[derive(clap::Args, Deserialize, Debug, Default)]
#[serde(default, deny_unknown_fields)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The data directory. [default: ./kvorum-data]
    #[arg(long, env = "KVORUM_DATA", value_name = "DIR")]
    #[serde(deserialize_with = "path")]
    data: Option<PathBuf>,
    /// The gRPC address to listen on. Port 0 selects a free port. [default: 127.0.0.1:7400]
    #[arg(long, env = "KVORUM_LISTEN", value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The gRPC address at which clients and other nodes reach this node. [default: the address of --listen]
    #[arg(long, env = "KVORUM_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The HTTP address for the console, health checks and metrics, or `none` to disable HTTP. [default:
    /// 127.0.0.1:7480]
    #[arg(long, env = "KVORUM_HTTP", value_name = "HOST:PORT")]
    http: Option<String>,
    /// Serve etcd's v3 API, over gRPC and JSON, at this address. etcd's usual port is 2379.
    #[arg(long, env = "KVORUM_ETCD", value_name = "HOST:PORT")]
    etcd: Option<String>,
    /// Store the keys of etcd's clients with this prefix. Use the same prefix on all nodes. [default: none]
    #[arg(long, env = "KVORUM_ETCD_PREFIX", value_name = "PREFIX")]
    etcd_prefix: Option<String>,
    /// Let web pages from these origins use etcd's API, or * for all. [default: none]
    #[arg(
        long,
        env = "KVORUM_ETCD_CORS",
        value_name = "ORIGIN,...",
        value_delimiter = ','
    )]
    etcd_cors: Option<Vec<String>>,
    /// Raise etcd's alarm NOSPACE when this node's store is larger than this, in MiB. [default: no limit]
    #[arg(long, env = "KVORUM_ETCD_QUOTA_MIB", value_name = "MIB")]
    etcd_quota_mib: Option<u64>,
    /// The interval of progress notifications for etcd's idle watchers. At least 100ms. [default: 10m]
    #[arg(long, env = "KVORUM_ETCD_PROGRESS_INTERVAL", value_name = "TIME", value_parser = settings::duration)]
    #[serde(deserialize_with = "duration")]
    etcd_progress_interval: Option<Duration>,
    /// Serve Temporal's gRPC API at this address. Temporal's usual port is 7233.
    #[arg(long, env = "KVORUM_TEMPORAL", value_name = "HOST:PORT")]
    temporal: Option<String>,
    /// The gRPC addresses of the cluster's nodes. A new node joins this cluster. If the cluster does not exist
    /// yet, the node waits for `kvorum cluster init`. Without this option, a new node bootstraps a single-node
    /// cluster, which accepts no other nodes. Every node of a larger cluster needs this option.
    #[arg(
        long,
        env = "KVORUM_JOIN",
        value_name = "HOST:PORT,...",
        value_delimiter = ','
    )]
    join: Option<Vec<String>>,
    /// If the node starts after or during its removal from the cluster, and has handed over all its replicas, delete its
    /// data, and join as a new node.
    #[arg(long, env = "KVORUM_REJOIN", value_parser = clap::builder::BoolishValueParser::new())]
    rejoin: bool,
    /// Don't rejoin while this file exists.
    #[arg(long, env = "KVORUM_REJOIN_UNLESS", value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    rejoin_unless: Option<PathBuf>,
    /// The failure domain of the node, such as a datacenter or a rack.
    #[arg(long, env = "KVORUM_ZONE", value_name = "NAME")]
    zone: Option<String>,
    /// For slow or unsteady networks: a node that is silent for almost this long loses its leaderships. From 1s to 10s.
    /// Use the same value on all nodes. [default: 1s]
    #[arg(long, env = "KVORUM_ELECTION_TIMEOUT", value_name = "TIME", value_parser = settings::duration)]
    #[serde(deserialize_with = "duration")]
    election_timeout: Option<Duration>,
    /// How long to keep changes for subscribers, and old versions for reads at a timestamp. Old versions
    /// are kept for at least 10 minutes, because transactions need them. [default: 1h]
    #[arg(long, env = "KVORUM_CHANGELOG_RETENTION", value_name = "TIME", value_parser = settings::duration)]
    #[serde(deserialize_with = "duration")]
    changelog_retention: Option<Duration>,
    /// The maximum size of the changes that each shard keeps for subscribers, in MiB. [default: 1024]
    #[arg(long, env = "KVORUM_CHANGELOG_MIB", value_name = "MIB")]
    changelog_mib: Option<u64>,
    /// The maximum size of the history that this node keeps for backups, index builds and the snapshots of sinks, in
    /// MiB. It is never more than half of the free disk space. [default: no further limit]
    #[arg(long, env = "KVORUM_PROTECTED_MIB", value_name = "MIB")]
    protected_mib: Option<u64>,
    /// How often to compare the replicas of each shard. Replicas with wrong data are replaced. [default: 1day]
    #[arg(long, env = "KVORUM_COMPARE_INTERVAL", value_name = "TIME", value_parser = settings::duration)]
    #[serde(deserialize_with = "duration")]
    compare_interval: Option<Duration>,
    /// The memory limit of the node in MiB, for its caches and for the calls on all ports. At least 384. [default: a
    /// quarter of the machine's memory, or three quarters of the limit of the process's cgroup]
    #[arg(long, env = "KVORUM_MEMORY_MIB", value_name = "MIB")]
    pub(super) memory_mib: Option<u64>,
    /// The disk capacity of this node in MiB, used only for placing replicas. Writes to existing
    /// replicas are not limited. [default: all free space]
    #[arg(long, env = "KVORUM_MAX_DISK_MIB", value_name = "MIB")]
    max_disk_mib: Option<u64>,
    /// Refuse writes that need space while the disk has less free space than this, in MiB. Deletions and compactions use
    /// the rest. [default: a fifth of the file system, but at most 2048]
    #[arg(long, env = "KVORUM_MIN_FREE_DISK_MIB", value_name = "MIB")]
    min_free_disk_mib: Option<u64>,
    /// The maximum rate at which this node sends data to new or lagging replicas, in MiB per second. [default: 64]
    #[arg(long, env = "KVORUM_SNAPSHOT_MIB_PER_S", value_name = "MIB")]
    snapshot_mib_per_s: Option<u64>,
    /// Prevent the cluster version from rising above N, so that you can still downgrade after an upgrade.
    /// [default: the newest version that this release supports]
    #[arg(long, env = "KVORUM_MAX_CLUSTER_VERSION", value_name = "N")]
    max_cluster_version: Option<u32>,
    /// Allow the node to listen without TLS on addresses that other machines can reach. Everyone who can reach the
    /// node can then read, change and delete all data. This doesn't let a node that has run with TLS start without it.
    #[arg(long, env = "KVORUM_INSECURE", value_parser = clap::builder::BoolishValueParser::new())]
    insecure: bool,
    /// The common names in the certificates of the other nodes. These certificates may do everything. The name
    /// `node` and the name in this node's own certificate are always included.
    #[arg(
        long,
        env = "KVORUM_NODE_NAMES",
        value_name = "NAME,...",
        value_delimiter = ','
    )]
    node_names: Option<Vec<String>>,
    /// The audit log of a node with TLS. [default: audit.log in the data directory]
    #[arg(long, env = "KVORUM_AUDIT_LOG", value_name = "FILE")]
    #[serde(deserialize_with = "path")]
    audit_log: Option<PathBuf>,
    /// An address at which /livez and /readyz need neither TLS nor credentials, and return only a status code.
    #[arg(long, env = "KVORUM_PROBES", value_name = "HOST:PORT")]
    probes: Option<String>,
    /// The maximum number of writes in progress. Further writes are rejected, and clients retry them after a pause.
    /// The same limit applies to gRPC calls outside of sessions. [default: 16384]
    #[arg(long, env = "KVORUM_MAX_REQUESTS", value_name = "N")]
    max_requests: Option<u32>,
    /// Log requests that take at least this long, with the reason. [default: 1s]
    #[arg(long, env = "KVORUM_SLOW_REQUEST", value_name = "TIME", value_parser = settings::duration)]
    #[serde(deserialize_with = "duration")]
    slow_request: Option<Duration>,
    /// With --otlp-endpoint: the share of requests to trace, from 0 to 1, in addition to those that their clients
    /// trace. [default: 0]
    #[arg(long, env = "KVORUM_TRACE_RATIO", value_name = "RATIO")]
    trace_ratio: Option<f64>,
    /// A configuration file in TOML.
    #[arg(long, env = "KVORUM_CONFIG", value_name = "FILE.toml")]
    #[serde(skip)]
    pub(super) config: Option<PathBuf>,
    /// For tests: let shards hibernate when no client has used them for this long. [default: 10s]
    #[arg(long, env = "KVORUM_HIBERNATE_AFTER", value_name = "TIME", value_parser = settings::duration, hide = true)]
    #[serde(skip)]
    hibernate_after: Option<Duration>,
    /// Stop cleanly at the end of standard input, so that the node also stops if its supervisor crashes.
    #[arg(long, hide = true)]
    #[serde(skip)]
    pub(super) stop_on_stdin_eof: bool,
    // The flags for these three keys are global.
    #[arg(skip)]
    #[serde(deserialize_with = "path")]
    tls_ca: Option<PathBuf>,
    #[arg(skip)]
    #[serde(deserialize_with = "path")]
    tls_cert: Option<PathBuf>,
    #[arg(skip)]
    #[serde(deserialize_with = "path")]
    tls_key: Option<PathBuf>,
}

/// The effective settings, merged from flags, environment variables, the configuration file and the defaults.
#[derive(Debug)]
pub(super) struct ServeSettings {
    pub node: NodeConfig,
    pub http: Option<String>,
    pub probes: Option<String>,
}

impl ServeSettings {
    /// `args` has the flags and the environment variables, and overrides `file`.
    pub(super) fn new(args: Args, tls: TlsArgs, file: Args) -> Result<Self> {
        let mut default = NodeConfig::new(
            args.data
                .or(file.data)
                .unwrap_or_else(|| DEFAULT_DATA.into()),
        );
        let bytes = |flag: Option<u64>, file| flag.or(file).map(|mib| mib.saturating_mul(1 << 20));

        // Begin with the nested settings. They are changed in the defaults, which fill the rest of `node` below.
        let NodeConfig {
            timing, changelog, ..
        } = &mut default;
        if let Some(timeout) = args.election_timeout.or(file.election_timeout) {
            check_election_timeout(timeout)?;
            *timing = timing.clone().with_election_timeout(timeout);
        }
        timing.hibernate_after = args.hibernate_after.unwrap_or(timing.hibernate_after);
        timing.snapshot_bytes_per_s = bytes(args.snapshot_mib_per_s, file.snapshot_mib_per_s)
            .unwrap_or(timing.snapshot_bytes_per_s);
        changelog.time = args
            .changelog_retention
            .or(file.changelog_retention)
            .unwrap_or(changelog.time);
        changelog.size_bytes =
            bytes(args.changelog_mib, file.changelog_mib).unwrap_or(changelog.size_bytes);
        changelog.protected_bytes = bytes(args.protected_mib, file.protected_mib);

        let memory_mib = args.memory_mib.or(file.memory_mib);
        if let Some(memory_mib) = memory_mib {
            check_memory_mib(memory_mib)?;
        }
        let max_cluster_version = args.max_cluster_version.or(file.max_cluster_version);
        let ports = [
            ("etcd", args.etcd.or(file.etcd)),
            ("temporal", args.temporal.or(file.temporal)),
        ]
        .into_iter()
        .filter_map(|(name, address)| Some((name, address?)));

        let etcd = EtcdSettings {
            prefix: args
                .etcd_prefix
                .or(file.etcd_prefix)
                .unwrap_or_default()
                .into(),
            cors: settings::list(args.etcd_cors.or(file.etcd_cors)),
            quota_bytes: bytes(args.etcd_quota_mib, file.etcd_quota_mib),
            progress_interval: args
                .etcd_progress_interval
                .or(file.etcd_progress_interval)
                .unwrap_or(EtcdSettings::default().progress_interval),
        };
        default.feature_settings.insert(etcd);

        let node = NodeConfig {
            listen: args
                .listen
                .or(file.listen)
                .unwrap_or_else(|| DEFAULT_LISTEN.to_owned()),
            advertise: args.advertise.or(file.advertise),
            ports: ports.collect(),
            node_names: settings::list(args.node_names.or(file.node_names)),
            join: settings::list(args.join.or(file.join)),
            rejoin: args.rejoin || file.rejoin,
            rejoin_unless: args.rejoin_unless.or(file.rejoin_unless),
            zone: args.zone.or(file.zone).unwrap_or_default(),
            compare_interval: args
                .compare_interval
                .or(file.compare_interval)
                .unwrap_or(default.compare_interval),
            memory_mib: memory_mib.unwrap_or_else(default_memory_mib),
            max_disk_bytes: bytes(args.max_disk_mib, file.max_disk_mib),
            min_free_disk_bytes: bytes(args.min_free_disk_mib, file.min_free_disk_mib),
            max_cluster_version: max_cluster_version.map_or(ClusterVersion::NEWEST, ClusterVersion),
            tls: TlsFiles::from_options(
                tls.tls_ca.or(file.tls_ca),
                tls.tls_cert.or(file.tls_cert),
                tls.tls_key.or(file.tls_key),
            )?,
            insecure: args.insecure || file.insecure,
            audit_log: args.audit_log.or(file.audit_log),
            max_requests: args
                .max_requests
                .or(file.max_requests)
                .unwrap_or(default.max_requests),
            slow_request: args
                .slow_request
                .or(file.slow_request)
                .unwrap_or(default.slow_request),
            trace_ratio: args.trace_ratio.or(file.trace_ratio).unwrap_or(0.0),
            ..default
        };

        let http = args
            .http
            .or(file.http)
            .unwrap_or_else(|| DEFAULT_HTTP.to_owned());
        let http = (http != "none" && !http.is_empty()).then_some(http);
        let settings = Self {
            node,
            http,
            probes: args.probes.or(file.probes),
        };
        settings.check()?;
        Ok(settings)
    }

    fn check(&self) -> Result<()> {
        let node = &self.node;
        let etcd: EtcdSettings = node.settings();

        check_address(&node.listen, "--listen")?;
        for (option, address) in [
            ("--advertise", &node.advertise),
            ("--http", &self.http),
            ("--probes", &self.probes),
        ] {
            if let Some(address) = address {
                check_address(address, option)?;
            }
        }
        for (name, address) in &node.ports {
            check_address(address, &format!("--{name}"))?;
        }
        for address in &node.join {
            check_address(address, "--join")?;
        }

        for (option, time, minimum) in [
            ("--changelog-retention", node.changelog.time, MIN_RETENTION),
            (
                "--compare-interval",
                node.compare_interval,
                MIN_COMPARE_INTERVAL,
            ),
            (
                "--etcd-progress-interval",
                etcd.progress_interval,
                MIN_PROGRESS_INTERVAL,
            ),
        ] {
            check_minimum(option, time, minimum)?;
        }

        check_not_zero("--changelog-mib", Some(node.changelog.size_bytes))?;
        check_not_zero("--etcd-quota-mib", etcd.quota_bytes)?;
        check_not_zero("--max-disk-mib", node.max_disk_bytes)?;
        check_not_zero("--min-free-disk-mib", node.min_free_disk_bytes)?;
        check_not_zero(
            "--snapshot-mib-per-s",
            Some(node.timing.snapshot_bytes_per_s),
        )?;
        check_not_zero("--max-requests", Some(node.max_requests.into()))?;

        if !(0.0..=1.0).contains(&node.trace_ratio) {
            return Err(Error::invalid(format!(
                "--trace-ratio is {}, but must be from 0 to 1",
                node.trace_ratio
            )));
        }
        kvorum_protocol::validate::bound("--etcd-prefix", &etcd.prefix)?;
        crate::input::check_plain_prefix("--etcd-prefix", &etcd.prefix)?;
        check_cluster_version(node.max_cluster_version)
    }
}

fn check_minimum(option: &str, value: Duration, minimum: Duration) -> Result<()> {
    if value >= minimum {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{option} is {}, but the minimum is {}",
        humantime::format_duration(value),
        humantime::format_duration(minimum)
    )))
}

fn check_election_timeout(timeout: Duration) -> Result<()> {
    check_minimum("--election-timeout", timeout, MIN_ELECTION_TIMEOUT)?;
    if timeout <= MAX_ELECTION_TIMEOUT {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "--election-timeout is {}, but the maximum is {}",
        humantime::format_duration(timeout),
        humantime::format_duration(MAX_ELECTION_TIMEOUT)
    )))
}

fn check_not_zero(option: &str, value: Option<u64>) -> Result<()> {
    match value {
        Some(0) => Err(Error::invalid(format!(
            "{option} is 0, but the minimum is 1"
        ))),
        _ => Ok(()),
    }
}

fn check_cluster_version(version: ClusterVersion) -> Result<()> {
    let oldest = ClusterVersion::OLDEST;
    let newest = ClusterVersion::NEWEST;
    // The test of rolling upgrades lets a node pose as the next release.
    let is_simulated = kvorum_platform::HAS_FAILPOINTS && version.0 == newest.0 + 1;
    if (oldest..=newest).contains(&version) || is_simulated {
        return Ok(());
    }
    let problem = if version < oldest {
        format!(
            "nodes of this release need at least version {oldest}. Nothing was changed: create a backup, stop all nodes, \
             and start them with this release and without this option"
        )
    } else {
        format!("this release supports only the versions up to {newest}")
    };
    Err(Error::invalid(format!(
        "--max-cluster-version is {version}, but {problem}"
    )))
}

/// Deserializes a duration with its unit, such as `90m`.
fn duration<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(from)?;
    settings::duration(&text)
        .map(Some)
        .map_err(serde::de::Error::custom)
}

fn path<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    settings::expand_path(PathBuf::deserialize(from)?)
        .map(Some)
        .map_err(serde::de::Error::custom)
}

/// Returns the memory limit, or `None` if the configuration file is invalid, which `run` reports, or is a pipe, which
/// can be read only once.
pub fn memory_mib(args: &Args) -> Option<u64> {
    let in_file = match &args.config {
        Some(path) if path.is_file() => read_file(path).ok()?.memory_mib,
        Some(_) => return args.memory_mib,
        None => None,
    };
    let configured = args.memory_mib.or(in_file);
    Some(configured.unwrap_or_else(default_memory_mib))
}

pub(super) fn read_file(path: &Path) -> Result<Args> {
    let text = crate::input::read_text(path, MAX_CONFIG_BYTES)
        .map_err(|error| file_error(path, "read", &error))?;
    toml::from_str(&text).map_err(|error| {
        // toml's own description has several lines.
        let before = error.span().and_then(|span| text.get(..span.start));
        let number = before.unwrap_or_default().matches('\n').count();
        let line = text.lines().nth(number).unwrap_or_default();
        let advice = if line.contains('\\') {
            "; a backslash needs single quotes around its value"
        } else {
            ""
        };
        Error::invalid(format!(
            "{} is not a valid configuration: line {} (`{line}`){}: {}{advice}",
            path.display(),
            number + 1,
            kvorum_input_formats::text::remark(line),
            error.message().trim_end()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_the_file_and_the_file_overrides_the_defaults() {
        let file: Args =
            toml::from_str("listen = \"a:1\"\nzone = \"z\"\nhttp = \"none\"").expect("valid");
        let flags = Args {
            listen: Some("b:2".to_owned()),
            ..Args::default()
        };
        let settings = ServeSettings::new(flags, TlsArgs::default(), file).expect("valid");
        assert_eq!(
            (
                settings.node.listen.as_str(),
                settings.node.zone.as_str(),
                settings.http
            ),
            ("b:2", "z", None)
        );
        assert_eq!(settings.node.data_dir, Path::new(DEFAULT_DATA));
    }

    #[test]
    fn the_error_for_a_backslash_in_the_file_advises_single_quotes() {
        let file = tempfile::NamedTempFile::new().expect("created");
        let read = |line: &str| {
            std::fs::write(&file, format!("zone = \"z\"\n{line}\n")).expect("written");
            read_file(file.path()).map_err(|error| error.message)
        };
        let message = read(r#"data = "C:\store""#).expect_err("an unknown escape");
        assert!(message.contains("line 2"), "{message}");
        assert!(message.contains("needs single quotes"), "{message}");
        read(r"data = 'C:\store'").expect("the advice works");

        let message = read("data = store").expect_err("no quotes");
        assert!(!message.contains("backslash"), "{message}");
    }

    #[test]
    fn the_memory_limit_is_passed_to_the_node() {
        let limit_mib = |memory_mib| {
            let settings = ServeSettings::new(
                Args {
                    memory_mib,
                    ..Args::default()
                },
                TlsArgs::default(),
                Args::default(),
            );
            settings.expect("valid").node.memory_mib
        };
        assert_eq!(
            (limit_mib(Some(600)), limit_mib(None)),
            (600, default_memory_mib())
        );
    }

    #[test]
    fn unknown_keys_and_invalid_values_are_rejected() {
        toml::from_str::<Args>("lisen = \"a:1\"").expect_err("misspelt key");
        toml::from_str::<Args>("config = \"other.toml\"").expect_err("only a flag");
        toml::from_str::<Args>("changelog_retention = \"soon\"").expect_err("not a duration");
        for (file, wrong) in [
            (
                "changelog_retention = \"10ms\"",
                "10ms, but the minimum is 1s",
            ),
            ("changelog_mib = 0", "minimum is 1"),
            ("compare_interval = \"0s\"", "0s, but the minimum is 1s"),
            ("trace_ratio = 2.0", "--trace-ratio is 2"),
            ("tls_cert = \"node.crt\"", "--tls-ca"),
            (
                "memory_mib = 100",
                "--memory-mib is 100, but the minimum is 384",
            ),
            ("max_disk_mib = 0", "--max-disk-mib is 0"),
            ("snapshot_mib_per_s = 0", "--snapshot-mib-per-s is 0"),
            ("max_cluster_version = 99", "--max-cluster-version is 99"),
        ] {
            let file = toml::from_str(file).expect("valid");
            assert!(
                ServeSettings::new(Args::default(), TlsArgs::default(), file)
                    .expect_err("too small")
                    .message
                    .contains(wrong)
            );
        }
        let flags = Args {
            join: Some(vec!["nowhere".to_owned()]),
            ..Args::default()
        };
        assert!(
            ServeSettings::new(flags, TlsArgs::default(), Args::default())
                .expect_err("no port")
                .message
                .contains("--join")
        );
    }
}
