//! Formats keys for people.

use crate::limits::MAX_KEY_BYTES;
use crate::tuple;

/// The maximum number of bytes of a key in an error message. Longer keys are truncated.
const MAX_SHOWN_BYTES: usize = 64;

/// Formats a key for a message: as a tuple, or quoted and escaped. A long key is truncated.
pub fn printable(key: &[u8]) -> String {
    if key.len() <= MAX_KEY_BYTES
        && let Some(text) = tuple::display(key)
    {
        // Twice as much of a tuple's text is shown.
        let end = text.ceil_char_boundary(text.len().min(2 * MAX_SHOWN_BYTES));
        if end == text.len() {
            return text;
        }
        return format!("{}... ({} bytes)", &text[..end], key.len());
    }

    let shown = &key[..key.len().min(MAX_SHOWN_BYTES)];
    let mut text = String::from("\"");
    for chunk in shown.utf8_chunks() {
        text.extend(chunk.valid().chars().flat_map(char::escape_debug));
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }

    text.push('"');
    if shown.len() < key.len() {
        text.push_str(&format!("... ({} bytes)", key.len()));
    }
    text
}

/// Formats a whole key for a message: as a tuple, or quoted and escaped.
pub fn quoted_key(key: &[u8]) -> String {
    tuple::display(key).unwrap_or_else(|| format!("\"{}\"", key.escape_ascii()))
}

/// Formats bytes on one line. Backslashes, control characters and bytes that are not UTF-8 are escaped.
pub fn escaped_text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                character if character.is_control() => text.extend(character.escape_default()),
                character => text.push(character),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Formats a whole key: as a tuple, or with `escape`. If the escaped text looks like a tuple, its first byte is escaped, too.
pub fn tuple_or_text(key: &[u8], escape: impl FnOnce(&[u8]) -> String) -> String {
    tuple::display(key).unwrap_or_else(|| {
        let text = escape(key);
        match tuple::parse(&text) {
            Ok(None) => text,
            _ => text.replacen('(', "\\x28", 1),
        }
    })
}
