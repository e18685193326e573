//! Splits a JSON array into its elements. Only one element at a time is in memory, so an array of any size
//! can be imported.

use std::io::{self, BufRead};

use super::input::{LineReader, MAX_LINE_BYTES};
use super::json::StringTracker;

/// Finds the elements of an array. It does not check that an element is valid JSON.
#[derive(Default, Debug)]
pub enum ArrayScanner {
    /// The scanner has not reached the opening bracket yet.
    #[default]
    Start,
    /// The scanner is inside the array, before an element or the closing bracket.
    Inside,
    /// The scanner has passed the closing bracket.
    After,
    /// The scanner has reported an error after which it returns no more elements.
    Done,
}

pub struct ArrayElement {
    /// The line on which the element starts.
    pub line: u64,
    /// The element's JSON text, or the reason why it can't be read.
    pub text: Result<Vec<u8>, String>,
}

impl ArrayScanner {
    pub fn next(&mut self, input: &mut LineReader) -> io::Result<Option<ArrayElement>> {
        loop {
            let first = input.peek()?;
            // `input.line` is the number of the last complete line, so the current line is the next one.
            let line = input.line + 1;
            match (&self, first) {
                (Self::Done, _) | (Self::After, None) => return Ok(None),
                (Self::After, Some(_)) => {
                    return Ok(Some(
                        self.fail(line, "there is text after the end of the JSON array"),
                    ));
                }
                (_, None) => {
                    let reason = "the JSON array is not closed: the file may be incomplete";
                    return Ok(Some(self.fail(line, reason)));
                }
                (Self::Start, Some(_)) => *self = Self::Inside,
                (Self::Inside, Some(b']')) => *self = Self::After,
                (Self::Inside, Some(_)) => return self.read_element(input, line).map(Some),
            }
            // Skip the bracket.
            input.consume(1);
        }
    }

    fn read_element(&mut self, input: &mut LineReader, line: u64) -> io::Result<ArrayElement> {
        let mut element = PartialElement::default();
        match element.read(input)? {
            Some(b',') => *self = Self::Inside,
            Some(_) => *self = Self::After,
            None => {
                return Ok(self.fail(
                    line,
                    "the file ends within this element: it may be incomplete",
                ));
            }
        }
        Ok(ArrayElement {
            line,
            text: element.finish(),
        })
    }

    /// Ends the scan, and returns an element that reports the reason.
    fn fail(&mut self, line: u64, reason: &str) -> ArrayElement {
        *self = Self::Done;
        ArrayElement {
            line,
            text: Err(reason.to_owned()),
        }
    }
}

#[derive(Default)]
struct PartialElement {
    text: Vec<u8>,
    /// The number of bytes so far. `text` stops growing if that exceeds the limit.
    length: usize,
    /// The number of open arrays and objects.
    depth: usize,
    strings: StringTracker,
}

impl PartialElement {
    /// Reads up to and including the comma or bracket after the element, and returns that byte, or `None` if the input
    /// ends first.
    fn read(&mut self, input: &mut LineReader) -> io::Result<Option<u8>> {
        loop {
            let buffer = input.fill_buf()?;
            if buffer.is_empty() {
                return Ok(None);
            }
            let end = self.scan(buffer);
            let content = &buffer[..end.unwrap_or(buffer.len())];
            self.length += content.len();
            if self.length <= MAX_LINE_BYTES {
                self.text.extend_from_slice(content);
            }
            let line_ends = content.iter().filter(|byte| **byte == b'\n').count();
            let after = end.map(|end| buffer[end]);
            let used = content.len() + usize::from(after.is_some());
            input.consume(used);
            input.line += line_ends as u64;
            if after.is_some() {
                return Ok(after);
            }
        }
    }

    /// Follows the strings and brackets in the next bytes of the array. If it reaches the comma or bracket after the
    /// element, it stops there, and returns that position.
    fn scan(&mut self, buffer: &[u8]) -> Option<usize> {
        for (position, &byte) in buffer.iter().enumerate() {
            let is_in_string = self.strings.is_inside_after(byte.into());
            if is_in_string {
                continue;
            }
            match byte {
                b'[' | b'{' => self.depth += 1,
                b',' | b']' if self.depth == 0 => return Some(position),
                b']' | b'}' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
        }
        None
    }

    fn finish(self) -> Result<Vec<u8>, String> {
        if self.length > MAX_LINE_BYTES {
            return Err(format!(
                "the element has {} bytes, more than the limit of {MAX_LINE_BYTES}",
                self.length
            ));
        }
        Ok(self.text)
    }
}
