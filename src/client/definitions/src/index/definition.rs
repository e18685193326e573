//! The definition of an index: the rows that it covers, its fields, and what to do with rows that can't be
//! indexed.

use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DatumType, Field, FieldSource, Language, PartialFilter, SortOrder, check_limit};
use crate::index::limits::{MAX_INDEX_COVERING_FIELDS, MAX_INDEX_FIELDS};
use crate::unknown_name;
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_NAME_BYTES};
use kvorum_types::{Error, KeyPrefix, KeyRange, Result, codec, is_valid_name, tuple};

kvorum_types::named_enum! {
    /// The kind of an index, which determines the queries that it supports.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum IndexKind {
        /// Lists rows by their fields.
        Value = "value",
        /// Like `Value`, and also rejects writes that give a row the field values of another row. As in SQL, rows with
        /// a null field are never duplicates.
        Unique = "unique",
        /// Counts the rows for each combination of field values.
        Count = "count",
        /// Like `Count`, and also sums up a field, the measure.
        Sum = "sum",
        /// Finds the smallest measure for each combination of field values.
        Min = "min",
        /// Finds the largest measure for each combination of field values.
        Max = "max",
        /// Finds rows by the words, word prefixes and phrases in their string fields.
        Text = "text",
    }
}

impl From<IndexKind> for String {
    fn from(kind: IndexKind) -> Self {
        kind.name().to_owned()
    }
}

impl IndexKind {
    /// Whether indexes of this kind have a measure.
    pub const fn has_measure(self) -> bool {
        matches!(self, Self::Sum | Self::Min | Self::Max)
    }

    /// Whether indexes of this kind have an entry for each user row. The others have a group row for each combination
    /// of field values.
    pub const fn has_entries(self) -> bool {
        !matches!(self, Self::Count | Self::Sum)
    }
}

kvorum_types::named_enum! {
    /// What to do with a row that lacks one of the fields in `on`.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum MissingFieldPolicy {
        /// The row is not in the index.
        Skip = "skip",
        /// The field counts as null.
        #[default]
        Null = "null",
    }
}

kvorum_types::named_enum! {
    /// What to do with a row that can't be indexed. With every policy, the queries that the row could change fail.
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum RowErrorPolicy {
        /// The index stops before the transaction that wrote the row. It receives no further updates until it is
        /// resumed or rebuilt.
        Halt = "halt",
        /// The index continues with the suitable parts of the row, and records the row as a dead letter.
        #[default]
        DeadLetter = "dead-letter",
    }
}

impl FromStr for IndexKind {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text)
            .ok_or_else(|| unknown_name("kind of index", text, &Self::ALL.map(Self::name)))
    }
}

impl FromStr for MissingFieldPolicy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text).ok_or_else(|| {
            unknown_name(
                "policy for missing fields",
                text,
                &Self::ALL.map(Self::name),
            )
        })
    }
}

impl FromStr for RowErrorPolicy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text).ok_or_else(|| {
            unknown_name(
                "policy for rows that can't be indexed",
                text,
                &Self::ALL.map(Self::name),
            )
        })
    }
}

/// The definition of an index as the user specifies it. [`IndexDefinition::new`] validates it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ParsedIndexSpec {
    /// The index's name: 1 to 64 characters from a-z, 0-9, `_` and `-`.
    pub name: String,
    /// The prefix of the user keys to index; empty for all rows.
    pub prefix: Bytes,
    /// Whether `prefix` is a packed tuple, which only selects keys that begin with the same whole elements.
    #[serde(default)]
    pub prefix_is_tuple: bool,
    /// The kind of the index.
    pub kind: IndexKind,
    /// The 1 to 8 fields that the index is ordered or grouped by, or that a `text` index searches.
    pub on: Vec<Field>,
    /// The field that is summed up or compared. Required for the kinds `sum`, `min` and `max`, and not
    /// allowed for other kinds. A row whose measure is null or missing is not in the index. The measure of a
    /// `sum` index must be a number with an absolute value below 10^27 and at most 36 decimal places.
    #[serde(default)]
    pub measure: Option<Field>,
    /// Up to 16 additional fields that are stored in the entries, so that queries don't have to read the
    /// rows. Not allowed for the kinds `count` and `sum`, which have no entries. A missing covering field
    /// counts as null, regardless of `missing`.
    #[serde(default)]
    pub covering: Vec<Field>,
    /// The language whose words a `text` index reduces to their stems.
    #[serde(default)]
    pub stemming: Option<Language>,
    /// The filter that rows must match to be in the index; empty for all rows. It can use the index's fields, other
    /// top-level members of the value, and JSON paths. Missing fields count as null.
    #[serde(default)]
    pub filter: String,
    /// What to do with a row that lacks one of the fields in `on`.
    #[serde(default)]
    pub missing: MissingFieldPolicy,
    /// What to do with a row that can't be indexed.
    #[serde(default)]
    pub on_error: RowErrorPolicy,
}

impl ParsedIndexSpec {
    /// Returns the user keys that the index covers.
    pub fn keys(&self) -> KeyRange {
        KeyPrefix {
            bytes: self.prefix.clone(),
            is_tuple: self.prefix_is_tuple,
        }
        .range()
    }

    /// Returns whether the index depends on the commit timestamps of rows.
    pub fn has_commit_ts(&self) -> bool {
        let mut fields = self.on.iter();
        fields.any(|field| field.source == FieldSource::CommitTs)
    }

    /// Returns the rest of a user key after the prefix, or `None` if the index doesn't cover the key.
    pub fn strip_prefix<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        if self.prefix_is_tuple {
            tuple::strip_prefix(key, &self.prefix)
        } else {
            key.strip_prefix(&self.prefix[..])
        }
    }
}

/// The id of an index, and the number of one of its versions.
pub type IndexVersionId = (u64, u32);

/// A validated definition of an index. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexDefinition {
    stored: Arc<StoredDefinition>,
    partial: Arc<PartialFilter>,
}

/// The serialized form of an [`IndexDefinition`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct StoredDefinition {
    id: u64,
    version: u32,
    spec: ParsedIndexSpec,
}

kvorum_types::stored!(StoredDefinition);

impl IndexDefinition {
    /// Creates a definition after validating `spec`. Each definition needs a unique combination of id and
    /// version, because the keys of the index's rows contain both.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition has an error. The message says what is allowed.
    pub fn new(id: u64, version: u32, mut spec: ParsedIndexSpec) -> Result<Self> {
        check_names(&spec)?;
        check_counts(&spec)?;
        check_measure(&mut spec)?;
        check_text_fields(&spec)?;
        check_covering_order(&spec)?;
        check_lists(&spec)?;
        check_commit_ts(&spec)?;
        let partial = PartialFilter::parse(&mut spec)?;
        Ok(Self {
            stored: Arc::new(StoredDefinition { id, version, spec }),
            partial: Arc::new(partial),
        })
    }

    /// Returns the filter that rows must match to be in the index.
    pub fn partial(&self) -> &PartialFilter {
        &self.partial
    }

    /// Returns the list among the [`entry_columns`](Self::entry_columns), and its position.
    pub fn list_column(&self) -> Option<(usize, &Field)> {
        self.entry_columns()
            .enumerate()
            .find(|(_, field)| field.is_list())
    }

    /// Returns the index's id.
    pub fn id(&self) -> u64 {
        self.stored.id
    }

    /// Returns the version of the definition.
    pub fn version(&self) -> u32 {
        self.stored.version
    }

    /// Returns the definition as the user specified it.
    pub fn spec(&self) -> &ParsedIndexSpec {
        &self.stored.spec
    }

    /// Encodes the definition for storage.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&*self.stored)
    }

    /// Decodes and validates the output of [`encode`](Self::encode). Fails with `Corrupt`.
    pub fn decode(stored: &[u8]) -> Result<Self> {
        let StoredDefinition { id, version, spec } =
            codec::decode(stored, "the definition of an index")?;
        Self::new(id, version, spec).map_err(|error| {
            Error::corrupt(format!("the definition of an index is invalid: {error}"))
        })
    }

    /// Returns the index's name.
    pub fn name(&self) -> &str {
        &self.stored.spec.name
    }

    /// Returns a copy that records a dead letter for each row that can't be indexed.
    pub fn with_dead_letters(&self) -> Self {
        let mut lenient = StoredDefinition::clone(&self.stored);
        lenient.spec.on_error = RowErrorPolicy::DeadLetter;
        Self {
            stored: Arc::new(lenient),
            partial: self.partial.clone(),
        }
    }

    /// Returns the index's id and the version of the definition.
    pub fn version_id(&self) -> IndexVersionId {
        (self.id(), self.version())
    }

    /// Returns the fields that entries are ordered by: first the fields in `on`, then the measure of a `min`
    /// or `max` index. A `text` index has no such fields.
    pub fn entry_columns(&self) -> impl Iterator<Item = &Field> {
        let spec = self.spec();
        let mut columns: &[Field] = &[];
        if spec.kind != IndexKind::Text {
            columns = &spec.on;
        }
        let mut measure = None;
        if spec.kind.has_entries() {
            measure = spec.measure.as_ref();
        }
        columns.iter().chain(measure)
    }
}

fn check_names(spec: &ParsedIndexSpec) -> Result<()> {
    let name = &spec.name;
    if !is_valid_name(name) {
        return Err(Error::invalid(format!(
            "invalid index name {:?}: a name has 1 to {MAX_NAME_BYTES} characters from a-z, 0-9, _ and -",
            name.chars().take(2 * MAX_NAME_BYTES).collect::<String>()
        )));
    }

    check_limit(
        format!("the prefix of index {name}"),
        spec.prefix.len(),
        "bytes",
        MAX_KEY_BYTES,
    )?;
    let mut seen = Vec::new();
    for field in spec.on.iter().chain(&spec.measure).chain(&spec.covering) {
        field.check()?;
        if seen.contains(&&field.name) {
            return Err(Error::invalid(format!(
                "index {name} has two fields named {0}: rename one of them with NAME={1}",
                field.name, field.source
            )));
        }
        seen.push(&field.name);
    }
    Ok(())
}

fn check_covering_order(spec: &ParsedIndexSpec) -> Result<()> {
    for field in &spec.covering {
        if field.order == SortOrder::Desc {
            return Err(Error::invalid(format!(
                "the covering field {} can't be desc: only the fields in `on` have an order",
                field.name
            )));
        }
    }
    Ok(())
}

fn check_lists(spec: &ParsedIndexSpec) -> Result<()> {
    let lists: Vec<&Field> = spec.on.iter().filter(|field| field.is_list()).collect();
    if let [first, second, ..] = lists[..]
        && spec.kind != IndexKind::Text
    {
        return Err(Error::invalid(format!(
            "index {} is on the lists {} and {}, but can only be on one: add the other one to `covering`, or create a \
             second index",
            spec.name, first.name, second.name
        )));
    }
    Ok(())
}

fn check_commit_ts(spec: &ParsedIndexSpec) -> Result<()> {
    let mut other_fields = spec.measure.iter().chain(&spec.covering);
    let is_misplaced = other_fields.any(|field| field.source == FieldSource::CommitTs)
        || (spec.has_commit_ts() && spec.kind != IndexKind::Value);
    if is_misplaced {
        return Err(Error::invalid(format!(
            "index {} can't use commit-ts in this way: only an index of the kind value can have it, as a field in `on`",
            spec.name
        )));
    }
    Ok(())
}

fn check_counts(spec: &ParsedIndexSpec) -> Result<()> {
    let name = &spec.name;
    let kind = spec.kind.name();
    if spec.on.is_empty() || spec.on.len() > MAX_INDEX_FIELDS {
        return Err(Error::invalid(format!(
            "index {name} is on {} fields, but must be on 1 to {MAX_INDEX_FIELDS}",
            spec.on.len()
        )));
    }

    check_limit(
        format!("index {name}"),
        spec.covering.len(),
        "covering fields",
        MAX_INDEX_COVERING_FIELDS,
    )?;
    if !spec.covering.is_empty() && !spec.kind.has_entries() {
        return Err(Error::invalid(format!(
            "index {name} can't have covering fields, since a {kind} index has no entries: remove them, or \
             use the kind value"
        )));
    }
    Ok(())
}

fn check_text_fields(spec: &ParsedIndexSpec) -> Result<()> {
    if spec.stemming.is_some() && spec.kind != IndexKind::Text {
        return Err(Error::invalid(format!(
            "index {} can't use stemming, since it is a {} index: use the kind text",
            spec.name,
            spec.kind.name()
        )));
    }

    if spec.kind != IndexKind::Text {
        return Ok(());
    }

    for field in &spec.on {
        let can_be_string = matches!(field.datum_type, None | Some(DatumType::String));
        if field.order != SortOrder::Asc || !can_be_string {
            return Err(Error::invalid(format!(
                "the text index {} can't be on {field}: its fields are strings and have no order; to filter by \
                 another field, add it to `covering`",
                spec.name
            )));
        }
    }
    Ok(())
}

/// Validates the measure, and sets its type to number for a `sum` index.
fn check_measure(spec: &mut ParsedIndexSpec) -> Result<()> {
    let name = &spec.name;
    let kind = spec.kind;
    match &mut spec.measure {
        None if kind.has_measure() => Err(Error::invalid(format!(
            "index {name} needs a measure: the field to find the {} of, such as $.amount",
            kind.name()
        ))),
        Some(measure) if !kind.has_measure() => Err(Error::invalid(format!(
            "index {name} can't have the measure {}, since it is a {} index: use the kind sum, min or max, \
             or add the field to `covering`",
            measure.name,
            kind.name()
        ))),
        Some(measure) if measure.order == SortOrder::Desc => Err(Error::invalid(format!(
            "the measure {} of index {name} can't be desc: measures are always stored in ascending order",
            measure.name
        ))),
        Some(measure) if measure.is_list() || measure.ignores_case => Err(Error::invalid(format!(
            "the measure {} of index {name} can't be a list or nocase: use a single value, such as $.amount",
            measure.name
        ))),
        Some(measure) if kind == IndexKind::Sum => match measure.known_type() {
            None | Some(DatumType::Number) => {
                measure.datum_type = Some(DatumType::Number);
                Ok(())
            }
            Some(other) => Err(Error::invalid(format!(
                "the measure {} of index {name} is a {}, but must be a number",
                measure.name,
                other.name()
            ))),
        },
        _ => Ok(()),
    }
}
