//! A CSV parser (RFC 4180) with a configurable delimiter.
//!
//! It rejects a quote that is never closed. Most CSV parsers would read the rest of the file as one field.

use std::io;

use super::input::{BadLine, LineReader, MAX_LINE_BYTES, trim_line_break};

/// The line on which a row starts, and the row's fields.
pub type CsvRow = (u64, Vec<String>);

/// Reads the next row, or returns `None` at the end of the file. Empty lines between rows are skipped.
///
/// If a row has invalid quotes and spans several lines, the next call continues with the second line of the
/// row. Most likely, the first line lacks a closing quote, and the other lines are separate rows.
pub fn read_row(
    input: &mut LineReader,
    delimiter: u8,
) -> io::Result<Option<Result<CsvRow, BadLine>>> {
    let first_line = loop {
        match input.next_line()? {
            None => return Ok(None),
            Some(Ok(bytes)) if trim_line_break(&bytes).is_empty() => {}
            Some(Ok(bytes)) => break bytes,
            Some(Err(reason)) => {
                let line = input.line;
                return Ok(Some(Err(BadLine { line, reason })));
            }
        }
    };
    let line = input.line;

    // A line break within quotes belongs to the field, so the row continues on the next line.
    let mut row = RowParser::default();
    let mut further_lines = Vec::new();
    let mut parsed = row.add_raw_line(&first_line, delimiter);
    while parsed.is_ok() && row.state == CsvState::Quoted {
        parsed = match next_line_of_row(input)? {
            Some(bytes) => {
                further_lines.extend_from_slice(&bytes);
                row.add_raw_line(&bytes, delimiter)
            }
            None => Err(row.unclosed_quote()),
        };
    }

    if parsed.is_err() && !further_lines.is_empty() {
        input.go_back(line, further_lines);
    }
    Ok(Some(match parsed.and_then(|()| row.finish()) {
        Ok(fields) => Ok((line, fields)),
        Err(reason) => Err(BadLine { line, reason }),
    }))
}

/// Reads a line that continues a quoted field. Returns `None` at the end of the file.
///
/// If the line is too long, the reader has discarded its bytes. A blank line that is also too long takes its place. The
/// parser then rejects the row, and when the row's lines are read again, the substitute is reported as too long under
/// the original's line number.
fn next_line_of_row(input: &mut LineReader) -> io::Result<Option<Vec<u8>>> {
    Ok(match input.next_line()? {
        Some(Ok(bytes)) => Some(bytes),
        Some(Err(_)) => Some((" ".repeat(MAX_LINE_BYTES) + "\n").into_bytes()),
        None => None,
    })
}

/// The state of the parser before the next byte.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum CsvState {
    #[default]
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted field. Either the field ends here, or a second quote follows. Two
    /// consecutive quotes stand for one literal quote.
    AfterQuote,
}

#[derive(Default, Debug)]
struct RowParser {
    fields: Vec<Vec<u8>>,
    current: Vec<u8>,
    state: CsvState,
    /// The number of bytes read.
    length: usize,
}

impl RowParser {
    /// Parses a line with its line break. A row that becomes too long is assumed to lack a closing quote.
    fn add_raw_line(&mut self, bytes: &[u8], delimiter: u8) -> Result<(), String> {
        if self.length + bytes.len() > MAX_LINE_BYTES {
            return Err(self.unclosed_quote());
        }
        let content = trim_line_break(bytes);
        let line_break = &bytes[content.len()..];
        self.add_line(content, line_break, delimiter)
    }

    /// Parses a line without its line break. If a quoted field continues on the next line, adds the line
    /// break `end` to the field.
    fn add_line(&mut self, line: &[u8], end: &[u8], delimiter: u8) -> Result<(), String> {
        self.length += line.len() + end.len();
        for &byte in line {
            self.state = match (self.state, byte) {
                (CsvState::FieldStart, b'"') => CsvState::Quoted,
                (CsvState::Quoted, b'"') => CsvState::AfterQuote,
                (CsvState::FieldStart | CsvState::Unquoted | CsvState::AfterQuote, _)
                    if byte == delimiter =>
                {
                    self.fields.push(std::mem::take(&mut self.current));
                    CsvState::FieldStart
                }
                (CsvState::AfterQuote, b'"') | (CsvState::Quoted, _) => {
                    self.current.push(byte);
                    CsvState::Quoted
                }
                (CsvState::AfterQuote, _) => {
                    return Err(format!(
                        "column {} has text after the closing quote: write \"\" for a quote within a quoted \
                         field",
                        self.fields.len() + 1
                    ));
                }
                (CsvState::FieldStart | CsvState::Unquoted, _) => {
                    self.current.push(byte);
                    CsvState::Unquoted
                }
            };
        }
        if self.state == CsvState::Quoted {
            self.current.extend_from_slice(end);
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<String>, String> {
        self.fields.push(self.current);
        let text = |(index, field)| {
            String::from_utf8(field).map_err(|_| {
                format!(
                    "column {} is not UTF-8: convert the file, for example with `iconv -f WINDOWS-1252 -t \
                     UTF-8`",
                    index + 1
                )
            })
        };
        self.fields.into_iter().enumerate().map(text).collect()
    }

    fn unclosed_quote(&self) -> String {
        format!(
            "column {} has a quote that is never closed",
            self.fields.len() + 1
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: impl Into<Vec<u8>>, delimiter: u8) -> Vec<Result<CsvRow, BadLine>> {
        let mut input = LineReader::new(Box::new(io::Cursor::new(text.into()))).expect("readable");
        std::iter::from_fn(|| read_row(&mut input, delimiter).expect("readable")).collect()
    }

    fn row(line: u64, fields: &[&str]) -> CsvRow {
        (line, fields.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn rows_have_the_number_of_their_first_line() {
        let text = "a;b\r\n\r\n\"x;\r\n\"\"y\"\"\";2\" pipe\r\n;";
        let rows: Vec<CsvRow> = read(text, b';')
            .into_iter()
            .map(|row| row.expect("valid"))
            .collect();
        assert_eq!(
            rows,
            [
                row(1, &["a", "b"]),
                row(3, &["x;\r\n\"y\"", "2\" pipe"]),
                row(5, &["", ""])
            ]
        );
    }

    #[test]
    fn an_unclosed_quote_affects_one_row() {
        let text = "a,b\n1,\"Bob\n2,Ann\n3,\"Eve\nx\"\n4,\"Joe\n5,Sue\n";
        let rows = read(text, b',');
        for (index, line) in [(1, 2), (4, 6)] {
            let bad = rows[index].as_ref().expect_err("an unclosed quote");
            assert!(
                bad.line == line && bad.reason.contains("column 2"),
                "{bad:?}"
            );
        }
        let good: Vec<&CsvRow> = rows.iter().filter_map(|row| row.as_ref().ok()).collect();
        let expected = [
            row(1, &["a", "b"]),
            row(3, &["2", "Ann"]),
            row(4, &["3", "Eve\nx"]),
            row(7, &["5", "Sue"]),
        ];
        assert_eq!(good, expected.iter().collect::<Vec<_>>());
    }

    #[test]
    fn the_size_of_a_quoted_field_is_limited() {
        let text = ["1,\"", &"x\n".repeat(MAX_LINE_BYTES / 2), "\"\n2,Ann\n"].concat();
        let mut input = LineReader::new(Box::new(io::Cursor::new(text))).expect("readable");
        let bad = read_row(&mut input, b',')
            .expect("readable")
            .expect("a row")
            .expect_err("too long");
        assert!(bad.reason.contains("column 2"));
        assert_eq!(
            read_row(&mut input, b',')
                .expect("readable")
                .expect("a row")
                .expect("valid"),
            row(2, &["x"])
        );
    }

    #[test]
    fn a_long_line_after_an_unclosed_quote_is_reported() {
        let rows = read(
            format!(
                "1,\"Bob\n2,Ann\n{}\n4,Sue\n",
                "x".repeat(MAX_LINE_BYTES + 9)
            ),
            b',',
        );
        assert!(
            rows[2]
                .as_ref()
                .expect_err("too long")
                .reason
                .contains("longer than")
        );
        let rows: Vec<_> = rows
            .into_iter()
            .map(|row| row.map_err(|bad| bad.line))
            .collect();
        assert_eq!(
            rows,
            [
                Err(1),
                Ok(row(2, &["2", "Ann"])),
                Err(3),
                Ok(row(4, &["4", "Sue"]))
            ]
        );
    }

    #[test]
    fn rows_after_an_invalid_one_are_read() {
        let rows = read(b"\"a\"b,c\n\xff\nd,e\n", b',');
        assert!(
            rows[0]
                .as_ref()
                .expect_err("text after the quote")
                .reason
                .contains("column 1")
        );
        assert!(
            rows[1]
                .as_ref()
                .expect_err("Latin-1")
                .reason
                .contains("iconv")
        );
        assert_eq!(rows[2].as_ref().expect("valid"), &row(3, &["d", "e"]));
    }

    proptest! {
        #[test]
        fn the_output_of_a_csv_writer_is_read_back(
            rows in prop::collection::vec(prop::collection::vec("[a;,\"\r\n ä]{0,4}", 2..4), 0..5),
            windows in any::<bool>(),
        ) {
            let terminator = if windows { csv::Terminator::CRLF } else { csv::Terminator::Any(b'\n') };
            let mut writer = csv::WriterBuilder::new()
                .flexible(true)
                .delimiter(b';')
                .terminator(terminator)
                .from_writer(Vec::new());
            for row in &rows {
                writer.write_record(row).expect("written");
            }
            let text = writer.into_inner().expect("written");
            let read: Vec<_> = read(text, b';').into_iter().map(|row| row.expect("valid").1).collect();
            prop_assert_eq!(read, rows);
        }
    }
}
