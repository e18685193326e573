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

use std::sync::LazyLock;

use regex::{Regex, regex};
use serde::de::IgnoredAny;

use crate::text::{invisible, remark};
use kvorum_types::{Error, Result};

const QUOTED: &str = r#"'[^']*'|"(?:[^"\\]|\\.)*""#;
/// The escapes outside quotes. They include all that `printf %q` in bash writes with a backslash.
const ESCAPE: &str = r#"\\[ \t'"\\|&;()<>!{}*\[\]?^$`,#~]"#;

/// A word that is either quoted as a whole, or has no quotes.
static UNAMBIGUOUS: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = format!(r#"(?s)^(?:(?:{QUOTED})(?:{QUOTED}|{ESCAPE})*|(?:[^'"\\]|{ESCAPE})*)$"#);
    Regex::new(&pattern).expect("a valid pattern")
});

/// The maximum number of characters of the script that an error message shows.
const MAX_SHOWN_CHARACTERS: usize = 100;
const SPACES: [char; 2] = [' ', '\t'];
const CURLY_QUOTES: [char; 3] = ['‘', '“', '„'];

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Word {
    /// The word without quotes and escapes.
    pub text: String,
    /// The position of the word in the line, including its quotes.
    pub span: std::ops::Range<usize>,
}

/// Splits a line into words. A `#` at the beginning of a word starts a comment.
///
/// # Errors
/// `Invalid` if a quote is not closed, or if it is unclear whether a character is part of the value.
pub fn split(line: &str) -> Result<Vec<Word>> {
    let mut words: Vec<Word> = Vec::new();
    let mut rest = line.trim_start_matches(SPACES);
    while !rest.is_empty() && !rest.starts_with('#') {
        let may_be_option = words.first().is_some_and(|verb| has_options(&verb.text));
        let json_length = json_length(rest);
        let length = json_length.unwrap_or_else(|| word_length(rest));
        let text = match json_length {
            Some(_) => rest[..length].to_owned(),
            None => unquote(rest, length, may_be_option)?,
        };
        let start = line.len() - rest.len();
        let span = start..start + length;
        words.push(Word { text, span });
        rest = rest[length..].trim_start_matches(SPACES);
    }
    Ok(words)
}

/// Whether a command of a script has options, such as `--prefix`.
pub fn has_options(command: &str) -> bool {
    matches!(command, "scan" | "take")
}

/// Quotes a text with single quotes, or with double quotes if that is easier to read.
fn quote(text: &str) -> String {
    if text.contains('\'') && !text.contains(['"', '\\', '$', '`']) {
        return format!("\"{text}\"");
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Explains how to quote a part of a line.
pub fn quoting_advice(text: &str) -> String {
    let text = text.trim_ascii_end();
    if text.chars().count() <= MAX_SHOWN_CHARACTERS {
        format!("to store exactly this text, write {}", quote(text))
    } else {
        "to store exactly this text, enclose all of it in single quotes".to_owned()
    }
}

/// The length of the first word if it is a JSON object or array.
fn json_length(text: &str) -> Option<usize> {
    text.strip_prefix(['{', '['])?;
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let rest = &text[values.byte_offset()..];
    (rest.is_empty() || rest.starts_with(SPACES)).then(|| values.byte_offset())
}

/// The length of the text up to the first space outside quotes. A quote that is not closed extends to the end.
fn word_length(text: &str) -> usize {
    let word = regex!(r#"(?s)^(?:'[^']*'?|"(?:[^"\\]|\\.?)*"?|\\.?|[^ \t])*"#).find(text);
    word.map_or(text.len(), |word| word.end())
}

/// Returns the word in the first `length` bytes of `text`, without its quotes.
fn unquote(text: &str, length: usize, may_be_option: bool) -> Result<String> {
    let raw = &text[..length];
    let value = match regex!("^--[a-z-]*=").find(raw) {
        Some(name) if may_be_option => &raw[name.end()..],
        _ => raw,
    };
    let is_quoted = value.starts_with(['\'', '"']);
    let has_invisible = value.contains(|next| invisible(next).is_some());
    let is_pasted = value.starts_with(CURLY_QUOTES) || has_invisible;
    let word = shlex::split(raw).and_then(|mut words| words.pop());
    let problem = match word {
        _ if value.starts_with("$'") => {
            return Err(Error::invalid(
                "scripts don't support $'...', which shells use for line breaks and other control characters: \
                 write the keys and values of the script in hexadecimal, and add --hex",
            ));
        }
        None if is_quoted => {
            return Err(Error::invalid(
                "a quote is not closed: close it on the same line. For values with line breaks, write the script in \
                 hexadecimal, and add --hex",
            ));
        }
        _ if is_pasted && !is_quoted => "needs plain spaces and quotes",
        Some(word) if UNAMBIGUOUS.is_match(value) => return Ok(word),
        _ if is_quoted => "continues after its closing quote",
        _ if value.contains(['\'', '"']) => "has quotes in the middle",
        _ => "has a backslash outside quotes",
    };
    // Invalid JSON and text in curly quotes can contain spaces.
    let may_have_spaces = raw.starts_with(['{', '[']) || raw.starts_with(CURLY_QUOTES);
    let raw = if may_have_spaces { text } else { raw };
    let shown = format!("{:.MAX_SHOWN_CHARACTERS$}", raw.trim_ascii_end());
    let message = format!("{shown}{} {problem}: {}", remark(raw), quoting_advice(raw));
    Err(Error::invalid(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<String> {
        let words = split(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        words.into_iter().map(|word| word.text).collect()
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
            ("“two words”", "'“two words”'"),
            (r"C:\temp", r"'C:\temp'"),
            (r"^a\.b$", r"'^a\.b$'"),
            (r"a\", r"'a\'"),
            (r#"5"'"#, r#"'5"'\'''"#),
        ] {
            let error = split(&format!("put k {line}")).expect_err(line);
            assert!(
                error.message.ends_with(&format!("write {remedy}")),
                "{line}: {error}"
            );
            assert_eq!(split(remedy).expect(remedy).len(), 1, "{remedy}");
        }
        assert!(
            split("put k 'a")
                .expect_err("open")
                .message
                .contains("not closed")
        );
        assert!(
            split(r"put k $'a\nb'")
                .expect_err("control characters")
                .message
                .contains("--hex")
        );
        let long = split(&format!("put k a\"{}", "b".repeat(5000))).expect_err("unclear");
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
        assert!(split("put k --prefix='a b'").is_err());
    }

    /// Tries all texts of five characters from a small alphabet.
    #[test]
    fn words_are_literal_or_quoted_as_in_a_shell() {
        const ALPHABET: &[u8] = b"a '\"\\#{}[,$";
        let mut unquoted = 0;
        for number in 0..ALPHABET.len().pow(5) {
            let letter = |place| ALPHABET[number / ALPHABET.len().pow(place) % ALPHABET.len()];
            let text: String = (0..5).map(letter).map(char::from).collect();
            assert_eq!(texts(&quote(&text)), [&*text]);
            let shell = shlex::split(&text).unwrap_or_default();
            for (position, word) in split(&text).into_iter().flatten().enumerate() {
                if word.text != text[word.span] {
                    assert_eq!(Some(&word.text), shell.get(position), "{text}");
                    unquoted += 1;
                }
            }
        }
        assert!(unquoted > 0);
    }
}
