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
//!
//! An unsuitable value costs as little of the row as possible:
//!
//! | The value is | The index contains | The row has an error, and a [gap](super::gap) |
//! | --- | --- | --- |
//! | a covering field | the whole row | no |
//! | an element of the list in the key, or a part of a text | the other elements | yes |
//! | another field of the key, or the measure | nothing | yes |

use bytes::Bytes;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::fixed_decimal::SUMMAND;
use super::gap::{Gap, gap_fields};
use super::row::{RowError, UserRow, longest};
use super::text::{Analyser, GapWords, MAX_TEXT_BYTES, TextDocument, add_texts};
use super::{
    Datum, Field, FixedDecimal, IndexDefinition, IndexKind, MissingFieldPolicy, layout, lists,
    unsuitable,
};
use kvorum_definitions::index::keys::{INDEX_ENTRY, INDEX_GROUP};
use kvorum_definitions::index::limits::{MAX_INDEX_COVERING_BYTES, MAX_INDEX_KEY_BYTES};
use kvorum_types::Timestamp;
use kvorum_types::codec::keyspace::DERIVED_HEADER_BYTES;

/// A row with more keys that are too long is left out entirely. This limits the work for a large field next to a list.
pub(super) const MAX_LONG_KEYS: usize = 16;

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
    /// The entries or groups for the elements of a list, or a part of a row with its gap. There are at least two.
    Several(Vec<RowContribution>),
}

impl RowContribution {
    fn of(mut parts: Vec<Self>) -> Self {
        if parts.len() > 1 {
            return Self::Several(parts);
        }
        parts.pop().unwrap_or_default()
    }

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
        self.parts().iter().find_map(|part| match part {
            Self::Document(document) => Some(&**document),
            _ => None,
        })
    }
}

/// Returns what the index stores for a user row, and the first error if that is not the whole row.
pub(super) fn contribution(
    definition: &IndexDefinition,
    key: &[u8],
    value: &[u8],
    commit_ts: Timestamp,
) -> (RowContribution, Option<RowError>) {
    let left_out = (RowContribution::Nothing, None);
    let Some(mut row) = UserRow::new(definition, key, value) else {
        return left_out;
    };
    row.fields.commit_ts = Some(commit_ts);
    // Each row that a unique index would reject as a write must have a dead letter.
    let selection = match definition.spec().kind {
        IndexKind::Unique => row.is_strictly_selected(),
        _ => row.is_selected(),
    };
    if selection == Ok(false) {
        return left_out;
    }

    let mut extraction = Extraction {
        row,
        is_listable: selection.is_ok(),
        error: selection.err(),
        long_elements: Vec::new(),
        words: GapWords::default(),
    };
    let listed = match definition.spec().kind {
        IndexKind::Text => Some(extraction.document()),
        _ => extraction.entries_or_groups(),
    };
    listed.map_or(left_out, |listed| extraction.finish(listed))
}

/// Returns the strings in each field of a `text` index.
pub(super) fn texts(definition: &IndexDefinition, key: &[u8], value: &[u8]) -> Vec<Vec<String>> {
    let Some(row) = UserRow::new(definition, key, value) else {
        return Vec::new();
    };
    let on = &definition.spec().on;
    on.iter().map(|field| strings(&row.stored(field))).collect()
}

/// Returns the elements of a field that are strings.
fn strings(datum: &Datum) -> Vec<String> {
    let string = |element: &Datum| match element {
        Datum::String(text) => Some(text.clone()),
        _ => None,
    };
    datum.elements().iter().filter_map(string).collect()
}

/// The state of computing the contribution of one row.
struct Extraction<'r> {
    row: UserRow<'r>,
    /// Whether the index can contain any part of the row.
    is_listable: bool,
    /// The first reason why the index lacks a part of the row.
    error: Option<RowError>,
    /// The comparable elements of the list whose keys are too long.
    long_elements: Vec<Datum>,
    words: GapWords,
}

impl Extraction<'_> {
    /// Adds the row's gap to its listed parts, if it has an error.
    fn finish(self, listed: RowContribution) -> (RowContribution, Option<RowError>) {
        let Some(error) = &self.error else {
            return (listed, None);
        };
        let definition = self.row.definition;
        let is_listed = listed != RowContribution::Nothing;
        let gap = Gap {
            reason: error.reason(),
            is_listed,
            fields: gap_fields(definition)
                .map(|field| self.stored(field))
                .collect(),
            words: self.words,
        };
        let mut parts = match listed {
            RowContribution::Nothing => Vec::new(),
            RowContribution::Several(parts) => parts,
            single => vec![single],
        };
        parts.push(gap.into_row(definition, self.row.key));
        (RowContribution::of(parts), self.error)
    }

    fn record(&mut self, error: RowError) {
        self.error.get_or_insert(error);
    }

    /// Records an error that keeps the whole row out of the index.
    fn reject(&mut self, error: RowError) {
        self.is_listable = false;
        self.record(error);
    }

    /// Reads a field that the index is on. Of a list, the suitable elements remain listable.
    fn indexed(&mut self, field: &Field) -> Option<Datum> {
        let (datum, error) = self.row.read(field);
        match error {
            Some(error) if field.is_list() => self.record(error),
            Some(error) => self.reject(error),
            None => {}
        }
        datum
    }

    /// Returns the value of a field as it is stored. The elements of the key's list that have no entry are unsuitable.
    fn stored(&self, field: &Field) -> Datum {
        let mut datum = self.row.stored(field);
        let is_key_list = || {
            let list = self.row.definition.list_column();
            list.is_some_and(|(_, list)| list.name == field.name)
        };
        if !self.long_elements.is_empty() && is_key_list() {
            let is_long = |element: &Datum| self.long_elements.contains(&field.comparable(element));
            unsuitable::mark(&mut datum, &is_long);
        }
        datum
    }

    /// Returns `None` if the index leaves out the row because it lacks a field.
    fn entries_or_groups(&mut self) -> Option<RowContribution> {
        let spec = self.row.definition.spec();
        let mut fields = Vec::with_capacity(spec.on.len() + 1);
        for field in &spec.on {
            match self.indexed(field) {
                None if spec.missing == MissingFieldPolicy::Skip => return None,
                datum => fields.push(datum.unwrap_or(Datum::Null)),
            }
        }

        let mut summand = None;
        if let Some(measure) = &spec.measure {
            match self.indexed(measure) {
                None | Some(Datum::Null) => return None,
                Some(datum) if spec.kind == IndexKind::Sum => {
                    summand = self.summand(measure, &datum)
                }
                Some(datum) => fields.push(datum),
            }
        }

        if !self.is_listable {
            return Some(RowContribution::Nothing);
        }
        if spec.kind.has_entries() {
            let keys = self.keys(INDEX_ENTRY, fields, self.row.key);
            return Some(self.entries(keys));
        }
        // Many rows share a group, so its key contains no user key.
        let keys = self.keys(INDEX_GROUP, fields, b"").into_iter();
        let groups = keys.map(|key| RowContribution::Group { key, summand });
        Some(RowContribution::of(groups.collect()))
    }

    /// Returns the row's index key, or one for each distinct and suitable element of its list.
    fn keys(&mut self, row_kind: u8, fields: Vec<Datum>, user_key: &[u8]) -> Vec<Bytes> {
        let definition = self.row.definition;
        let mut keys = Vec::new();
        for mut fields in lists::key_fields(definition, fields) {
            match self.row.index_key(row_kind, &fields, user_key) {
                Ok(key) => keys.push(key),
                Err(error) => {
                    self.record(error);
                    if self.long_elements.len() == MAX_LONG_KEYS {
                        return Vec::new();
                    }
                    let column = definition.list_column().map(|(column, _)| column);
                    self.long_elements
                        .extend(column.map(|column| fields.swap_remove(column)));
                }
            }
        }
        keys
    }

    fn entries(&mut self, keys: Vec<Bytes>) -> RowContribution {
        let Some(mut value) = self.entry_value() else {
            return RowContribution::Nothing;
        };

        // The entries for a list share a large value, instead of each having a copy.
        let mut entries = Vec::with_capacity(keys.len());
        if keys.len() > 1 && value.len() > lists::MAX_COPIED_BYTES {
            entries.push(RowContribution::Entry {
                key: layout::shared_key(self.row.definition, self.row.key),
                value,
            });
            value = Bytes::from_static(layout::SHARED);
        }
        entries.extend(keys.into_iter().map(|key| RowContribution::Entry {
            key,
            value: value.clone(),
        }));
        RowContribution::of(entries)
    }

    /// Encodes the fields in the value of an entry. Covering fields that are too large become unknown. Returns `None` if the
    /// other fields alone are too large.
    fn entry_value(&mut self) -> Option<Bytes> {
        let definition = self.row.definition;
        let fields = || layout::value_fields(definition);
        let mut data = fields().map(|field| self.stored(field)).collect_vec();
        let value = layout::entry_value(&data);
        if value.len() <= MAX_INDEX_COVERING_BYTES {
            return Some(value);
        }

        let covering_count = definition.spec().covering.len();
        let (covering, originals) = data.split_at_mut(covering_count);
        let needed_bytes = layout::entry_value(originals).len();
        layout::drop_largest(
            covering,
            MAX_INDEX_COVERING_BYTES.saturating_sub(needed_bytes),
        );
        let value = layout::entry_value(&data);
        if value.len() <= MAX_INDEX_COVERING_BYTES {
            return Some(value);
        }

        let (field, length) = longest(fields(), &data)
            .expect("a value without fields has one byte, which is within the limit");
        let found = format!(
            "{length} bytes long, which makes an entry of {} bytes",
            value.len()
        );
        let expected = format!("short enough for the limit of {MAX_INDEX_COVERING_BYTES} bytes");
        self.reject(self.row.error(field, found, expected));
        None
    }

    /// Returns the number that the row adds to its group's sum.
    fn summand(&mut self, measure: &Field, datum: &Datum) -> Option<FixedDecimal> {
        let summand = match datum {
            Datum::Number(number) => FixedDecimal::from_number(number),
            _ => None,
        };
        if summand.is_none() {
            self.reject(self.row.error(measure, datum.describe(), SUMMAND.into()));
        }
        summand
    }

    /// Returns what a `text` index stores: the words of the row's strings. Missing fields count as empty.
    fn document(&mut self) -> RowContribution {
        let definition = self.row.definition;
        let mut texts = Vec::new();
        let mut unsuitable_texts = Some(Vec::new());
        for field in &definition.spec().on {
            let (datum, error) = self.row.read(field);
            let datum = datum.unwrap_or(Datum::Null);
            self.error = self.error.take().or(error);
            for element in datum.elements() {
                if matches!(element, Datum::Null | Datum::String(_)) {
                    continue;
                }
                self.record(self.row.error(field, element.describe(), "a string".into()));
                match &mut unsuitable_texts {
                    Some(texts) if !element.has_unknown_part() => {
                        add_texts(element.to_json(), texts)
                    }
                    _ => unsuitable_texts = None,
                }
            }
            texts.push(strings(&datum));
        }

        let document = self.document_of(&texts);
        if self.error.is_some() {
            self.record_words(document.is_some(), &texts, unsuitable_texts);
        }
        document.map_or(RowContribution::Nothing, |document| {
            RowContribution::Document(Box::new(document))
        })
    }

    /// Returns the document with the strings in each field, if the index can and should contain it.
    fn document_of(&mut self, texts: &[Vec<String>]) -> Option<TextDocument> {
        let definition = self.row.definition;
        let on = &definition.spec().on;
        let Some(words) = Analyser::of(definition).row_words(texts) else {
            let sizes = texts
                .iter()
                .map(|texts| texts.iter().map(String::len).sum::<usize>());
            let largest_field = &on[sizes.clone().position_max().unwrap_or_default()];
            self.reject(self.row.error(
                largest_field,
                format!("in a row with {} bytes of text", sizes.sum::<usize>()),
                format!(
                    "short enough for the limit of {MAX_TEXT_BYTES} bytes, also after normalisation"
                ),
            ));
            return None;
        };

        // Unless the index skips it, a row without words still matches filters, and searches that only exclude words.
        // Each word in `words` is followed by a space.
        let has_words = words.contains(' ');
        if !has_words && definition.spec().missing == MissingFieldPolicy::Skip {
            return None;
        }

        let key = self.row.key;
        let max_key_bytes = MAX_INDEX_KEY_BYTES - DERIVED_HEADER_BYTES;
        if key.len() > max_key_bytes {
            let found = format!("in a row with {} bytes in its key", key.len());
            let expected = format!("in a row with at most {max_key_bytes}");
            self.reject(self.row.error(&on[0], found, expected));
        }
        let covering = self.entry_value()?;
        self.is_listable
            .then(|| TextDocument::new(key, covering, words))
    }

    /// Sets the words for the gap of a text. `missing` has the texts within its unsuitable values, if they are known.
    fn record_words(
        &mut self,
        is_listed: bool,
        texts: &[Vec<String>],
        mut missing: Option<Vec<String>>,
    ) {
        let analyser = Analyser::of(self.row.definition);
        let strings = texts.iter().flatten();
        if let Some(missing) = &mut missing {
            let plain = self.row.fields.plain_value();
            missing.extend(plain.map(|plain| String::from_utf8_lossy(plain).into_owned()));
            if !is_listed {
                missing.extend(strings.clone().cloned());
            }
        }
        self.words.missing = missing.and_then(|missing| analyser.distinct_words(&missing));
        if is_listed {
            self.words.listed = analyser
                .distinct_words(strings)
                .expect("the words of a document are within the limit");
        }
    }
}
