//! `kvorum cluster protections`: show or release protected timestamps.

use serde_json::json;

use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::fields;
use kvorum_command::output::{self, cells};
use kvorum_types::Timestamp;

const EXAMPLES: &str = "\
Examples:
  kvorum cluster protections
  kvorum cluster protections --release schedule/5d41402abc4b2a76

Only an active protection keeps history. It expires if its owner stops, and is revoked if a node lacks the space for \
it. docs/guides/retention.md has the rules.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Delete the protection of this owner. Its work may then have to start again.
    #[arg(long, value_name = "OWNER")]
    release: Option<String>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let client = context.client().await?;
    if let Some(owner) = args.release {
        let existed = client
            .connection()
            .protection(owner.clone())
            .release(Timestamp::MAX)
            .await?;
        return context.finish_drop(&format!("protection {owner}"), existed);
    }
    let time = |ts| output::time(Timestamp(ts).unix_ms());
    let mut table = output::table(&["OWNER", "HISTORY SINCE", "EXPIRES", "STATE"]);
    let mut objects = Vec::new();
    for protection in client.connection().protections().await? {
        table.add_row(cells![
            protection.owner,
            time(protection.ts),
            time(protection.expires_ts),
            protection.state
        ]);
        objects.push(fields!(protection => owner, ts, expires_ts, state));
    }
    context.finish(table.trim_fmt(), json!({ "protections": objects }))
}
