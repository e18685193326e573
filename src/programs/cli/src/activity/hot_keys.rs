//! `kvorum hot-keys`: list the keys with the most reads, writes and conflicts.

use std::ffi::OsString;

use serde_json::Value;

use super::warn_unreachable;
use crate::input;
use kvorum_client::HotKey;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells};

const EXAMPLES: &str = "\
Examples:
  kvorum hot-keys
  kvorum hot-keys --prefix '(\"orders\")' --limit 3

The counts cover the last four to five minutes, and are estimated from a sample. Only keys that you may read are listed.
  reads        gets and locking reads, but not scans
  writes       also those of aborted commits
  conflicts    aborted commits, and waits for a lock";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// The maximum number of keys for each of reads, writes and conflicts, at most 1,000.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u32,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let hex = context.hex;
    let range = input::prefix_range(&args.prefix.unwrap_or_default(), hex)?;
    let client = context.client().await?;
    let hot = client.activity().hot_keys(range, args.limit).await?;
    if context.output == OutputFormat::Text {
        warn_unreachable(&hot.unreachable_nodes, "its requests are not counted");
    }

    let lists = [
        ("reads", &hot.reads),
        ("writes", &hot.writes),
        ("conflicts", &hot.conflicts),
    ];
    let mut text = Text::default();
    let mut json = fields!(hot => unreachable_nodes);
    for (name, keys) in lists {
        text.paragraph(table(name, keys, hex));
        let to_json = |hot: &HotKey| objects::key(&hot.key, hex).with("count", hot.count);
        json = json.with(name, keys.iter().map(to_json).collect::<Value>());
    }
    context.finish(text, json)
}

fn table(name: &str, keys: &[HotKey], hex: bool) -> Text {
    if keys.is_empty() {
        return Text::from(format!("no {name}"));
    }
    let mut table = output::table(&[&name.to_uppercase(), "KEY"]);
    for hot in keys {
        table.add_row(cells![hot.count, output::key(&hot.key, hex)]);
    }
    table.trim_fmt()
}
