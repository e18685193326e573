//! Finds the members of a JSON object without building its values. Most indexes need only a few of them.
//!
//! ```text
//! {"id": 7, "address": {"country": "FR"}}      id: `7`, address: `{"country": "FR"}`
//! ```
//!
//! This is a shortcut for common values, and never reports an error. If the text is invalid or unusual, the caller uses
//! [`JsonDocument`](super::json::JsonDocument), whose results are the same wherever both have one.

use super::json::{number_length, string_length};
use super::number::is_json_number;
use super::{Datum, Number};

/// Larger or deeper values might exceed the limits of the complete parser.
const MAX_TEXT_BYTES: usize = 64 * 1024;
const MAX_DEPTH: usize = 16;

/// The names of an object's members, and the JSON texts of their values.
pub(super) struct JsonMembers<'t>(Vec<(&'t str, &'t str)>);

impl<'t> JsonMembers<'t> {
    /// Returns `None` unless the text is a valid object whose names have no escapes.
    pub(super) fn scan(text: &'t [u8]) -> Option<Self> {
        if text.len() > MAX_TEXT_BYTES {
            return None;
        }
        let (mut scanner, mut members) = (JsonScanner(str::from_utf8(text).ok()?), Vec::with_capacity(8));
        scanner.object(0, &mut |name, value| members.push((name, value)))?;
        scanner.peek().is_none().then_some(Self(members))
    }

    /// Returns the JSON text at a path of names, or `None` if there is none. Of members with equal names, the last one counts.
    pub(super) fn find(&self, names: &[String]) -> Option<&'t str> {
        let (first, rest) = names.split_first()?;
        let &(_, value) = self.0.iter().rfind(|(name, _)| *name == first.as_str())?;
        if rest.is_empty() { Some(value) } else { Self::scan(value.as_bytes())?.find(rest) }
    }
}

/// Converts a result of [`JsonMembers::find`]. Returns `None` if it can't be indexed.
pub(super) fn member_datum(text: &str) -> Option<Datum> {
    match text {
        "null" => Some(Datum::Null),
        "true" | "false" => Some(Datum::Bool(text == "true")),
        _ if text.starts_with('"') => serde_json::from_str(text).ok().map(Datum::String),
        _ => Number::parse(text).map(Datum::Number),
    }
}

/// The rest of the text.
struct JsonScanner<'t>(&'t str);

impl<'t> JsonScanner<'t> {
    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        self.0 = self.0.trim_start_matches([' ', '\t', '\n', '\r']);
        self.0.bytes().next()
    }

    fn take(&mut self, length: usize) -> Option<&'t str> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn symbol(&mut self, symbol: u8) -> Option<()> {
        self.peek().filter(|next| *next == symbol)?;
        self.take(1).map(|_| ())
    }

    /// Scans items that are separated by commas and enclosed in brackets.
    fn list(&mut self, [open, close]: [u8; 2], mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.symbol(open)?;
        if self.peek()? != close {
            item(self)?;
            while self.symbol(b',').is_some() {
                item(self)?;
            }
        }
        self.symbol(close)
    }

    fn object(&mut self, depth: usize, member: &mut dyn FnMut(&'t str, &'t str)) -> Option<()> {
        self.list(*b"{}", |scanner| {
            let name = scanner.plain_string()?;
            scanner.symbol(b':')?;
            member(name, scanner.value(depth + 1)?);
            Some(())
        })
    }

    /// Returns the contents of the next string. Doesn't advance if it has escapes or is invalid.
    fn plain_string(&mut self) -> Option<&'t str> {
        self.peek()?;
        let (contents, rest) = self.0.strip_prefix('"')?.split_once('"')?;
        // Without an early exit, the compiler checks many bytes at once.
        if contents.bytes().fold(0, |found, byte| found | u8::from(byte < b' ') | u8::from(byte == b'\\'))
            != 0
        {
            return None;
        }
        self.0 = rest;
        Some(contents)
    }

    fn value(&mut self, depth: usize) -> Option<&'t str> {
        let first = self.peek().filter(|_| depth <= MAX_DEPTH)?;
        let start = self.0;
        match first {
            b'{' => self.object(depth, &mut |_, _| ())?,
            b'[' => self.list(*b"[]", |scanner| scanner.value(depth + 1).map(|_| ()))?,
            b'"' if self.plain_string().is_some() => {}
            b'"' => {
                serde_json::from_str::<String>(self.take(string_length(start.as_bytes()))?).ok()?;
            }
            b'-' | b'0'..=b'9' => {
                self.take(number_length(start.as_bytes()))
                    .filter(|number| is_json_number(number.as_bytes()))?;
            }
            _ => self.0 = ["null", "true", "false"].into_iter().find_map(|word| start.strip_prefix(word))?,
        }
        start.get(..start.len() - self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::super::json::JsonDocument;
    use super::*;

    const TEXT: &str = r#" {"a": 1, "b": {"a": "x\n\ud83d\ude00", "b": [true, {}, []]}, "a": -10.50e+3, "c": null, "d": "é"} "#;

    /// Compares the results with those of the complete parser. Returns whether the shortcut accepts the text.
    fn compare(text: &[u8]) -> bool {
        let Some(members) = JsonMembers::scan(text) else { return false };
        let document =
            JsonDocument::parse(text).unwrap_or_else(|error| panic!("{}: {error}", text.escape_ascii()));
        for path in ["a", "b", "c", "d", "e", "a/a", "b/a", "b/b", "b/b/a"] {
            let names: Vec<String> = path.split('/').map(String::from).collect();
            let expected =
                document.value().pointer(&format!("/{path}")).map(|part| document.datum(part).ok());
            assert_eq!(members.find(&names).map(member_datum), expected, "{path} in {}", text.escape_ascii());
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
        assert_eq!([MAX_DEPTH, MAX_DEPTH + 1].map(|depth| compare(nested(depth).as_bytes())), [true, false]);
    }
}
