//! A JSON parser that does not round numbers.
//!
//! `serde_json` rounds numbers that don't fit in 64 bits to the nearest f64. Its feature
//! `arbitrary_precision` would prevent this, but it would also change how the rest of the program handles
//! JSON. Instead, this module moves all numbers to a list before parsing, and replaces each of them by its
//! index in the list:
//!
//! ```text
//! {"id": 89490200001234567890, "price": 0.10}      becomes      {"id": 0, "price": 1}
//! ```

use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Datum, Number, describe_number};
use kvorum_types::json::parse_json;

/// The maximum memory for a parsed value. A value that consists of tiny objects needs 100 times its own size.
const MAX_PARSED_BYTES: usize = 64 * 1024 * 1024;
/// The memory for a parsed object without its members, and for a member or an item of an array.
const OBJECT_BYTES: usize = 640;
const ITEM_BYTES: usize = 128;

pub(super) struct JsonDocument {
    /// The parsed value. Each number is replaced by the index of its text in `numbers`.
    value: Value,
    numbers: Vec<String>,
}

impl JsonDocument {
    /// Parses JSON.
    ///
    /// # Errors
    ///
    /// Returns the message of the parser, with the position in `text`. Also fails if the parsed value would need
    /// too much memory.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        check_parsed_size(text)?;
        // Check the original text first, so that an error contains the position there.
        parse_json::<IgnoredAny>(text).map_err(|error| error.to_string())?;
        let (replaced, numbers) = replace_numbers(text);
        let value = serde_json::from_slice(&replaced).map_err(|error| error.to_string())?;
        Ok(Self { value, numbers })
    }

    /// Returns the parsed value, in which each number is replaced by an index. [`datum`](Self::datum) returns
    /// the original number.
    pub(super) fn value(&self) -> &Value {
        &self.value
    }

    /// Converts `part`, a part of [`value`](Self::value), to a `Datum`. Numbers are returned with all their
    /// original digits.
    ///
    /// # Errors
    ///
    /// If the part can't be stored in a secondary index, returns a description of the part and of the values
    /// that are allowed.
    pub(super) fn datum(&self, part: &Value) -> Result<Datum, (String, &'static str)> {
        let scalar = "a string, a number, a bool or null";
        let index = match part {
            Value::Array(items) => {
                let expected =
                    "a string, a number, a bool or null (to index the items, add [*] to the path)";
                return Err((format!("an array of {} items", items.len()), expected));
            }
            Value::Object(members) => {
                return Err((format!("an object of {} members", members.len()), scalar));
            }
            Value::Number(index) => index.as_u64().and_then(|index| usize::try_from(index).ok()),
            _ => return Ok(Datum::from_json(part).unwrap_or(Datum::Null)),
        };
        let text = index
            .and_then(|index| self.numbers.get(index))
            .map_or("", String::as_str);
        let expected = "a number with an absolute value from 10^-32767 to 10^32767";
        Number::parse(text)
            .map(Datum::Number)
            .ok_or_else(|| (describe_number(text), expected))
    }
}

/// The properties of a JSON text that determine the cost of parsing it.
#[derive(Default)]
pub(super) struct JsonShape {
    objects: usize,
    items: usize,
    pub depth: usize,
}

impl JsonShape {
    pub(super) fn of(text: &[u8]) -> Self {
        let mut shape = Self::default();
        let mut depth = 0_usize;
        let mut at = 0;
        while let Some(byte) = text.get(at) {
            depth += usize::from(matches!(byte, b'{' | b'['));
            depth = depth.saturating_sub(usize::from(matches!(byte, b'}' | b']')));
            shape.depth = shape.depth.max(depth);
            shape.objects += usize::from(*byte == b'{');
            shape.items += usize::from(matches!(byte, b'{' | b'[' | b','));
            at += if *byte == b'"' {
                string_length(&text[at..])
            } else {
                1
            };
        }
        shape
    }
}

fn check_parsed_size(text: &[u8]) -> Result<(), String> {
    let JsonShape { objects, items, .. } = JsonShape::of(text);
    if objects * OBJECT_BYTES + items * ITEM_BYTES <= MAX_PARSED_BYTES {
        return Ok(());
    }
    Err(format!(
        "it is too complex to parse in 64 MiB: it has {items} elements, including {objects} objects"
    ))
}

/// Replaces each number in valid JSON by its index in the returned list.
fn replace_numbers(text: &[u8]) -> (Vec<u8>, Vec<String>) {
    let mut replaced = Vec::with_capacity(text.len());
    let mut numbers = Vec::new();
    let mut at = 0;
    while let Some(byte) = text.get(at) {
        let length = match byte {
            b'"' => string_length(&text[at..]),
            b'-' | b'0'..=b'9' => number_length(&text[at..]),
            _ => 1,
        };
        let token = &text[at..at + length];
        if matches!(byte, b'-' | b'0'..=b'9') {
            replaced.extend_from_slice(numbers.len().to_string().as_bytes());
            numbers.push(String::from_utf8_lossy(token).into_owned());
        } else {
            replaced.extend_from_slice(token);
        }
        at += length;
    }
    (replaced, numbers)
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
    let mut is_escaped = false;
    let end = text.iter().skip(1).position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(text.len(), |end| end + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_with_a_reserved_name_is_not_parsed() {
        let error = JsonDocument::parse(br#"{"a": {"$serde_json_example": 1}}"#)
            .err()
            .expect("reserved");
        assert!(error.contains("are reserved"), "{error}");
    }

    #[test]
    fn a_value_that_needs_too_much_memory_is_not_parsed() {
        let array = |item: &str, count| format!("[{}]", vec![item; count].join(","));
        let error = JsonDocument::parse(array(r#"{"":0}"#, 290_000).as_bytes())
            .err()
            .expect("too complex");
        assert!(error.contains("290000 objects"), "{error}");
        assert!(
            JsonDocument::parse(array(r#""{[,{[,{[,{[,{[,{[,{[,{[,{[,{[,""#, 50_000).as_bytes())
                .is_ok()
        );
    }
}
