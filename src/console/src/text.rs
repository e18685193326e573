//! Represents keys and values, which can be any bytes, in JSON.

use bytes::Bytes;
use serde_json::{Value, json};

use kvorum_types::{Error, Result};

/// The maximum size of a value in a list.
pub const PREVIEW_BYTES: usize = 200;

/// Returns a key as text. Backslashes are doubled. Control characters and invalid UTF-8 are written as `\xNN`.
pub fn key_text(key: &[u8]) -> String {
    let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    let mut text = String::with_capacity(key.len());
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                _ if is_invisible(character) => text += &escaped(character.to_string().as_bytes()),
                _ => text.push(character),
            }
        }
        text += &escaped(chunk.invalid());
    }
    text
}

/// Also includes the characters that change the direction of text, with which one key could pose as another.
fn is_invisible(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}')
}

/// The inverse of [`key_text`].
pub fn parse_key(text: &str) -> Result<Bytes> {
    let invalid = || {
        Error::invalid(format!(
            "the key {text:?} has an invalid escape sequence: write \\\\ for a backslash, or \\xNN for a byte"
        ))
    };
    let (mut key, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    loop {
        let (byte, length) = match rest {
            [] => return Ok(key.into()),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] => {
                let mut byte = [0];
                hex::decode_to_slice([*high, *low], &mut byte).map_err(|_| invalid())?;
                (byte[0], 4)
            }
            [b'\\', ..] => return Err(invalid()),
            [byte, ..] => (*byte, 1),
        };
        key.push(byte);
        rest = &rest[length..];
    }
}

/// Returns the first `max_bytes` of a value: as text if the value is UTF-8, otherwise in hexadecimal.
pub fn payload_json(value: &[u8], max_bytes: usize) -> Value {
    let shown = &value[..value.len().min(max_bytes)];
    let is_text = !value.contains(&0) && std::str::from_utf8(value).is_ok();
    // The limit can fall within a character.
    let text = || shown.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned();
    json!({
        "encoding": if is_text { "text" } else { "hex" },
        "data": if is_text { text() } else { hex::encode(shown) },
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
    fn only_unreadable_bytes_are_escaped() {
        assert_eq!(key_text("zoë/\\\n\u{202e}".as_bytes()), r"zoë/\\\x0a\xe2\x80\xae");
        assert_eq!(key_text(b"\xff"), r"\xff");
        for invalid in [r"\", r"\n", r"\x1", r"\x+1"] {
            assert!(parse_key(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn values_are_truncated_between_characters() {
        let expected = json!({ "encoding": "text", "data": "zo", "size_bytes": 4, "is_truncated": true });
        assert_eq!(payload_json("zoë".as_bytes(), 3), expected);
        assert_eq!(payload_json(b"a\xff", 3)["data"], "61ff");
    }
}
