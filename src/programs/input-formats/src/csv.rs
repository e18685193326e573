//! Reads the rows of a CSV file with `csv_core`, and rejects the malformed quotes that this parser accepts.

use csv_core::ReadFieldResult;

use crate::lines::{LineReader, MAX_LINE_BYTES, ReadError, ReadResult, bad_line};
use kvorum_types::limits::MAX_VALUE_BYTES;

/// A row with more lines can't be stored, because JSON needs two bytes for each line break.
const MAX_ROW_LINES: usize = MAX_VALUE_BYTES / 2;
const QUOTE_ADVICE: &str = "write \"\" for a quote within a quoted field, or add --quotes literal if the file doesn't quote its fields";

#[derive(Clone, Copy, Debug)]
pub struct Dialect {
    pub delimiter: u8,
    /// Whether quotes enclose fields. Otherwise, they are ordinary characters.
    pub has_quoting: bool,
    /// Whether white space outside quotes belongs to the field.
    pub keeps_spaces: bool,
}

#[derive(Default, Debug)]
pub struct Row {
    /// The line on which the row starts.
    pub line: u64,
    pub fields: Vec<Vec<u8>>,
    /// Whether white space around a field was removed.
    pub is_trimmed: bool,
    /// Whether the row has several lines, each of which would be a complete row if quotes were ordinary characters.
    pub may_be_several: bool,
}

pub struct CsvReader {
    parser: csv_core::Reader,
    pub(crate) dialect: Dialect,
    /// The number of lines that the last call of [`peek`](Self::peek) has parsed.
    pub(crate) line_count: usize,
    /// The lines before this one have been read twice.
    repeated_until: u64,
}

impl CsvReader {
    pub fn new(dialect: Dialect) -> Self {
        let mut builder = csv_core::ReaderBuilder::new();
        builder.delimiter(dialect.delimiter);
        Self {
            parser: builder.quoting(dialect.has_quoting).build(),
            dialect,
            line_count: 0,
            repeated_until: 0,
        }
    }

    /// Reads the next row. An empty line is a row without fields.
    ///
    /// After an invalid row with several lines, the next call continues with its second line: most likely, the first
    /// one lacks a closing quote. No line is read more than twice.
    pub fn next(&mut self, input: &mut LineReader) -> ReadResult<Option<Row>> {
        let mut row = self.peek(input, 0);
        if let Err(ReadError::Line(bad)) = &mut row
            && self.line_count > 1
        {
            let last_line = bad.line + self.line_count as u64 - 1;
            if bad.line < self.repeated_until {
                bad.reason += &format!("; the row extends to line {last_line}");
            } else {
                self.repeated_until = last_line;
                self.line_count = 1;
            }
        }
        input.advance(self.line_count);
        row
    }

    /// Parses the row that follows the next `index` lines, without consuming it.
    pub(crate) fn peek(&mut self, input: &mut LineReader, index: usize) -> ReadResult<Option<Row>> {
        let delimiter = self.dialect.delimiter;
        self.line_count = 0;
        let Some(first) = input.peek(index)? else {
            return Ok(None);
        };
        self.line_count = 1;
        let first = first.as_ref().map_err(Clone::clone)?;
        let line = first.number;
        let mut raw = first.bytes.clone();
        let mut row = Row {
            line,
            ..Row::default()
        };
        let mut position = 0;
        let mut output = [0; 1024];
        let is_padding = |byte: &u8| matches!(byte, b' ' | b'\t') && *byte != delimiter;
        let trims = !self.dialect.keeps_spaces;
        let mut is_complete = raw.trim_ascii().is_empty() && (trims || !raw.contains(&delimiter));
        self.parser.reset();
        while !is_complete {
            let column = row.fields.len() + 1;
            let fail = |fault| bad_line(line, format!("column {column} {fault}: {QUOTE_ADVICE}"));
            // The parser recognises a quote only as the first byte of a field.
            while trims && is_padding(&raw[position]) {
                position += 1;
                row.is_trimmed = true;
            }
            let start = position;
            let mut field = Vec::new();
            is_complete = loop {
                let (result, read, written) = self.parser.read_field(&raw[position..], &mut output);
                position += read;
                field.extend_from_slice(&output[..written]);
                let has_room = raw.len() <= MAX_LINE_BYTES && self.line_count <= MAX_ROW_LINES;
                match result {
                    ReadFieldResult::Field { record_end } => break record_end,
                    ReadFieldResult::OutputFull => continue,
                    // The line has ended within quotes.
                    _ => match input.peek(index + self.line_count)? {
                        Some(Ok(next)) if has_room => raw.extend_from_slice(&next.bytes),
                        _ => return Err(fail("has a quote that is never closed")),
                    },
                }
                self.line_count += 1;
            };
            let finished = self.finish_field(&raw[start..position - 1], &mut field);
            row.is_trimmed |= finished.ok_or_else(|| match self.line_count {
                1 => fail("has text after its closing quote"),
                _ => fail("has a quote that is never closed, or text after its closing quote"),
            })?;
            row.fields.push(field);
        }
        if self.line_count > 1 && row.fields.len() > 1 {
            let width = |line: &[u8]| line.split(|byte| *byte == delimiter).count();
            let mut lines = raw.split(|byte| matches!(byte, b'\r' | b'\n'));
            row.may_be_several =
                lines.all(|line| line.is_empty() || width(line) == row.fields.len());
        }
        Ok(Some(row))
    }

    /// Trims a field, and returns whether that has changed it. `raw` is the field as it is in the file. Returns `None`
    /// if text follows its closing quote.
    fn finish_field(&self, raw: &[u8], field: &mut Vec<u8>) -> Option<bool> {
        let length = field.len();
        let trims = !self.dialect.keeps_spaces;
        if self.dialect.has_quoting && raw.starts_with(b"\"") {
            let quoted = if trims { raw.trim_ascii_end() } else { raw };
            field.truncate(length.checked_sub(raw.len() - quoted.len())?);
            let inner_quotes = memchr::memchr_iter(b'"', field).count();
            if !quoted.ends_with(b"\"") || quoted.len() != field.len() + inner_quotes + 2 {
                return None;
            }
        } else if trims && let Ok(text) = str::from_utf8(field) {
            *field = text.trim().into();
        }
        Some(field.len() < length)
    }
}
