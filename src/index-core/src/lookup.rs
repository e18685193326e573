//! Finds the value of a field in a row.

use std::cell::OnceCell;

use super::json::JsonDocument;
use super::members::JsonMembers;
use super::{Datum, FieldPath, FieldSource};

/// The value of a field, or `None` if the row lacks it. If the value can't be indexed, the error describes the value,
/// and the values that are allowed.
type FieldLookup = Result<Option<Datum>, (String, &'static str)>;

/// A row whose value is parsed only as far as its fields require.
pub(super) struct RowFields<'r> {
    /// The part of the key after the index's prefix.
    key_suffix: &'r [u8],
    value: &'r [u8],
    members: OnceCell<Option<JsonMembers<'r>>>,
    /// The parsed value, or the error of the JSON parser. Only needed if `members` can't provide a field.
    document: OnceCell<Result<JsonDocument, String>>,
}

impl<'r> RowFields<'r> {
    pub(super) fn new(key_suffix: &'r [u8], value: &'r [u8]) -> Self {
        Self { key_suffix, value, members: OnceCell::new(), document: OnceCell::new() }
    }

    pub(super) fn find(&self, source: &FieldSource) -> FieldLookup {
        let part = match source {
            FieldSource::Path(path) => return self.find_path(path),
            FieldSource::KeyPart { part, separator } => {
                self.key_suffix.split(|byte| byte == separator).nth(usize::from(*part))
            }
            FieldSource::Key => Some(self.key_suffix),
        };
        match part.map(str::from_utf8).transpose() {
            Ok(text) => Ok(text.map(|text| Datum::String(text.to_owned()))),
            Err(error) => Err((format!("not UTF-8 at byte {}", error.valid_up_to()), "valid UTF-8")),
        }
    }

    fn find_path(&self, path: &FieldPath) -> FieldLookup {
        if let Some(names) = path.names()
            && let Some(members) = self.members.get_or_init(|| JsonMembers::scan(self.value))
            && let Some(found) = members.find(names)
        {
            return Ok(found);
        }
        let document = match self.document.get_or_init(|| JsonDocument::parse(self.value)) {
            Ok(document) => document,
            Err(error) => return Err((format!("in a value that is not JSON ({error})"), "in a JSON value")),
        };
        match path.select(document.value()).as_slice() {
            [] => Ok(None),
            [node] => document.datum(node).map(Some),
            nodes => Err((format!("{} values", nodes.len()), "a single value")),
        }
    }
}
