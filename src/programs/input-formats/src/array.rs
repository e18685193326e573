//! Streams the elements of a JSON array, so that an array of any size can be imported.

use std::io::{self, Read};

use serde::de::{Deserialize, IgnoredAny};

use crate::json;
use crate::lines::{LineReader, MAX_LINE_BYTES, ReadResult, bad_line};

const UNCLOSED: &str = "the file ends before the JSON array is closed: it may be incomplete";

/// Reads an array whose opening bracket is the next byte of the input.
#[derive(Default, Debug)]
pub struct ArrayReader {
    /// The bracket or comma after the last element, if the parser has consumed it.
    separator: Option<u8>,
    has_started: bool,
    is_done: bool,
}

impl ArrayReader {
    /// Returns the next element, and its first line. Nothing follows an error: the start of the next element is unknown.
    pub fn next(&mut self, input: &mut LineReader) -> ReadResult<Option<(u64, Vec<u8>)>> {
        if std::mem::replace(&mut self.is_done, true) {
            return Ok(None);
        }
        let fail = |line, reason: &str| {
            bad_line(line, format!("{reason}; the rest of the file is ignored"))
        };
        input.skip_whitespace()?;
        let separator = match self.separator.take() {
            None => input.next_byte()?,
            consumed => consumed,
        };
        let is_first = !std::mem::replace(&mut self.has_started, true);
        let is_closed = match (separator, input.skip_whitespace()?) {
            (Some(b']'), _) => true,
            (_, None) => return Err(bad_line(input.number, UNCLOSED)),
            (_, Some(b']')) => input.next_byte()?.is_some(),
            _ if is_first || separator == Some(b',') => false,
            _ => {
                return Err(fail(
                    input.number,
                    "a comma is missing between two elements",
                ));
            }
        };
        if is_closed {
            let rest = input.skip_whitespace()?;
            let error = fail(
                input.number,
                "there is text after the end of the JSON array",
            );
            return rest.map_or(Ok(None), |_| Err(error));
        }

        let (line, text) = (input.number, Vec::new());
        let mut recorder = Recorder { input, text, line };
        let mut parser = serde_json::Deserializer::from_reader(&mut recorder);
        let parsed = IgnoredAny::deserialize(&mut parser);
        let (mut text, last_line) = (recorder.text, recorder.line);
        match parsed {
            Err(error) if error.is_io() => Err(io::Error::from(error).into()),
            _ if text.len() == MAX_LINE_BYTES => {
                let reason = format!("the element exceeds the limit of {MAX_LINE_BYTES} bytes");
                Err(fail(line, &reason))
            }
            Err(error) if error.is_eof() => Err(bad_line(line, UNCLOSED)),
            Err(error) => {
                let offset = text.len().saturating_sub(1);
                if let Ok(Some(rest)) = input.next_line()
                    && rest.number == last_line
                {
                    text.extend(rest.text());
                }
                let reason = json::explain_syntax(&error, &text, offset);
                Err(fail(last_line, &reason))
            }
            Ok(IgnoredAny) => {
                // The parser finds the end of a number only by reading the next byte.
                let is_number = matches!(text.first(), Some(b'-' | b'0'..=b'9'));
                self.separator = text.pop_if(|last| is_number && matches!(last, b',' | b']'));
                self.is_done = false;
                Ok(Some((line, text)))
            }
        }
    }
}

/// Passes at most [`MAX_LINE_BYTES`] to the parser, and keeps them.
struct Recorder<'a> {
    input: &'a mut LineReader,
    text: Vec<u8>,
    /// The line of the last byte.
    line: u64,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.line = self.input.number;
        if self.text.len() < MAX_LINE_BYTES
            && let Some(target) = buffer.first_mut()
            && let Some(byte) = self.input.next_byte()?
        {
            *target = byte;
            self.text.push(byte);
            return Ok(1);
        }
        Ok(0)
    }
}
