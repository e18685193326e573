//! `kvorum cert`: create certificates for TLS.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use serde_json::json;

use kvorum_access::{NODE_USER, ROOT_USER, check_user_name};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_tls::Authority;
use kvorum_types::{Error, Result};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
const CA_YEARS: u32 = 10;
const MAX_YEARS: u32 = 100;
/// The name of the CA's files.
const CA: &str = "ca";

const EXAMPLES: &str = "\
Examples:
  kvorum cert create-ca                                   writes certs/ca.crt and certs/ca.key
  kvorum cert create-node db1.example 10.0.0.1 --name db1 writes certs/db1.crt and certs/db1.key
  kvorum cert create-client root                          writes certs/root.crt and certs/root.key
  kvorum serve --tls-ca certs/ca.crt --tls-cert certs/db1.crt --tls-key certs/db1.key
  kvorum status --tls-ca certs/ca.crt --tls-cert certs/root.crt --tls-key certs/root.key

Everyone who has ca.key can create certificates for any user, so don't copy this file to the nodes. To renew a \
certificate, create it again with --overwrite. Nodes load changed files within a second. The files of a replaced CA \
are kept as ca.1.crt and ca.1.key, or with the next free number.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The directory for the certificates and keys.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// How long the certificate is valid, such as 90d. [default: 10 years for the CA, otherwise 1 year]
    #[arg(long, global = true, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    lifetime: Option<Duration>,
    /// Replace an existing certificate and its key.
    #[arg(long, global = true)]
    overwrite: bool,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create a certificate authority (CA) for a cluster.
    #[command(name = "create-ca")]
    Ca,
    /// Create the certificate of a node.
    #[command(name = "create-node")]
    Node {
        /// All host names and IP addresses with which clients and other nodes connect to the node.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
        /// The name of the files, without .crt and .key.
        #[arg(long, value_name = "NAME", default_value = NODE_USER)]
        name: String,
    },
    /// Create the certificate of a user.
    #[command(name = "create-client")]
    Client {
        /// The user: root, who may do everything, or a user from `kvorum user create`.
        #[arg(value_name = "USER")]
        name: String,
    },
}

pub fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let expires = SystemTime::now() + lifetime(&args)?;
    let name = file_name(&args.command)?;

    let issued = match &args.command {
        Command::Ca => Authority::create(expires)?,
        Command::Node { hosts, .. } => {
            Authority::open(&args.dir)?.issue(NODE_USER, hosts, expires)?
        }
        Command::Client { name } => {
            check_user_name(name)?;
            Authority::open(&args.dir)?.issue(name, &[], expires)?
        }
    };
    check_no_other_key(&args.dir, name)?;
    if matches!(args.command, Command::Ca) && args.overwrite {
        keep_authority(&args.dir)?;
    }
    let paths = issued.write(&args.dir, name, args.overwrite)?;

    let [certificate, key] = paths.map(|path| path.display().to_string());
    let expires = humantime::format_rfc3339_seconds(expires).to_string();
    let text = format!("created {certificate} and {key}, valid until {expires}");
    context.finish(
        text,
        json!({ "certificate": certificate, "key": key, "expires": expires }),
    )
}

fn lifetime(args: &Args) -> Result<Duration> {
    let default = match args.command {
        Command::Ca => YEAR * CA_YEARS,
        Command::Node { .. } | Command::Client { .. } => YEAR,
    };
    let lifetime = args.lifetime.unwrap_or(default);
    if lifetime.is_zero() || lifetime > YEAR * MAX_YEARS {
        let lifetime = humantime::format_duration(lifetime);
        return Err(Error::invalid(format!(
            "--lifetime is {lifetime}, but must be from 1s to {MAX_YEARS} years"
        )));
    }
    Ok(lifetime)
}

/// Returns the name of the new files, without their extensions.
fn file_name(command: &Command) -> Result<&str> {
    let name = match command {
        Command::Ca => return Ok(CA),
        Command::Node { name, .. } | Command::Client { name } => name,
    };
    let is_kept_authority = name
        .strip_prefix("ca.")
        .is_some_and(|number| number.parse::<u32>().is_ok());
    if name == CA || is_kept_authority || name.contains('/') {
        return Err(Error::invalid(format!(
            "the files can't be named {name:?}: choose another name"
        )));
    }
    Ok(name)
}

/// Returns the paths of a certificate and its key.
fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Fails if `NAME.key` exists without a certificate. It may be irreplaceable, like the key of encrypted backups.
fn check_no_other_key(dir: &Path, name: &str) -> Result<()> {
    let [certificate, key] = files(dir, name);
    if key.exists() && !certificate.exists() {
        return Err(Error::invalid(format!(
            "{} exists without a certificate, so it may be another kind of key. Nothing was written: move it, or choose \
             another name or --dir",
            key.display()
        )));
    }
    Ok(())
}

/// Copies the files of an existing CA. Only its key can issue certificates that running nodes trust.
fn keep_authority(dir: &Path) -> Result<()> {
    let numbered = |number: u32| files(dir, &format!("{CA}.{number}"));
    let mut number = 1;
    while numbered(number).iter().any(|path| path.exists()) {
        number += 1;
    }
    for (current, kept) in files(dir, CA).iter().zip(&numbered(number)) {
        if current.exists() {
            // The copy gets the permissions of the original.
            std::fs::copy(current, kept)
                .and_then(|_| std::fs::File::open(kept)?.sync_all())
                .map_err(|error| file_error(kept, "write", &error))?;
        }
    }
    Ok(())
}

/// Creates a CA, a certificate for all nodes on this machine, and one for the user root. Keeps those that exist.
pub fn create_for_local_cluster(dir: &Path) -> Result<()> {
    let expires = SystemTime::now() + YEAR * CA_YEARS;
    let is_missing = |name: &str| !files(dir, name).iter().any(|path| path.exists());
    let overwrite = false;
    if is_missing(CA) {
        Authority::create(expires)?.write(dir, CA, overwrite)?;
    }

    let local_hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
    for (name, hosts) in [(NODE_USER, &local_hosts[..]), (ROOT_USER, &[])] {
        if is_missing(name) {
            let issued = Authority::open(dir)?.issue(name, hosts, expires)?;
            issued.write(dir, name, overwrite)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_cluster_keeps_the_certificates_in_its_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let read = |name| files(dir.path(), name).map(|path| std::fs::read(path).expect("exists"));
        create_for_local_cluster(dir.path()).expect("created");
        let before = [CA, ROOT_USER].map(read);
        for path in files(dir.path(), NODE_USER) {
            std::fs::remove_file(path).expect("removed");
        }

        create_for_local_cluster(dir.path()).expect("completed");
        assert_eq!([CA, ROOT_USER].map(read), before);
        assert!(!read(NODE_USER)[0].is_empty());
    }
}
