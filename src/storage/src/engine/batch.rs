//! Write batches, which are applied atomically.

use bytes::{Buf, Bytes};

use super::Family;
use kvorum_types::{Error, KeyRange, Result};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;
/// Deletes a range that has no end.
const DELETE_FROM: u8 = 4;
const WRITE_HEADER_BYTES: usize = 2 + 4 + 4;

/// A write in a batch. Later writes override earlier ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchEntry {
    Put(Family, Bytes, Bytes),
    Delete(Family, Bytes),
    DeleteRange(Family, KeyRange),
}

/// An ordered list of writes that is applied atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteBatch {
    entries: Vec<BatchEntry>,
    size_bytes: usize,
}

impl WriteBatch {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        self.size_bytes += key.len() + value.len();
        self.entries.push(BatchEntry::Put(family, key, value));
    }

    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        let key = key.into();
        self.size_bytes += key.len();
        self.entries.push(BatchEntry::Delete(family, key));
    }

    pub fn delete_range(&mut self, family: Family, range: KeyRange) {
        self.entries.push(BatchEntry::DeleteRange(family, range));
    }

    pub fn append(&mut self, other: WriteBatch) {
        self.size_bytes += other.size_bytes;
        self.entries.extend(other.entries);
    }

    /// Removes all writes except for the first `length`.
    pub fn truncate(&mut self, length: usize) {
        for entry in self.entries.drain(length.min(self.entries.len())..) {
            self.size_bytes -= match entry {
                BatchEntry::Put(_, key, value) => key.len() + value.len(),
                BatchEntry::Delete(_, key) => key.len(),
                BatchEntry::DeleteRange(..) => 0,
            };
        }
    }

    /// Returns an upper limit for the size of the encoding, unless the batch deletes ranges.
    pub fn encoded_bytes(&self) -> usize {
        self.size_bytes + self.entries.len() * WRITE_HEADER_BYTES
    }

    /// Appends the writes to `buffer`. Each write consists of a byte for its kind, a byte for its family, and one or
    /// two strings, each with a length of four bytes.
    pub fn encode_into(&self, buffer: &mut Vec<u8>) {
        buffer.reserve_exact(self.encoded_bytes());
        for entry in &self.entries {
            let (kind, family, first, second) = match entry {
                BatchEntry::Put(family, key, value) => (PUT, family, key, Some(value)),
                BatchEntry::Delete(family, key) => (DELETE, family, key, None),
                BatchEntry::DeleteRange(family, KeyRange { start, end }) => {
                    (if end.is_some() { DELETE_RANGE } else { DELETE_FROM }, family, start, end.as_ref())
                }
            };
            buffer.extend_from_slice(&[kind, *family as u8]);
            for string in [first].into_iter().chain(second) {
                // Keys and values are much shorter than 4 GiB.
                buffer.extend_from_slice(&(string.len() as u32).to_le_bytes());
                buffer.extend_from_slice(string);
            }
        }
    }

    /// Adds the writes that [`encode_into`](Self::encode_into) has encoded. They share the memory of `encoded`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the encoding is malformed. The batch may then contain some of the writes.
    pub fn append_encoded(&mut self, mut encoded: Bytes) -> Result<()> {
        while !encoded.is_empty() {
            self.take_write(&mut encoded).ok_or_else(|| Error::corrupt("an encoded write is malformed"))?;
        }
        Ok(())
    }

    fn take_write(&mut self, encoded: &mut Bytes) -> Option<()> {
        let (kind, family) = (encoded.try_get_u8().ok()?, encoded.try_get_u8().ok()?);
        let family = *Family::ALL.get(usize::from(family))?;
        let first = take_string(encoded)?;
        match kind {
            PUT => self.put(family, first, take_string(encoded)?),
            DELETE => self.delete(family, first),
            DELETE_RANGE => self.delete_range(family, KeyRange::new(first, Some(take_string(encoded)?))),
            DELETE_FROM => self.delete_range(family, KeyRange::new(first, None)),
            _ => return None,
        }
        Some(())
    }

    pub fn entries(&self) -> &[BatchEntry] {
        &self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

fn take_string(encoded: &mut Bytes) -> Option<Bytes> {
    let length = encoded.try_get_u32_le().ok()? as usize;
    (length <= encoded.len()).then(|| encoded.split_to(length))
}

impl IntoIterator for WriteBatch {
    type Item = BatchEntry;
    type IntoIter = std::vec::IntoIter<BatchEntry>;

    fn into_iter(self) -> Self::IntoIter {
        self.entries.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_round_trip_and_truncated_writes_are_rejected() {
        let mut batch = WriteBatch::new();
        for family in Family::ALL {
            batch.put(family, family.name(), "");
        }
        batch.delete(Family::Lock, "");
        batch.delete_range(Family::Txn, KeyRange::all());
        batch.delete_range(Family::Txn, KeyRange::new("a", Some("b".into())));
        let mut encoded = Vec::new();
        batch.encode_into(&mut encoded);
        let encoded = Bytes::from(encoded);
        let mut decoded = WriteBatch::new();
        decoded.append_encoded(encoded.clone()).expect("decodes");
        assert_eq!(decoded, batch);
        for missing in 1..12 {
            let truncated = encoded.slice(..encoded.len() - missing);
            assert!(WriteBatch::new().append_encoded(truncated).is_err(), "{missing} bytes are missing");
        }
        decoded.truncate(1);
        assert_eq!((decoded.entries().len(), decoded.size_bytes()), (1, "group".len()));
    }
}
