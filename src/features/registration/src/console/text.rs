//! Represents keys and values, which can be any bytes, in JSON.

use bytes::Bytes;
use serde_json::{Value, json};

use kvorum_types::{Error, Result, escape, tuple, unescape};

/// The maximum size of a value in a list.
pub const PREVIEW_BYTES: usize = 200;

/// Returns a key as a tuple, or as escaped text.
pub fn key_text(key: &[u8]) -> String {
    kvorum_types::tuple_or_text(key, escape)
}

/// The inverse of [`key_text`].
pub fn parse_key(text: &str) -> Result<Bytes> {
    if let Some(key) = tuple::parse(text)? {
        return Ok(key);
    }
    match unescape(text) {
        Some(key) => Ok(key.into()),
        None => Err(Error::invalid(format!(
            "the key {text:?} has an invalid escape sequence: write \\\\ for a backslash, or \\xNN for a byte"
        ))),
    }
}

/// Returns the first `max_bytes` of a value: as text if the value is UTF-8, otherwise in hexadecimal.
pub fn payload_json(value: &[u8], max_bytes: usize) -> Value {
    let shown = &value[..value.len().min(max_bytes)];
    let is_text = !value.contains(&0) && std::str::from_utf8(value).is_ok();
    let data = if is_text {
        // The limit can fall within a character.
        let first = shown.utf8_chunks().next();
        first.map_or("", |chunk| chunk.valid()).to_owned()
    } else {
        hex::encode(shown)
    };
    json!({
        "encoding": if is_text { "text" } else { "hex" },
        "data": data,
        "size_bytes": value.len(),
        "is_truncated": shown.len() < value.len(),
    })
}

pub fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

pub fn non_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn keys_round_trip(bytes: Vec<u8>, text: String) {
            for key in [&bytes, text.as_bytes()] {
                assert_eq!(parse_key(&key_text(key)).unwrap(), key);
            }
        }
    }

    #[test]
    fn text_does_not_pose_as_a_tuple() {
        for (key, text) in [
            (tuple::pack(("a", 1)), r#"("a", 1)"#),
            (r#"("a", 1)"#.into(), r#"\x28"a", 1)"#),
        ] {
            assert_eq!(key_text(&key), text);
            assert_eq!(parse_key(text), Ok(key));
        }
    }

    #[test]
    fn only_unreadable_bytes_are_escaped() {
        assert_eq!(
            key_text("zoë/\\\n\u{202e}".as_bytes()),
            r"zoë/\\\x0a\xe2\x80\xae"
        );
        assert_eq!(key_text(b"\xff"), r"\xff");
        for invalid in [r"\", r"\n", r"\x1", r"\x+1"] {
            assert!(parse_key(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn values_are_truncated_between_characters() {
        let expected =
            json!({ "encoding": "text", "data": "zo", "size_bytes": 4, "is_truncated": true });
        assert_eq!(payload_json("zoë".as_bytes(), 3), expected);
        assert_eq!(payload_json(b"a\xff", 3)["data"], "61ff");
    }
}
