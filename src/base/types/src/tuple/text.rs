//! Tuples as text, for people: `("order", 17, -1.5, 1.5f32, b"\xff", null, true, ("nested"))`.

use std::fmt;

use bytes::Bytes;

use super::element::{Element, MAX_DEPTH, STRING, decode, encode};
use super::escape::{escape, unescape};
use crate::error::{Error, Result};

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |bytes: &[u8]| format!("\"{}\"", escape(bytes).replace('"', "\\\""));
        match self {
            Self::Null => f.write_str("null"),
            Self::Bytes(bytes) => write!(f, "b{}", quoted(bytes)),
            Self::String(text) => f.write_str(&quoted(text.as_bytes())),
            Self::Tuple(elements) => {
                let texts: Vec<String> = elements.iter().map(Self::to_string).collect();
                write!(f, "({})", texts.join(", "))
            }
            Self::Int(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}f32"),
            Self::Double(number) => write!(f, "{number:?}"),
            Self::Bool(value) => write!(f, "{value}"),
            Self::Uuid(id) => write!(f, "{id}"),
        }
    }
}

/// Returns a key as text, such as `("users", 42)`, if it is a tuple that begins with a string, and if [`parse`] returns
/// the same key for this text. Other tuples can't be told from ordinary keys: the key `&` is also the tuple `(false)`.
pub fn display(key: &[u8]) -> Option<String> {
    if key.first() != Some(&STRING) {
        return None;
    }
    let text = Element::Tuple(decode(key).ok()?).to_string();
    match parse(&text) {
        Ok(Some(parsed)) if parsed == key => Some(text),
        _ => None,
    }
}

/// Returns the key for a text such as `("users", 42)` or `(7, true)`, or `None` if the text is not a tuple with at least
/// one element.
///
/// # Errors
/// `Invalid` if the text begins with a parenthesis and a quote, but is malformed.
pub fn parse(text: &str) -> Result<Option<Bytes>> {
    let Some(inside) = text.strip_prefix('(') else {
        return Ok(None);
    };
    let mut rest = text;
    match take_element(&mut rest, 0) {
        Some(Element::Tuple(elements)) if rest.trim().is_empty() && !elements.is_empty() => {
            Ok(Some(encode(&elements)))
        }
        _ if !inside.trim_start().starts_with(['"', '\'']) => Ok(None),
        _ => Err(Error::invalid(format!(
            r#"the key begins like a tuple, but is malformed after {} bytes: write it like ("order", 17, -1.5, b"\xff", true, null)"#,
            text.len() - rest.len()
        ))),
    }
}

/// Skips spaces. Then skips `token` and returns true, if it comes next.
fn skip(rest: &mut &str, token: &str) -> bool {
    let text = rest.trim_start();
    *rest = text.strip_prefix(token).unwrap_or(text);
    text.starts_with(token)
}

fn take_element(rest: &mut &str, depth: usize) -> Option<Element> {
    if skip(rest, "\"") {
        return String::from_utf8(take_quoted(rest)?)
            .ok()
            .map(Element::String);
    }
    if skip(rest, "b\"") {
        return take_quoted(rest).map(Element::Bytes);
    }
    if depth <= MAX_DEPTH && skip(rest, "(") {
        let mut elements = Vec::new();
        while !skip(rest, ")") {
            elements.push(take_element(rest, depth + 1)?);
            if !skip(rest, ",") && !rest.starts_with(')') {
                return None;
            }
        }
        return Some(Element::Tuple(elements));
    }
    let (word, tail) = rest.split_at(rest.find([',', ')'])?);
    let element = parse_word(word.trim_end())?;
    *rest = tail;
    Some(element)
}

fn take_quoted(rest: &mut &str) -> Option<Vec<u8>> {
    let mut is_escaped = false;
    let end = rest.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    })?;
    let bytes = unescape(&rest[..end])?;
    *rest = &rest[end + 1..];
    Some(bytes)
}

fn parse_word(word: &str) -> Option<Element> {
    // An integer that is too large must not become a float or a UUID.
    let digits = word.trim_start_matches(['-', '+']);
    if digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return word.parse().ok().map(Element::Int);
    }

    if word == "null" {
        Some(Element::Null)
    } else if let Ok(value) = word.parse() {
        Some(Element::Bool(value))
    } else if let Ok(number) = word.parse() {
        Some(Element::Double(number))
    } else if let Some(number) = word.strip_suffix("f32")
        && let Ok(number) = number.parse()
    {
        Some(Element::Float(number))
    } else {
        word.parse().ok().map(Element::Uuid)
    }
}
