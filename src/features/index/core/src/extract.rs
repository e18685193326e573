//! Computes the *contribution* of a user row: what an index stores for it.
//!
//! | Kind of index | Contribution |
//! | --- | --- |
//! | `value`, `unique`, `min`, `max` | an entry, whose key has the indexed fields and the user key |
//! | `count`, `sum` | a share of the group with the same indexed fields |
//! | `text` | a document with the row's words |
//!
//! The *measure* is the field whose sum, minimum or maximum the index provides. *Covering* fields are stored with an entry
//! or a document, so that queries needn't read the user row.

use bytes::Bytes;
use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::fixed_decimal::SUMMAND;
use super::layout;
use super::lists;
use super::lookup::RowFields;
use super::text::{Analyser, MAX_TEXT_BYTES, TextDocument};
use super::{Datum, Field, FixedDecimal, IndexDefinition, IndexKind, MissingFieldPolicy};
use kvorum_definitions::index::limits::{MAX_INDEX_COVERING_BYTES, MAX_INDEX_KEY_BYTES};
use kvorum_types::Error;
use kvorum_types::codec::keyspace::{INDEX_ENTRY, INDEX_GROUP, INDEX_HEADER_BYTES};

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

/// What an index stores for one user row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) enum RowContribution {
    #[default]
    Nothing,
    Entry {
        key: Bytes,
        value: Bytes,
    },
    Document(Box<TextDocument>),
    /// The row counts towards a group, and adds `summand` to its sum.
    Group {
        key: Bytes,
        summand: Option<FixedDecimal>,
    },
    /// The entries or groups for the elements of a list.
    Several(Vec<RowContribution>),
}

impl RowContribution {
    pub(super) fn parts(&self) -> &[Self] {
        if let Self::Several(parts) = self {
            parts
        } else {
            std::slice::from_ref(self)
        }
    }

    pub(super) fn into_entry(self) -> Option<(Bytes, Bytes)> {
        match self {
            Self::Entry { key, value } => Some((key, value)),
            _ => None,
        }
    }

    pub(super) fn document(&self) -> Option<&TextDocument> {
        if let Self::Document(document) = self {
            Some(document)
        } else {
            None
        }
    }
}

struct UserRow<'r> {
    definition: &'r IndexDefinition,
    key: &'r [u8],
    fields: RowFields<'r>,
}

/// Returns what the index stores for a user row.
///
/// Fields are extracted in the order of the definition. Extraction stops at the first field that can't be
/// indexed. It also stops if a field is missing and the index leaves out such rows.
///
/// # Errors
///
/// Returns a [`RowError`] for the first field that can't be indexed.
pub(super) fn contribution(
    definition: &IndexDefinition,
    key: &[u8],
    value: &[u8],
) -> Result<RowContribution, RowError> {
    let spec = definition.spec();
    let Some(key_suffix) = spec.strip_prefix(key) else {
        return Ok(RowContribution::Nothing);
    };
    let row = UserRow {
        definition,
        key,
        fields: RowFields::new(key_suffix, value),
    };
    if !row.is_selected()? {
        return Ok(RowContribution::Nothing);
    }
    if spec.kind == IndexKind::Text {
        return row.document();
    }

    let mut fields = Vec::with_capacity(spec.on.len() + 1);
    for field in &spec.on {
        match row.extract(field)? {
            None if spec.missing == MissingFieldPolicy::Skip => {
                return Ok(RowContribution::Nothing);
            }
            datum => fields.push(datum.unwrap_or(Datum::Null)),
        }
    }

    let mut sum = None;
    if let Some(measure) = &spec.measure {
        match row.extract(measure)? {
            None | Some(Datum::Null) => return Ok(RowContribution::Nothing),
            Some(datum) if spec.kind == IndexKind::Sum => sum = Some(row.summand(measure, &datum)?),
            Some(datum) => fields.push(datum),
        }
    }

    // A row has one key, or one for each distinct element of a list.
    let keys = lists::key_fields(definition, fields);
    if spec.kind.has_entries() {
        return row.entries(keys);
    }
    row.groups(keys, sum)
}

/// Returns the distinct, comparable values of the fields in `on`, except those with a missing or null field.
pub(super) fn unique_fields(
    definition: &IndexDefinition,
    key: &[u8],
    value: &[u8],
) -> Result<Vec<Vec<Datum>>, RowError> {
    let spec = definition.spec();
    let Some(key_suffix) = spec.strip_prefix(key) else {
        return Ok(Vec::new());
    };
    let row = UserRow {
        definition,
        key,
        fields: RowFields::new(key_suffix, value),
    };
    if !row.is_selected()? {
        return Ok(Vec::new());
    }

    let mut fields = Vec::with_capacity(spec.on.len());
    for field in &spec.on {
        match row.extract(field)? {
            Some(datum) => fields.push(datum),
            None => return Ok(Vec::new()),
        }
    }

    let mut values = Vec::new();
    for key_fields in lists::key_fields(definition, fields) {
        // The other fields are repeated for each element of a list, so their size needs a limit. The key is
        // encoded only to fail if it is too long.
        if definition.list_column().is_some() {
            row.index_key(INDEX_ENTRY, &key_fields, key)?;
        }
        if !key_fields.contains(&Datum::Null) {
            values.push(key_fields);
        }
    }
    Ok(values)
}

/// Returns the strings in each field of a `text` index, for a row with the index's prefix.
pub(super) fn texts(
    definition: &IndexDefinition,
    key: &[u8],
    value: &[u8],
) -> Result<Vec<Vec<String>>, RowError> {
    let key_suffix = key
        .get(definition.spec().prefix.len()..)
        .unwrap_or_default();
    UserRow {
        definition,
        key,
        fields: RowFields::new(key_suffix, value),
    }
    .texts()
}

impl UserRow<'_> {
    /// Whether the row matches the filter of a partial index.
    fn is_selected(&self) -> Result<bool, RowError> {
        let partial = self.definition.partial();
        partial.filter.try_matches(&|condition| {
            let Some(field) = partial.field(&condition.field) else {
                return Ok(false);
            };
            let datum = self.extract(field)?.unwrap_or(Datum::Null);
            Ok(condition.matches(&field.comparable(&datum)))
        })
    }

    /// Returns the row's entries. Each item of `keys` has the fields of one index key.
    fn entries(&self, keys: impl Iterator<Item = Vec<Datum>>) -> Result<RowContribution, RowError> {
        let mut value = self.entry_value()?;
        let keys = keys.map(|fields| self.index_key(INDEX_ENTRY, &fields, self.key));
        let keys = match keys.exactly_one() {
            Ok(key) => return Ok(RowContribution::Entry { key: key?, value }),
            Err(keys) => keys,
        };

        // The row has a list. Its entries share a large value, instead of each having a copy.
        let mut entries = Vec::new();
        if value.len() > lists::MAX_COPIED_BYTES {
            entries.push(RowContribution::Entry {
                key: layout::shared_key(self.definition, self.key),
                value,
            });
            value = Bytes::from_static(layout::SHARED);
        }
        for key in keys {
            entries.push(RowContribution::Entry {
                key: key?,
                value: value.clone(),
            });
        }
        Ok(RowContribution::Several(entries))
    }

    /// Returns the row's shares of groups. Each item of `keys` has the fields of one group.
    fn groups(
        &self,
        keys: impl Iterator<Item = Vec<Datum>>,
        summand: Option<FixedDecimal>,
    ) -> Result<RowContribution, RowError> {
        // Many rows share a group, so its key contains no user key.
        let no_user_key = b"";
        let groups = keys.map(|fields| {
            self.index_key(INDEX_GROUP, &fields, no_user_key)
                .map(|key| RowContribution::Group { key, summand })
        });
        match groups.exactly_one() {
            Ok(only_group) => only_group,
            Err(groups) => {
                let groups = groups.collect::<Result<Vec<_>, RowError>>()?;
                Ok(RowContribution::Several(groups))
            }
        }
    }

    fn error(&self, field: &Field, found: String, expected: String) -> RowError {
        RowError {
            key: Bytes::copy_from_slice(self.key),
            field: field.name.clone(),
            found,
            expected,
        }
    }

    /// Returns `None` if the row lacks the field.
    fn extract(&self, field: &Field) -> Result<Option<Datum>, RowError> {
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

    /// Returns the strings in each indexed field.
    fn texts(&self) -> Result<Vec<Vec<String>>, RowError> {
        let on = &self.definition.spec().on;
        on.iter().map(|field| self.strings(field)).collect()
    }

    fn strings(&self, field: &Field) -> Result<Vec<String>, RowError> {
        let Some(datum) = self.extract(field)? else {
            return Ok(Vec::new());
        };
        let string = |element: &Datum| match element {
            Datum::Null => Ok(String::new()),
            Datum::String(text) => Ok(text.clone()),
            other => Err(self.error(field, other.describe(), "a string".into())),
        };
        datum.elements().iter().map(string).collect()
    }

    /// Returns what a `text` index stores. Missing fields count as empty.
    fn document(&self) -> Result<RowContribution, RowError> {
        let on = &self.definition.spec().on;
        let texts = self.texts()?;
        let Some(words) = Analyser::of(self.definition).row_words(&texts) else {
            let sizes = texts
                .iter()
                .map(|texts| texts.iter().map(String::len).sum::<usize>());
            let largest_field = &on[sizes.clone().position_max().unwrap_or_default()];
            return Err(self.error(
                largest_field,
                format!("in a row with {} bytes of text", sizes.sum::<usize>()),
                format!(
                    "short enough for the limit of {MAX_TEXT_BYTES} bytes, also after normalisation"
                ),
            ));
        };

        // Unless the index skips it, a row without words still matches filters, and searches that only exclude words.
        // Each word in `words` is followed by a space.
        let has_words = words.contains(' ');
        if !has_words && self.definition.spec().missing == MissingFieldPolicy::Skip {
            return Ok(RowContribution::Nothing);
        }

        let max_key_bytes = MAX_INDEX_KEY_BYTES - INDEX_HEADER_BYTES;
        if self.key.len() > max_key_bytes {
            let found = format!("in a row with {} bytes in its key", self.key.len());
            return Err(self.error(
                &on[0],
                found,
                format!("in a row with at most {max_key_bytes}"),
            ));
        }
        let document = TextDocument::new(self.key, self.entry_value()?, words);
        Ok(RowContribution::Document(Box::new(document)))
    }

    /// Returns the number that the row adds to its group's sum.
    fn summand(&self, measure: &Field, datum: &Datum) -> Result<FixedDecimal, RowError> {
        let summand = match datum {
            Datum::Number(number) => FixedDecimal::from_number(number),
            _ => None,
        };
        summand.ok_or_else(|| self.error(measure, datum.describe(), SUMMAND.into()))
    }

    /// Encodes an index key. If it is too long, the error names its longest field.
    fn index_key(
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

    /// Encodes the covering fields. If they are too large, the error names the largest one.
    fn entry_value(&self) -> Result<Bytes, RowError> {
        let fields = || layout::value_fields(self.definition);
        let mut covering = Vec::new();
        for field in fields() {
            covering.push(match self.extract(field)? {
                Some(datum) => datum,
                None if field.is_list() => Datum::List(Vec::new()),
                None => Datum::Null,
            });
        }
        let value = layout::entry_value(&covering);
        if value.len() <= MAX_INDEX_COVERING_BYTES {
            return Ok(value);
        }

        let (field, length) = longest(fields(), &covering)
            .expect("a value without fields has one byte, which is within the limit");
        let found = format!(
            "{length} bytes long, which makes {} bytes of covering fields",
            value.len()
        );
        let expected = format!("short enough for the limit of {MAX_INDEX_COVERING_BYTES} bytes");
        Err(self.error(field, found, expected))
    }
}

/// Returns the field with the longest encoded value, and this length. `None` if there are no fields.
fn longest<'f>(
    fields: impl Iterator<Item = &'f Field>,
    data: &[Datum],
) -> Option<(&'f Field, usize)> {
    // The first byte of an encoded value is its format.
    let lengths = data
        .iter()
        .map(|datum| layout::entry_value(std::slice::from_ref(datum)).len() - 1);
    fields.zip(lengths).max_by_key(|(_, length)| *length)
}
