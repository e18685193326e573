//! `kvorum lease`: grant, renew, inspect and revoke leases.

use kvorum_protocol::v1::Lease;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output::{self, Text, cells, duration};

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
        #[arg(value_parser = kvorum_command::settings::duration)]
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
    let connection = client.connection();
    match command {
        Command::Grant { ttl } => {
            let lease = connection.grant_lease(ttl).await?;
            context.finish(lease.id.to_string(), as_json(&lease))
        }
        Command::KeepAlive { id, once } => {
            let Some(lease) = connection.keep_lease_alive(id).await? else {
                return Ok(not_found(id));
            };
            if once {
                let text = format!("lease {id} expires in {}", duration(lease.ttl_ms));
                return context.finish(text, as_json(&lease));
            }

            // This renews the lease until there is an error.
            let error = connection.hold_lease(id).await;
            if error.kind == kvorum_types::ErrorKind::Invalid {
                return Ok(not_found(id));
            }
            Err(error.into())
        }
        Command::Show { id } => match connection.lease(id).await? {
            Some(lease) => show(context, &lease),
            None => Ok(not_found(id)),
        },
        Command::List => {
            let leases = connection.leases().await?;
            let objects: Vec<Value> = leases.iter().map(as_json).collect();
            context.finish(table(&leases), json!({ "leases": objects }))
        }
        Command::Revoke { id } => {
            let Some(commit_ts) = connection.revoke_lease(id).await? else {
                return Ok(not_found(id));
            };
            let text = format!("revoked lease {id} at {commit_ts}");
            context.finish(text, json!({ "id": id, "commit_ts": commit_ts.0 }))
        }
    }
}

fn not_found(id: u64) -> Exit {
    output::note(format!("lease {id} does not exist, or has expired"));
    Exit::Negative
}

fn table(leases: &[Lease]) -> Text {
    let mut table = output::table(&["ID", "TTL", "REMAINING", "OWNER"]);
    for lease in leases {
        let [ttl, remaining] = [lease.ttl_ms, lease.remaining_ms].map(duration);
        table.add_row(cells![lease.id, ttl, remaining, output::dash(&lease.owner)]);
    }
    table.into()
}

fn show(context: &CliContext, lease: &Lease) -> Result<Exit, CliError> {
    let mut text = table(std::slice::from_ref(lease));
    text.paragraph(if lease.keys.is_empty() {
        "keys: none"
    } else {
        "keys:"
    });
    for key in &lease.keys {
        text.push(format!("  {}", output::key(key, context.hex)));
    }

    let keys: Value = lease
        .keys
        .iter()
        .map(|key| objects::key(key, context.hex))
        .collect();
    context.finish(text, as_json(lease).with("keys", keys))
}

fn as_json(lease: &Lease) -> Value {
    json!({ "id": lease.id, "ttl_ms": lease.ttl_ms, "remaining_ms": lease.remaining_ms, "owner": lease.owner })
}
