//! `kvorum cas`: compare and swap.

use std::ffi::OsString;

use serde_json::{Value, json};

use crate::input;
use kvorum_client::CasResult;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output;
use kvorum_types::{Expect, Result, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum cas lock/printer me --absent          write only if the key does not exist
  kvorum cas lock/printer me --absent --ttl 1m the same, for one minute
  kvorum cas greeting hi --value hello         write only if the value is `hello`
  kvorum cas greeting hi --version 3           write only if the key has version 3
  kvorum cas lock/printer --delete --value me  delete only if the value is `me`

Exit code 1: the condition was not met and nothing was written. The current value is printed.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key.
    key: OsString,
    /// The new value; `-` reads standard input, `@FILE` reads a file, `@@TEXT` is the literal `@TEXT`.
    #[arg(
        required_unless_present = "delete",
        conflicts_with = "delete",
        allow_hyphen_values = true
    )]
    new: Option<OsString>,
    /// Delete the key instead of writing a value.
    #[arg(long)]
    delete: bool,
    /// Let the new value expire after this time, from 1ms to 100 years.
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration, conflicts_with = "delete")]
    ttl: Option<std::time::Duration>,
    #[command(flatten)]
    expect: ExpectArgs,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = false)]
struct ExpectArgs {
    /// The key must not exist.
    #[arg(long)]
    absent: bool,
    /// The key must exist.
    #[arg(long)]
    present: bool,
    /// The key must have exactly this value; `-` reads standard input, `@FILE` reads a file, `@@TEXT` is the
    /// literal `@TEXT`.
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    value: Option<OsString>,
    /// The key must have this version. The version is 1 when a key is created, and increases with each write.
    #[arg(long, value_name = "N")]
    version: Option<u64>,
    /// The latest write to the key must have this commit timestamp.
    #[arg(long, value_name = "TIMESTAMP")]
    commit_ts: Option<Timestamp>,
}

impl ExpectArgs {
    fn expect(&self, hex: bool) -> Result<Expect> {
        Ok(match self {
            Self {
                value: Some(value), ..
            } => Expect::Value(input::value(value, hex)?),
            Self {
                version: Some(version),
                ..
            } => Expect::Version(*version),
            Self {
                commit_ts: Some(at),
                ..
            } => Expect::CommitTs(*at),
            Self { absent: true, .. } => Expect::Absent,
            _ => Expect::Present,
        })
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let key = input::key(&args.key, context.hex)?;
    let expect = args.expect.expect(context.hex)?;
    let new = args
        .new
        .as_deref()
        .map(|new| input::value(new, context.hex))
        .transpose()?;
    let client = context.client().await?;
    let result = match (new, args.ttl) {
        (Some(new), Some(ttl)) => {
            client
                .compare_and_swap_with_expiry(key, expect, new, ttl)
                .await?
        }
        (new, _) => client.compare_and_swap(key, expect, new).await?,
    };
    let (text, json) = describe(&result, context.hex);
    context.answer(
        result.swapped(),
        text,
        json.with("swapped", result.swapped()),
    )
}

fn describe(result: &CasResult, hex: bool) -> (String, Value) {
    match result {
        CasResult::Written(written) => super::put::describe(written),
        CasResult::Deleted { commit_ts } => (
            format!("ok: deleted, committed at {commit_ts}"),
            json!({ "commit_ts": commit_ts.0 }),
        ),
        CasResult::Mismatch { commit_ts, current } => {
            let state = match current {
                Some(record) => {
                    let value = output::line_bytes(&record.value, hex);
                    format!("has version {} and value {value}", record.version)
                }
                None => "does not exist".to_owned(),
            };
            let found = current
                .as_ref()
                .map(|record| objects::record(record, false, hex));
            (
                format!("not written: the key {state}"),
                json!({ "commit_ts": commit_ts.0, "current": found }),
            )
        }
    }
}
