//! `kvorum cas`: compare and swap.

use std::ffi::OsString;

use serde_json::{Map, Value, json};

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::input;
use crate::output::{self, OutputFormat, print_line};
use kvorum_client::CasResult;
use kvorum_types::{Expect, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum cas lock/printer me --absent          write only if the key does not exist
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
    #[arg(required_unless_present = "delete", conflicts_with = "delete", allow_hyphen_values = true)]
    new: Option<OsString>,
    /// Delete the key instead of writing a value.
    #[arg(long)]
    delete: bool,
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
    fn expect(&self, hex: bool) -> Result<Expect, CliError> {
        Ok(match self {
            Self { value: Some(value), .. } => Expect::Value(input::value(value, hex)?),
            Self { version: Some(version), .. } => Expect::Version(*version),
            Self { commit_ts: Some(at), .. } => Expect::CommitTs(*at),
            Self { absent: true, .. } => Expect::Absent,
            _ => Expect::Present,
        })
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let key = input::key(&args.key, context.hex)?;
    let expect = args.expect.expect(context.hex)?;
    let new = args.new.as_deref().map(|new| input::value(new, context.hex)).transpose()?;
    let result = context.client().await?.compare_and_swap(key, expect, new).await?;
    print_line(match context.output {
        OutputFormat::Text => text(&result, context.hex),
        OutputFormat::Json => json(&result, context.hex).to_string(),
    })?;
    Ok(if result.swapped() { Exit::Success } else { Exit::Negative })
}

fn text(result: &CasResult, hex: bool) -> String {
    match result {
        CasResult::Written(written) => {
            format!("ok: version {}, committed at {}", written.version, written.commit_ts)
        }
        CasResult::Deleted { commit_ts } => format!("ok: deleted, committed at {commit_ts}"),
        CasResult::Mismatch { current: None, .. } => "not written: the key does not exist".to_owned(),
        CasResult::Mismatch { current: Some(found), .. } => {
            format!(
                "not written: the key has version {} and value {}",
                found.version,
                output::line_bytes(&found.value, hex)
            )
        }
    }
}

fn json(result: &CasResult, hex: bool) -> Value {
    match result {
        CasResult::Written(written) => json!({
            "swapped": true, "commit_ts": written.commit_ts.0, "version": written.version,
            "create_ts": written.create_ts.0,
        }),
        CasResult::Deleted { commit_ts } => json!({ "swapped": true, "commit_ts": commit_ts.0 }),
        CasResult::Mismatch { commit_ts, current } => {
            let found = current.as_ref().map(|record| {
                let mut found = Map::new();
                output::put_record(&mut found, record, hex);
                Value::from(found)
            });
            json!({ "swapped": false, "commit_ts": commit_ts.0, "current": found })
        }
    }
}
