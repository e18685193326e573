//! The output of commands, as text or as JSON.

mod streams;
mod text;

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

use clap::ValueEnum;

use kvorum_types::Record;
pub use streams::{
    BufferedOutput, ExactOutput, clear_screen, note, print_line, prompt, stderr_is_terminal,
    stdout, stdout_file, stdout_is_terminal, try_print_line,
};
pub use text::{Text, table};

/// The format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum OutputFormat {
    /// Readable text.
    Text,
    /// One JSON object; for scans and other streams, one object per line.
    Json,
}

/// Formats bytes on one line. If `hex` is set, the result is hexadecimal. Otherwise, it is text in which
/// backslashes, control characters and bytes that are not UTF-8 are escaped.
pub fn line_bytes(bytes: &[u8], hex: bool) -> String {
    if hex {
        hex::encode(bytes)
    } else {
        kvorum_types::escaped_text(bytes)
    }
}

/// Like [`line_bytes`], but shows a tuple as `("users", 42)`.
pub fn key(key: &[u8], hex: bool) -> String {
    if hex {
        hex::encode(key)
    } else {
        kvorum_types::tuple_or_text(key, |key| line_bytes(key, false))
    }
}

/// Returns the text for a table cell: `-` if it would be empty.
pub fn dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

/// Formats a size in MiB for a table cell, rounded up.
pub fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1024 * 1024))
}

/// Formats a value that may be unknown.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub fn time(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
}

pub fn duration(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// Formats a row as its key and, unless `keys_only` is set, a tab and its value.
pub fn row_line(key: &[u8], record: &Record, keys_only: bool, hex: bool) -> Text {
    let value = (!keys_only).then(|| line_bytes(&record.value, hex));
    Text::columns([self::key(key, hex)].into_iter().chain(value))
}

/// Formats values of different types as a row of a table.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { [$(ToString::to_string(&$cell)),*] };
}
pub use cells;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::ObjectExt;
    use serde_json::json;

    #[test]
    fn bytes_that_are_not_text_are_escaped_or_hexadecimal() {
        assert_eq!(line_bytes("straße\n\\".as_bytes(), false), "straße\\n\\\\");
        assert_eq!(line_bytes(b"a\xffb", false), "a\\xffb");
        assert_eq!(line_bytes(b"a\xff", true), "61ff");
        let object = json!({})
            .with_bytes("key", b"a", false)
            .with_bytes("value", b"\xff", false);
        assert_eq!(object.to_string(), r#"{"key":"a","value_hex":"ff"}"#);
    }
}
