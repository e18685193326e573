//! Reads a file line by line, and counts the lines. Skips a byte order mark, and lines that are too long.
//! Such a line is never buffered as a whole.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use kvorum_types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// The maximum length of a line or record, in bytes. It allows for the longest key and value in JSON, where
/// each byte can take up to six bytes (`\u0000`), and for 1,024 bytes of field names.
pub const MAX_LINE_BYTES: usize = 6 * (MAX_VALUE_BYTES + MAX_KEY_BYTES) + 1024;

pub const BOM: &[u8] = b"\xef\xbb\xbf";
/// The UTF-16 byte order marks, little-endian and big-endian.
pub const UTF_16_BOMS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

pub struct LineReader {
    /// The number of the last line that was read, starting at 1. Callers that read through [`BufRead`] must add
    /// the number of line breaks.
    pub line: u64,
    pub is_utf_16: bool,
    /// The bytes to read again, before `rest`.
    returned: Cursor<Vec<u8>>,
    rest: BufReader<Box<dyn Read + Send>>,
}

impl Read for LineReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for LineReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if !self.returned.fill_buf()?.is_empty() {
            return self.returned.fill_buf();
        }
        self.rest.fill_buf()
    }

    fn consume(&mut self, count: usize) {
        // Consume the bytes where `fill_buf` has found them: in `returned` or, if that is empty, in `rest`.
        match self.returned.fill_buf() {
            Ok(returned) if !returned.is_empty() => self.returned.consume(count),
            _ => self.rest.consume(count),
        }
    }
}

impl LineReader {
    /// Starts reading, and skips a UTF-8 byte order mark.
    pub fn new(reader: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut rest = BufReader::with_capacity(256 * 1024, reader);
        let mut start = Vec::new();
        rest.by_ref()
            .take(BOM.len() as u64)
            .read_to_end(&mut start)?;
        let is_utf_16 = UTF_16_BOMS.iter().any(|bom| start.starts_with(bom));
        if start == BOM {
            start.clear();
        }
        Ok(Self {
            returned: Cursor::new(start),
            rest,
            line: 0,
            is_utf_16,
        })
    }

    /// Goes back to the end of the line with the number `line`. `bytes` must contain everything that was read
    /// after this line.
    pub fn go_back(&mut self, line: u64, mut bytes: Vec<u8>) {
        bytes.extend_from_slice(self.returned.fill_buf().unwrap_or_default());
        self.returned = Cursor::new(bytes);
        self.line = line;
    }

    /// Returns whether a line can be read without waiting for input.
    pub fn has_buffered_line(&mut self) -> bool {
        // `fill_buf` returns the remaining buffer without reading from the file, unless the buffer is empty.
        !self.rest.buffer().is_empty()
            && self.fill_buf().is_ok_and(|buffer| buffer.contains(&b'\n'))
    }

    /// Returns the next line with its line break, or the reason why the line was skipped.
    pub fn next_line(&mut self) -> io::Result<Option<Result<Vec<u8>, String>>> {
        let mut bytes = Vec::new();
        self.by_ref()
            .take(MAX_LINE_BYTES as u64 + 1)
            .read_until(b'\n', &mut bytes)?;
        if bytes.is_empty() {
            return Ok(None);
        }
        self.line += 1;
        if bytes.len() <= MAX_LINE_BYTES {
            return Ok(Some(Ok(bytes)));
        }
        if !bytes.ends_with(b"\n") {
            self.skip_until(b'\n')?;
        }
        Ok(Some(Err(format!(
            "the line is longer than the limit of {MAX_LINE_BYTES} bytes"
        ))))
    }

    /// Skips whitespace and returns the next byte without consuming it.
    pub fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            let Some(byte) = self.fill_buf()?.first().copied() else {
                return Ok(None);
            };
            if !byte.is_ascii_whitespace() {
                return Ok(Some(byte));
            }
            self.consume(1);
            self.line += u64::from(byte == b'\n');
        }
    }
}

/// Removes the line break, `\n` or `\r\n`.
pub fn trim_line_break(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// A line without a valid record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadLine {
    /// The line number, counted from 1.
    pub line: u64,
    pub reason: String,
}
