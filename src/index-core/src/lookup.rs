//! Finds the value of a field in a row.

use super::json::JsonDocument;
use super::members::{JsonMembers, member_datum};
use super::{Datum, FieldPath, FieldSource};

pub(super) enum FieldLookup {
    Missing,
    Datum(Datum),
    /// The row has a value that can't be indexed.
    Invalid {
        found: String,
        expected: &'static str,
    },
}

/// Extracts the value from the members of a row. Returns `None` if this needs [`find`].
pub(super) fn find_member(source: &FieldSource, members: &JsonMembers<'_>) -> Option<FieldLookup> {
    let FieldSource::Path(path) = source else { return None };
    match members.find(path.names()?) {
        Some(text) => member_datum(text).map(FieldLookup::Datum),
        None => Some(FieldLookup::Missing),
    }
}

/// Extracts the value from a row. `key_suffix` is the key after the index's prefix. `value` is required
/// if the source [`reads_value`](FieldSource::reads_value).
pub(super) fn find(source: &FieldSource, key_suffix: &[u8], value: Option<&JsonDocument>) -> FieldLookup {
    let part = match (source, value) {
        (FieldSource::Path(path), Some(value)) => return find_path(path, value),
        (FieldSource::Path(_), None) => None,
        (FieldSource::KeyPart { part, separator }, _) => {
            key_suffix.split(|byte| byte == separator).nth(usize::from(*part))
        }
        (FieldSource::Key, _) => Some(key_suffix),
    };
    match part.map(std::str::from_utf8) {
        None => FieldLookup::Missing,
        Some(Ok(text)) => FieldLookup::Datum(Datum::String(text.to_owned())),
        Some(Err(error)) => {
            let found = format!("not UTF-8 at byte {}", error.valid_up_to());
            FieldLookup::Invalid { found, expected: "valid UTF-8" }
        }
    }
}

fn find_path(path: &FieldPath, document: &JsonDocument) -> FieldLookup {
    match path.select(document.value()).as_slice() {
        [] => FieldLookup::Missing,
        [node] => match document.datum(node) {
            Ok(datum) => FieldLookup::Datum(datum),
            Err((found, expected)) => FieldLookup::Invalid { found, expected },
        },
        nodes => {
            FieldLookup::Invalid { found: format!("{} values", nodes.len()), expected: "a single value" }
        }
    }
}
