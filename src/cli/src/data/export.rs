//! `kvorum export`: write all rows, or only rows with a prefix, to standard output in key order.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};

use clap::ValueEnum;
use indicatif::ProgressBar;

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::objects::ObjectExt;
use crate::{input, output, progress, records};
use kvorum_client::ScanOptions;
use kvorum_types::{Error, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum export > everything.ndjson
  kvorum export --prefix user/ --format lines > users.ndjson     only the values, one per line
  ts=$(kvorum timestamp)
  kvorum export --at $ts > snapshot.ndjson                       the rows at that timestamp
  kvorum export --hex > everything.ndjson                        all keys and values in hexadecimal

The export is a consistent snapshot. The format ndjson has one object per row: {\"key\":...,\"value\":...}. \
Keys and values that are not UTF-8 are written in hexadecimal, as key_hex and value_hex. `kvorum import \
FILE` restores exactly the same rows from it.";

/// The format of the exported file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum ExportFormat {
    /// One JSON object per row, with the key and the value.
    Ndjson,
    /// One value per line, without keys. Fails if a value is empty or contains a line break.
    Lines,
}

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The format of the output.
    #[arg(long, value_name = "FORMAT", default_value = "ndjson")]
    format: ExportFormat,
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY", default_value = "")]
    prefix: OsString,
    /// Read at this timestamp instead of now.
    #[arg(long, value_name = "TIMESTAMP")]
    at: Option<Timestamp>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let mut options = ScanOptions::all();
    options.prefix = input::bound(&args.prefix, context.hex)?;
    options.at = args.at;
    let client = context.client().await?;
    // Show no progress bar if the rows are printed on a terminal, because the bar would be mixed with the
    // rows.
    let bar = if std::io::stdout().is_terminal() {
        ProgressBar::hidden()
    } else {
        progress::bar(None, progress::Unit::Keys)
    };
    let (mut rows, mut out) = (client.scan(options), output::stdout());
    let mut options = RowOptions { hex: context.hex, is_first: true };
    while let Some(row) = rows.next().await.transpose()? {
        write_row(&mut out, args.format, &row.key, &row.record.value, options)?;
        options.is_first = false;
        bar.inc(1);
    }
    out.flush()?;
    Ok(Exit::Success)
}

#[derive(Clone, Copy, Debug)]
pub struct RowOptions {
    /// Whether to write the key and the value in hexadecimal. [`ExportFormat::Lines`] ignores this, and
    /// writes the value unchanged.
    pub hex: bool,
    /// Whether this is the first row of the file.
    pub is_first: bool,
}

/// Writes one row.
///
/// # Errors
/// `Invalid` for a value that `import` would not restore exactly.
pub fn write_row(
    out: &mut impl Write,
    format: ExportFormat,
    key: &[u8],
    value: &[u8],
    options: RowOptions,
) -> Result<(), CliError> {
    match format {
        ExportFormat::Ndjson => {
            let object = serde_json::json!({}).with_bytes("key", key, options.hex);
            writeln!(out, "{}", object.with_bytes("value", value, options.hex))?;
        }
        ExportFormat::Lines => {
            records::check_line(value, options.is_first).map_err(|reason| {
                Error::invalid(format!(
                    "the value of key {} {reason}, which --format lines can't represent: use --format ndjson",
                    output::key(key, options.hex)
                ))
            })?;
            out.write_all(value)?;
            out.write_all(b"\n")?;
        }
    }
    Ok(())
}
