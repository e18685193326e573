//! Parses JSON from other programs.
//!
//! `serde_json` reserves some member names for its own use, and doesn't treat such members as data.

mod text;
mod value;

use serde::de::{DeserializeOwned, Error};

pub use text::{ExtractedNumbers, JsonShape};
pub use value::{JsonNumber, JsonObject, JsonValue};

const RESERVED_PREFIX: &str = "$serde_json";

/// Rejects JSON in which the name of a member begins with `$serde_json`. Doesn't check the syntax.
///
/// # Errors
/// If there is such a name, with or without escapes.
pub fn check_names(json: &[u8]) -> serde_json::Result<()> {
    if !json.contains(&b'$') && !json.contains(&b'\\') {
        return Ok(());
    }

    // Split the text at its quotes. A part is a name if the next part begins with a colon.
    let mut previous: &[u8] = b"";
    for part in json.split(|byte| *byte == b'"') {
        let follows_name = part.trim_ascii_start().starts_with(b":");
        if follows_name && is_reserved(previous) {
            return Err(Error::custom(format!(
                "names that begin with {RESERVED_PREFIX:?} are reserved"
            )));
        }
        previous = part;
    }
    Ok(())
}

/// `name` is the text between the quotes, in which any character may be escaped.
fn is_reserved(name: &[u8]) -> bool {
    if !matches!(name, [b'$' | b'\\', ..]) {
        return false;
    }
    let quoted = [b"\"", name, b"\""].concat();
    serde_json::from_slice::<String>(&quoted).is_ok_and(|name| name.starts_with(RESERVED_PREFIX))
}

/// Parses JSON after [`check_names`].
///
/// # Errors
/// If the JSON has a reserved name, or is not valid for `T`.
pub fn parse_json<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    check_names(json)?;
    serde_json::from_slice(json)
}

#[cfg(test)]
mod tests;
