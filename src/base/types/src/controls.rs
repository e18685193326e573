//! Escapes the characters with which text could control a terminal, forge a line, or reorder the text around it.

use std::borrow::Cow;

/// Replaces control characters with JSON's escape sequences, such as `\n` and `\u001b`. The result is a single line.
///
/// This covers C0, DEL, C1, the line and paragraph separators, and the controls of bidirectional text. Backslashes are
/// not escaped. So escaping twice changes nothing, and JSON without whitespace still decodes to the same value.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
            _ if is_control(character) => escaped += &format!("\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    Cow::Owned(escaped)
}

fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_controls_are_escaped() {
        assert_eq!(
            escape_controls("a\0\x1b[1m\r\n\t\x7f\u{9b}\u{2029}\u{202e}\u{2066}b"),
            r"a\u0000\u001b[1m\r\n\t\u007f\u009b\u2029\u202e\u2066b"
        );
        let plain = "straße \\n שלום 👩\u{200d}🔧";
        assert_eq!(escape_controls(plain), plain);
    }

    #[test]
    fn escaped_json_decodes_to_the_same_value() {
        let text: String = ('\0'..='\u{3000}').flat_map(|one| ['\\', one]).collect();
        let json = serde_json::to_string(&text).expect("encoded");
        let escaped = escape_controls(&json);
        assert!(!escaped.contains(is_control));
        assert_eq!(
            serde_json::from_str::<String>(&escaped).expect("JSON"),
            text
        );
    }
}
