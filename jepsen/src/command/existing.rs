//! The options for a cluster that exists already.

use std::path::PathBuf;
use std::sync::Arc;

use kvorum::Client;
use kvorum::client::{Credentials, TlsFiles};
use kvorum_etcd::pb::AuthenticateRequest;
use kvorum_jepsen::hosts::{HarnessError, Result};
use kvorum_jepsen::nemesis::CommandFault;
use kvorum_jepsen::report::{ExistingCluster, Parameters};
use kvorum_jepsen::run::{Access, ExistingRun};
use kvorum_jepsen::workload::{EtcdOptions, WorkloadKind};
use kvorum_routing::GrpcDialer;

/// The options that apply only to a cluster that the run starts.
const OWN_CLUSTER: [&str; 12] = [
    "nemesis",
    "swarm",
    "sparse",
    "liveness",
    "nodes",
    "shards",
    "upgrade_from",
    "environment",
    "keep_data",
    "bugs",
    "list",
    "check",
];

#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "An existing cluster")]
pub struct ExistingArgs {
    // This doesn't read KVORUM_ENDPOINTS, so that no cluster is tested by accident.
    /// Test the cluster with these nodes, instead of starting one [default workload: append]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', conflicts_with_all = OWN_CLUSTER)]
    endpoints: Vec<String>,
    /// Use etcd's API. The endpoints can belong to kvorum or to etcd [default workload: register]
    #[arg(long, requires = "endpoints")]
    etcd: bool,
    /// Use etcd's serializable reads, which can be stale. A partition should then make the run invalid
    #[arg(long, requires = "etcd")]
    serializable: bool,
    /// Write only under this prefix. It must end with a slash and have no keys. Its keys are deleted at the end
    #[arg(long, value_name = "PREFIX", default_value = "kvorum-jepsen/", requires = "endpoints", value_parser = prefix)]
    prefix: String,
    /// Inject the faults in this TOML file. Each [[fault]] has a name, and the shell commands start and undo
    #[arg(long, value_name = "FILE", requires = "endpoints")]
    faults: Option<PathBuf>,
    /// Connect with TLS, and trust this certificate authority
    #[arg(long, value_name = "FILE", env = "KVORUM_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Authenticate with this certificate
    #[arg(long, value_name = "FILE", env = "KVORUM_TLS_CERT")]
    tls_cert: Option<PathBuf>,
    /// The private key of the certificate
    #[arg(long, value_name = "FILE", env = "KVORUM_TLS_KEY")]
    tls_key: Option<PathBuf>,
    /// Log in as this user, with the password in KVORUM_PASSWORD
    #[arg(long, value_name = "NAME", env = "KVORUM_USER")]
    user: Option<String>,
}

/// The slash keeps the deletion of `test/` away from keys that are created under `tests/` during the run.
fn prefix(text: &str) -> std::result::Result<String, String> {
    if text.len() < 2 || !text.ends_with('/') {
        return Err("expected a name and a slash, such as kvorum-jepsen/".to_owned());
    }
    Ok(text.to_owned())
}

impl ExistingArgs {
    pub fn is_selected(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Returns the workloads for the selected API, beginning with the default.
    pub fn workloads(&self) -> Vec<WorkloadKind> {
        if self.etcd {
            return vec![WorkloadKind::Register, WorkloadKind::Etcd];
        }
        let mut workloads = vec![WorkloadKind::Append];
        for kind in WorkloadKind::ALL {
            if kind.stays_under_prefix()
                && !matches!(kind, WorkloadKind::Append | WorkloadKind::Etcd)
            {
                workloads.push(kind);
            }
        }
        workloads
    }

    /// Validates the options, and completes the parameters. Doesn't contact the cluster.
    pub fn plan(&self, parameters: Parameters, directory: PathBuf) -> Result<ExistingRun> {
        let workloads = self.workloads();
        if !workloads.contains(&parameters.workload) {
            let names: Vec<&str> = workloads.iter().map(|kind| kind.name()).collect();
            let option = if self.etcd { "with" } else { "without" };
            return Err(HarnessError::Other(format!(
                "the workload {} can't run on an existing cluster {option} --etcd; choose one of: {}",
                parameters.workload,
                names.join(", ")
            )));
        }
        if self.etcd && !parameters.read_level.is_linearizable() {
            return Err(HarnessError::Other(format!(
                "etcd's API has no read level {}; omit --reads, or use --serializable",
                parameters.read_level
            )));
        }

        let cluster = ExistingCluster {
            endpoints: self.addresses()?,
            api: if self.etcd { "etcd" } else { "kvorum" }.to_owned(),
            prefix: self.prefix.clone(),
            has_serializable_reads: self.serializable,
        };
        let faults = match &self.faults {
            Some(path) => CommandFault::read_file(path)?,
            None => Vec::new(),
        };
        Ok(ExistingRun {
            parameters: Parameters {
                nodes: self.endpoints.len(),
                shards: 0,
                existing: Some(cluster.clone()),
                ..parameters
            },
            cluster,
            access: self.access()?,
            faults,
            directory,
        })
    }

    /// Returns the endpoints as `host:port`.
    fn addresses(&self) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for endpoint in &self.endpoints {
            if endpoint.starts_with("https://") && self.tls_ca.is_none() {
                return Err(HarnessError::Other(format!(
                    "the endpoint {endpoint} needs TLS: add --tls-ca"
                )));
            }
            let address = endpoint
                .trim_start_matches("https://")
                .trim_start_matches("http://");
            addresses.push(address.to_owned());
        }
        Ok(addresses)
    }

    fn access(&self) -> Result<Access> {
        let tls = TlsFiles::from_options(
            self.tls_ca.clone(),
            self.tls_cert.clone(),
            self.tls_key.clone(),
        )
        .map_err(|error| HarnessError::Other(error.message))?;
        let credentials = self.credentials()?;
        if self.etcd {
            return self.etcd_access(tls, credentials);
        }

        // The clients reconnect every few seconds. With one dialer, they share a token, so that the nodes don't have to hash
        // the password each time.
        let dialer = GrpcDialer::new(tls, credentials)
            .map_err(|error| HarnessError::Other(error.message))?;
        let builder = Client::builder().dialer(Arc::new(dialer));
        Ok(Access::Kvorum(Box::new(builder)))
    }

    fn etcd_access(
        &self,
        tls: Option<TlsFiles>,
        credentials: Option<Credentials>,
    ) -> Result<Access> {
        let addresses = self.addresses()?;
        let login = match credentials {
            Some(Credentials::Password { user, password }) => Some(AuthenticateRequest {
                name: user,
                password,
            }),
            // The tokens of `kvorum login` are for kvorum's API.
            _ => None,
        };
        Ok(Access::Etcd(Box::new(EtcdOptions {
            addresses,
            tls,
            login,
            has_serializable_reads: self.serializable,
            ignores_progress: true,
        })))
    }

    /// Secrets come only from the environment, because other users can see the arguments of a process.
    fn credentials(&self) -> Result<Option<Credentials>> {
        let variable = |name| {
            let value = std::env::var(name).unwrap_or_default();
            Some(value.trim_end_matches(['\r', '\n']).to_owned()).filter(|value| !value.is_empty())
        };
        let Some(user) = self.user.clone() else {
            return Ok(variable("KVORUM_TOKEN").map(Credentials::Token));
        };
        let Some(password) = variable("KVORUM_PASSWORD") else {
            return Err(HarnessError::Other(format!(
                "the user {user} needs a password: set KVORUM_PASSWORD"
            )));
        };
        Ok(Some(Credentials::Password { user, password }))
    }
}
