//! The TLS settings of a node. With TLS, a node also checks users and keeps an audit log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use crate::config::NodeConfig;
use crate::tuning::{CA_WARNING_DAYS, CERTIFICATE_RELOAD_INTERVAL, CERTIFICATE_WARNING_DAYS};
use kvorum_access::{NODE_USER, ROOT_USER};
use kvorum_gateway::audit::AuditLog;
use kvorum_health::{Problem, ProblemKind};
use kvorum_platform::AlignedTimer;
use kvorum_tls::{Acceptor, Connector, NodeNames, TlsFiles};
use kvorum_types::{Error, Result};

/// The name of the audit log in the data directory.
pub const DEFAULT_AUDIT_LOG: &str = "audit.log";

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The default is a node without TLS. Cheap to clone.
#[derive(Clone, Default)]
pub struct NodeSecurity {
    pub acceptor: Option<Acceptor>,
    pub connector: Connector,
    pub audit: AuditLog,
    /// The common names in the certificates of nodes.
    node_names: Arc<[String]>,
    /// Why the current files are not in use.
    reload_error: Arc<parking_lot::Mutex<Option<Error>>>,
}

impl NodeSecurity {
    /// Reads the certificates, and opens the audit log. The data directory must exist.
    ///
    /// # Errors
    ///
    /// `Invalid` if a file can't be used, or if the certificate is not valid for the advertised address.
    pub fn open(config: &NodeConfig, advertised: &str) -> Result<Self> {
        let Some(files) = &config.tls else {
            return Ok(Self::default());
        };
        let names = node_names(config, files, Some(advertised))?;
        let acceptor = Acceptor::new(files.clone(), names.clone())?;
        let node_names = names.common_names.clone();
        let default_path = || config.data_dir.join(DEFAULT_AUDIT_LOG);
        let audit = AuditLog::open(config.audit_log.clone().unwrap_or_else(default_path))?;
        Ok(Self {
            acceptor: Some(acceptor),
            connector: names.connector(files.clone())?,
            reload_error: Arc::default(),
            audit,
            node_names,
        })
    }

    pub fn is_node_name(&self, name: &str) -> bool {
        self.node_names.iter().any(|known| known == name)
    }

    pub fn uses_tls(&self) -> bool {
        self.acceptor.is_some()
    }

    /// Returns a warning for each certificate that expires soon, or has expired.
    pub fn problems(&self, now: SystemTime) -> Vec<Problem> {
        let Some(acceptor) = &self.acceptor else {
            return Vec::new();
        };
        let own = acceptor.certificate();
        let ca = acceptor.authority();
        let mut problems = Vec::new();

        if let Some(expiry) = describe_expiry(own.expires, CERTIFICATE_WARNING_DAYS, now) {
            problems.push(Problem::new(
                ProblemKind::CertificateExpiring,
                format!("the node's certificate {expiry}"),
                "run `kvorum cert create-node HOST --overwrite`, and replace the node's certificate and key",
            ));
        }
        if let Some(expiry) = describe_expiry(ca.expires, CA_WARNING_DAYS, now) {
            problems.push(Problem::new(
                ProblemKind::CertificateExpiring,
                format!("the certificate of the CA {:?} {expiry}", ca.name),
                "run `kvorum cert create-ca --dir new-certs`, and replace the CA as the runbook describes",
            ));
        }
        if let Some(error) = self.reload_error.lock().as_ref() {
            problems.push(Problem::new(
                ProblemKind::CertificateExpiring,
                format!("the node keeps its previous certificates, and would not start with the new files: {error}"),
                "correct the files before the next restart, for example with `kvorum cert create-node HOST --overwrite`",
            ));
        }
        problems
    }

    /// Reloads the certificates whenever their files change, until the node stops.
    pub async fn reload_certificates(self, stopping: CancellationToken) {
        let Some(acceptor) = self.acceptor else {
            return;
        };
        let mut timer = AlignedTimer::new(CERTIFICATE_RELOAD_INTERVAL);
        publish_expiry(&acceptor);
        while stopping.run_until_cancelled(timer.tick()).await.is_some() {
            let reloaded = acceptor.reload();
            let mut last_error = self.reload_error.lock();
            let expires = acceptor.certificate().expires;
            match &reloaded {
                Ok(true) => {
                    tracing::info!(expires = %humantime::format_rfc3339_seconds(expires), "reloaded the certificates");
                }
                Err(error) if last_error.as_ref() != Some(error) => {
                    tracing::warn!(%error, "can't reload the certificates");
                }
                Ok(false) | Err(_) => {}
            }
            *last_error = reloaded.err();
            publish_expiry(&acceptor);
        }
    }
}

/// Says when a certificate expires. Returns `None` if it is valid for at least `warning_days`.
fn describe_expiry(expires: SystemTime, warning_days: u32, now: SystemTime) -> Option<String> {
    let time = humantime::format_rfc3339_seconds(expires);
    match expires.duration_since(now) {
        Ok(left) if left >= DAY * warning_days => None,
        Ok(_) => Some(format!(
            "expires at {time}, in less than {warning_days} days"
        )),
        Err(_) => Some(format!("expired at {time}")),
    }
}

fn publish_expiry(acceptor: &Acceptor) {
    let unix_s = |time: SystemTime| {
        time.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs_f64()
    };
    metrics::gauge!("kvorum_certificate_expiry_timestamp_seconds")
        .set(unix_s(acceptor.certificate().expires));
    metrics::gauge!("kvorum_ca_expiry_timestamp_seconds").set(unix_s(acceptor.authority().expires));
}

/// Returns the names that the certificates of a node must have. The common name of its current one is always allowed.
///
/// # Errors
///
/// `Invalid` if a file can't be used, or if a name is reserved.
pub fn node_names(
    config: &NodeConfig,
    files: &TlsFiles,
    advertised: Option<&str>,
) -> Result<NodeNames> {
    let acceptor = Acceptor::new(files.clone(), NodeNames::default())?;
    let own_names = [NODE_USER.to_owned(), acceptor.certificate().name];
    let common_names: Arc<[String]> = config.node_names.iter().cloned().chain(own_names).collect();

    let is_reserved = |name: &&String| name.is_empty() || name.as_str() == ROOT_USER;
    if let Some(name) = common_names.iter().find(is_reserved) {
        return Err(Error::invalid(format!(
            "a node can't have the common name {name:?}: check --tls-cert and --node-names, or create a \
             certificate with `kvorum cert create-node`"
        )));
    }
    Ok(NodeNames {
        addr: advertised.map(str::to_owned),
        common_names,
    })
}

/// Checks that a node may listen on `addr`. `option` names the setting in the error.
///
/// # Errors
///
/// `Invalid` if other machines can reach the address, and neither [`NodeConfig::tls`] nor [`NodeConfig::insecure`]
/// is set.
pub fn check_exposure(config: &NodeConfig, option: &str, addr: SocketAddr) -> Result<()> {
    if config.tls.is_some() || addr.ip().to_canonical().is_loopback() {
        return Ok(());
    }
    if config.insecure {
        tracing::warn!(%addr, "listening without TLS: everyone who can reach this address has full access");
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{option} {addr} can be reached from other machines, but the node has no TLS and checks no users. The node \
         was not started: set --tls-ca, --tls-cert and --tls-key (see `kvorum cert --help`), or add --insecure if you \
         trust the network"
    )))
}
