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
            let reason = match (&self, first) {
                (Self::Done, _) | (Self::After, None) => return Ok(None),
                (Self::After, Some(_)) => "there is text after the end of the JSON array",
                (_, None) => "the JSON array is not closed: the file may be incomplete",
                (Self::Start, Some(_)) => {
                    input.consume(1);
                    *self = Self::Inside;
                    continue;
                }
                (Self::Inside, Some(b']')) => {
                    input.consume(1);
                    *self = Self::After;
                    continue;
                }
                (Self::Inside, Some(_)) => {
                    let mut element = PartialElement::default();
                    match element.read(input)? {
                        None => "the file ends within this element: it may be incomplete",
                        Some(end) => {
                            *self = if end == b',' {
                                Self::Inside
                            } else {
                                Self::After
                            };
                            return Ok(Some(ArrayElement {
                                line,
                                text: element.finish(),
                            }));
                        }
                    }
                }
            };
            *self = Self::Done;
            return Ok(Some(ArrayElement {
                line,
                text: Err(reason.to_owned()),
            }));
        }
    }
}

#[derive(Default)]
struct PartialElement {
    text: Vec<u8>,
    length: usize,
    depth: usize,
    strings: StringTracker,
}

impl PartialElement {
    /// Reads up to and including the comma or bracket after the element, and returns that byte.
    fn read(&mut self, input: &mut LineReader) -> io::Result<Option<u8>> {
        loop {
            let buffer = input.fill_buf()?;
            if buffer.is_empty() {
                return Ok(None);
            }
            let end = buffer.iter().position(|byte| self.ends_at(*byte));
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

    /// Processes the next byte of the array. Returns whether this byte is the comma or bracket after the
    /// element.
    fn ends_at(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.strings.is_inside_after(byte.into()) => {}
            b'[' | b'{' => self.depth += 1,
            b',' | b']' if self.depth == 0 => return true,
            b']' | b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        false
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
