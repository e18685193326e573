//! Keeps a node that has run with TLS from starting without it, and so from serving its data without checking users.
//!
//! Each node records this in its own data directory, before it serves or joins anything. So the check needs no quorum and
//! no replica of the system shard. All nodes of a cluster use the same mode, so all have the record.
//!
//! ```text
//! security.json                            a start without TLS
//! {"requires_tls": true}, or damaged       is refused
//! {"requires_tls": false}                  is allowed; only `kvorum cluster disable-tls` writes this
//! missing                                  is refused if there is an audit log, which only nodes with TLS create
//! ```

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{identity, store};
use kvorum_context::config::NodeConfig;
use kvorum_context::security::DEFAULT_AUDIT_LOG;
use kvorum_platform::fs::file_system;
use kvorum_types::{ClusterVersion, Error, Result};

const FILE_NAME: &str = "security.json";
/// The second file of the default audit log. It remains if an operator has moved the first one away.
const DENIALS_LOG: &str = "audit-denied.log";

#[derive(Serialize, Deserialize)]
struct SecurityFile {
    requires_tls: bool,
}

/// Returns whether the file requires TLS, or `None` if there is no file.
fn read(data_dir: &Path) -> Result<Option<bool>> {
    let bytes = identity::read_if_exists(&data_dir.join(FILE_NAME))
        .map_err(|error| store::with_advice(data_dir, error))?;
    Ok(bytes.map(|bytes| match serde_json::from_slice(&bytes) {
        Ok(SecurityFile { requires_tls }) => requires_tls,
        Err(_) => true,
    }))
}

/// Whether a node needs TLS to start on this directory.
pub fn requires_tls(data_dir: &Path) -> Result<bool> {
    // Releases up to cluster version 2 don't write the file.
    let exists = |name: &str| file_system().contains(&data_dir.join(name));
    let has_audit_log =
        || exists(identity::FILE_NAME) && (exists(DEFAULT_AUDIT_LOG) || exists(DENIALS_LOG));
    Ok(read(data_dir)?.unwrap_or_else(has_audit_log))
}

/// Records durably whether a node needs TLS to start on this directory.
pub fn set_requires_tls(data_dir: &Path, requires_tls: bool) -> Result<()> {
    if read(data_dir)? == Some(requires_tls) {
        return Ok(());
    }
    identity::write_atomically(data_dir, FILE_NAME, &SecurityFile { requires_tls })
}

/// Fails with `Denied` if the node lacks TLS, but its directory requires it. Call this before anything in the directory is
/// changed.
pub fn check_start(config: &NodeConfig) -> Result<()> {
    let is_allowed =
        config.tls.is_some() || !(requires_tls(&config.data_dir)? || has_old_audit_log(config)?);
    if is_allowed {
        return Ok(());
    }
    let directory = config.data_dir.display();
    Err(Error::denied(format!(
        "the data directory {directory} belongs to a node with TLS. Without TLS, it would check no users, and every \
         client could read and change all data. Nothing was changed: run `kvorum serve` with --tls-ca, --tls-cert and \
         --tls-key, or with the --config that sets them. To give up TLS and users, run `kvorum cluster disable-tls --data \
         '{directory}'`"
    )))
}

/// Whether a release that doesn't write the file has run on this directory, with its audit log at `--audit-log`.
fn has_old_audit_log(config: &NodeConfig) -> Result<bool> {
    let exists = |path: &Path| file_system().contains(path);
    if !config.audit_log.as_deref().is_some_and(exists) || read(&config.data_dir)?.is_some() {
        return Ok(false);
    }
    let version = identity::declared_version(&config.data_dir, config.supported_versions())?;
    Ok(version.is_some_and(|version| version < ClusterVersion::REVOCATIONS))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_audit_log_of_an_older_release_requires_tls_until_it_is_disabled() {
        for log in [DEFAULT_AUDIT_LOG, DENIALS_LOG, "elsewhere.log"] {
            let directory = tempfile::tempdir().expect("a directory");
            let dir = directory.path();
            let config = NodeConfig {
                audit_log: Some(dir.join("elsewhere.log")),
                insecure: true,
                ..NodeConfig::new(dir)
            };
            fs::write(dir.join(log), "").expect("written");
            check_start(&config).expect("the directory is new");
            identity::open(dir, config.supported_versions()).expect("created");
            check_start(&config).expect_err(log);
            set_requires_tls(dir, false).expect("written");
            check_start(&config).expect("TLS is disabled");
        }
    }

    #[test]
    fn a_damaged_file_requires_tls() {
        let directory = tempfile::tempdir().expect("a directory");
        for content in ["", "{}", "{\"requires_tls\": fals"] {
            fs::write(directory.path().join(FILE_NAME), content).expect("written");
            assert_eq!(requires_tls(directory.path()), Ok(true));
        }
    }

    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<SecurityFile>("security-file");
    }
}
