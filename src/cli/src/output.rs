//! The output of commands, as text or as JSON.

use std::io::{self, BufWriter, IsTerminal, Stdout, Write};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde_json::{Map, Value};

use crate::exit::CliError;
use kvorum_types::Record;

/// The format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum OutputFormat {
    /// Readable text.
    #[default]
    Text,
    /// One JSON object; for scans and other streams, one object per line.
    Json,
}

pub fn stdout() -> BufWriter<Stdout> {
    BufWriter::with_capacity(64 * 1024, io::stdout())
}

pub fn print_line(text: impl std::fmt::Display) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()?;
    Ok(())
}

pub fn stdout_is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Returns a table without borders, which `cut` and `awk` can process.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().copied());
    table
}

/// Adds bytes to a JSON object. Text is stored in the field `name`. If the bytes are not UTF-8, or if `hex`
/// is set, they are stored in hexadecimal in the field `{name}_hex`.
pub fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8], hex: bool) {
    match std::str::from_utf8(bytes) {
        Ok(text) if !hex => object.insert(name.to_owned(), text.into()),
        _ => object.insert(format!("{name}_hex"), hex::encode(bytes).into()),
    };
}

/// Adds a record's value, commit timestamp, create timestamp, version and lease to a JSON object.
pub fn put_record(object: &mut Map<String, Value>, record: &Record, hex: bool) {
    put_bytes(object, "value", &record.value, hex);
    object.insert("commit_ts".to_owned(), record.commit_ts.0.into());
    object.insert("create_ts".to_owned(), record.create_ts.0.into());
    object.insert("version".to_owned(), record.version.into());
    if record.lease != 0 {
        object.insert("lease".to_owned(), record.lease.into());
    }
}

/// Formats bytes on one line. If `hex` is set, the result is hexadecimal. Otherwise, it is text in which
/// backslashes, control characters and bytes that are not UTF-8 are escaped.
pub fn line_bytes(bytes: &[u8], hex: bool) -> String {
    if hex {
        return hex::encode(bytes);
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                character if character.is_control() => text.extend(character.escape_default()),
                character => text.push(character),
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Formats the start or end key of a shard. The key begins with a keyspace byte, which is 0 for system rows
/// and 1 for user keys.
pub fn shard_bound(key: &[u8]) -> String {
    match key {
        [] => "start".to_owned(),
        [0] => "system".to_owned(),
        [0, rest @ ..] => format!("system {}", line_bytes(rest, false)),
        [1] => "first key".to_owned(),
        [1, rest @ ..] => line_bytes(rest, false),
        other => format!("0x{}", hex::encode(other)),
    }
}

/// Returns the text for a table cell: `-` if it would be empty.
pub fn dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Formats a size in MiB for a table cell, rounded up.
pub fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1024 * 1024))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_text_are_escaped_or_hexadecimal() {
        assert_eq!(line_bytes("straße\n\\".as_bytes(), false), "straße\\n\\\\");
        assert_eq!(line_bytes(b"a\xffb", false), "a\\xffb");
        assert_eq!(line_bytes(b"a\xff", true), "61ff");
        let mut object = Map::new();
        put_bytes(&mut object, "key", b"a", false);
        put_bytes(&mut object, "value", b"\xff", false);
        assert_eq!(Value::from(object).to_string(), r#"{"key":"a","value_hex":"ff"}"#);
    }
}
