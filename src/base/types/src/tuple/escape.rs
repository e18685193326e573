//! Represents any bytes as text that can be read and typed.

/// Returns bytes as text. Backslashes are doubled. Control characters and invalid UTF-8 are written as `\xNN`.
pub fn escape(input: &[u8]) -> String {
    let escaped = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| format!("\\x{byte:02x}"))
            .collect::<String>()
    };
    let mut text = String::with_capacity(input.len());
    for chunk in input.utf8_chunks() {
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

/// The inverse of [`escape`]. Also accepts `\"`. Returns `None` if an escape sequence is invalid.
pub fn unescape(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    loop {
        let (byte, length) = match rest {
            [] => return Some(bytes),
            [b'\\', byte @ (b'\\' | b'"'), ..] => (*byte, 2),
            [b'\\', b'x', high, low, ..] => ((digit(high)? * 16 + digit(low)?) as u8, 4),
            [b'\\', ..] => return None,
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}
