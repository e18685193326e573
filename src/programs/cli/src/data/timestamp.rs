//! `kvorum timestamp`: print a new timestamp, for consistent reads of several keys or ranges.

use serde_json::json;

use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

pub const EXAMPLES: &str = "\
Examples:
  ts=$(kvorum timestamp)
  kvorum export --at $ts > monday.ndjson       a consistent snapshot, unaffected by later writes
  kvorum get balance/ada --at $ts              a value from the same snapshot
  kvorum --output json timestamp               also print the wall-clock time

The timestamp is greater than all earlier timestamps, so a read at this timestamp sees every write that was \
acknowledged before this command. Old versions are kept for the changelog retention of the nodes: 1 hour by \
default, at least 10 minutes. Reads at older timestamps fail with exit code 6.";

pub async fn run(context: &CliContext) -> Result<Exit, CliError> {
    let ts = context.client().await?.timestamp().await?;
    context.finish(ts, json!({ "ts": ts.0, "unix_ms": ts.unix_ms() }))
}
