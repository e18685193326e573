//! Reads the fields of an index from a user row, and checks that they are suitable.

use bytes::Bytes;
use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::lookup::RowFields;
use super::{Datum, Field, IndexDefinition, layout, unsuitable};
use kvorum_definitions::index::limits::MAX_INDEX_KEY_BYTES;
use kvorum_types::Error;

/// The reason why a row can't be indexed.
#[derive(Clone, PartialEq, Eq, Debug, Display, Serialize, Deserialize)]
#[display("the row {} can't be indexed: {}", kvorum_types::quoted_key(key), self.reason())]
pub struct RowError {
    /// The row's user key.
    pub key: Bytes,
    /// The name of the field that can't be indexed.
    pub field: String,
    /// A description of the field's value, such as `the string "12.50"`.
    pub found: String,
    /// A description of the values that are allowed, such as `a number`.
    pub expected: String,
}

impl RowError {
    /// Returns the error message without the row's key. Dead letters contain this text.
    pub fn reason(&self) -> String {
        format!(
            "the field {} is {}, but must be {}",
            self.field, self.found, self.expected
        )
    }
}

impl std::error::Error for RowError {}

impl From<RowError> for Error {
    fn from(error: RowError) -> Self {
        Error::invalid(format!(
            "{error}; correct the row, or set the index's `on_error` to `dead-letter`"
        ))
    }
}

/// A user row that an index covers.
pub(super) struct UserRow<'r> {
    pub definition: &'r IndexDefinition,
    pub key: &'r [u8],
    pub fields: RowFields<'r>,
}

impl<'r> UserRow<'r> {
    /// Returns `None` if the key lacks the index's prefix.
    pub(super) fn new(
        definition: &'r IndexDefinition,
        key: &'r [u8],
        value: &'r [u8],
    ) -> Option<Self> {
        let key_suffix = definition.spec().strip_prefix(key)?;
        Some(Self {
            definition,
            key,
            fields: RowFields::new(key_suffix, value),
        })
    }

    /// Returns the value of a field, or `None` if the row lacks it. Fails if any part of the value is unsuitable.
    pub(super) fn suitable(&self, field: &Field) -> Result<Option<Datum>, RowError> {
        let datum = self
            .fields
            .find(&field.source)
            .map_err(|(found, expected)| self.error(field, found, expected.into()))?;
        if let Some(datum) = &datum
            && let Some(wanted) = field.datum_type
            && let Some(misfit) = datum
                .elements()
                .iter()
                .find(|element| !element.fits(wanted))
        {
            return Err(self.error(field, misfit.describe(), format!("a {}", wanted.name())));
        }
        Ok(datum)
    }

    /// Returns the value of a field with its unsuitable parts marked, and the error for the first of them.
    pub(super) fn read(&self, field: &Field) -> (Option<Datum>, Option<RowError>) {
        let error = match self.suitable(field) {
            Ok(datum) => return (datum, None),
            Err(error) => error,
        };
        let mut datum = match self.fields.find(&field.source) {
            Ok(datum) => datum.unwrap_or(Datum::Null),
            Err(_) => self.fields.find_unsuitable(&field.source),
        };
        if let Some(wanted) = field.datum_type {
            unsuitable::mark(&mut datum, &|element| !element.fits(wanted));
        }
        (Some(datum), Some(error))
    }

    /// Returns the value of a field as an entry stores it. A missing field is null, or an empty list.
    pub(super) fn stored(&self, field: &Field) -> Datum {
        match self.read(field) {
            (Some(datum), _) => datum,
            (None, _) if field.is_list() => Datum::List(Vec::new()),
            (None, _) => Datum::Null,
        }
    }

    /// Whether the row matches the filter of a partial index. Fails if an unsuitable field leaves this in doubt.
    pub(super) fn is_selected(&self) -> Result<bool, RowError> {
        let partial = self.definition.partial();
        partial.filter.try_matches(&|condition| {
            let Some(field) = partial.field(&condition.field) else {
                return Ok(false);
            };
            let (datum, error) = self.read(field);
            let datum = datum.unwrap_or(Datum::Null);
            match (
                unsuitable::meets(field, condition, &field.comparable(&datum)),
                error,
            ) {
                (None, Some(error)) => Err(error),
                (is_met, _) => Ok(is_met == Some(true)),
            }
        })
    }

    /// Like [`is_selected`](Self::is_selected), but fails unless the suitable fields alone decide.
    pub(super) fn is_strictly_selected(&self) -> Result<bool, RowError> {
        let partial = self.definition.partial();
        partial.filter.try_matches(&|condition| {
            let Some(field) = partial.field(&condition.field) else {
                return Ok(false);
            };
            let datum = self.suitable(field)?.unwrap_or(Datum::Null);
            Ok(condition.matches(&field.comparable(&datum)))
        })
    }

    /// Encodes an index key. If it is too long, the error names its longest field.
    pub(super) fn index_key(
        &self,
        row_kind: u8,
        fields: &[Datum],
        user_key: &[u8],
    ) -> Result<Bytes, RowError> {
        let key = layout::encode_key(self.definition, row_kind, fields, user_key);
        if key.len() <= MAX_INDEX_KEY_BYTES {
            return Ok(key);
        }

        let (field, length) = longest(self.definition.entry_columns(), fields)
            .expect("an index is on at least one field");
        let found = format!(
            "{length} bytes long, which makes an index key of {} bytes",
            key.len()
        );
        let expected = format!(
            "short enough for the limit of {MAX_INDEX_KEY_BYTES} bytes; the row's own key has {}",
            self.key.len()
        );
        Err(self.error(field, found, expected))
    }

    pub(super) fn error(&self, field: &Field, found: String, expected: String) -> RowError {
        RowError {
            key: Bytes::copy_from_slice(self.key),
            field: field.name.clone(),
            found,
            expected,
        }
    }
}

/// Returns the field with the longest encoded value, and this length. `None` if there are no fields.
pub(super) fn longest<'f>(
    fields: impl Iterator<Item = &'f Field>,
    data: &[Datum],
) -> Option<(&'f Field, usize)> {
    let lengths = data.iter().map(layout::encoded_bytes);
    fields.zip(lengths).max_by_key(|(_, length)| *length)
}
