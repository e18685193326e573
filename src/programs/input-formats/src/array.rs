//! Streams the elements of a JSON array, so that an array of any size can be imported.

use std::io::{self, Read};

use serde::de::{Deserialize, IgnoredAny};

use crate::json;
use crate::lines::{Line, LineReader, MAX_LINE_BYTES, ReadError, ReadResult, bad_line};

const UNCLOSED: &str = "the file ends before the JSON array is closed: it may be incomplete";

pub struct ArrayReader {
    /// The bracket or comma that must precede the next element. `None` at the end, and after an error.
    separator: Option<u8>,
}

impl ArrayReader {
    /// Returns a reader if the input begins with an array.
    pub fn detect(input: &mut LineReader) -> io::Result<Option<Self>> {
        let separator = input.skip_whitespace()?;
        Ok((separator == Some(b'[')).then_some(Self { separator }))
    }

    /// Returns the next element. Nothing follows an error, because the start of the next element is unknown.
    pub fn next(&mut self, input: &mut LineReader) -> ReadResult<Option<Line>> {
        let Some(separator) = self.separator.take() else {
            return Ok(None);
        };
        let has_separator = skip_token(input, separator)?;
        let is_closed = skip_token(input, b']')?;
        let reason = match input.skip_whitespace()? {
            None if is_closed => return Ok(None),
            None => return Err(bad_line(input.number, UNCLOSED)),
            Some(_) if is_closed => "there is text after the end of the JSON array",
            Some(_) if !has_separator => "a comma is missing between two elements",
            Some(_) => {
                let element = read_element(input)?;
                self.separator = Some(b',');
                return Ok(Some(element));
            }
        };
        Err(fatal(input.number, reason))
    }
}

/// Consumes `token` if it is the next byte after any white space, and returns whether it is.
fn skip_token(input: &mut LineReader, token: u8) -> io::Result<bool> {
    let is_next = input.skip_whitespace()? == Some(token);
    if is_next {
        input.next_byte()?;
    }
    Ok(is_next)
}

fn fatal(line: u64, reason: &str) -> ReadError {
    bad_line(line, format!("{reason}; the rest of the file is ignored"))
}

fn read_element(input: &mut LineReader) -> ReadResult<Line> {
    let number = input.number;
    let bytes = Vec::new();
    let mut recorder = Recorder { input, bytes };
    let parsed = IgnoredAny::deserialize(&mut serde_json::Deserializer::from_reader(&mut recorder));
    let mut bytes = recorder.bytes;
    match parsed {
        Err(error) if error.is_io() => Err(io::Error::from(error).into()),
        _ if bytes.len() == MAX_LINE_BYTES => {
            let reason = format!("the element exceeds the limit of {MAX_LINE_BYTES} bytes");
            Err(fatal(number, &reason))
        }
        Err(error) if error.is_eof() => Err(bad_line(number, UNCLOSED)),
        Err(error) => {
            let line = input.number;
            let offset = bytes.len().saturating_sub(1);
            input.next_byte()?;
            if let Ok(Some(rest)) = input.next_line()
                && rest.number == line
            {
                bytes.extend(rest.text());
            }
            Err(fatal(line, &json::explain_syntax(&error, &bytes, offset)))
        }
        // The parser finds the end of a number only by reading the byte after it.
        Ok(_) if matches!(bytes[..], [b'-' | b'0'..=b'9', ..]) => {
            bytes.pop_if(|last| !last.is_ascii_digit());
            Ok(Line { number, bytes })
        }
        Ok(_) => {
            input.next_byte()?;
            Ok(Line { number, bytes })
        }
    }
}

/// Passes at most [`MAX_LINE_BYTES`] to the parser, and keeps a copy. The last of these bytes is not yet consumed.
struct Recorder<'a> {
    input: &'a mut LineReader,
    bytes: Vec<u8>,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.bytes.is_empty() {
            self.input.next_byte()?;
        }
        let byte = self.input.peek_byte()?;
        if self.bytes.len() >= MAX_LINE_BYTES {
            return Ok(0);
        }
        self.bytes.extend(byte);
        byte.as_slice().read(buffer)
    }
}
