//! `kvorum get`: read a value.

use std::ffi::OsString;
use std::io::Write;

use serde_json::{Value, json};

use crate::input;
use crate::reads::ReadArgs;
use kvorum_client::ReadResult;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, print_line};
use kvorum_types::Timestamp;

const EXAMPLES: &str = "\
Examples:
  kvorum get greeting
  kvorum get photo > photo.jpg
  kvorum --output json get greeting            also print the timestamps and the version
  kvorum get greeting --at 244140625000000     the value at a commit timestamp
  ts=$(kvorum timestamp)
  kvorum get greeting --at $ts                 the value at that timestamp
  kvorum get greeting --level bounded --max-staleness 2s
                                               from any replica, at most 2 s old
  kvorum get greeting --explain                also show which replica served the read, and why

A pipe or a file receives the exact value. On a terminal, control characters other than line breaks and tabs are escaped.

Exit code 1: the key does not exist.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key.
    key: OsString,
    /// Read the value at this timestamp instead of the latest value.
    #[arg(long, value_name = "TIMESTAMP")]
    at: Option<Timestamp>,
    #[command(flatten)]
    reads: ReadArgs,
    /// Also show which replica served the read, and why. With text output, this is written to standard error.
    #[arg(long)]
    explain: bool,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let key = input::key(&args.key, context.hex)?;
    let at = args.reads.read_at(args.at)?;
    let client = args.reads.client(context).await?;
    let result = client.get_explained(key.clone(), at).await?;
    if args.explain && context.output == OutputFormat::Text {
        explain(&result);
    }
    match (context.output, &result.record) {
        (OutputFormat::Json, None) => print_line("null")?,
        (OutputFormat::Json, Some(record)) => {
            let row = objects::row(&key, record, false, context.hex);
            print_line(row.with_some("served", args.explain.then(|| explain_json(&result))))?;
        }
        (_, None) => output::note(format!("key not found: {}", output::key(&key, context.hex))),
        (_, Some(record)) if context.hex => print_line(hex::encode(&record.value))?,
        (_, Some(record)) => print_raw(&record.value)?,
    }
    Ok(if result.record.is_some() {
        Exit::Success
    } else {
        Exit::Negative
    })
}

/// Prints how the read was served, on standard error.
fn explain(result: &ReadResult) {
    for step in &result.route {
        output::note(step);
    }
    if let Some(served) = &result.read_info {
        let how = if served.asked_leader {
            ", after fetching the read index from the leader"
        } else {
            ""
        };
        let age = match served.staleness_ms {
            0 => String::new(),
            age_ms => format!(", at most {age_ms} ms old"),
        };
        output::note(format!(
            "served by node {} ({}){how}: {} at {}{age}",
            served.node, served.role, served.level, served.at_ts
        ));
    }
}

fn explain_json(result: &ReadResult) -> Value {
    let object = fields!(result => route);
    let Some(served) = &result.read_info else {
        return object;
    };
    let names = json!({ "role": served.role.name(), "level": served.level.name() });
    object
        .and(names)
        .and(fields!(served => node, at_ts, staleness_ms, asked_leader))
}

fn print_raw(value: &[u8]) -> std::io::Result<()> {
    let mut out = output::ExactOutput::new()?;
    out.write_all(value)?;
    // On a terminal, add a line break, so that the shell's next prompt starts on a new line. In a
    // pipe or file, the output is exactly the value.
    if output::stdout_is_terminal() && !value.ends_with(b"\n") {
        out.write_all(b"\n")?;
    }
    out.flush()
}
