//! `kvorum size`: estimate the number and the size of the keys with a prefix.

use std::ffi::OsString;

use indicatif::HumanBytes;
use serde_json::json;

use crate::input;
use kvorum_client::ScanOptions;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::ObjectExt;
use kvorum_command::output::Text;

const EXAMPLES: &str = "\
Examples:
  kvorum size                                  all keys
  kvorum size --prefix '(\"files\", \"acme\")'
  kvorum size --prefix user/ --exact

The size is that of the keys and their current values, before compression and replication. The estimate reads only \
the first rows in each shard.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Also count the keys exactly. The nodes may have to read all of them.
    #[arg(long)]
    exact: bool,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let range = input::prefix_range(&args.prefix.unwrap_or_default(), context.hex)?;
    let client = context.client().await?;
    let estimate = client.activity().estimate_size(range.clone()).await?;

    let mut text = Text::from(format!(
        "about {} keys, {}",
        estimate.keys,
        HumanBytes(estimate.size_bytes)
    ));
    let mut json =
        json!({ "estimated_keys": estimate.keys, "estimated_bytes": estimate.size_bytes });
    if args.exact {
        let keys = client.count(ScanOptions::within(range)).await?;
        text.push(format!("exactly {keys} keys"));
        json = json.with("exact_keys", keys);
    }
    context.finish(text, json)
}
