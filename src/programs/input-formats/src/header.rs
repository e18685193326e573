//! Finds the header of a CSV file: the first row that has the key column, with any usual delimiter.
//!
//! With a wrong key, that row can be data, such as `ID,Idaho` for the key `id`. So the lines above it are skipped only
//! if they are clearly *titles*: see [`Header::is_title_above`]. Otherwise, the user must give the header's line.

use std::cmp::Reverse;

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
    /// The number of unconsumed lines before the header, and up to its end.
    start: usize,
    end: usize,
}

/// The surroundings of a row above the header.
#[derive(Clone, Copy)]
struct TitleContext {
    /// Whether the row contains the name of the key column.
    has_key: bool,
    /// Whether the header has the key column only in another case, as a record often does.
    is_inexact: bool,
    /// Whether no other row above the header has text.
    is_alone: bool,
    /// Whether an empty row directly precedes the header.
    is_set_apart: bool,
    /// Whether any text follows the header.
    has_records: bool,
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
            start: index,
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

    /// The number of columns up to the last one with a name.
    fn extent(&self) -> usize {
        let last = self.names.iter().rposition(|name| !name.is_empty());
        last.map_or(0, |last| last + 1)
    }

    /// Whether this row can be neither the real header nor a record of the table that `header` begins.
    fn is_title_above(&self, header: &Self, context: TitleContext) -> bool {
        let is_narrower = self.named_columns() < header.named_columns();
        let first = self.names.iter().find(|name| !name.is_empty());
        // A comment or a label, such as `# Source: shop` or `Exported:,today`.
        if first.is_some_and(|first| first.starts_with("# ") || first.ends_with(':')) {
            return is_narrower || context.is_set_apart || !self.is_wide();
        }
        if context.is_inexact && (self.is_wide() || !header.is_wide()) {
            return false;
        }
        if context.is_set_apart {
            return is_narrower || (context.is_alone && !self.is_wide());
        }
        if !is_narrower || context.has_key {
            false
        } else if self.is_wide() {
            // A sentence with a comma, such as `Orders, March`.
            context.is_alone && context.has_records && self.names.len() < header.extent()
        } else {
            self.extent() < header.extent() && (context.is_alone || context.has_records)
        }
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

/// Reads up to the end of the header. Of the possible `dialects`, the first is the default for a single column. `line` is
/// the header's line, if the user has given it.
pub fn find(
    input: &mut LineReader,
    key: Option<&str>,
    dialects: &[Dialect],
    line: Option<u64>,
) -> ReadResult<Header> {
    let mut readers: Vec<_> = dialects.iter().copied().map(CsvReader::new).collect();
    let advice = "correct --key, or set the separator with --delimiter";
    let missing = match (key, line) {
        (None, _) => "a CSV file needs --key COLUMN, the column with the key".to_owned(),
        (Some(key), None) => {
            format!("none of the first {MAX_LINES} lines has the column {key:?}: {advice}")
        }
        (Some(key), Some(_)) => {
            format!("the line of --header-line lacks the column {key:?}: {advice}")
        }
    };
    if let Some(line) = line {
        skip_to(input, line)?;
    }
    let has_key = |row: &Header| key.is_some_and(|key| !row.similar_columns(key).is_empty());
    // The errors for the first row with several columns, and for the first row at all.
    let mut wide_error = None;
    let mut first_error = None;
    let mut found: Option<Header> = None;
    for index in 0..if line.is_some() { 1 } else { MAX_LINES } {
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
    let empty = || match line {
        Some(line) => bad_line(line, "this line is empty or missing: correct --header-line"),
        None => bad_line(1, "the file is empty, but a CSV file needs a header"),
    };
    let header = found.ok_or_else(|| wide_error.or(first_error).unwrap_or_else(empty))?;
    if header.names.concat().contains(char::REPLACEMENT_CHARACTER) {
        return Err(bad_line(header.line, format!("the header {NOT_UTF_8}")));
    }
    if header.has_title {
        for &dialect in dialects {
            check_titles(input, &header, key.unwrap_or_default(), dialect)?;
        }
    }
    input.advance(header.end);
    Ok(header)
}

/// Consumes the lines before the one with the number `line`.
fn skip_to(input: &mut LineReader, line: u64) -> ReadResult<()> {
    while let Some(next) = input.peek(0)?
        && next
            .as_ref()
            .map_or_else(|bad| bad.line, |next| next.number)
            < line
    {
        input.advance(1);
    }
    Ok(())
}

/// Fails unless all rows above the header are titles. A dialect other than the header's matters only if it also divides
/// the header into columns.
fn check_titles(
    input: &mut LineReader,
    found: &Header,
    key: &str,
    dialect: Dialect,
) -> ReadResult<()> {
    let mut quoted = CsvReader::new(dialect);
    let mut literal = CsvReader::new(Dialect {
        has_quoting: false,
        ..dialect
    });
    // A title needn't be valid CSV.
    let mut peek = |index| match Header::peek(&mut quoted, input, index) {
        Err(ReadError::Line(_)) => Header::peek(&mut literal, input, index),
        row => row,
    };
    let is_relevant = |row: &Header| row.is_wide() || dialect.delimiter == found.dialect.delimiter;
    let Some(header) = peek(found.start)?.filter(is_relevant) else {
        return Ok(());
    };

    let mut above = Vec::new();
    let mut index = 0;
    while index < header.start
        && let Some(row) = peek(index)?
    {
        index = row.end;
        if row.named_columns() > 0 {
            above.push(row);
        }
    }
    let mut has_records = false;
    for index in header.end..header.end + MAX_LINES {
        has_records = match peek(index) {
            Ok(row) => row.is_some_and(|row| row.named_columns() > 0),
            Err(ReadError::Line(_)) => true,
            Err(error) => return Err(error),
        };
        if has_records {
            break;
        }
    }

    let is_title = |row: &&Header| {
        let context = TitleContext {
            has_key: !row.similar_columns(key).is_empty(),
            is_inexact: !found.names.iter().any(|name| name.trim() == key.trim()),
            is_alone: above.len() == 1,
            is_set_apart: above.last().is_some_and(|last| last.end < header.start),
            has_records,
        };
        // Otherwise, the supposed header is within a quoted field.
        row.end <= header.start && row.is_title_above(&header, context)
    };
    // The first of the widest rows is most likely the real header.
    let doubtful = above.iter().filter(|row| !is_title(row));
    match doubtful.min_by_key(|row| Reverse(row.named_columns())) {
        None => Ok(()),
        Some(row) => Err(row.error(&format!(
            "this line can be the header or a record, but would be skipped, because line {line} has {key:?}: correct \
             --key, or give the header's line with --header-line",
            line = found.line
        ))),
    }
}

/// Consumes a first line such as `sep=;`, from which Excel reads the delimiter, and returns the delimiter.
pub fn declared_delimiter(input: &mut LineReader) -> ReadResult<Option<u8>> {
    if let Some(Ok(first)) = input.peek(0)?
        && let [b's', b'e', b'p', b'=', delimiter, ref rest @ ..]
        | [b'"', b's', b'e', b'p', b'=', delimiter, b'"', ref rest @ ..] =
            first.text().to_ascii_lowercase()[..]
        && (delimiter == b'\t' || delimiter.is_ascii_punctuation())
        // A spreadsheet pads the line with empty fields.
        && !rest.iter().any(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii())
    {
        input.advance(1);
        return Ok(Some(delimiter));
    }
    Ok(None)
}
