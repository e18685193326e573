//! The encoding of a sequence of rows, in log entries, in the write buffer and in the blocks of shard histories.
//!
//! ```text
//! length of the key (4 bytes) | length of the value (4 bytes; all ones for a deletion) | key | value
//! ```

const DELETED: u32 = u32::MAX;
const HEADER_BYTES: usize = 8;

/// The number of different results of [`keyspace_of`].
pub const KEYSPACES: usize = 4;

/// Returns the number of the keyspace for a key of the family `current`, which is the first byte of the key. All
/// keyspaces from the fourth on count as one.
#[inline]
pub fn keyspace_of(key: &[u8]) -> usize {
    match key.first() {
        Some(first) => usize::from(*first).min(KEYSPACES - 1),
        None => 0,
    }
}

/// A key and its value. A deletion has no value.
pub type RowWrite<'a> = (&'a [u8], Option<&'a [u8]>);

#[inline]
pub fn encoded_bytes((key, value): RowWrite<'_>) -> usize {
    HEADER_BYTES + key.len() + value.map_or(0, <[u8]>::len)
}

#[inline]
pub fn append(buffer: &mut Vec<u8>, (key, value): RowWrite<'_>) {
    // Keys and values are much shorter than 4 GiB.
    let value_bytes = value.map_or(DELETED, |value| value.len() as u32);
    buffer.extend_from_slice(&(key.len() as u32).to_le_bytes());
    buffer.extend_from_slice(&value_bytes.to_le_bytes());
    buffer.extend_from_slice(key);
    buffer.extend_from_slice(value.unwrap_or_default());
}

/// Decodes rows. Holds the remaining bytes, which are not empty at the end if a row is malformed.
pub struct EncodedRows<'a>(pub &'a [u8]);

impl<'a> Iterator for EncodedRows<'a> {
    type Item = RowWrite<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (key_bytes, rest) = self.0.split_first_chunk()?;
        let (value_bytes, rest) = rest.split_first_chunk()?;
        let key_bytes = u32::from_le_bytes(*key_bytes);
        let value_bytes = u32::from_le_bytes(*value_bytes);

        let (key, rest) = rest.split_at_checked(key_bytes as usize)?;
        if value_bytes == DELETED {
            self.0 = rest;
            return Some((key, None));
        }
        let (value, rest) = rest.split_at_checked(value_bytes as usize)?;
        self.0 = rest;
        Some((key, Some(value)))
    }
}

/// Sorts writes by key, and keeps only the last write of each key.
pub fn sort_and_keep_last(rows: &mut Vec<RowWrite<'_>>) {
    if rows.is_sorted_by(|a, b| a.0 < b.0) {
        return;
    }

    // The keys are scattered in memory. With copies of their beginnings, most comparisons don't have to read them.
    rows.sort_by_cached_key(|(key, _)| (first_words(key), *key));

    // The sort is stable, so the writes of a key are still in order. `dedup_by` would keep the first one.
    rows.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            *kept = *later;
        }
        is_same
    });
}

/// Returns the first 24 bytes of a key, padded with zeros, as numbers that sort like these bytes.
fn first_words(key: &[u8]) -> [u64; 3] {
    let mut words = [[0; 8]; 3];
    let length = key.len().min(size_of_val(&words));
    words.as_flattened_mut()[..length].copy_from_slice(&key[..length]);
    words.map(u64::from_be_bytes)
}
