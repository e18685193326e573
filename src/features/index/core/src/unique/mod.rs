//! Decides whether writes would create duplicates in a unique index.
//!
//! Each value has an *owner row*, which names the last key that took the value. A transaction that writes a value
//! reads this row, and writes it if the owner changes. So two transactions that take the same value conflict.
//!
//! ```text
//! put user/1 = ada    no owner                      owner(ada) = user/1
//! put user/2 = ada    user/1 still has the value    rejected
//! delete user/1                                     owner(ada) stays
//! put user/2 = ada    user/1 no longer has it       owner(ada) = user/2; the transaction has read user/1
//! ```
//!
//! An outdated owner row is harmless, so deletions of all kinds need not know about indexes. All keys are internal keys.

mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use itertools::Itertools;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_128;

use super::extract::MAX_LONG_KEYS;
use super::json::{JsonDocument, looks_structured};
use super::row::UserRow;
use super::{
    Datum, Field, FilterCondition, IndexDefinition, IndexKind, IndexVersionId, Predicate, RowError,
    coverage, layout, lists, unsuitable,
};
use kvorum_definitions::index::keys::{INDEX_ENTRY, INDEX_OWNER, index_prefix};
use kvorum_definitions::index::limits::MAX_LOOKUP_VALUE_BYTES;
use kvorum_types::codec::keyspace;
use kvorum_types::json::JsonValue;
use kvorum_types::{Error, KeyRange, TxnPart, TxnWrite};

pub use kvorum_definitions::index::{recovery_marker_key, unique_constraint};
pub use state::{DuplicateKeys, FoundDuplicates, UniqueState, Violations};

const MAX_SHOWN_CHARS: usize = 100;

/// The size of the hash at the end of an owner row's key.
pub const VALUE_HASH_BYTES: usize = 16;

/// Returns the key of the owner row for the value with this hash.
pub fn owner_row((id, version): IndexVersionId, hash: [u8; VALUE_HASH_BYTES]) -> Bytes {
    let mut row = index_prefix(id, version, INDEX_OWNER);
    row.put_slice(&hash);
    row.freeze()
}

/// The fields of a row that must be unique.
pub struct UniqueValue<'d> {
    definition: &'d IndexDefinition,
    fields: Vec<Datum>,
}

impl<'d> UniqueValue<'d> {
    /// Returns the values of a row: one for each distinct element of a list. There are none if the index doesn't cover
    /// the row, or if a field is missing or null.
    ///
    /// # Errors
    ///
    /// If `value` looks like a JSON object or array, but a field can't be indexed. Ignoring such a row would be unsafe,
    /// because an application with a more lenient parser might find a duplicate in it.
    pub fn of(
        definition: &'d IndexDefinition,
        key: &[u8],
        value: &[u8],
    ) -> Result<Vec<Self>, RowError> {
        let Some(row) = covered_row(definition, key, value) else {
            return Ok(Vec::new());
        };
        match checked_values(&row) {
            Ok(values) => Ok(values
                .into_iter()
                .map(|fields| Self { definition, fields })
                .collect()),
            Err(error) if looks_structured(value) => Err(error),
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Returns the values of a row that is already stored, and so can no longer be rejected. If [`of`](Self::of) fails for
    /// it, returns that error too, with the values in the row's suitable parts.
    pub fn of_stored(
        definition: &'d IndexDefinition,
        key: &[u8],
        value: &[u8],
    ) -> (Vec<Self>, Option<RowError>) {
        match Self::of(definition, key, value) {
            Ok(values) => (values, None),
            Err(error) => {
                let row = covered_row(definition, key, value);
                let values = row.iter().flat_map(suitable_values);
                let values = values.map(|fields| Self { definition, fields });
                (values.collect(), Some(error))
            }
        }
    }

    /// Whether a stored row has this value, or could be meant to have it.
    pub fn may_be_in(&self, key: &[u8], value: &[u8]) -> bool {
        let Some(row) = covered_row(self.definition, key, value) else {
            return false;
        };
        let may_equal = |(field, wanted): (&Field, &Datum)| {
            let equality = FilterCondition {
                field: field.name.clone(),
                predicate: Predicate::one_of([wanted.clone()]),
                is_negated: false,
            };
            unsuitable::meets(field, &equality, &field.comparable(&row.stored(field)))
                != Some(false)
        };
        let on = &self.definition.spec().on;
        row.is_selected() != Ok(false) && on.iter().zip(&self.fields).all(may_equal)
    }

    /// Parses the value of a lookup: a JSON scalar, or an array with one for each field.
    ///
    /// # Errors
    ///
    /// `Invalid` if the index is not unique, or if no row can own such a value.
    pub fn parse(definition: &'d IndexDefinition, json: &str) -> Result<Self, Error> {
        let name = definition.name();
        let on = &definition.spec().on;
        let invalid =
            |why: String| Error::invalid(format!("can't look up the value in index {name}: {why}"));
        if definition.spec().kind != IndexKind::Unique {
            return Err(invalid("the index is not unique; use a query".into()));
        }
        if json.len() > MAX_LOOKUP_VALUE_BYTES {
            return Err(invalid(format!(
                "it has {} bytes, but the limit is {MAX_LOOKUP_VALUE_BYTES}",
                json.len()
            )));
        }
        let document = JsonDocument::parse(json.as_bytes())
            .map_err(|error| invalid(format!("it is not JSON ({error})")))?;
        let parts = match document.value() {
            Value::Array(items) => items.as_slice(),
            scalar => std::slice::from_ref(scalar),
        };
        if parts.len() != on.len() {
            let names = on.iter().map(|field| &field.name).join(", ");
            return Err(invalid(format!(
                "pass one value for each of the fields ({names}), not {}",
                parts.len()
            )));
        }

        let mut fields = Vec::with_capacity(on.len());
        for (field, part) in on.iter().zip(parts) {
            fields.push(lookup_field(&document, field, part).map_err(invalid)?);
        }
        if coverage::leaves_out(definition, &fields) {
            return Err(invalid(format!(
                "the index only contains rows with {}, so it would miss rows with this value; use an index without \
                 this condition",
                definition.partial().filter
            )));
        }
        Ok(Self { definition, fields })
    }

    /// Whether a row has this value. Compares the fields, so that a collision of hashes can't return a wrong row.
    pub fn is_in(&self, key: &[u8], value: &[u8]) -> bool {
        let (row_values, _) = Self::of_stored(self.definition, key, value);
        row_values.iter().any(|other| other.fields == self.fields)
    }

    /// Returns the value in the form that [`parse`](Self::parse) accepts.
    pub fn to_json(&self) -> JsonValue {
        if let [only] = &self.fields[..] {
            only.to_json()
        } else {
            self.fields.iter().map(Datum::to_json).collect()
        }
    }

    /// Returns the key of the value's owner row. It ends with a hash, so values of any length are checked, and
    /// ascending values are spread over all shards.
    pub fn owner_row(&self) -> Bytes {
        let hash = xxh3_128(&layout::encode_key(
            self.definition,
            INDEX_OWNER,
            &self.fields,
            b"",
        ));
        owner_row(self.definition.version_id(), hash.to_be_bytes())
    }

    /// Returns a text such as `mail = "ada@example.com"`.
    pub fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (field, datum) in self.definition.spec().on.iter().zip(&self.fields) {
            let text = datum.to_string();
            let shown: String = text.chars().take(MAX_SHOWN_CHARS).collect();
            let ellipsis = if shown.len() < text.len() { "..." } else { "" };
            parts.push(format!("{} = {shown}{ellipsis}", field.name));
        }
        parts.join(" and ")
    }
}

/// Returns the user row with an internal key, if the index covers it.
fn covered_row<'r>(
    definition: &'r IndexDefinition,
    key: &'r [u8],
    value: &'r [u8],
) -> Option<UserRow<'r>> {
    UserRow::new(definition, key.strip_prefix(&[keyspace::USER])?, value)
}

/// Returns the distinct, comparable values of the fields in `on`, except those with a missing or null field. Fails if a
/// field is unsuitable.
fn checked_values(row: &UserRow<'_>) -> Result<Vec<Vec<Datum>>, RowError> {
    if !row.is_strictly_selected()? {
        return Ok(Vec::new());
    }
    let mut fields = Vec::new();
    for field in &row.definition.spec().on {
        match row.suitable(field)? {
            Some(datum) => fields.push(datum),
            None => return Ok(Vec::new()),
        }
    }

    let mut values = Vec::new();
    for key_fields in lists::key_fields(row.definition, fields) {
        check_size(row, &key_fields)?;
        if !key_fields.contains(&Datum::Null) {
            values.push(key_fields);
        }
    }
    Ok(values)
}

/// Like [`checked_values`], but leaves out the values with an unsuitable part.
fn suitable_values(row: &UserRow<'_>) -> Vec<Vec<Datum>> {
    let on = &row.definition.spec().on;
    let fields = on.iter().map(|field| row.stored(field)).collect_vec();
    let is_unsuitable =
        |(field, datum): (&Field, &Datum)| !field.is_list() && datum.unsuitable_json().is_some();
    if row.is_selected() == Ok(false) || on.iter().zip(&fields).any(is_unsuitable) {
        return Vec::new();
    }

    let mut values = Vec::new();
    let mut long_keys = 0;
    for key_fields in lists::key_fields(row.definition, fields) {
        if check_size(row, &key_fields).is_err() {
            long_keys += 1;
        } else if !key_fields.contains(&Datum::Null) {
            values.push(key_fields);
        }
        if long_keys > MAX_LONG_KEYS {
            break;
        }
    }
    values
}

/// Limits the size of a value in an index on a list, whose other fields are repeated for each element.
fn check_size(row: &UserRow<'_>, fields: &[Datum]) -> Result<(), RowError> {
    if row.definition.list_column().is_some() {
        row.index_key(INDEX_ENTRY, fields, row.key)?;
    }
    Ok(())
}

/// Returns the comparable form of one field in a lookup, or the reason why no row can own it.
fn lookup_field(document: &JsonDocument, field: &Field, part: &Value) -> Result<Datum, String> {
    let mismatch = |found: &str, expected: &str| {
        format!(
            "the field {} is {found}, but must be {expected}",
            field.name
        )
    };
    let datum = document
        .datum(part)
        .map_err(|(found, expected)| mismatch(&found, expected))?;
    if matches!(datum, Datum::Null) {
        return Err(mismatch(
            "null",
            "a value that only one row can have; use a query",
        ));
    }
    if let Some(wanted) = field.datum_type
        && !datum.fits(wanted)
    {
        return Err(mismatch(&datum.describe(), &format!("a {}", wanted.name())));
    }
    Ok(field.comparable(&datum).into_owned())
}

/// The [owner rows](UniqueValue::owner_row) for the values of each key.
pub type ValuesByKey = BTreeMap<Bytes, BTreeSet<Bytes>>;

/// Assigns values to the keys of one transaction. The caller does the reads, all from the snapshot at its start:
///
/// ```text
/// written = the values of each key that the transaction writes
/// owners  = read(owner_rows())                         which key took each of these values last?
/// others  = values of read(other_owners(deletions))    does that key still have the value?
/// assign(others)                                       the reads and writes to add, and the duplicates
/// ```
///
/// A value is represented by the key of its owner row. An owner that the transaction deletes, and doesn't write, is in
/// neither `written` nor `others`, so its values are free.
pub struct OwnerAssignment {
    /// The values of the written keys after the transaction.
    pub written: ValuesByKey,
    /// The content of those [`owner_rows`](Self::owner_rows) that exist.
    pub owners: BTreeMap<Bytes, Bytes>,
}

impl OwnerAssignment {
    /// Returns the owner rows of the written values, sorted.
    pub fn owner_rows(&self) -> Vec<Bytes> {
        self.written
            .values()
            .flatten()
            .sorted()
            .dedup()
            .cloned()
            .collect()
    }

    /// Returns the owners that the transaction neither writes nor deletes, sorted.
    pub fn other_owners(&self, deletions: &[KeyRange]) -> Vec<Bytes> {
        let is_deleted = |key: &Bytes| {
            !KeyRange::single(key.clone())
                .overlapping(deletions)
                .is_empty()
        };
        let others = self
            .owners
            .values()
            .filter(|key| !self.written.contains_key(*key) && !is_deleted(key));
        others.sorted().dedup().cloned().collect()
    }

    /// Returns the reads and writes that make each key the owner of its value, and the keys for which this is
    /// impossible. `others` contains the values of the [`other_owners`](Self::other_owners).
    pub fn assign(&self, others: &ValuesByKey) -> (TxnPart, Vec<DuplicateKeys>) {
        // In this function, a `row` is the owner row of a value.
        let has_value = |key: &Bytes, row: &Bytes| {
            self.written
                .get(key)
                .or(others.get(key))
                .is_some_and(|rows| rows.contains(row))
        };

        // The owner rows that this transaction writes, each with its new owner.
        let mut taken: BTreeMap<&Bytes, &Bytes> = BTreeMap::new();
        let mut duplicates = Vec::new();
        let mut reads: BTreeSet<&Bytes> = self.written.values().flatten().collect();
        for (key, rows) in &self.written {
            for row in rows {
                let current_owner = taken.get(row).copied().or(self.owners.get(row));
                match current_owner {
                    Some(owner) if owner == key => {}
                    Some(owner) if has_value(owner, row) => duplicates.push(DuplicateKeys {
                        key: key.clone(),
                        owner: owner.clone(),
                        row: row.clone(),
                    }),
                    // The value is free. A previous owner could take it back without writing the owner row, so read it.
                    previous_owner => {
                        reads.extend(previous_owner);
                        taken.insert(row, key);
                    }
                }
            }
        }

        let writes = taken
            .into_iter()
            .map(|(row, key)| TxnWrite::put(row.clone(), key.clone()))
            .collect();
        (
            TxnPart {
                reads: reads.into_iter().cloned().collect(),
                writes,
                ..TxnPart::default()
            },
            duplicates,
        )
    }
}
