//! `kvorum cert`: create certificates for TLS.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use kvorum_access::{NODE_USER, ROOT_USER, check_user_name};
use kvorum_tls::Authority;
use kvorum_types::{Error, Result};

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
const CA_YEARS: u32 = 10;
const MAX_YEARS: u32 = 100;

const EXAMPLES: &str = "\
Examples:
  kvorum cert create-ca                                   writes certs/ca.crt and certs/ca.key
  kvorum cert create-node db1.example 10.0.0.1 --name db1 writes certs/db1.crt and certs/db1.key
  kvorum cert create-client root                          writes certs/root.crt and certs/root.key
  kvorum serve --tls-ca certs/ca.crt --tls-cert certs/db1.crt --tls-key certs/db1.key
  kvorum status --tls-ca certs/ca.crt --tls-cert certs/root.crt --tls-key certs/root.key

Everyone who has ca.key can create certificates for any user, so don't copy this file to the nodes. To renew a \
certificate, create it again with --overwrite. Nodes load changed files within a second.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// The directory for the certificates and keys.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// How long the certificate is valid, such as 90d. [default: 10 years for the CA, otherwise 1 year]
    #[arg(long, global = true, value_name = "TIME", value_parser = humantime::parse_duration)]
    lifetime: Option<Duration>,
    /// Replace existing files.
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
        Command::Ca => return Ok("ca"),
        Command::Node { name, .. } | Command::Client { name } => name,
    };
    if name == "ca" || name.contains('/') {
        return Err(Error::invalid(format!(
            "the files can't be named {name:?}: choose another name"
        )));
    }
    Ok(name)
}

/// Creates a CA, a certificate for all nodes on this machine, and one for the user root.
pub fn create_for_local_cluster(dir: &Path) -> Result<()> {
    let expires = SystemTime::now() + YEAR * CA_YEARS;
    Authority::create(expires)?.write(dir, "ca", true)?;
    let authority = Authority::open(dir)?;

    let hosts = ["127.0.0.1".into(), "localhost".into()];
    let node = authority.issue(NODE_USER, &hosts, expires)?;
    node.write(dir, NODE_USER, true)?;

    let root = authority.issue(ROOT_USER, &[], expires)?;
    root.write(dir, ROOT_USER, true)?;
    Ok(())
}
