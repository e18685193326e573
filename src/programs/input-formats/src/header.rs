//! Finds the header of a CSV file: the first row that has the key column, with any usual delimiter.

use itertools::Itertools;

use crate::csv::{CsvReader, Dialect};
use crate::lines::{LineReader, ReadError, ReadResult, bad_line};
use crate::text::{NOT_UTF_8, remark};

/// The header must begin within this number of lines.
const MAX_LINES: usize = 50;

pub struct Header {
    pub line: u64,
    /// The names of the columns. They can be empty.
    pub names: Vec<String>,
    pub dialect: Dialect,
    /// Whether text above the header was skipped.
    pub has_title: bool,
    /// The number of lines from the start of the file to the end of the header.
    end: usize,
}

impl Header {
    /// Parses the row that follows the next `index` lines, without consuming it.
    fn peek(csv: &mut CsvReader, input: &mut LineReader, index: usize) -> ReadResult<Option<Self>> {
        let Some(row) = csv.peek(input, index)? else {
            return Ok(None);
        };
        let names = row.fields.into_iter().map(String::from_utf8_lossy_owned);
        Ok(Some(Self {
            line: row.line,
            names: names.collect(),
            dialect: csv.dialect,
            has_title: false,
            end: index + csv.line_count,
        }))
    }

    /// Returns the column with this name. Case matters only if several names differ in nothing else.
    pub fn column(&self, name: &str) -> ReadResult<usize> {
        let exact = self.names.iter().position(|other| other == name);
        match (exact, &self.similar_columns(name)[..]) {
            (Some(column), _) | (None, &[column]) => Ok(column),
            (None, []) => Err(self.error(&format!("unknown column {name:?}"))),
            _ => Err(self.error(&format!("{name:?} can mean several columns"))),
        }
    }

    fn similar_columns(&self, name: &str) -> Vec<usize> {
        let name = name.trim().to_lowercase();
        let is_similar = |other: &String| other.trim().to_lowercase() == name;
        self.names.iter().positions(is_similar).collect()
    }

    fn named_columns(&self) -> usize {
        self.names.iter().filter(|name| !name.is_empty()).count()
    }

    fn is_wide(&self) -> bool {
        self.named_columns() > 1
    }

    /// Whether this row can be a title that merely mentions the key column, such as `Sorted by,id,,`.
    fn may_be_title(&self) -> bool {
        !self.is_wide() || self.names.iter().any(String::is_empty)
    }

    fn is_title_of(&self, next: &Self) -> bool {
        let is_same_table = !self.is_wide() || self.dialect.delimiter == next.dialect.delimiter;
        is_same_table && next.named_columns() > self.named_columns()
    }

    fn error(&self, problem: &str) -> ReadError {
        let names = format!("{:.1000}", self.names.join(", "));
        let reason = format!("{problem}. The columns are: {names}{}", remark(&names));
        bad_line(self.line, reason)
    }
}

/// Reads up to the end of the header. Of the possible `dialects`, the first is the default for a single column.
pub fn find(input: &mut LineReader, key: Option<&str>, dialects: &[Dialect]) -> ReadResult<Header> {
    let mut readers: Vec<_> = dialects.iter().copied().map(CsvReader::new).collect();
    let missing = match key {
        None => "a CSV file needs --key COLUMN, the column with the key".to_owned(),
        Some(key) => format!(
            "none of the first {MAX_LINES} lines has the column {key:?}: correct --key, or set the separator with --delimiter"
        ),
    };
    let has_key = |row: &Header| key.is_some_and(|key| !row.similar_columns(key).is_empty());
    // The errors for the first row with several columns, and for the first row at all.
    let mut wide_error = None;
    let mut first_error = None;
    let mut found: Option<Header> = None;
    for index in 0..MAX_LINES {
        let mut rows = Vec::new();
        let mut invalid = None;
        for reader in &mut readers {
            match Header::peek(reader, input, index) {
                Ok(row) => rows.extend(row),
                Err(error @ ReadError::File(_)) => return Err(error),
                Err(error) => invalid = invalid.or(Some(error)),
            }
        }
        if rows.iter().any(|row| row.named_columns() == 0) {
            continue;
        }
        let has_title = first_error.is_some();
        rows.sort_by_key(|row| !row.is_wide());
        let wide = rows.first().filter(|row| row.is_wide());
        wide_error = wide_error.or(wide.map(|row| row.error(&missing)).or(invalid));
        first_error = first_error.or(rows.first().map(|row| row.error(&missing)));

        rows.retain(has_key);
        if let [first, second, ..] = &rows[..]
            && second.is_wide()
        {
            let [one, other] = [first, second].map(|row| char::from(row.dialect.delimiter));
            let reason = format!("the separator can be {one:?} or {other:?}: set --delimiter");
            return Err(bad_line(first.line, reason));
        }
        // A row is a title if the next one has the name of the key column, too, and more other names.
        let is_better = |row: &Header| found.as_ref().is_none_or(|title| title.is_title_of(row));
        match rows.into_iter().next().filter(is_better) {
            Some(row) => found = Some(Header { has_title, ..row }),
            None if found.is_some() => break,
            None => {}
        }
        if found.as_ref().is_some_and(|row| !row.may_be_title()) {
            break;
        }
    }

    if found.is_none()
        && let Some(Ok(first)) = input.peek(0)?
        && let b"{" | b"[" | [b'{', b'"', ..] | [b'[', b'{', ..] = first.text().trim_ascii()
    {
        let reason = "this is JSON, not CSV: add --format ndjson";
        return Err(bad_line(first.number, reason));
    }
    let empty = || bad_line(1, "the file is empty, but a CSV file needs a header");
    let header = found.ok_or_else(|| wide_error.or(first_error).unwrap_or_else(empty))?;
    if header.names.concat().contains(char::REPLACEMENT_CHARACTER) {
        return Err(bad_line(header.line, format!("the header {NOT_UTF_8}")));
    }
    input.advance(header.end);
    Ok(header)
}

/// Consumes a first line such as `sep=;`, from which Excel reads the delimiter, and returns the delimiter.
pub fn declared_delimiter(input: &mut LineReader) -> ReadResult<Option<u8>> {
    if let Some(Ok(first)) = input.peek(0)?
        && let [b's', b'e', b'p', b'=', delimiter, ..]
        | [b'"', b's', b'e', b'p', b'=', delimiter, b'"', ..] =
            first.text().to_ascii_lowercase()[..]
        && (delimiter == b'\t' || delimiter.is_ascii_punctuation())
    {
        input.advance(1);
        return Ok(Some(delimiter));
    }
    Ok(None)
}
