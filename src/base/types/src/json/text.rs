//! Reads the numbers of a JSON text without rounding them.
//!
//! `serde_json` rounds numbers that don't fit in 64 bits to the nearest f64. Its feature `arbitrary_precision` would
//! prevent this, but it would also change how every program that uses kvorum handles its own JSON. Instead, this module
//! moves all numbers to a list before parsing, and replaces each of them by its index in the list:
//!
//! ```text
//! {"id": 89490200001234567890, "price": 0.10}      becomes      {"id": 0, "price": 1}
//! ```

/// A JSON text whose numbers were moved to a list.
pub struct ExtractedNumbers {
    /// The text, in which each number is replaced by its index in `numbers`.
    pub skeleton: Vec<u8>,
    /// The numbers, as they were written.
    pub numbers: Vec<String>,
}

impl ExtractedNumbers {
    /// Extracts the numbers of a text, which must be valid JSON.
    pub fn of(json: &[u8]) -> Self {
        let mut skeleton = Vec::with_capacity(json.len());
        let mut numbers = Vec::new();
        for token in tokens(json) {
            if matches!(token, [b'-' | b'0'..=b'9', ..]) {
                skeleton.extend_from_slice(numbers.len().to_string().as_bytes());
                numbers.push(String::from_utf8_lossy(token).into_owned());
            } else {
                skeleton.extend_from_slice(token);
            }
        }
        Self { skeleton, numbers }
    }
}

/// The properties of a JSON text that determine the cost of parsing it.
#[derive(Default)]
pub struct JsonShape {
    /// The number of objects.
    pub objects: usize,
    /// An upper bound for the number of members of objects and items of arrays.
    pub items: usize,
    /// The deepest nesting of objects and arrays.
    pub depth: usize,
}

impl JsonShape {
    /// Measures a text, which doesn't have to be valid JSON.
    pub fn of(json: &[u8]) -> Self {
        let mut shape = Self::default();
        let mut depth = 0_usize;
        for token in tokens(json) {
            match token {
                b"{" | b"[" => {
                    shape.objects += usize::from(token == b"{");
                    shape.items += 1;
                    depth += 1;
                    shape.depth = shape.depth.max(depth);
                }
                b"}" | b"]" => depth = depth.saturating_sub(1),
                b"," => shape.items += 1,
                _ => {}
            }
        }
        shape
    }
}

/// Splits a text into strings, numbers, and single bytes.
fn tokens(mut json: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = match json.first()? {
            b'"' => string_length(json),
            b'-' | b'0'..=b'9' => number_length(json),
            _ => 1,
        };
        json.split_off(..length)
    })
}

/// Returns the length of the number at the start of the text. The number may be invalid.
fn number_length(text: &[u8]) -> usize {
    text.iter()
        .take_while(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E'))
        .count()
}

/// Returns the length of the string literal at the start of the text, including its quotes. If the string is
/// not terminated, returns the length of the text.
fn string_length(text: &[u8]) -> usize {
    let mut position = 1;
    while let Some(byte) = text.get(position) {
        match byte {
            b'"' => return position + 1,
            // Skip the escaped character too.
            b'\\' => position += 2,
            _ => position += 1,
        }
    }
    text.len()
}
