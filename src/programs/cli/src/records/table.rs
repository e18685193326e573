//! Converts the rows of a CSV file to JSON objects.

use std::collections::{BTreeMap, HashMap};
use std::io;

use clap::ValueEnum;
use itertools::Itertools;
use serde_json::Value;

use super::columns::{self, DecimalMark, NumberFormat, TypedColumn};
use super::{Notes, SourceArgs};
use kvorum_definitions::index::DatumType;
use kvorum_input_formats::csv::{CsvReader, Dialect, Row};
use kvorum_input_formats::header::{self, Header};
use kvorum_input_formats::lines::{LineReader, ReadResult, bad_line};
use kvorum_input_formats::text::{NOT_UTF_8, remark};

/// The keys that suggest a row of totals.
const TOTALS: [&str; 4] = ["total", "totals", "sum", "grand total"];

#[derive(clap::Args, Debug, Clone, Default)]
pub struct CsvArgs {
    /// The column separator of a CSV file: one character, or `tab`. [default: the comma, semicolon, tab or | that
    /// separates the key column in the header]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    pub delimiter: Option<u8>,
    /// The line of a CSV file on which the header begins. The lines above it are skipped. [default: the first line with
    /// the key column, if only titles are above it]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub header_line: Option<u64>,
    /// Store a column of a CSV file as a number or bool, such as amount:number. An empty field becomes null. Repeat
    /// the option for more columns. [default: string]
    #[arg(long, value_name = "NAME:TYPE")]
    pub column: Vec<TypedColumn>,
    /// The decimal mark in columns of numbers. With this option, the numbers can have separators of thousands.
    #[arg(long, value_name = "MARK")]
    pub decimal_mark: Option<DecimalMark>,
    /// The meaning of a quote at the start of a field. [default: enclose, unless that could merge the rows of a
    /// tab-separated file]
    #[arg(long, value_name = "MEANING")]
    pub quotes: Option<QuoteMeaning>,
    /// Keep the spaces around the unquoted fields of a CSV file.
    #[arg(long)]
    pub keep_spaces: bool,
}

impl CsvArgs {
    /// Returns one of the options that are set.
    pub fn any_option(&self) -> Option<&'static str> {
        let options = [
            ("--delimiter", self.delimiter.is_some()),
            ("--header-line", self.header_line.is_some()),
            ("--column", !self.column.is_empty()),
            ("--decimal-mark", self.decimal_mark.is_some()),
            ("--quotes", self.quotes.is_some()),
            ("--keep-spaces", self.keep_spaces),
        ];
        options
            .into_iter()
            .find_map(|(name, is_set)| is_set.then_some(name))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum QuoteMeaning {
    /// The field extends to the closing quote, and can contain separators and line breaks.
    Enclose,
    /// The quote is an ordinary character.
    Literal,
}

pub fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [b'"' | b'\r' | b'\n'] => Err("quotes and line breaks can't separate columns".to_owned()),
        [byte] if byte.is_ascii() => Ok(*byte),
        _ => Err("give one ASCII character such as ';', or `tab`".to_owned()),
    }
}

/// A row as a JSON object.
pub struct RowObject {
    pub line: u64,
    pub key: String,
    pub json: String,
}

pub struct Table {
    rows: CsvReader,
    header: Header,
    key_column: usize,
    types: Vec<DatumType>,
    numbers: NumberFormat,
    has_explicit_quotes: bool,
    /// The number of fields in the first row. All rows can have the same empty fields after the last column.
    first_width: Option<usize>,
}

impl Table {
    /// Reads the header, and finds the columns that the options name.
    pub fn open(input: &mut LineReader, args: &SourceArgs, notes: &mut Notes) -> ReadResult<Self> {
        let options = &args.csv;
        let delimiters = match options.delimiter.or(header::declared_delimiter(input)?) {
            Some(delimiter) => &[delimiter][..],
            None if args.is_tab_separated() => b"\t,;|",
            None => b",;\t|",
        };
        let dialect = |&delimiter| Dialect {
            delimiter,
            has_quoting: options.quotes != Some(QuoteMeaning::Literal),
            keeps_spaces: options.keep_spaces,
        };
        let dialects: Vec<Dialect> = delimiters.iter().map(dialect).collect();
        let header = header::find(input, args.key.as_deref(), &dialects, options.header_line)?;
        if header.has_title {
            notes.add(
                header.line,
                "this line is the header, so the lines above it were skipped",
            );
        }

        let mut positions = HashMap::new();
        for (column, name) in header.names.iter().enumerate() {
            if let Some(earlier) = positions.insert(name, column)
                && !name.is_empty()
            {
                let reason = format!(
                    "columns {} and {} are both named {name:?}: rename one, or its values would be lost",
                    earlier + 1,
                    column + 1
                );
                return Err(bad_line(header.line, reason));
            }
        }
        let mut types = vec![DatumType::String; header.names.len()];
        for column in &options.column {
            types[header.column(&column.name)?] = column.datum_type;
        }
        Ok(Self {
            rows: CsvReader::new(header.dialect),
            key_column: header.column(args.key.as_deref().unwrap_or_default())?,
            types,
            numbers: NumberFormat {
                mark: options.decimal_mark,
                may_have_decimal_commas: header.dialect.delimiter != b',',
            },
            has_explicit_quotes: options.quotes.is_some(),
            first_width: None,
            header,
        })
    }

    /// Returns the next row that is not empty.
    pub fn next(
        &mut self,
        input: &mut LineReader,
        notes: &mut Notes,
    ) -> ReadResult<Option<RowObject>> {
        while let Some(row) = self.rows.next(input)? {
            let line = row.line;
            if row.fields.iter().all(Vec::is_empty) {
                continue;
            }
            if self.repeats_header(&row)? {
                notes.add(line, "the header is repeated, and was skipped");
                continue;
            }
            let object = self.object(row, notes);
            return object.map(Some).map_err(|reason| bad_line(line, reason));
        }
        Ok(None)
    }

    /// Returns whether a row is the header of another file that was appended. Fails if its columns have another order,
    /// because all later rows would be misread.
    fn repeats_header(&self, row: &Row) -> io::Result<bool> {
        let names = &self.header.names;
        let key_name = names[self.key_column].as_bytes();
        let is_key_name = |field: &Vec<u8>| field.eq_ignore_ascii_case(key_name);
        if row.fields.len() < 2 || !row.fields.iter().any(is_key_name) {
            return Ok(false);
        }

        let lower_case = |name: &[u8]| name.to_ascii_lowercase();
        let expected = names.iter().map(String::as_bytes).map(lower_case);
        let found = row.fields.iter().map(Vec::as_slice).map(lower_case);
        if expected.clone().eq(found.clone()) {
            return Ok(true);
        }
        if expected.sorted().eq(found.sorted()) {
            return Err(io::Error::other(format!(
                "line {} repeats the header with another order of the columns: import the rest as a file of its own",
                row.line
            )));
        }
        Ok(false)
    }

    fn object(&mut self, row: Row, notes: &mut Notes) -> Result<RowObject, String> {
        if row.may_be_several && !self.has_explicit_quotes {
            let doubt = "a quote joins this line with the next ones, although each has all columns: add --quotes \
                         literal if they are separate rows, or --quotes enclose if they are one";
            // Unlike comma-separated files, many tab-separated ones are written without quoting.
            if self.header.dialect.delimiter == b'\t' {
                return Err(doubt.to_owned());
            }
            notes.add(row.line, doubt);
        }
        if row.is_trimmed {
            notes.add(
                row.line,
                "spaces around fields were removed: to keep them, add --keep-spaces",
            );
        }
        let text = |(column, field): (usize, Vec<u8>)| {
            String::from_utf8(field).map_err(|_| format!("column {} {NOT_UTF_8}", column + 1))
        };
        let fields: Vec<String> = row.fields.into_iter().enumerate().map(text).try_collect()?;
        self.check_width(&fields)?;

        let mut members = BTreeMap::new();
        for (column, (name, field)) in self.header.names.iter().zip(&fields).enumerate() {
            if name.is_empty() && field.is_empty() {
                continue;
            }
            let json =
                columns::to_json(field, self.types[column], self.numbers).map_err(|reason| {
                    let shown = format!("{field:.100}");
                    format!("{shown:?} in column {name:?} {reason}")
                })?;
            if members.insert(name.as_str(), json).is_some() {
                return Err(format!(
                    "column {} has a value, but no name in the header on line {}",
                    column + 1,
                    self.header.line
                ));
            }
        }
        let key = fields.get(self.key_column).cloned().unwrap_or_default();
        if key.is_empty() {
            return Err(format!(
                "the key is empty (column {}, {:?}): every row needs a unique key",
                self.key_column + 1,
                self.header.names[self.key_column]
            ));
        }
        if TOTALS.iter().any(|word| key.eq_ignore_ascii_case(word)) {
            let note = "this looks like a row of totals, but is read as a record";
            notes.add(row.line, note);
        }
        let members = members
            .into_iter()
            .map(|(name, json)| format!("{}:{json}", Value::from(name)));
        let json = format!("{{{}}}", members.format(","));
        Ok(RowObject {
            line: row.line,
            key,
            json,
        })
    }

    /// Checks that a row has a field for each column, apart from empty columns at the right.
    fn check_width(&mut self, fields: &[String]) -> Result<(), String> {
        let names = &self.header.names;
        let all_empty = |texts: &[String]| texts.iter().all(String::is_empty);
        let is_padded = fields.get(names.len()..).is_some_and(all_empty);
        // If the first row has empty fields after the last column, all rows need the same number of them.
        let padded_width = self.first_width.filter(|width| *width > names.len());
        let fits = match padded_width {
            Some(width) => is_padded && fields.len() == width,
            None if is_padded && self.first_width.is_none() => true,
            None => names.get(fields.len()..).is_some_and(all_empty),
        };
        if !fits {
            let expected = match padded_width.filter(|width| is_padded || fields.len() < *width) {
                Some(width) => format!("the first row has {width}"),
                None => format!("the header has {}", names.len()),
            };
            let remark = remark(fields.first().map_or("", String::as_str));
            return Err(format!(
                "the row has {} fields, but {expected}{remark}",
                fields.len()
            ));
        }
        self.first_width.get_or_insert(fields.len());
        Ok(())
    }
}
