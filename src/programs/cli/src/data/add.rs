//! `kvorum add`: add to a counter.

use std::ffi::OsString;

use serde_json::json;

use crate::input;
use kvorum_client::Expiry;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

const EXAMPLES: &str = "\
Examples:
  kvorum add visits                            add 1
  kvorum add stock/apples -3 --min 0           fails if there are fewer than 3
  kvorum add requests/ada --ttl 1m             count the requests of one minute
  kvorum add -- -key 1                         a key that begins with -

A counter is a signed 64-bit integer, stored as decimal text. A key that does not exist counts as 0. If the \
value is not a number or the sum is out of range, the command fails and nothing is written. The same applies to a sum below --min or above --max.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key.
    key: OsString,
    /// The number to add; may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Write nothing if the sum is below this number.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Write nothing if the sum is above this number.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    max: Option<i64>,
    /// Let the counter expire after this time, unless it already has an expiry.
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    ttl: Option<std::time::Duration>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let key = input::key(&args.key, context.hex)?;
    let expiry = args.ttl.map_or(Expiry::Never, Expiry::from);
    let client = context.client().await?;
    let added = if args.min.is_none() && args.max.is_none() {
        client.add_with_expiry(key, args.delta, expiry).await?
    } else {
        let bounds = args.min.unwrap_or(i64::MIN)..=args.max.unwrap_or(i64::MAX);
        client
            .add_within_with_expiry(key, args.delta, bounds, expiry)
            .await?
    };
    context.finish(
        added.value,
        json!({ "value": added.value, "commit_ts": added.commit_ts.0 }),
    )
}
