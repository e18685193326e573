//! `kvorum export`: write all rows, or only rows with a prefix, to standard output in key order.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};

use clap::ValueEnum;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::objects::ObjectExt;
use crate::{input, output, progress, records};
use kvorum_client::{Row, ScanOptions};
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
FILE` restores the same keys and values from it, but no expiries or leases.";

/// The format of the exported file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum ExportFormat {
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
    let mut options = ScanOptions::within(input::prefix_range(&args.prefix, context.hex)?);
    options.at = args.at;
    let client = context.client().await?;
    // Show no progress bar if the rows are printed on a terminal, because the bar would be mixed with the
    // rows.
    let bar = if std::io::stdout().is_terminal() {
        ProgressBar::hidden()
    } else {
        progress::bar(None, progress::Unit::Keys)
    };
    let mut rows = client.scan(options);
    let mut out = output::stdout();
    let mut is_first = true;
    let mut expiring_keys = 0_u64;
    while let Some(Row { key, record }) = rows.next().await.transpose()? {
        match args.format {
            ExportFormat::Ndjson => {
                writeln!(out, "{}", exported_row(&key, &record.value, context.hex))?
            }
            ExportFormat::Lines => {
                write_line(&mut out, &key, &record.value, context.hex, is_first)?
            }
        }
        is_first = false;
        expiring_keys += u64::from(!record.is_permanent());
        bar.inc(1);
    }
    out.flush()?;
    bar.finish_and_clear();
    if expiring_keys > 0 {
        output::note(format!(
            "warning: the export omits the expiry or the lease of {expiring_keys} of its keys, so imported copies \
             never expire: use `kvorum backup` to keep them"
        ));
    }
    Ok(Exit::Success)
}

pub fn exported_row(key: &[u8], value: &[u8], hex: bool) -> Value {
    json!({})
        .with_bytes("key", key, hex)
        .with_bytes("value", value, hex)
}

/// Writes a value unchanged, even if `hex` is set. `is_first` is true for the first line of the file.
///
/// # Errors
/// `Invalid` for a value that `import` would not restore exactly.
pub fn write_line(
    out: &mut impl Write,
    key: &[u8],
    value: &[u8],
    hex: bool,
    is_first: bool,
) -> Result<(), CliError> {
    records::check_line(value, is_first).map_err(|reason| {
        Error::invalid(format!(
            "the value of key {} {reason}, which --format lines can't represent: use --format ndjson",
            output::key(key, hex)
        ))
    })?;
    out.write_all(value)?;
    Ok(out.write_all(b"\n")?)
}
