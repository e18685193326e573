//! `kvorum scan`: read a range of rows in key order, from one consistent snapshot across shards.

use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use serde_json::Map;

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::input;
use crate::output::{self, OutputFormat};
use crate::reads::ReadArgs;
use kvorum_client::{Row, ScanOptions};
use kvorum_types::{ReadAt, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum scan --prefix user/
  kvorum scan --start b --end d --keys-only
  kvorum scan --prefix log/ --reverse --limit 20
  ts=$(kvorum timestamp)
  kvorum scan --prefix user/ --at $ts          the rows at that timestamp
  kvorum scan --prefix user/ --level bounded   from any replica, at most 5 s old
  kvorum --output json scan --prefix user/     one JSON object per row

Each row is printed as its key, a tab and its value. Control characters and bytes that are not UTF-8 are \
escaped; use `export` for the exact bytes.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// The start of the range, inclusive.
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// The end of the range, exclusive.
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,
    /// Scan in descending key order.
    #[arg(long)]
    reverse: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// The maximum number of rows.
    #[arg(long, value_name = "ROWS")]
    limit: Option<u64>,
    /// The maximum total size of keys and values, in bytes. The first row is always returned.
    #[arg(long, value_name = "BYTES")]
    limit_bytes: Option<u64>,
    /// Read at this timestamp instead of now.
    #[arg(long, value_name = "TIMESTAMP")]
    at: Option<Timestamp>,
    #[command(flatten)]
    reads: ReadArgs,
}

impl Args {
    fn options(&self, hex: bool) -> Result<ScanOptions, CliError> {
        let key =
            |argument: &Option<OsString>| argument.as_deref().map(|key| input::bound(key, hex)).transpose();
        Ok(ScanOptions {
            start: key(&self.start)?.unwrap_or_default(),
            end: key(&self.end)?,
            prefix: key(&self.prefix)?.unwrap_or_default(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            limit_rows: self.limit,
            limit_bytes: self.limit_bytes,
            at: self.at,
        })
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let options = args.options(context.hex)?;
    let at = args.reads.read_at(args.at)?;
    let client = args.reads.client(context).await?;
    let mut rows = match at {
        ReadAt::Latest | ReadAt::Snapshot(_) => client.scan(options),
        ReadAt::Bounded { max_staleness_ms } => {
            client.bounded(Duration::from_millis(max_staleness_ms)).scan(options)
        }
    };
    let mut out = output::stdout();
    let to_terminal = output::stdout_is_terminal();
    while let Some(row) = rows.next().await {
        let row = row?;
        print(&mut out, context, &row, args.keys_only)?;
        if to_terminal {
            out.flush()?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn print(out: &mut impl Write, context: &CliContext, row: &Row, keys_only: bool) -> Result<(), CliError> {
    match context.output {
        OutputFormat::Text if keys_only => writeln!(out, "{}", output::line_bytes(&row.key, context.hex))?,
        OutputFormat::Text => writeln!(
            out,
            "{}\t{}",
            output::line_bytes(&row.key, context.hex),
            output::line_bytes(&row.record.value, context.hex)
        )?,
        OutputFormat::Json => {
            let mut object = Map::new();
            output::put_bytes(&mut object, "key", &row.key, context.hex);
            output::put_record(&mut object, &row.record, context.hex);
            if keys_only {
                object.remove("value");
                object.remove("value_hex");
            }
            writeln!(out, "{}", serde_json::Value::from(object))?;
        }
    }
    Ok(())
}
