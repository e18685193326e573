//! `kvorum lease`: grant, renew, inspect and revoke leases.

use kvorum_protocol::v1::Lease;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::objects::{self, ObjectExt};
use crate::output::{self, cells, duration};

const EXAMPLES: &str = "\
Examples:
  id=$(kvorum lease grant 10s)
  kvorum put workers/7 10.0.0.7:8080 --lease $id
  kvorum lease keep-alive $id                    keep the key while this command runs
  kvorum lease show $id
  kvorum lease revoke $id                        delete the lease and its keys now

A lease expires unless it is kept alive. Its keys are then deleted in one transaction.

Exit code 1: the lease does not exist, or has expired.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Create a lease, and print its ID.
    Grant {
        /// The time to live, such as 10s or 2h. The minimum is 1s.
        #[arg(value_parser = humantime::parse_duration)]
        ttl: Duration,
    },
    /// Renew a lease regularly, until this command is stopped or the lease is lost.
    KeepAlive {
        /// The ID of the lease.
        id: u64,
        /// Renew the lease only once.
        #[arg(long)]
        once: bool,
    },
    /// Show the remaining time and the keys of a lease.
    Show {
        /// The ID of the lease.
        id: u64,
    },
    /// List the leases.
    List,
    /// Delete a lease and its keys.
    Revoke {
        /// The ID of the lease.
        id: u64,
    },
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    let client = context.client().await?;
    let (text, json) = match command {
        Command::Grant { ttl } => {
            let lease = client.connection().grant_lease(ttl).await?;
            (lease.id.to_string(), as_json(&lease))
        }
        Command::KeepAlive { id, once } => match client.connection().keep_lease_alive(id).await? {
            None => return Ok(not_found(id)),
            Some(lease) if once => (
                format!("lease {id} expires in {}", duration(lease.ttl_ms)),
                as_json(&lease),
            ),
            Some(_) => match client.connection().hold_lease(id).await {
                error if error.kind == kvorum_types::ErrorKind::Invalid => {
                    return Ok(not_found(id));
                }
                error => return Err(error.into()),
            },
        },
        Command::Show { id } => match client.connection().lease(id).await? {
            None => return Ok(not_found(id)),
            Some(lease) => show(context, &lease),
        },
        Command::List => {
            let leases = client.connection().leases().await?;
            (
                table(&leases),
                json!({ "leases": leases.iter().map(as_json).collect::<Vec<_>>() }),
            )
        }
        Command::Revoke { id } => match client.connection().revoke_lease(id).await? {
            None => return Ok(not_found(id)),
            Some(at) => (
                format!("revoked lease {id} at {at}"),
                json!({ "id": id, "commit_ts": at.0 }),
            ),
        },
    };
    context.finish(text, json)
}

fn not_found(id: u64) -> Exit {
    output::note(format!("lease {id} does not exist, or has expired"));
    Exit::Negative
}

fn table(leases: &[Lease]) -> String {
    let mut table = output::table(&["ID", "TTL", "REMAINING", "OWNER"]);
    for lease in leases {
        let [ttl, remaining] = [lease.ttl_ms, lease.remaining_ms].map(duration);
        table.add_row(cells![lease.id, ttl, remaining, output::dash(&lease.owner)]);
    }
    table.to_string()
}

fn show(context: &CliContext, lease: &Lease) -> (String, Value) {
    let mut text = table(std::slice::from_ref(lease)) + "\n\nkeys:";
    text.extend(
        lease
            .keys
            .iter()
            .map(|key| format!("\n  {}", output::key(key, context.hex))),
    );
    let keys: Value = lease
        .keys
        .iter()
        .map(|key| objects::key(key, context.hex))
        .collect();
    (
        if lease.keys.is_empty() {
            text + " none"
        } else {
            text
        },
        as_json(lease).with("keys", keys),
    )
}

fn as_json(lease: &Lease) -> Value {
    json!({ "id": lease.id, "ttl_ms": lease.ttl_ms, "remaining_ms": lease.remaining_ms, "owner": lease.owner })
}
