//! Write batches, which are applied atomically.
//!
//! A leader builds a batch row by row, as *entries*, and encodes them into a log entry as one *segment* for each family.
//! A replica that applies the log entry adds these segments to its own batch without decoding them:
//!
//! ```text
//! segment   family (1 byte) | length (4 bytes) | rows, in the encoding of the module `rows`
//! ```

use bytes::{Buf, Bytes};

use super::Family;
use super::rows::{self, EncodedRows, RowWrite};
use kvorum_types::{Error, KeyRange, Result};

/// A write counts with this size in addition to its key and value.
const WRITE_HEADER_BYTES: usize = 10;
const SEGMENT_HEADER_BYTES: usize = 1 + 4;

/// A write in a batch. Later writes override earlier ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BatchEntry {
    Put(Family, Bytes, Bytes),
    Delete(Family, Bytes),
    DeleteRange(Family, KeyRange),
}

impl BatchEntry {
    /// Returns the family and the row of a write, or `None` if it deletes a range.
    #[inline]
    pub fn row(&self) -> Option<(Family, RowWrite<'_>)> {
        match self {
            Self::Put(family, key, value) => Some((*family, (key, Some(value)))),
            Self::Delete(family, key) => Some((*family, (key, None))),
            Self::DeleteRange(..) => None,
        }
    }
}

/// An ordered list of writes that is applied atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteBatch {
    /// Writes from log entries, which an engine can store without decoding them. They precede `entries`.
    segments: Vec<RowSegment>,
    entries: Vec<BatchEntry>,
    size_bytes: usize,
}

impl WriteBatch {
    pub fn new() -> Self {
        Self::default()
    }

    /// Allocates memory for this number of further writes.
    pub fn reserve(&mut self, writes: usize) {
        self.entries.reserve(writes);
    }

    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        let value = value.into();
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

    /// Removes all [entries](Self::entries) except for the first `length`.
    pub fn truncate(&mut self, length: usize) {
        let kept = length.min(self.entries.len());
        for entry in self.entries.drain(kept..) {
            self.size_bytes -= match entry {
                BatchEntry::Put(_, key, value) => key.len() + value.len(),
                BatchEntry::Delete(_, key) => key.len(),
                BatchEntry::DeleteRange(..) => 0,
            };
        }
    }

    /// Returns the approximate size of the encoding, unless the batch deletes ranges.
    pub fn encoded_bytes(&self) -> usize {
        self.size_bytes + self.entries.len() * WRITE_HEADER_BYTES
    }

    /// Appends the [entries](Self::entries) to `buffer`, as one segment for each family. A segment begins with a byte
    /// for its family, and four for its length.
    ///
    /// # Panics
    ///
    /// If the batch deletes a range.
    pub fn encode_into(&self, buffer: &mut Vec<u8>) {
        encode(self.entries(), buffer);
    }

    /// Adds the writes that [`encode_into`](Self::encode_into) has encoded. They share the memory of `encoded`, which an
    /// engine may keep. So it should not be a small part of a large allocation.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the encoding is malformed. The batch may then contain some of the writes.
    pub fn append_encoded(&mut self, mut encoded: Bytes) -> Result<()> {
        while !encoded.is_empty() {
            let segment = RowSegment::take(&mut encoded)
                .ok_or_else(|| Error::corrupt("an encoded write is malformed"))?;
            self.size_bytes += segment.rows.len();
            // Segments precede entries. So after the first entry, writes must be decoded to keep their order.
            if self.entries.is_empty() {
                self.segments.push(segment);
            } else {
                self.entries.extend(segment.entries());
            }
        }
        Ok(())
    }

    /// Returns all writes as segments, or `None` if the batch deletes a range. Copies the writes that are not encoded yet.
    pub fn to_segments(&self) -> Option<Vec<RowSegment>> {
        let deletes_range = |entry: &BatchEntry| matches!(entry, BatchEntry::DeleteRange(..));
        if self.entries.iter().any(deletes_range) {
            return None;
        }

        let mut encoded = Vec::new();
        encode(&self.entries, &mut encoded);
        let mut encoded = Bytes::from(encoded);
        let new_segments = std::iter::from_fn(|| RowSegment::take(&mut encoded));
        Some(self.segments.iter().cloned().chain(new_segments).collect())
    }

    /// Returns the keys and values that the batch puts into a family, in the order of writing.
    pub fn puts(&self, family: Family) -> impl Iterator<Item = (&[u8], &[u8])> {
        let segments = self
            .segments
            .iter()
            .filter(move |segment| segment.family == family);
        let from_segments = segments.flat_map(|segment| EncodedRows(&segment.rows));
        let from_entries = self
            .entries
            .iter()
            .filter_map(move |entry| match entry.row() {
                Some((row_family, row)) if row_family == family => Some(row),
                _ => None,
            });

        // A deletion has no value.
        let writes = from_segments.chain(from_entries);
        writes.filter_map(|(key, value)| Some((key, value?)))
    }

    /// Returns the writes of a batch that was built row by row.
    ///
    /// # Panics
    ///
    /// If the batch has [encoded](Self::append_encoded) writes. Use [`puts`](Self::puts) or `into_iter` then.
    #[inline]
    pub fn entries(&self) -> &[BatchEntry] {
        assert!(self.segments.is_empty(), "the batch has encoded writes");
        &self.entries
    }

    pub fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.entries.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

/// Consecutive writes to one family, in the encoding of [`rows`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowSegment {
    pub family: Family,
    pub rows: Bytes,
    pub count: usize,
    pub has_deletions: bool,
    /// Whether there are keys of each [keyspace](rows::keyspace_of).
    pub keyspaces: [bool; rows::KEYSPACES],
}

impl RowSegment {
    /// Removes the first segment from `encoded`. Returns `None` if it is malformed.
    fn take(encoded: &mut Bytes) -> Option<Self> {
        let family_index = usize::from(encoded.try_get_u8().ok()?);
        let family = *Family::ALL.get(family_index)?;
        let length = encoded.try_get_u32_le().ok()? as usize;

        // Read all rows once, to validate and summarize them.
        let mut rest = EncodedRows(encoded.get(..length)?);
        let mut count = 0;
        let mut has_deletions = false;
        let mut keyspaces = [false; rows::KEYSPACES];
        for (key, value) in &mut rest {
            keyspaces[rows::keyspace_of(key)] = true;
            count += 1;
            has_deletions |= value.is_none();
        }
        if !rest.0.is_empty() {
            return None;
        }

        let rows = encoded.split_to(length);
        Some(Self {
            family,
            rows,
            count,
            has_deletions,
            keyspaces,
        })
    }

    fn entries(&self) -> impl Iterator<Item = BatchEntry> {
        EncodedRows(&self.rows).map(|(key, value)| match value {
            Some(value) => BatchEntry::Put(
                self.family,
                self.rows.slice_ref(key),
                self.rows.slice_ref(value),
            ),
            None => BatchEntry::Delete(self.family, self.rows.slice_ref(key)),
        })
    }
}

fn encode(entries: &[BatchEntry], buffer: &mut Vec<u8>) {
    let writes = entries
        .iter()
        .map(|entry| entry.row().expect("deletions of ranges are never encoded"));
    encode_writes(writes, buffer);
}

/// Appends writes to `buffer`, in the format of [`WriteBatch::encode_into`].
pub fn encode_writes<'a>(
    writes: impl Iterator<Item = (Family, RowWrite<'a>)> + Clone,
    buffer: &mut Vec<u8>,
) {
    // Measure the segments first, so that the buffer grows only once.
    let mut sizes_bytes = [0; Family::ALL.len()];
    for (family, row) in writes.clone() {
        sizes_bytes[family as usize] += rows::encoded_bytes(row);
    }
    let segment_count = sizes_bytes
        .iter()
        .filter(|size_bytes| **size_bytes > 0)
        .count();
    let rows_bytes: usize = sizes_bytes.iter().sum();
    buffer.reserve_exact(segment_count * SEGMENT_HEADER_BYTES + rows_bytes);

    for family in Family::ALL {
        let size_bytes = sizes_bytes[family as usize];
        if size_bytes == 0 {
            continue;
        }
        buffer.push(family as u8);
        // A batch is much smaller than 4 GiB.
        buffer.extend_from_slice(&(size_bytes as u32).to_le_bytes());
        for (row_family, row) in writes.clone() {
            if row_family == family {
                rows::append(buffer, row);
            }
        }
    }
}

impl IntoIterator for WriteBatch {
    type Item = BatchEntry;
    type IntoIter = std::vec::IntoIter<BatchEntry>;

    fn into_iter(self) -> Self::IntoIter {
        if self.segments.is_empty() {
            return self.entries.into_iter();
        }
        let decoded = self.segments.iter().flat_map(RowSegment::entries);
        let entries: Vec<BatchEntry> = decoded.chain(self.entries).collect();
        entries.into_iter()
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
            batch.delete(family, "");
        }
        let mut encoded = Vec::new();
        batch.encode_into(&mut encoded);
        let encoded = Bytes::from(encoded);
        let mut decoded = WriteBatch::new();
        decoded.append_encoded(encoded.clone()).expect("decodes");
        assert!(decoded.into_iter().eq(batch.clone()));
        for missing in 1..12 {
            let truncated = encoded.slice(..encoded.len() - missing);
            assert!(
                WriteBatch::new().append_encoded(truncated).is_err(),
                "{missing} bytes are missing"
            );
        }
        batch.truncate(1);
        assert_eq!(
            (batch.entries().len(), batch.size_bytes()),
            (1, "group".len())
        );
    }

    #[test]
    fn encoded_and_single_writes_keep_their_order() {
        let encoded = |value: &'static str| {
            let mut buffer = Vec::new();
            encode(
                &[BatchEntry::Put(Family::Current, "k".into(), value.into())],
                &mut buffer,
            );
            Bytes::from(buffer)
        };
        let mut batch = WriteBatch::new();
        batch.append_encoded(encoded("1")).expect("decodes");
        batch.put(Family::Current, "k", "2");
        batch.append_encoded(encoded("3")).expect("decodes");
        assert!(
            batch
                .puts(Family::Current)
                .map(|(_, value)| value)
                .eq([b"1", b"2", b"3"])
        );
        let segments = batch.to_segments().expect("no range is deleted");
        assert!(segments.iter().flat_map(RowSegment::entries).eq(batch));
    }
}
