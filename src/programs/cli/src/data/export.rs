//! `kvorum export`: write all rows, or only rows with a prefix, to standard output in key order.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::io::{self, Write};

use clap::ValueEnum;
use indicatif::ProgressBar;
use serde_json::{Value, json};

use crate::tuning::{EXPORT_STEP_BYTES, EXPORT_STEP_ROWS};
use crate::{input, records};
use kvorum_client::{Client, Row, Scan, ScanOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::ObjectExt;
use kvorum_command::{output, progress};
use kvorum_input_formats::json::EXPORT_FAILED;
use kvorum_types::{Error, Result, Timestamp, escape_controls};

/// The time at which each lease ends, in milliseconds since 1970.
type LeaseEnds = HashMap<u64, u64>;

const EXAMPLES: &str = "\
Examples:
  kvorum export > everything.ndjson
  kvorum export --prefix user/ --format lines > users.ndjson     only the values, one per line
  ts=$(kvorum timestamp)
  kvorum export --at $ts > snapshot.ndjson                       the rows at that timestamp
  kvorum export --hex > everything.ndjson                        all keys and values in hexadecimal

The export is a consistent snapshot. The format ndjson has one object per row: {\"key\":...,\"value\":...}. \
Keys and values that are not UTF-8 are written in hexadecimal, as key_hex and value_hex. A key with an \
expiry or a lease also has expires_unix_ms. `kvorum import FILE` restores the same keys, values and expiries from it. \
A failed export ends with a line that `import` rejects.";

/// The format of the exported file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum ExportFormat {
    /// One JSON object per row, with the key, the value and the expiry.
    Ndjson,
    /// One value per line, without keys. Fails if a key expires, or if a value is empty or contains a line break.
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
    let is_terminal = output::stdout_is_terminal();
    // A progress bar would be mixed with the rows on a terminal.
    let bar = if is_terminal {
        ProgressBar::hidden()
    } else {
        progress::bar(None, progress::Unit::Keys)
    };
    let mut out = output::ExactOutput::new()?;
    let result = match args.format {
        ExportFormat::Ndjson => {
            let mut objects = ObjectWriter::new(&mut out);
            let result = write_objects(context, &args, &mut objects, &bar).await;
            // A program that reads the rows from a pipe or a file doesn't see the exit code.
            if let Err(CliError::Error(error)) = &result
                && !is_terminal
            {
                objects.write(&json!({ EXPORT_FAILED: error.message }))?;
            }
            objects.finish()?;
            result
        }
        ExportFormat::Lines => write_lines(context, &args, &mut out, &bar).await,
    };
    out.flush()?;
    bar.finish_and_clear();
    result.map(|()| Exit::Success)
}

async fn scan(context: &CliContext, args: &Args) -> Result<(Client, Scan), CliError> {
    let mut options = ScanOptions::within(input::prefix_range(&args.prefix, context.hex)?);
    options.at = args.at;
    let client = context.client().await?;
    let rows = client.scan(options);
    Ok((client, rows))
}

async fn write_objects(
    context: &CliContext,
    args: &Args,
    out: &mut ObjectWriter<impl Write>,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    let (client, mut scan) = scan(context, args).await?;
    let mut lease_ends = LeaseEnds::new();
    while let Some(rows) = next_rows(&mut scan).await? {
        look_up_leases(&client, &rows, &mut lease_ends).await?;
        for Row { key, record } in &rows {
            let lease_end = lease_ends.get(&record.lease).copied();
            let expires_unix_ms = record.expiry.unix_ms().or(lease_end);
            out.write(&exported_row(
                key,
                &record.value,
                expires_unix_ms,
                context.hex,
            ))?;
        }
        bar.inc(rows.len() as u64);
    }
    Ok(())
}

/// Returns the next rows, whose leases are looked up together, or `None` at the end.
async fn next_rows(scan: &mut Scan) -> Result<Option<Vec<Row>>> {
    let mut rows = Vec::new();
    let mut size_bytes = 0;
    while rows.len() < EXPORT_STEP_ROWS
        && size_bytes < EXPORT_STEP_BYTES
        && let Some(row) = scan.next().await.transpose()?
    {
        size_bytes += row.key.len() + row.record.value.len();
        rows.push(row);
    }
    Ok((!rows.is_empty()).then_some(rows))
}

/// Adds the leases of `rows` to `ends`. Each lease is looked up once, so that all its keys expire together. One that has
/// ended since the snapshot ends now.
async fn look_up_leases(client: &Client, rows: &[Row], ends: &mut LeaseEnds) -> Result<()> {
    let leases = rows.iter().map(|row| row.record.lease);
    let unknown: BTreeSet<u64> = leases
        .filter(|lease| *lease != 0 && !ends.contains_key(lease))
        .collect();
    if unknown.is_empty() {
        return Ok(());
    }
    let remaining = client
        .connection()
        .remaining_lease_times(unknown.clone())
        .await?;
    // This timestamp is later than the reply, so no key expires before its lease.
    let now = client.timestamp().await?;
    for lease in unknown {
        let remaining_ms = remaining
            .get(&lease)
            .map_or(0, |time| time.as_millis() as u64);
        ends.insert(lease, now.unix_ms() + remaining_ms);
    }
    Ok(())
}

pub fn exported_row(key: &[u8], value: &[u8], expires_unix_ms: Option<u64>, hex: bool) -> Value {
    json!({})
        .with_bytes("key", key, hex)
        .with_bytes("value", value, hex)
        .with_some("expires_unix_ms", expires_unix_ms)
}

/// Writes one JSON object per line. The end of a line is only written together with the next line, or by
/// [`finish`](Self::finish). So if the process is killed, the output ends within a line, which `import` rejects.
struct ObjectWriter<W> {
    out: W,
    line: Vec<u8>,
    has_open_line: bool,
}

impl<W: Write> ObjectWriter<W> {
    const LINE_END: &[u8] = b"}\n";

    fn new(out: W) -> Self {
        Self {
            out,
            line: Vec::new(),
            has_open_line: false,
        }
    }

    fn write(&mut self, object: &Value) -> io::Result<()> {
        self.line.clear();
        if self.has_open_line {
            self.line.extend(Self::LINE_END);
        }
        let json = serde_json::to_string(object)?;
        self.line
            .extend_from_slice(escape_controls(&json).as_bytes());
        assert_eq!(self.line.pop(), Some(b'}'), "a row is an object");
        self.has_open_line = true;
        self.out.write_all(&self.line)
    }

    fn finish(mut self) -> io::Result<()> {
        if self.has_open_line {
            self.out.write_all(Self::LINE_END)?;
        }
        Ok(())
    }
}

async fn write_lines(
    context: &CliContext,
    args: &Args,
    out: &mut impl Write,
    bar: &ProgressBar,
) -> Result<(), CliError> {
    let (_, mut rows) = scan(context, args).await?;
    let mut is_first = true;
    while let Some(Row { key, record }) = rows.next().await.transpose()? {
        if !record.is_permanent() {
            return Err(Error::invalid(format!(
                "the key {} has an expiry or a lease, which --format lines can't represent: use --format ndjson",
                output::key(&key, context.hex)
            ))
            .into());
        }
        write_line(out, &key, &record.value, context.hex, is_first)?;
        is_first = false;
        bar.inc(1);
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_input_formats::json::check_object;

    #[test]
    fn an_unfinished_export_ends_with_an_invalid_line() {
        let mut objects = ObjectWriter::new(Vec::new());
        for key in [b"a", b"b"] {
            objects
                .write(&exported_row(key, b"}", None, false))
                .unwrap();
            let last_line = objects.out.rsplit(|byte| *byte == b'\n').next().unwrap();
            assert!(!last_line.is_empty() && check_object(last_line).is_err());
        }
    }
}
