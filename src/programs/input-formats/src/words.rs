//! Splits a line of a script into words.
//!
//! Quoting works as in a shell, with two exceptions. A JSON object or array needs no quotes. And if it is
//! unclear whether a quote or a backslash is part of the value, the line is rejected. Examples:
//!
//! | script | word |
//! | --- | --- |
//! | `{"name": "Ada"}` | `{"name": "Ada"}`; a JSON object or array needs no quotes |
//! | `'5" pipe'` | `5" pipe` |
//! | `"it's \"new\""` | `it's "new"` |
//! | `'it'\''s'` | `it's` |
//! | `a\ b` | `a b` |
//! | `''` | empty |
//! | `--prefix='a b'` | `--prefix=a b`, in a command that [has options](has_options) |
//! | `name="Ada"`, `C:\temp` | rejected: the quotes or the backslash may be part of the value |

use serde::de::IgnoredAny;

use kvorum_types::{Error, Result};

/// The characters that a backslash can escape outside quotes. They include all characters that `printf %q` in
/// bash escapes with a backslash.
const ESCAPABLE: &[u8] = b" \t'\"\\|&;()<>!{}*[]?^$`,#~";
/// The maximum number of bytes of the script that an error message shows.
const MAX_QUOTED_BYTES: usize = 100;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Word {
    /// The word without quotes and escapes.
    pub text: Vec<u8>,
    /// Whether the word starts with a quote.
    pub quoted: bool,
    /// The start of the word in the line, including quotes.
    pub start: usize,
    /// The end of the word in the line, exclusive.
    pub end: usize,
}

/// Splits a line into words. A `#` at the beginning of a word starts a comment.
///
/// # Errors
/// `Invalid` if a quote is not closed, or if it is unclear whether a quote or a backslash is part of the
/// value.
pub fn split(line: &[u8]) -> Result<Vec<Word>> {
    let mut words: Vec<Word> = Vec::new();
    let mut start = 0;
    loop {
        start += line[start..]
            .iter()
            .take_while(|byte| is_space(**byte))
            .count();
        let rest = &line[start..];
        if matches!(rest.first(), None | Some(b'#')) {
            return Ok(words);
        }
        // In a command with options, a quoted value can follow `--name=`. The name is kept as it is.
        let name_length = match words.first() {
            Some(command) if has_options(&command.text) => option_name(rest),
            _ => 0,
        };
        let (value, value_length) = match json_length(rest) {
            Some(length) => (rest[..length].to_vec(), length),
            None => unquote(&rest[name_length..])?,
        };

        let end = start + name_length + value_length;
        let text = [&rest[..name_length], &value].concat();
        words.push(Word {
            text,
            quoted: matches!(rest[0], b'\'' | b'"'),
            start,
            end,
        });
        start = end;
    }
}

/// Whether a command of a script has options, such as `--prefix`.
pub fn has_options(command: &[u8]) -> bool {
    matches!(command, b"scan" | b"take")
}

/// Quotes a text with single quotes, or with double quotes if that is easier to read.
pub fn quote(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    if !text.contains('\'') {
        format!("'{text}'")
    } else if !text.contains(['"', '\\', '$', '`']) {
        format!("\"{text}\"")
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Explains how to quote a part of a line.
pub fn quoting_advice(text: &[u8]) -> String {
    let text = text.trim_ascii_end();
    if text.len() <= MAX_QUOTED_BYTES {
        format!("to store exactly this text, write {}", quote(text))
    } else {
        "to store exactly this text, enclose all of it in single quotes".to_owned()
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// The length of the first word if it is a JSON object or array.
fn json_length(text: &[u8]) -> Option<usize> {
    if !matches!(text.first(), Some(b'{' | b'[')) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let length = values.byte_offset();
    match text.get(length) {
        Some(next) if !is_space(*next) => None,
        _ => Some(length),
    }
}

/// Returns the length of the `--name=` at the start of `text` if a quoted value follows it, and 0 otherwise.
fn option_name(text: &[u8]) -> usize {
    let is_name = |byte: &u8| byte.is_ascii_lowercase() || *byte == b'-';
    let length = text.iter().take_while(|byte| is_name(byte)).count();
    if text.starts_with(b"--") && matches!(text[length..], [b'=', b'\'' | b'"', ..]) {
        length + 1
    } else {
        0
    }
}

/// Returns the first word without its quotes, and its length in the line, including the quotes.
fn unquote(text: &[u8]) -> Result<(Vec<u8>, usize)> {
    if text.starts_with(b"$'") {
        return Err(Error::invalid(
            "scripts don't support $'...', which shells use for line breaks and other control characters: \
             write the keys and values of the script in hexadecimal, and add --hex",
        ));
    }
    let quoted = matches!(text.first(), Some(b'\'' | b'"'));
    let mut word = Vec::new();
    let mut offset = 0;
    while let Some(byte) = text.get(offset).copied().filter(|byte| !is_space(*byte)) {
        match byte {
            b'\'' | b'"' if !quoted => return Err(ambiguous(text, "has quotes in the middle")),
            b'\'' | b'"' => offset += quoted_part(&text[offset..], &mut word)?,
            b'\\' => match text.get(offset + 1) {
                Some(next) if ESCAPABLE.contains(next) => {
                    word.push(*next);
                    offset += 2;
                }
                Some(_) | None => return Err(ambiguous(text, "has a backslash outside quotes")),
            },
            _ if quoted => return Err(ambiguous(text, "continues after its closing quote")),
            _ => {
                word.push(byte);
                offset += 1;
            }
        }
    }
    Ok((word, offset))
}

/// Reads the quoted string at the start of `text`, and appends its content to `word`. Returns the length of
/// the string, including the quotes.
fn quoted_part(text: &[u8], word: &mut Vec<u8>) -> Result<usize> {
    let quote = text[0];
    let mut offset = 1;
    while let Some(byte) = text.get(offset) {
        if *byte == quote {
            return Ok(offset + 1);
        }
        // A backslash is special only in double quotes, and only before these characters.
        if quote == b'"'
            && *byte == b'\\'
            && let Some(escaped @ (b'"' | b'\\' | b'$' | b'`')) = text.get(offset + 1)
        {
            word.push(*escaped);
            offset += 2;
        } else {
            word.push(*byte);
            offset += 1;
        }
    }
    Err(Error::invalid(
        "a quote is not closed: close it on the same line. For values with line breaks, write the script in \
         hexadecimal, and add --hex",
    ))
}

/// Returns the error for a word whose quotes or backslashes may or may not be part of the value.
fn ambiguous(text: &[u8], why: &str) -> Error {
    let raw = match text[0] {
        // This is probably invalid JSON. Show the rest of the line, because JSON can contain spaces.
        b'{' | b'[' => text,
        _ => &text[..raw_length(text)],
    };
    let shown = String::from_utf8_lossy(&raw[..raw.len().min(MAX_QUOTED_BYTES)]);
    Error::invalid(format!(
        "{} {why}: {}",
        shown.trim_end(),
        quoting_advice(raw)
    ))
}

/// The length of the first word, including quoted spaces.
fn raw_length(text: &[u8]) -> usize {
    let mut open = None;
    for (position, byte) in text.iter().enumerate() {
        match (open, byte) {
            (None, byte) if is_space(*byte) => return position,
            (None, b'\'' | b'"') => open = Some(*byte),
            (Some(quote), byte) if quote == *byte => open = None,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<String> {
        let words = split(line.as_bytes()).unwrap_or_else(|error| panic!("{line}: {error}"));
        words
            .into_iter()
            .map(|word| String::from_utf8(word.text).expect("text"))
            .collect()
    }

    #[test]
    fn json_is_not_changed() {
        for json in [
            r#"{"name":"Ada"}"#,
            r#"{"name": "Ada  L.", "note": "it's # 1, \"new\" \\ \n"}"#,
            r#"[ 1, "two", {"three": []} ]"#,
            "{}",
            "[]",
        ] {
            assert_eq!(texts(&format!("put k {json}")), ["put", "k", json]);
            assert_eq!(
                texts(&format!("  put {json}\t{json}  # note")),
                ["put", json, json]
            );
        }
    }

    #[test]
    fn errors_for_ambiguous_words_show_how_to_quote_them() {
        for (line, remedy) in [
            (r#"name="Ada""#, r#"'name="Ada"'"#),
            (r#"name="Ada L" rest"#, r#"'name="Ada L"'"#),
            ("rock'n'roll", r#""rock'n'roll""#),
            ("it's fine", r#""it's fine""#),
            (r#""a":1"#, r#"'"a":1'"#),
            (r#""Ada","#, r#"'"Ada",'"#),
            (r#"{"a": "b",}"#, r#"'{"a": "b",}'"#),
            (r#"{"a":1}x"#, r#"'{"a":1}x'"#),
            (r"C:\temp", r"'C:\temp'"),
            (r"^a\.b$", r"'^a\.b$'"),
            (r"a\", r"'a\'"),
            (r#"5"'"#, r#"'5"'\'''"#),
        ] {
            let error = split(format!("put k {line}").as_bytes()).expect_err(line);
            assert!(
                error.message.ends_with(&format!("write {remedy}")),
                "{line}: {error}"
            );
            assert_eq!(split(remedy.as_bytes()).expect(remedy).len(), 1, "{remedy}");
        }
        assert!(
            split(b"put k 'a")
                .expect_err("open")
                .message
                .contains("not closed")
        );
        assert!(
            split(br"put k $'a\nb'")
                .expect_err("control characters")
                .message
                .contains("--hex")
        );
        let long = split(format!("put k a\"{}", "b".repeat(5000)).as_bytes()).expect_err("unclear");
        assert!(long.message.len() < 300, "{long}");
    }

    #[test]
    fn options_can_have_quoted_values() {
        for command in ["scan", "take"] {
            assert_eq!(
                texts(&format!("{command} --prefix='a b' --start=\"c d\"")),
                [command, "--prefix=a b", "--start=c d"]
            );
        }
        assert!(split(b"put k --prefix='a b'").is_err());
    }

    /// Splits all texts of five characters from a small alphabet. Each word must either stay unchanged, or be
    /// unquoted exactly as in a shell.
    #[test]
    fn words_are_literal_or_quoted_as_in_a_shell() {
        const ALPHABET: &[u8] = b"a '\"\\#{}[,$";
        let mut literal = 0;
        let mut unquoted = 0;
        for number in 0..ALPHABET.len().pow(5) {
            let text: Vec<u8> = (0..5)
                .map(|place| ALPHABET[number / ALPHABET.len().pow(place) % ALPHABET.len()])
                .collect();
            let quoted = quote(&text);
            assert_eq!(
                split(quoted.as_bytes()).expect(&quoted)[0].text,
                text,
                "{quoted}"
            );
            let Ok(words) = split(&text) else { continue };
            let shell = shlex::bytes::split(&text);
            for (position, word) in words.iter().enumerate() {
                if word.text == text[word.start..word.end] {
                    literal += 1;
                } else {
                    let as_in_shell = shell.as_ref().and_then(|shell| shell.get(position));
                    assert_eq!(
                        Some(&word.text),
                        as_in_shell,
                        "{}",
                        String::from_utf8_lossy(&text)
                    );
                    unquoted += 1;
                }
            }
        }
        assert!(
            literal > 0 && unquoted > 0,
            "{literal} literal words, {unquoted} unquoted ones"
        );
    }
}
