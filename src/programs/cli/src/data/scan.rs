//! `kvorum scan`: read a range of rows in key order, from one consistent snapshot across shards.

use std::ffi::OsString;

use crate::input;
use crate::reads::{self, ReadArgs};
use kvorum_client::{Row, ScanOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects;
use kvorum_command::output::{self, OutputFormat};
use kvorum_types::{Result, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum scan --prefix user/
  kvorum scan --prefix '(\"orders\", 42)'        tuple keys that begin with these elements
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
    fn options(&self, hex: bool) -> Result<ScanOptions> {
        let mut options = input::selection(
            [&self.prefix, &self.start, &self.end].map(Option::as_deref),
            hex,
        )?;
        options.reverse = self.reverse;
        options.keys_only = self.keys_only;
        options.limit_rows = self.limit;
        options.limit_bytes = self.limit_bytes;
        options.at = self.at;
        Ok(options)
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let options = args.options(context.hex)?;
    let at = args.reads.read_at(args.at)?;
    let client = args.reads.client(context).await?;
    let mut rows = reads::scan(&client, options, at);
    let keys_only = args.keys_only;
    let hex = context.hex;
    let mut out = output::stdout();
    let to_terminal = output::stdout_is_terminal();
    while let Some(Row { key, record }) = rows.next().await.transpose()? {
        match context.output {
            OutputFormat::Text => out.print(output::row_line(&key, &record, keys_only, hex))?,
            OutputFormat::Json => out.print(objects::row(&key, &record, keys_only, hex))?,
        }
        if to_terminal {
            out.flush()?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}
