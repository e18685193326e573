//! The parsed value of a row, on which JSON paths are evaluated.
//!
//! Paths need a `serde_json::Value`, which would round numbers. So the numbers are kept as text in a list, and the value
//! has only their positions in this list:
//!
//! ```text
//! {"price": 19.90, "count": 3}   ──>   value: {"price": 0, "count": 1}   numbers: ["19.90", "3"]
//! ```

use serde::de::IgnoredAny;
use serde_json::Value;

use super::{Datum, Number, describe_number};
use kvorum_types::json::{ExtractedNumbers, JsonShape, JsonValue, parse_json};

/// The maximum memory for a parsed value. A value that consists of tiny objects needs 100 times its own size.
const MAX_PARSED_BYTES: usize = 64 * 1024 * 1024;
/// The memory for a parsed object without its members, and for a member or an item of an array.
const OBJECT_BYTES: usize = 640;
const ITEM_BYTES: usize = 128;
/// The maximum nesting of an unsuitable value. It leaves room for the levels that a result adds.
const MAX_UNSUITABLE_DEPTH: usize = 60;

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
        let ExtractedNumbers { skeleton, numbers } = ExtractedNumbers::of(text);
        let value = serde_json::from_slice(&skeleton).map_err(|error| error.to_string())?;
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
        match part {
            Value::Array(items) => {
                let expected =
                    "a string, a number, a bool or null (to index the items, add [*] to the path)";
                Err((format!("an array of {} items", items.len()), expected))
            }
            Value::Object(members) => {
                let expected = "a string, a number, a bool or null";
                Err((format!("an object of {} members", members.len()), expected))
            }
            Value::Number(index) => {
                let text = self.number_text(index).unwrap_or_default();
                let expected = "a number with an absolute value from 10^-32767 to 10^32767";
                match Number::parse(text) {
                    Some(number) => Ok(Datum::Number(number)),
                    None => Err((describe_number(text), expected)),
                }
            }
            _ => Ok(Datum::from_json(part).unwrap_or(Datum::Null)),
        }
    }

    /// Returns a part of [`value`](Self::value) as an unsuitable value.
    pub(super) fn unsuitable(&self, part: &Value) -> Datum {
        unsuitable(&self.exact(part))
    }

    /// Returns a part of [`value`](Self::value) with its original numbers.
    pub(super) fn exact(&self, part: &Value) -> JsonValue {
        match part {
            Value::Null => JsonValue::Null,
            Value::Bool(value) => JsonValue::Bool(*value),
            Value::Number(index) => self.number_text(index).map(JsonValue::number).into(),
            Value::String(text) => text.into(),
            Value::Array(items) => items.iter().map(|item| self.exact(item)).collect(),
            Value::Object(members) => JsonValue::Object(
                members
                    .iter()
                    .map(|(name, member)| (name.clone(), self.exact(member)))
                    .collect(),
            ),
        }
    }

    /// Returns the original text of the number that `index` has replaced.
    fn number_text(&self, index: &serde_json::Number) -> Option<&str> {
        let index = usize::try_from(index.as_u64()?).ok()?;
        self.numbers.get(index).map(String::as_str)
    }
}

/// Returns a JSON value as an unsuitable value, which is unknown if it is nested too deeply.
pub(super) fn unsuitable(value: &JsonValue) -> Datum {
    let json = value.to_string();
    if JsonShape::of(json.as_bytes()).depth > MAX_UNSUITABLE_DEPTH {
        return Datum::UNKNOWN;
    }
    Datum::Unsuitable(json)
}

/// Whether a value begins like a JSON object or array. If such a value is not valid JSON, a more lenient parser might
/// still find fields in it.
pub(super) fn looks_structured(value: &[u8]) -> bool {
    let byte_order_mark = "\u{feff}".as_bytes();
    let text = value.strip_prefix(byte_order_mark).unwrap_or(value);
    matches!(text.trim_ascii_start(), [b'{' | b'[', ..])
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
