//! The encoding of a sequence of rows, in the write buffer and in the blocks of journals.
//!
//! ```text
//! length of the key (4 bytes) | length of the value (4 bytes; all ones for a deletion) | key | value
//! ```

use bytes::BufMut;

const DELETED: u32 = u32::MAX;
const HEADER_BYTES: usize = 8;

/// A key and its value. A deletion has no value.
pub(super) type RowWrite<'a> = (&'a [u8], Option<&'a [u8]>);

pub(super) fn encoded_bytes((key, value): RowWrite<'_>) -> usize {
    HEADER_BYTES + key.len() + value.map_or(0, <[u8]>::len)
}

pub(super) fn append(buffer: &mut impl BufMut, (key, value): RowWrite<'_>) {
    // Keys and values are much shorter than 4 GiB.
    buffer.put_slice(&(key.len() as u32).to_le_bytes());
    buffer.put_slice(&value.map_or(DELETED, |value| value.len() as u32).to_le_bytes());
    buffer.put_slice(key);
    buffer.put_slice(value.unwrap_or_default());
}

/// Decodes rows. Holds the remaining bytes, which are not empty at the end if a row is malformed.
pub(super) struct EncodedRows<'a>(pub &'a [u8]);

impl<'a> Iterator for EncodedRows<'a> {
    type Item = RowWrite<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let (key_bytes, rest) = self.0.split_first_chunk()?;
        let (value_bytes, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_bytes) as usize)?;
        let value_bytes = Some(u32::from_le_bytes(*value_bytes)).filter(|length| *length != DELETED);
        let (value, rest) = rest.split_at_checked(value_bytes.unwrap_or(0) as usize)?;
        self.0 = rest;
        Some((key, value_bytes.map(|_| value)))
    }
}

/// Sorts writes by key, and keeps only the last write of each key.
pub(super) fn sort_and_keep_last(rows: &mut Vec<RowWrite<'_>>) {
    rows.sort_by_key(|(key, _)| *key);
    rows.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            *kept = *later;
        }
        is_same
    });
}
