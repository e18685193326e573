//! Finds the members of a JSON object without building its values. Most indexes need only a few of them.
//!
//! ```text
//! {"id": 7, "address": {"country": "FR"}}      id: `7`, address: `{"country": "FR"}`
//! ```
//!
//! This is a shortcut for common values, and never reports an error. If the text is invalid or unusual, the caller uses
//! [`JsonDocument`](super::json::JsonDocument), whose results are the same wherever both have one.

use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{Datum, Number};
use kvorum_types::json::JsonShape;

/// Larger or deeper values might exceed the limits of the complete parser.
const MAX_TEXT_BYTES: usize = 64 * 1024;
const MAX_DEPTH: usize = 100;

/// The names of an object's members, and the JSON texts of their values.
pub(super) struct JsonMembers<'t>(Vec<(&'t str, &'t RawValue)>);

impl<'t> JsonMembers<'t> {
    /// Returns `None` unless the text is a valid object whose names have no escapes.
    pub(super) fn scan(text: &'t [u8]) -> Option<Self> {
        if text.len() > MAX_TEXT_BYTES {
            return None;
        }
        let text = str::from_utf8(text).ok()?;
        // Only a text with a `$` or an escape can have a name that the complete parser rejects. The search has no early
        // exit, so that the compiler can vectorise it.
        let is_unusual = text.bytes().fold(false, |found, byte| {
            found | (byte == b'$') | (byte == b'\\')
        });
        if is_unusual {
            kvorum_types::json::check_names(text.as_bytes()).ok()?;
        }

        let mut parser = serde_json::Deserializer::from_str(text);
        let members = parser.deserialize_map(Self(Vec::with_capacity(8))).ok()?;
        parser.end().ok()?;

        // In raw values, `serde_json` checks neither the depth nor the pairs of surrogates.
        let is_nested = members
            .0
            .iter()
            .any(|(_, value)| value.get().starts_with(['{', '[']));
        let is_deep = is_nested && JsonShape::of(text.as_bytes()).depth > MAX_DEPTH;
        let has_surrogates = is_unusual && (text.contains("\\ud") || text.contains("\\uD"));
        if is_deep || has_surrogates {
            return None;
        }
        Some(members)
    }

    /// Returns the value at a path of names, or `Some(None)` if there is none. Of members with equal names, the last
    /// one counts. Returns `None` if the complete parser is needed.
    pub(super) fn find(&self, names: &[String]) -> Option<Option<Datum>> {
        let (first, rest) = names.split_first()?;
        let Some((_, value)) = self.0.iter().rfind(|(name, _)| *name == first.as_str()) else {
            return Some(None);
        };

        // Descend into a nested object while names are left, and leave arrays to the complete parser.
        let datum = match value.get() {
            text if !rest.is_empty() && text.starts_with('{') => {
                return JsonMembers::scan(text.as_bytes())?.find(rest);
            }
            text if text.starts_with('[') => return None,
            _ if !rest.is_empty() => return Some(None),
            "null" => Datum::Null,
            text @ ("true" | "false") => Datum::Bool(text == "true"),
            text if text.starts_with('"') => Datum::String(serde_json::from_str(text).ok()?),
            text => Datum::Number(Number::parse(text)?),
        };
        Some(Some(datum))
    }
}

impl<'t> Visitor<'t> for JsonMembers<'t> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::super::json::JsonDocument;
    use super::*;

    const TEXT: &str = r#" {"a": 1, "b": {"a": "x\n\u083d\u0e00", "b": [true, {}, []]}, "a": -10.50e+3, "c": null, "d": "é"} "#;

    /// Compares the results with those of the complete parser. Returns whether the shortcut accepts the text.
    fn compare(text: &[u8]) -> bool {
        let Some(members) = JsonMembers::scan(text) else {
            return false;
        };
        let document = JsonDocument::parse(text)
            .unwrap_or_else(|error| panic!("{}: {error}", text.escape_ascii()));
        for path in ["a", "b", "c", "d", "e", "a/a", "b/a", "b/b", "b/b/a"] {
            let names: Vec<String> = path.split('/').map(String::from).collect();
            let expected = document
                .value()
                .pointer(&format!("/{path}"))
                .map(|part| document.datum(part).ok());
            match members.find(&names) {
                Some(found) => assert_eq!(
                    found.map(Some),
                    expected,
                    "{path} in {}",
                    text.escape_ascii()
                ),
                // The complete parser decides about a path that leads through a list.
                None if path == "b/b/a" => {}
                None => {
                    assert!(expected == Some(None) || path.contains('/') && text != TEXT.as_bytes())
                }
            }
        }
        true
    }

    #[test]
    fn the_shortcut_agrees_with_the_parser_after_any_change_of_one_byte() {
        let text = TEXT.as_bytes();
        assert!(compare(text));
        for at in 0..text.len() {
            compare(&text[..at]);
            compare(&[&text[..at], &text[at + 1..]].concat());
            for byte in 0..=u8::MAX {
                for rest in [&text[at..], &text[at + 1..]] {
                    compare(&[&text[..at], &[byte][..], rest].concat());
                }
            }
        }
    }

    #[test]
    fn deep_values_are_left_to_the_parser() {
        let nested = |depth: usize| format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
        assert_eq!(
            [MAX_DEPTH, MAX_DEPTH + 1].map(|depth| compare(nested(depth).as_bytes())),
            [true, false]
        );
    }
}
