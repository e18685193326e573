//! The encoding of index rows.
//!
//! | row | key, after the header | value |
//! | --- | --- | --- |
//! | entry of a `value` or `unique` index | fields, user key | format, covering fields |
//! | entry of a `min` or `max` index | fields, measure, user key | format, covering fields |
//! | group of a `count` index | fields | format, count (8 bytes) |
//! | group of a `sum` index | fields | format, count (8 bytes), sum (32 bytes) |
//!
//! The header consists of the keyspace, the index's id and version, and the kind of row (entry or group).
//! [`Datum::encode`] encodes the fields. The fields of a key are encoded for ascending or descending order,
//! as the index's definition specifies. Covering fields are always encoded for ascending order.
//! The module `text` describes the entries of a `text` index.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Datum, FixedDecimal, IndexDefinition, IndexKind, SortOrder, text};
use kvorum_types::codec::keyspace::{INDEX_ENTRY, INDEX_GROUP, index_prefix};
use kvorum_types::{Error, Result};

/// The format of the values of index rows, except for groups with sums.
const FORMAT: u8 = 1;
/// The format of groups with sums.
const SUM_FORMAT: u8 = 2;
const GROUP_ROW: &str = "a group row of an index";

/// The layout of the keys of an index's entries or groups.
#[derive(Clone, Debug)]
pub(super) struct KeyLayout {
    header: Bytes,
    orders: Vec<SortOrder>,
    index: String,
}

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

impl KeyLayout {
    pub(super) fn entries(definition: &IndexDefinition) -> Self {
        let orders = definition.entry_columns().map(|field| field.order).collect();
        let mut layout = Self::new(definition, INDEX_ENTRY, orders);
        if definition.spec().kind == IndexKind::Text {
            layout.header = text::document_prefix(definition);
        }
        layout
    }

    pub(super) fn groups(definition: &IndexDefinition) -> Self {
        let orders = definition.spec().on.iter().map(|field| field.order).collect();
        Self::new(definition, INDEX_GROUP, orders)
    }

    fn new(definition: &IndexDefinition, rows: u8, orders: Vec<SortOrder>) -> Self {
        let header = index_prefix(definition.id(), definition.version(), rows).freeze();
        Self { header, orders, index: definition.name().to_owned() }
    }

    /// Returns the prefix that all keys with this layout share.
    pub(super) fn header(&self) -> &Bytes {
        &self.header
    }

    pub(super) fn order(&self, field: usize) -> SortOrder {
        self.orders.get(field).copied().unwrap_or_default()
    }

    /// Decodes the fields in a key. In an entry's key, the user key follows the last field.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the key is malformed.
    pub(super) fn read_key(&self, key: &[u8]) -> Result<RowKey> {
        self.parse(key).ok_or_else(|| {
            Error::corrupt(format!(
                "index {} has a row with the malformed key \"{}\": rebuild the index",
                self.index,
                key.escape_ascii()
            ))
        })
    }

    fn parse(&self, key: &[u8]) -> Option<RowKey> {
        let mut input = key.strip_prefix(&self.header[..])?;
        let (mut fields, mut ends) = (Vec::with_capacity(self.orders.len()), vec![self.header.len()]);
        for order in &self.orders {
            fields.push(Datum::take(*order, &mut input)?);
            ends.push(key.len() - input.len());
        }
        Some(RowKey { fields, ends })
    }
}

impl RowKey {
    /// Returns the offset in the key at which the first `fields` fields end.
    pub(super) fn end_of(&self, fields: usize) -> usize {
        self.ends.get(fields).or(self.ends.last()).copied().unwrap_or_default()
    }
}

/// Encodes the key of an entry or a group, depending on `rows`. A group has no measure in `fields`, and no `user_key`.
pub(super) fn encode_key(definition: &IndexDefinition, rows: u8, fields: &[Datum], user_key: &[u8]) -> Bytes {
    let mut key = index_prefix(definition.id(), definition.version(), rows);
    for (datum, field) in fields.iter().zip(definition.entry_columns()) {
        datum.encode(field.order, &mut key);
    }
    key.put_slice(user_key);
    key.freeze()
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

/// Decodes the covering fields in the value of an entry.
///
/// # Errors
///
/// `Corrupt` if the value is malformed or has an unknown format.
pub(super) fn read_entry_value(definition: &IndexDefinition, value: &[u8]) -> Result<Vec<Datum>> {
    Ok(split_entry_value(definition, value)?.0)
}

/// Like [`read_entry_value`], but also returns the words that follow the covering fields in a `text` index.
pub(super) fn split_entry_value<'v>(
    definition: &IndexDefinition,
    value: &'v [u8],
) -> Result<(Vec<Datum>, &'v [u8])> {
    let corrupt = || malformed(&format!("an entry of index {}", definition.name()), value.len());
    let mut input = value.strip_prefix(&[FORMAT]).ok_or_else(corrupt)?;
    let take = |_| Datum::take(SortOrder::Asc, &mut input);
    let covering: Option<Vec<_>> = definition.spec().covering.iter().map(take).collect();
    let has_words = definition.spec().kind == IndexKind::Text;
    Ok((covering.filter(|_| has_words || input.is_empty()).ok_or_else(corrupt)?, input))
}

impl GroupValue {
    /// The maximum size of an encoded group value, which consists of the format, the count and the sum.
    pub(super) const MAX_BYTES: usize = 1 + 8 + FixedDecimal::ENCODED_BYTES;

    pub(super) fn encode(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(Self::MAX_BYTES);
        value.put_u8(if self.sum.is_some() { SUM_FORMAT } else { FORMAT });
        value.put_u64(self.count);
        if let Some(sum) = self.sum {
            value.put_slice(&sum.encode());
        }
        value.freeze()
    }

    /// Decodes the value of a group row.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is malformed, has an unknown format, or lacks a sum although `has_sum` is set.
    pub(super) fn decode(value: &[u8], has_sum: bool) -> Result<Self> {
        let read = || {
            let body = value.strip_prefix(&[if has_sum { SUM_FORMAT } else { FORMAT }])?;
            let (count, sum) = body.split_first_chunk::<8>()?;
            let sum = match sum {
                _ if has_sum => Some(FixedDecimal::decode(sum)?),
                [] => None,
                _ => return None,
            };
            let count = u64::from_be_bytes(*count);
            // Empty groups are not stored.
            (count > 0).then_some(Self { count, sum })
        };
        read().ok_or_else(|| malformed(GROUP_ROW, value.len()))
    }
}

pub(super) fn has_sum(kind: IndexKind) -> bool {
    kind == IndexKind::Sum
}

fn malformed(what: &str, bytes: usize) -> Error {
    Error::corrupt(format!("{what} with {bytes} bytes is malformed: rebuild the index"))
}
