//! Reads the records of a file one at a time, from NDJSON, a JSON array, CSV or plain lines.

mod columns;
mod keys;
mod table;

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::ValueEnum;

use keys::{KeyElementType, RecordId, RecordKeys};
use kvorum_command::exit::file_error;
use kvorum_command::output;
use kvorum_input_formats::array::ArrayReader;
pub use kvorum_input_formats::lines::BadLine;
use kvorum_input_formats::lines::{Line, LineReader, ReadError, ReadResult, bad_line};
use kvorum_input_formats::{json, text};
use kvorum_protocol::convert::checked_expiry;
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use kvorum_types::{Error, Expiry, Result};
pub use table::CsvArgs;
use table::Table;

/// The format of a file of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum FileFormat {
    /// One JSON object per line, or a JSON array of objects. The field that --key names is the key, and the
    /// whole object is the value. Without --key, the file must be the output of `export`.
    Ndjson,
    /// Comma-separated values with a header. The column that --key names is the key. The value is the row as
    /// a JSON object.
    Csv,
    /// Plain text. Each line is both the key and the value.
    Lines,
}

/// The source of records, and how they are converted to keys and values.
#[derive(clap::Args, Debug, Clone)]
pub struct SourceArgs {
    /// The file, or `-` for standard input. It can be compressed with gzip.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The format of the file. [default: csv for *.csv, *.tsv and *.tab, also with .gz, otherwise ndjson]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<FileFormat>,
    /// The column or field that is the key. Use a path such as /address/city for a nested field.
    #[arg(long, value_name = "FIELD")]
    pub key: Option<String>,
    /// The type of the key's element, if the prefix is a tuple. Required for CSV files. [default: integer for a JSON
    /// number, otherwise string]
    #[arg(long, value_name = "TYPE")]
    pub key_type: Option<KeyElementType>,
    /// A prefix to add to every key. If it is a tuple, each key becomes an additional element.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub prefix: OsString,
    #[command(flatten)]
    pub csv: CsvArgs,
}

impl SourceArgs {
    /// The format that was given, or the default for the file's name.
    pub fn format(&self) -> FileFormat {
        self.format.unwrap_or(match self.extension().as_str() {
            "csv" | "tsv" | "tab" => FileFormat::Csv,
            _ => FileFormat::Ndjson,
        })
    }

    /// The file's name in messages.
    pub fn name(&self) -> String {
        if self.file == Path::new("-") {
            "standard input".to_owned()
        } else {
            self.file.display().to_string()
        }
    }

    fn is_tab_separated(&self) -> bool {
        matches!(self.extension().as_str(), "tsv" | "tab")
    }

    /// The extension before any `.gz`, in lower case.
    fn extension(&self) -> String {
        let name = self.file.to_string_lossy().to_lowercase();
        let extension = Path::new(name.trim_end_matches(".gz")).extension();
        extension.unwrap_or_default().to_string_lossy().into_owned()
    }
}

/// Tells the user how an unusual file was read. Each note is printed only for its first line.
struct Notes {
    file: String,
    print: fn(String),
    printed: Vec<&'static str>,
}

impl Notes {
    fn add(&mut self, line: u64, note: &'static str) {
        if !self.printed.contains(&note) {
            self.printed.push(note);
            (self.print)(format!("note: line {line} of {}: {note}", self.file));
        }
    }
}

/// A key and its value, converted from a record of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InputRecord {
    /// The line on which the record starts, counted from 1.
    pub line: u64,
    /// The key, which starts with the value of `--prefix`.
    pub key: Bytes,
    pub value: Bytes,
    /// Only exported rows can have an expiry.
    pub expiry: Expiry,
}

impl InputRecord {
    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

pub type ParsedRecord = Result<InputRecord, BadLine>;

/// An iterator over the records of a file. It does blocking I/O: use it on a separate thread.
pub struct RecordReader {
    input: LineReader,
    layout: RecordLayout,
    notes: Notes,
    args: SourceArgs,
    keys: RecordKeys,
}

/// How records are separated.
enum RecordLayout {
    /// Each line is both a key and its value.
    Lines,
    /// Each line is a JSON object.
    Objects,
    /// The file is a JSON array of objects.
    Array(ArrayReader),
    Csv(Box<Table>),
}

impl RecordReader {
    /// Opens the file. If `hex` is set, the value of `--prefix` is in hexadecimal.
    ///
    /// # Errors
    /// `Invalid` if the file can't be opened, if `--key` is missing or unknown, or if the header of a CSV
    /// file is invalid.
    pub fn open(args: &SourceArgs, hex: bool) -> Result<Self> {
        let file = crate::input::open(&args.file)
            .map_err(|error| file_error(&args.file, "open", &error))?;
        Self::with_notes(file, args, hex, output::note)
    }

    /// Reads records from `reader` instead of opening the file in `args`, and prints no notes.
    pub fn new(reader: Box<dyn Read + Send>, args: &SourceArgs, hex: bool) -> Result<Self> {
        Self::with_notes(reader, args, hex, drop)
    }

    fn with_notes(
        reader: Box<dyn Read + Send>,
        args: &SourceArgs,
        hex: bool,
        print: fn(String),
    ) -> Result<Self> {
        let format = args.format();
        if format == FileFormat::Lines && args.key.is_some() {
            return Err(Error::invalid(
                "--key can't be used with --format lines: the line itself is the key",
            ));
        }
        if format != FileFormat::Csv
            && let Some(option) = args.csv.any_option()
        {
            return Err(Error::invalid(format!(
                "{option} can only be used with CSV files: add --format csv"
            )));
        }
        let keys = RecordKeys::new(args, hex)?;
        let read_error = |error| file_error(&args.file, "read", &error);
        let mut input = LineReader::new(reader).map_err(read_error)?;
        let mut notes = Notes {
            file: args.name(),
            print,
            printed: Vec::new(),
        };
        let layout = match format {
            FileFormat::Lines => RecordLayout::Lines,
            FileFormat::Ndjson => match ArrayReader::detect(&mut input).map_err(read_error)? {
                Some(elements) => RecordLayout::Array(elements),
                None => RecordLayout::Objects,
            },
            FileFormat::Csv => match Table::open(&mut input, args, &mut notes) {
                Ok(table) => RecordLayout::Csv(Box::new(table)),
                Err(ReadError::File(error)) => return Err(read_error(error)),
                Err(ReadError::Line(BadLine { line, reason })) => {
                    let message = format!("line {line} of {}: {reason}", args.name());
                    return Err(Error::invalid(message));
                }
            },
        };
        Ok(Self {
            input,
            layout,
            notes,
            args: args.clone(),
            keys,
        })
    }

    /// Returns whether the next line can be read without waiting for input.
    pub fn has_buffered_line(&self) -> bool {
        self.input.has_buffered_line()
    }

    fn read(&mut self) -> ReadResult<Option<InputRecord>> {
        let next = match &mut self.layout {
            RecordLayout::Lines | RecordLayout::Objects => self.next_nonblank_line()?,
            RecordLayout::Array(elements) => elements.next(&mut self.input)?,
            RecordLayout::Csv(table) => {
                let Some(row) = table.next(&mut self.input, &mut self.notes)? else {
                    return Ok(None);
                };
                let record = self.record(row.line, RecordId::Text(row.key.as_bytes()), row.json);
                return Ok(Some(record.map_err(|reason| bad_line(row.line, reason))?));
            }
        };
        let Some(line) = next else {
            return Ok(None);
        };
        let record = match self.layout {
            RecordLayout::Lines => self.line_record(&line),
            _ => self.object_record(&line),
        };
        if record.is_err() {
            check_export_complete(line.text())?;
        }
        Ok(Some(
            record.map_err(|reason| bad_line(line.number, reason))?,
        ))
    }

    fn next_nonblank_line(&mut self) -> ReadResult<Option<Line>> {
        while let Some(line) = self.input.next_line()? {
            if !line.text().trim_ascii().is_empty() {
                return Ok(Some(line));
            }
        }
        Ok(None)
    }

    fn line_record(&mut self, line: &Line) -> Result<InputRecord, String> {
        let mut note = |note| self.notes.add(line.number, note);
        match str::from_utf8(line.text()) {
            Err(_) => note("the line is not UTF-8, and is read as bytes"),
            Ok(key) if key.trim() != key => note("the spaces around the line are part of the key"),
            Ok(key) if key.contains(|next| text::invisible(next).is_some()) => {
                note("the key has a control character or an invisible one");
            }
            Ok(_) => {}
        }
        let value = line.text().to_vec();
        self.record(line.number, RecordId::Text(line.text()), value)
    }

    /// Converts a JSON object to a record. With `--key`, a field of the object is the key, and the object is the
    /// value. Without `--key`, the object is a row in the format of `export`, which contains both.
    fn object_record(&self, line: &Line) -> Result<InputRecord, String> {
        let object = json::check_object(line.text())?;
        let Some(field) = &self.args.key else {
            let row = json::exported_row(object)?;
            let expiry = checked_expiry(row.expiry).map_err(|error| error.message)?;
            let record = self.record(line.number, RecordId::Exported(&row.key), row.value)?;
            return Ok(InputRecord { expiry, ..record });
        };
        let key = json::key(object, field)?;
        let id = match &key {
            json::KeyField::String(text) => RecordId::Text(text.as_bytes()),
            json::KeyField::Number(text) => RecordId::Number(text.as_bytes()),
        };
        let value = match self.layout {
            RecordLayout::Array(_) => json::compact(object),
            _ => object.to_owned(),
        };
        self.record(line.number, id, value)
    }

    fn record(
        &self,
        line: u64,
        id: RecordId<'_>,
        value: impl Into<Bytes>,
    ) -> Result<InputRecord, String> {
        let value = value.into();
        let key = self.keys.key(id)?;
        check_size("key", key.len(), MAX_KEY_BYTES)?;
        check_size("value", value.len(), MAX_VALUE_BYTES)?;
        Ok(InputRecord {
            line,
            key: key.into(),
            value,
            expiry: Expiry::Never,
        })
    }
}

impl Iterator for RecordReader {
    type Item = Result<ParsedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(match self.read().transpose()? {
            Ok(record) => Ok(Ok(record)),
            Err(ReadError::Line(bad)) => Ok(Err(bad)),
            Err(ReadError::File(error)) => Err(file_error(&self.args.file, "read", &error)),
        })
    }
}

fn check_size(part: &str, size_bytes: usize, max_bytes: usize) -> Result<(), String> {
    if size_bytes > max_bytes {
        return Err(format!(
            "the {part} has {size_bytes} bytes, more than the limit of {max_bytes}"
        ));
    }
    Ok(())
}

/// Fails for the last line of a failed export. That is a fault of the whole file, which can't be skipped like an invalid line.
fn check_export_complete(text: &[u8]) -> io::Result<()> {
    match json::export_failure(text) {
        None => Ok(()),
        Some(reason) => Err(io::Error::other(format!(
            "the export has failed with {reason}, so it lacks rows: export them again"
        ))),
    }
}

/// Checks that a value can be written as a line of text and restored exactly by `import --format lines`.
/// `is_first` is true for the first line of the file.
pub fn check_line(value: &[u8], is_first: bool) -> Result<(), &'static str> {
    match value {
        [] => Err("is empty"),
        _ if value.contains(&b'\n') => Err("contains a line break"),
        _ if value.contains(&b'\r') => Err("contains a carriage return"),
        _ if value.trim_ascii().is_empty() => Err("has only white space"),
        _ if value.starts_with(text::BOM.as_bytes()) => Err("starts with a byte order mark"),
        _ if is_first && text::has_signature(value) => {
            Err("starts with a byte order mark, or like a compressed file")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod saved_tests;
#[cfg(test)]
mod tests;
