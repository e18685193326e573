//! `kvorum cluster disable-tls`: allow a node that has run with TLS to start without it.

use std::path::PathBuf;

use serde_json::json;

use crate::confirm;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

const EXAMPLES: &str = "\
Examples:
  kvorum cluster disable-tls --data /var/lib/kvorum

Stop all nodes, run this command for each of them, and start them without TLS. The users and roles are kept, but are not \
checked. A node that starts with TLS requires it again.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The data directory of a stopped node.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Don't ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub fn run(context: &CliContext, args: &Args) -> Result<Exit, CliError> {
    let risk = "without TLS, everyone who can reach the node can read and change all data";
    let question = format!("Disable TLS, although {risk}?");
    let refusal =
        format!("{risk}. Nothing was changed. To disable TLS without a confirmation, add --yes");
    if !args.yes && !confirm::ask(&question, &refusal)? {
        return Ok(Exit::Negative);
    }

    kvorum_server::disable_tls(&args.data)?;
    let data = args.data.display().to_string();
    let text = format!("the node in {data} can start without TLS");
    context.finish(text, json!({ "data": data, "requires_tls": false }))
}
