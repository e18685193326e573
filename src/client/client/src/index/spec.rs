//! The definition of an index.

use bytes::Bytes;

use crate::decode::{if_set, variant};
use kvorum_definitions::index::{IndexKind, Language, MissingFieldPolicy, RowErrorPolicy};
use kvorum_protocol::v1;
use kvorum_types::Result;

/// The definition of an index. It is validated when the index is created.
///
/// ```
/// use kvorum::client::{IndexKind, IndexSpec};
///
/// let spec = IndexSpec::new("by_team", IndexKind::Value).prefix("user/").on("$.team").on("$.name desc");
/// ```
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
#[must_use]
pub struct IndexSpec {
    /// 1 to 64 characters from a-z, 0-9, `_` and `-`.
    pub name: String,
    /// The kind, which determines the supported queries.
    pub kind: IndexKind,
    /// The prefix of the indexed keys.
    pub prefix: Bytes,
    /// Whether `prefix` is a packed tuple: see [`tuple_prefix`](Self::tuple_prefix).
    pub prefix_is_tuple: bool,
    /// The fields to sort or group by.
    pub on: Vec<String>,
    /// The field to aggregate.
    pub measure: Option<String>,
    /// Additional fields that are stored in the entries.
    pub covering: Vec<String>,
    /// The language whose words a `text` index reduces to their stems.
    pub stemming: Option<Language>,
    /// The filter of a partial index.
    pub filter: Option<String>,
    /// What to do with rows that lack a field.
    pub missing: MissingFieldPolicy,
    /// What to do with rows that can't be indexed. `None` matches the policy of an existing index.
    pub on_error: Option<RowErrorPolicy>,
}

impl IndexSpec {
    /// Creates the definition of an index over all rows. Add at least one field with [`on`](Self::on()).
    pub fn new(name: impl Into<String>, kind: IndexKind) -> Self {
        Self {
            name: name.into(),
            kind,
            prefix: Bytes::new(),
            prefix_is_tuple: false,
            on: Vec::new(),
            measure: None,
            covering: Vec::new(),
            stemming: None,
            filter: None,
            missing: MissingFieldPolicy::default(),
            on_error: None,
        }
    }

    /// Indexes only rows whose keys begin with these bytes.
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        Self {
            prefix: Bytes::copy_from_slice(prefix.as_ref()),
            prefix_is_tuple: false,
            ..self
        }
    }

    /// Indexes only rows whose keys begin with the elements of a packed tuple, such as the
    /// [`key_prefix`](crate::Table::key_prefix) of a table. Unlike its bytes, `("a",)` doesn't select `("a\0b",)`.
    pub fn tuple_prefix(self, packed: impl AsRef<[u8]>) -> Self {
        Self {
            prefix_is_tuple: true,
            ..self.prefix(packed)
        }
    }

    /// Adds a field to sort or group by, in the form `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`. Examples:
    ///
    /// - `$.country` and `score=$.result.score:number desc` are fields of the JSON value.
    /// - `$.tags[*]` indexes each element of a list. An index can be on one list.
    /// - `$.mail nocase` ignores the case of strings.
    /// - `key` is the row's key without the index's prefix.
    /// - `key-part:1` is the second part of this key. The parts are separated by `/`, and numbered from 0.
    pub fn on(mut self, field: impl Into<String>) -> Self {
        self.on.push(field.into());
        self
    }

    /// Sets the field to aggregate. Only for the kinds `sum`, `min` and `max`.
    pub fn measure(self, field: impl Into<String>) -> Self {
        Self {
            measure: Some(field.into()),
            ..self
        }
    }

    /// Adds a field whose value is stored in the index entries, so that queries don't have to read the rows.
    pub fn covering(mut self, field: impl Into<String>) -> Self {
        self.covering.push(field.into());
        self
    }

    /// Makes a `text` index reduce words to their stems, so that `lamps` finds `lamp`.
    pub fn stemming(self, language: Language) -> Self {
        Self {
            stemming: Some(language),
            ..self
        }
    }

    /// Makes the index partial: it contains only the rows that match `filter`, such as `deleted_at = null`.
    ///
    /// The syntax is that of queries, with at most 2 KiB. Besides the index's fields, the filter can use other top-level
    /// members of the value, and JSON paths. Missing fields count as null.
    pub fn filter(self, filter: impl Into<String>) -> Self {
        Self {
            filter: Some(filter.into()),
            ..self
        }
    }

    /// Sets what to do with rows that lack a field. By default, the field counts as null.
    pub fn missing(self, missing: MissingFieldPolicy) -> Self {
        Self { missing, ..self }
    }

    /// Sets what to do with rows that can't be indexed. By default, they become dead letters.
    pub fn on_error(self, policy: RowErrorPolicy) -> Self {
        Self {
            on_error: Some(policy),
            ..self
        }
    }

    pub(super) fn decode(spec: v1::IndexSpec) -> Result<Self> {
        Ok(Self {
            name: spec.name,
            kind: variant(&spec.kind, IndexKind::from_name)?,
            prefix: spec.prefix,
            prefix_is_tuple: spec.prefix_is_tuple,
            on: spec.on,
            measure: if_set(spec.measure),
            covering: spec.covering,
            stemming: if_set(spec.stemming)
                .map(|name| variant(&name, Language::from_name))
                .transpose()?,
            filter: if_set(spec.filter),
            missing: variant(&spec.missing, MissingFieldPolicy::from_name)?,
            on_error: Some(variant(&spec.on_error, RowErrorPolicy::from_name)?),
        })
    }
}

#[doc(hidden)]
impl From<IndexSpec> for v1::IndexSpec {
    fn from(spec: IndexSpec) -> Self {
        Self {
            name: spec.name,
            kind: spec.kind.name().to_owned(),
            prefix: spec.prefix,
            prefix_is_tuple: spec.prefix_is_tuple,
            on: spec.on,
            measure: spec.measure.unwrap_or_default(),
            covering: spec.covering,
            stemming: spec.stemming.map_or("", Language::name).to_owned(),
            filter: spec.filter.unwrap_or_default(),
            missing: spec.missing.name().to_owned(),
            on_error: spec.on_error.map_or("", RowErrorPolicy::name).to_owned(),
        }
    }
}
