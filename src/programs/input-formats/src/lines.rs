//! Reads the numbered lines of a file with bounded memory. A line ends with LF, CR LF or CR.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};

use crate::text::{self, BOM, Source};
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

/// The maximum length of a line or record, in bytes. It allows for the longest key and value in JSON, where
/// each byte can take up to six bytes (`\u0000`), and for 1,024 bytes of field names.
pub const MAX_LINE_BYTES: usize = 6 * (MAX_VALUE_BYTES + MAX_KEY_BYTES) + 1024;

/// A line without a valid record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadLine {
    /// The line number, counted from 1.
    pub line: u64,
    pub reason: String,
}

#[derive(Debug, derive_more::From)]
pub enum ReadError {
    /// The file can't be read any further.
    File(io::Error),
    Line(BadLine),
}

pub type ReadResult<T> = Result<T, ReadError>;

pub fn bad_line(line: u64, reason: impl Into<String>) -> ReadError {
    let reason = reason.into();
    BadLine { line, reason }.into()
}

/// A line with its line end, or an element of a JSON array with the number of its first line.
pub struct Line {
    pub number: u64,
    pub bytes: Vec<u8>,
}

impl Line {
    /// Returns the line without its line end.
    pub fn text(&self) -> &[u8] {
        let text = self.bytes.strip_suffix(b"\n").unwrap_or(&self.bytes);
        text.strip_suffix(b"\r").unwrap_or(text)
    }
}

pub struct LineReader {
    input: BufReader<Source>,
    /// The number of the line to which the next byte of `input` belongs.
    pub(crate) number: u64,
    /// The lines that [`peek`](Self::peek) has read.
    ahead: VecDeque<Result<Line, BadLine>>,
}

impl LineReader {
    pub fn new(file: Source) -> io::Result<Self> {
        Ok(Self {
            input: BufReader::with_capacity(256 * 1024, text::decode(file)?),
            number: 1,
            ahead: VecDeque::new(),
        })
    }

    /// Returns whether a line can be read without waiting for input.
    pub fn has_buffered_line(&self) -> bool {
        memchr::memchr2(b'\n', b'\r', self.input.buffer()).is_some()
    }

    /// Returns the next line. A line that is too long is an error, and is never buffered as a whole.
    pub fn next_line(&mut self) -> ReadResult<Option<Line>> {
        self.peek(0)?;
        Ok(self.ahead.pop_front().transpose()?)
    }

    /// Returns the line that follows the next `index` lines, without consuming any.
    pub(crate) fn peek(&mut self, index: usize) -> io::Result<Option<&Result<Line, BadLine>>> {
        while self.ahead.len() <= index && self.peek_byte()?.is_some() {
            let line = self.read_line()?;
            self.ahead.push_back(line);
        }
        Ok(self.ahead.get(index))
    }

    /// Consumes lines that [`peek`](Self::peek) has returned.
    pub(crate) fn advance(&mut self, count: usize) {
        self.ahead.drain(..count);
    }

    /// Reads a line, and adds a line end if the file lacks the last one.
    fn read_line(&mut self) -> io::Result<Result<Line, BadLine>> {
        let line = self.number;
        let mut bytes = Vec::new();
        let mut length = 0;
        while !matches!(self.peek_byte()?, None | Some(b'\n' | b'\r')) {
            let buffer = self.input.buffer();
            let count = memchr::memchr2(b'\n', b'\r', buffer).unwrap_or(buffer.len());
            length += count;
            if length <= MAX_LINE_BYTES {
                bytes.extend_from_slice(&buffer[..count]);
            }
            self.input.consume(count);
        }
        bytes.push(self.next_byte()?.unwrap_or(b'\n'));
        if bytes.ends_with(b"\r") && self.peek_byte()? == Some(b'\n') {
            bytes.extend(self.next_byte()?);
        }
        if length > MAX_LINE_BYTES {
            let reason = format!("the line is longer than the limit of {MAX_LINE_BYTES} bytes");
            return Ok(Err(BadLine { line, reason }));
        }
        // Each of several joined files can have a byte order mark.
        if bytes.starts_with(BOM.as_bytes()) {
            bytes.drain(..BOM.len());
        }
        let number = line;
        Ok(Ok(Line { number, bytes }))
    }

    /// Skips white space, and returns the next byte without consuming it.
    pub(crate) fn skip_whitespace(&mut self) -> io::Result<Option<u8>> {
        while matches!(self.peek_byte()?, Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.next_byte()?;
        }
        self.peek_byte()
    }

    pub(crate) fn next_byte(&mut self) -> io::Result<Option<u8>> {
        let byte = self.peek_byte()?;
        self.input.consume(usize::from(byte.is_some()));
        if byte == Some(b'\n') || (byte == Some(b'\r') && self.peek_byte()? != Some(b'\n')) {
            self.number += 1;
        }
        Ok(byte)
    }

    pub(crate) fn peek_byte(&mut self) -> io::Result<Option<u8>> {
        Ok(self.input.fill_buf()?.first().copied())
    }
}
