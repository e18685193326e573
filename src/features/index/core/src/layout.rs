//! The encoding of index rows.
//!
//! An *entry* stands for one user row, and a *group* for all user rows with the same indexed fields. The *measure* is the
//! field that an index sums up, or whose minimum or maximum it provides. *Covering* fields are stored with an entry, so
//! that queries needn't read the user row.
//!
//! | row | key, after the header | value |
//! | --- | --- | --- |
//! | entry of a `value` or `unique` index | fields, user key | format, covering fields |
//! | entry of a `min` or `max` index | fields, measure, user key | format, covering fields |
//! | shared value of the entries for a list | user key | format, covering fields |
//! | entry of a `text` index | user key | format, covering fields, id of the document |
//! | group of a `count` index | fields | format, count (8 bytes) |
//! | group of a `sum` index | fields | format, count (8 bytes), sum (32 bytes) |
//!
//! The header consists of the keyspace, the index's id and version, and the kind of row (entry or group).
//! [`Datum::encode`] encodes the fields. The fields of a key are encoded for ascending or descending order,
//! as the index's definition specifies. Covering fields are always encoded for ascending order.
//! A key has only one element of a list, and the folded form of a `nocase` field. The original values of these fields
//! follow the covering fields. The module `lists` has the details of shared values.
//! The module `text` describes the segments of a `text` index, which take the place of groups. The module `gap` describes
//! the rows for user rows that can't be indexed.
//!
//! For example, the user row `user/7` with the value `{"team": "blue", "name": "Ada"}` leads to these index rows:
//!
//! ```text
//! index                              key                    value
//! `value` on team, covering name     header "blue" user/7   FORMAT "Ada"
//! `count` on team                    header "blue"          FORMAT 1
//! ```
//!
//! A list field causes one entry for each element. Instead of repeating their value, these entries can contain only `SHARED`,
//! which refers to one *shared value* for the user row.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Datum, Field, FixedDecimal, IndexDefinition, IndexKind, SortOrder};
use kvorum_definitions::index::keys::{INDEX_ENTRY, INDEX_GROUP, index_prefix};
use kvorum_types::{Error, Result};

/// The format of the values of index rows, except for groups with sums.
const FORMAT: u8 = 1;
/// The format of groups with sums.
const SUM_FORMAT: u8 = 2;
/// The whole value of an entry that refers to a shared value.
pub(super) const SHARED: &[u8] = &[3];

/// The decoded key of an index row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RowKey {
    pub fields: Vec<Datum>,
    /// The offsets in the key at which the header and each of the fields end.
    pub ends: Vec<usize>,
}

/// The decoded value of a group row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GroupValue {
    pub count: u64,
    /// `None` unless the index has the kind `sum`.
    pub sum: Option<FixedDecimal>,
}

/// Returns the prefix of the keys of an index's entries or groups, depending on its kind.
pub(super) fn header(definition: &IndexDefinition) -> Bytes {
    let row_kind = if definition.spec().kind.has_entries() {
        INDEX_ENTRY
    } else {
        INDEX_GROUP
    };
    encode_key(definition, row_kind, &[], b"")
}

/// Decodes the fields that follow the [`header`] in a key. In an entry's key, the user key follows the last field.
///
/// # Errors
///
/// `Corrupt` if the key is malformed.
pub(super) fn read_key(definition: &IndexDefinition, header: &[u8], key: &[u8]) -> Result<RowKey> {
    let corrupt = || {
        let index = definition.name();
        let key = key.escape_ascii();
        Error::corrupt(format!(
            "index {index} has a row with the malformed key \"{key}\": rebuild the index"
        ))
    };
    let mut input = key.strip_prefix(header).ok_or_else(corrupt)?;
    let mut fields = Vec::with_capacity(definition.entry_columns().count());
    let mut ends = vec![header.len()];
    for field in definition.entry_columns() {
        fields.push(Datum::take(field.order, &mut input).ok_or_else(corrupt)?);
        ends.push(key.len() - input.len());
    }
    Ok(RowKey { fields, ends })
}

/// Encodes the key of an entry or a group, depending on `row_kind`. A group has no measure in `fields`, and no `user_key`.
pub(super) fn encode_key(
    definition: &IndexDefinition,
    row_kind: u8,
    fields: &[Datum],
    user_key: &[u8],
) -> Bytes {
    let mut key = index_prefix(definition.id(), definition.version(), row_kind);
    for (datum, field) in fields.iter().zip(definition.entry_columns()) {
        datum.encode(field.order, &mut key);
    }
    key.put_slice(user_key);
    key.freeze()
}

/// Returns the key of the value that the entries of a user row share. It is in the key range for groups, which an index
/// with entries doesn't use otherwise.
pub(super) fn shared_key(definition: &IndexDefinition, user_key: &[u8]) -> Bytes {
    encode_key(definition, INDEX_GROUP, &[], user_key)
}

/// Returns the fields in the value of an entry: the covering fields, then those that its key doesn't preserve.
pub(super) fn value_fields(definition: &IndexDefinition) -> impl Iterator<Item = &Field> {
    let originals = definition
        .entry_columns()
        .filter(|field| field.is_list() || field.ignores_case);
    definition.spec().covering.iter().chain(originals)
}

pub(super) fn entry_value(covering: &[Datum]) -> Bytes {
    if covering.is_empty() {
        return Bytes::from_static(&[FORMAT]);
    }
    let mut value = BytesMut::new();
    value.put_u8(FORMAT);
    for datum in covering {
        datum.encode(SortOrder::Asc, &mut value);
    }
    value.freeze()
}

/// Decodes all values that [`entry_value`] has encoded, or returns `None` if they are malformed.
pub(super) fn read_data(value: &[u8]) -> Option<Vec<Datum>> {
    let mut input = value.strip_prefix(&[FORMAT])?;
    let mut data = Vec::new();
    while !input.is_empty() {
        data.push(Datum::take(SortOrder::Asc, &mut input)?);
    }
    Some(data)
}

/// Returns the size of a value within an [`entry_value`].
pub(super) fn encoded_bytes(datum: &Datum) -> usize {
    let mut encoded = BytesMut::new();
    datum.encode(SortOrder::Asc, &mut encoded);
    encoded.len()
}

/// Replaces the largest values by unknown ones, until their total size is at most `max_bytes`, or none is left.
pub(super) fn drop_largest(data: &mut [Datum], max_bytes: usize) {
    let mut by_size: Vec<_> = data
        .iter_mut()
        .map(|datum| (encoded_bytes(datum), datum))
        .collect();
    by_size.sort_by_key(|(size_bytes, _)| *size_bytes);
    let mut total_bytes: usize = by_size.iter().map(|(size_bytes, _)| size_bytes).sum();
    while total_bytes > max_bytes
        && let Some((size_bytes, datum)) = by_size.pop()
    {
        *datum = Datum::UNKNOWN;
        total_bytes = total_bytes - size_bytes + encoded_bytes(datum);
    }
}

/// Decodes the [`value_fields`] of an entry.
///
/// # Errors
///
/// `Corrupt` if the value is malformed or has an unknown format.
pub(super) fn read_entry_value(definition: &IndexDefinition, value: &[u8]) -> Result<Vec<Datum>> {
    let corrupt = || {
        malformed(
            &format!("an entry of index {}", definition.name()),
            value.len(),
        )
    };
    let mut input = value.strip_prefix(&[FORMAT]).ok_or_else(corrupt)?;
    let mut covering = Vec::new();
    for _field in value_fields(definition) {
        covering.push(Datum::take(SortOrder::Asc, &mut input).ok_or_else(corrupt)?);
    }

    // Only in a `text` index does something follow the fields: the id of the document.
    let has_id = definition.spec().kind == IndexKind::Text;
    if !has_id && !input.is_empty() {
        return Err(corrupt());
    }
    Ok(covering)
}

impl GroupValue {
    /// The maximum size of an encoded group value, which consists of the format, the count and the sum.
    pub(super) const MAX_BYTES: usize = 1 + 8 + FixedDecimal::ENCODED_BYTES;

    pub(super) fn encode(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(Self::MAX_BYTES);
        value.put_u8(if self.sum.is_some() {
            SUM_FORMAT
        } else {
            FORMAT
        });
        value.put_u64(self.count);
        if let Some(sum) = self.sum {
            sum.encode(&mut value);
        }
        value.freeze()
    }

    /// Decodes the value of a group row.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is malformed, has an unknown format, or lacks a sum although `has_sum` is set.
    pub(super) fn decode(value: &[u8], has_sum: bool) -> Result<Self> {
        Self::parse(value, has_sum).ok_or_else(|| malformed("a group row of an index", value.len()))
    }

    fn parse(value: &[u8], has_sum: bool) -> Option<Self> {
        let format = if has_sum { SUM_FORMAT } else { FORMAT };
        let body = value.strip_prefix(&[format])?;
        let (count, rest) = body.split_first_chunk::<8>()?;
        let sum = if has_sum {
            Some(FixedDecimal::decode(rest)?)
        } else if rest.is_empty() {
            None
        } else {
            return None;
        };

        // Empty groups are not stored.
        let count = u64::from_be_bytes(*count);
        (count > 0).then_some(Self { count, sum })
    }
}

fn malformed(what: &str, bytes: usize) -> Error {
    Error::corrupt(format!(
        "{what} with {bytes} bytes is malformed: rebuild the index"
    ))
}
