//! Reads the records of a file one at a time, from NDJSON, a JSON array, CSV or plain lines.

mod keys;

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::ValueEnum;
use serde_json::Value;

use crate::exit::file_error;
use keys::{KeyElementType, RecordId, RecordKeys};
use kvorum_input_formats::array::ArrayScanner;
pub use kvorum_input_formats::input::BadLine;
use kvorum_input_formats::input::{self, LineReader, trim_line_break};
use kvorum_input_formats::{csv, json};
use kvorum_protocol::convert::checked_expiry;
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use kvorum_types::{Error, Expiry, Result};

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
    /// The file, or `-` for standard input.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The format of the file. [default: csv for *.csv and *.tsv, otherwise ndjson]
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
    /// The column separator of a CSV file: one character, or `tab`. [default: tab for *.tsv, otherwise a
    /// comma]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub delimiter: Option<u8>,
}

impl SourceArgs {
    /// The format that was given, or the default for the file's name.
    pub fn format(&self) -> FileFormat {
        self.format.unwrap_or(match self.extension().as_str() {
            "csv" | "tsv" => FileFormat::Csv,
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

    fn extension(&self) -> String {
        self.file
            .extension()
            .map(|extension| extension.to_string_lossy().to_lowercase())
            .unwrap_or_default()
    }
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [b'"' | b'\r' | b'\n'] => Err("quotes and line breaks can't separate columns".to_owned()),
        [byte] if byte.is_ascii() => Ok(*byte),
        _ => Err("give one ASCII character such as ';', or `tab`".to_owned()),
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
    Array(ArrayScanner),
    Csv {
        header: Vec<String>,
        key_column: usize,
        delimiter: u8,
    },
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
        Self::new(file, args, hex)
    }

    /// Reads records from `reader` instead of opening the file in `args`.
    pub fn new(reader: Box<dyn Read + Send>, args: &SourceArgs, hex: bool) -> Result<Self> {
        let format = args.format();
        if format == FileFormat::Lines && args.key.is_some() {
            return Err(Error::invalid(
                "--key can't be used with --format lines: the line itself is the key",
            ));
        }
        if format != FileFormat::Csv && args.delimiter.is_some() {
            return Err(Error::invalid(
                "--delimiter can only be used with CSV files: add --format csv",
            ));
        }
        let keys = RecordKeys::new(args, hex)?;
        let read_error = |error| file_error(&args.file, "read", &error);
        let mut input = LineReader::new(reader).map_err(read_error)?;
        if input.is_utf_16 {
            return Err(Error::invalid(format!(
                "{} is encoded in UTF-16: convert it, for example with `iconv -f UTF-16 -t UTF-8`",
                args.name()
            )));
        }
        let layout = match format {
            FileFormat::Lines => RecordLayout::Lines,
            FileFormat::Ndjson if input.peek().map_err(read_error)? == Some(b'[') => {
                RecordLayout::Array(ArrayScanner::default())
            }
            FileFormat::Ndjson => RecordLayout::Objects,
            FileFormat::Csv => open_csv(&mut input, args)?,
        };
        Ok(Self {
            input,
            layout,
            args: args.clone(),
            keys,
        })
    }

    /// Returns whether the next line can be read without waiting for input.
    pub fn has_buffered_line(&mut self) -> bool {
        self.input.has_buffered_line()
    }

    fn read(&mut self) -> io::Result<Option<ParsedRecord>> {
        match &mut self.layout {
            RecordLayout::Csv {
                header,
                key_column,
                delimiter,
            } => {
                let (line, fields) = match csv::read_row(&mut self.input, *delimiter)? {
                    None => return Ok(None),
                    Some(Err(bad)) => return Ok(Some(Err(bad))),
                    Some(Ok(row)) => row,
                };
                let record = row_object(header, *key_column, fields).and_then(|(key, value)| {
                    self.record(line, RecordId::Text(key.as_bytes()), value)
                });
                Ok(Some(record.map_err(|reason| BadLine { line, reason })))
            }
            RecordLayout::Array(elements) => {
                let Some(element) = elements.next(&mut self.input)? else {
                    return Ok(None);
                };
                let line = element.line;
                let text = match element.text {
                    Ok(text) => text,
                    Err(reason) => return Ok(Some(Err(BadLine { line, reason }))),
                };
                let record = json::check_object(&text).and_then(|object| {
                    self.object_record(line, object, json::compact(object).into())
                });
                if record.is_err() {
                    check_export_complete(&text)?;
                }
                Ok(Some(record.map_err(|reason| BadLine { line, reason })))
            }
            RecordLayout::Lines | RecordLayout::Objects => self.read_line(),
        }
    }

    fn read_line(&mut self) -> io::Result<Option<ParsedRecord>> {
        loop {
            let Some(next) = self.input.next_line()? else {
                return Ok(None);
            };
            let line = self.input.line;
            let bytes = match next {
                Ok(bytes) => Bytes::from(bytes),
                Err(reason) => return Ok(Some(Err(BadLine { line, reason }))),
            };
            let text = bytes.slice_ref(trim_line_break(&bytes));

            // Skip empty lines. Among JSON objects, also skip lines that have only whitespace.
            let is_plain_text = matches!(self.layout, RecordLayout::Lines);
            if text.is_empty() || (!is_plain_text && text.trim_ascii().is_empty()) {
                continue;
            }

            let record = if is_plain_text {
                self.record(line, RecordId::Text(&text), text.clone())
            } else {
                json::check_object(&text)
                    .and_then(|object| self.object_record(line, object, text.clone()))
            };
            if record.is_err() {
                check_export_complete(&text)?;
            }
            return Ok(Some(record.map_err(|reason| BadLine { line, reason })));
        }
    }

    /// Converts a valid JSON object to a record. With `--key`, a field of the object is the key, and `value`
    /// is the value. Without `--key`, the object is a row in the format of `export`, which contains both.
    fn object_record(&self, line: u64, object: &str, value: Bytes) -> Result<InputRecord, String> {
        match &self.args.key {
            Some(field) => match json::key(object, field)? {
                json::KeyField::String(text) => {
                    self.record(line, RecordId::Text(text.as_bytes()), value)
                }
                json::KeyField::Number(text) => {
                    self.record(line, RecordId::Number(text.as_bytes()), value)
                }
            },
            None => {
                let row = json::exported_row(object)?;
                let expiry = checked_expiry(row.expiry).map_err(|error| error.message)?;
                let record = self.record(line, RecordId::Exported(&row.key), row.value)?;
                Ok(InputRecord { expiry, ..record })
            }
        }
    }

    fn record(
        &self,
        line: u64,
        id: RecordId<'_>,
        value: impl Into<Bytes>,
    ) -> Result<InputRecord, String> {
        let value = value.into();
        let key = self.keys.key(id)?;
        if key.len() > MAX_KEY_BYTES {
            return Err(format!(
                "the key has {} bytes, more than the limit of {MAX_KEY_BYTES}",
                key.len()
            ));
        }
        if value.len() > MAX_VALUE_BYTES {
            return Err(format!(
                "the value has {} bytes, more than the limit of {MAX_VALUE_BYTES}",
                value.len()
            ));
        }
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
        self.read()
            .map_err(|error| file_error(&self.args.file, "read", &error))
            .transpose()
    }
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
    let mut marks = input::UTF_16_BOMS.into_iter().chain([input::BOM]);
    match value {
        [] => Err("is empty"),
        _ if value.contains(&b'\n') => Err("contains a line break"),
        [.., b'\r'] => {
            Err("ends with a carriage return, which would become part of the line break")
        }
        _ if is_first && marks.any(|mark| value.starts_with(mark)) => {
            Err("starts with a byte order mark")
        }
        _ => Ok(()),
    }
}

/// Reads the header of a CSV file and finds the key column.
fn open_csv(input: &mut LineReader, args: &SourceArgs) -> Result<RecordLayout> {
    let file = args.name();
    let delimiter = args.delimiter.unwrap_or(if args.extension() == "tsv" {
        b'\t'
    } else {
        b','
    });
    let header =
        csv::read_row(input, delimiter).map_err(|error| file_error(&args.file, "read", &error))?;
    let header = match header {
        Some(Ok((_, names))) => names,
        Some(Err(BadLine { line, reason })) => {
            return Err(Error::invalid(format!(
                "invalid header on line {line} of {file}: {reason}"
            )));
        }
        None => {
            return Err(Error::invalid(format!(
                "{file} is empty: a CSV file must start with a header"
            )));
        }
    };

    for (column, name) in header.iter().enumerate() {
        if let Some(earlier) = header[..column].iter().position(|other| other == name) {
            return Err(Error::invalid(format!(
                "columns {} and {} of {file} are both named {name:?}: rename one in the header on line {}, \
                 or its values would be lost",
                earlier + 1,
                column + 1,
                input.line
            )));
        }
    }
    let names = header.join(", ");
    let Some(key) = &args.key else {
        return Err(Error::invalid(format!(
            "a CSV file needs --key COLUMN, the column with the key. The columns of {file} are: {names}"
        )));
    };
    let Some(key_column) = header.iter().position(|name| name == key) else {
        let hint = match header.as_slice() {
            [only] if only.contains([';', '\t', '|', ',']) => {
                ". If these are several columns, set their separator, for example --delimiter ';'"
            }
            _ => "",
        };
        return Err(Error::invalid(format!(
            "unknown column {key:?}. The columns of {file} are: {names}{hint}"
        )));
    };
    Ok(RecordLayout::Csv {
        header,
        key_column,
        delimiter,
    })
}

/// Returns the key of a CSV row, and the row as a JSON object.
fn row_object(
    header: &[String],
    key_column: usize,
    fields: Vec<String>,
) -> Result<(String, String), String> {
    if fields.len() != header.len() {
        return Err(format!(
            "the row has {} fields, but the header has {}",
            fields.len(),
            header.len()
        ));
    }
    let key = fields[key_column].clone();
    if key.is_empty() {
        return Err(format!(
            "the key is empty (column {}, {:?}): every row needs a unique key",
            key_column + 1,
            header[key_column]
        ));
    }
    let object: serde_json::Map<String, Value> = header
        .iter()
        .cloned()
        .zip(fields.into_iter().map(Value::from))
        .collect();
    Ok((key, Value::from(object).to_string()))
}

#[cfg(test)]
mod tests;
