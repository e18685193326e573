//! The encoding of the rows in a log entry.
//!
//! Most rows are stored as they are. The rows of two-phase commit are *packed*, because they are mostly repetitions:
//!
//! - A version whose value was staged in an earlier entry is stored without that value. Each replica copies the value
//!   from its own lock (rule R16 in docs/architecture/rules.md).
//! - These versions, the locks and the transaction records repeat the same keys and ids, so they are compressed.
//!
//! ```text
//! entry 7   packed   lock k -> "value", txn 3
//! entry 9   packed   current k -> version header      the replica appends "value"
//!                    lock k deleted
//!           plain    history, changelog
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::participant::{lock, lock_row};
use crate::tuning::MAX_PACKED_TXN_ROWS_BYTES;
use kvorum_rows::engine::rows::{self, EncodedRows, RowWrite};
use kvorum_rows::engine::{BatchEntry, Family, View, WriteBatch, WrittenRows, encode_writes};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, ErrorKind, Result};

/// No batch packs this much. The limit only keeps a damaged entry from allocating more.
const MAX_PACKED_BYTES: usize = 64 * 1024 * 1024;

/// A version that ends with the value of a lock from an earlier entry. It is its key's first write in the entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct StagedVersion {
    /// The position of the row among the writes of the entry.
    pub position: usize,
    pub value_bytes: usize,
}

/// The rows that a batch of commands has written.
#[derive(Clone, Debug, Default)]
pub struct EntryRows {
    pub(super) written: Arc<WrittenRows>,
    /// Sorted by position.
    pub(super) staged: Vec<StagedVersion>,
}

/// Describes the packed rows of an entry, which precede its plain rows.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct PackedHead {
    compressed_bytes: u32,
    /// The size of the versions without their values. They are the first part of the decompressed rows.
    versions_bytes: u32,
    /// The size of the locks and records, which are the second part.
    txn_rows_bytes: u32,
    /// The total size of the omitted values.
    values_bytes: u32,
    /// A hash of these values, by which a replica notices that its locks differ from the leader's.
    values_hash: u64,
}

impl PackedHead {
    /// Returns the size of the packed rows after they were unpacked.
    pub fn unpacked_bytes(self) -> usize {
        self.versions_bytes as usize + self.txn_rows_bytes as usize + self.values_bytes as usize
    }
}

/// The packed rows of an entry.
pub(super) struct PackedRows {
    pub head: PackedHead,
    pub compressed: Vec<u8>,
}

fn row_of(entry: &BatchEntry) -> (Family, RowWrite<'_>) {
    entry.row().expect("a command deletes no range of rows")
}

fn is_txn_family(family: Family) -> bool {
    matches!(family, Family::Lock | Family::Txn)
}

impl EntryRows {
    pub fn batch(&self) -> &WriteBatch {
        self.written.batch()
    }

    /// Returns the packed rows, or `None` if all rows are plain.
    pub(super) fn pack(&self) -> Option<PackedRows> {
        let entries = self.written.batch().entries();
        let txn_rows = entries
            .iter()
            .map(row_of)
            .filter(|(family, _)| is_txn_family(*family));
        let txn_rows_bytes: usize = txn_rows
            .clone()
            .map(|(_, row)| rows::encoded_bytes(row))
            .sum();
        if txn_rows_bytes == 0 || txn_rows_bytes > MAX_PACKED_TXN_ROWS_BYTES {
            return None;
        }

        let mut packed = Vec::new();
        let mut values_bytes = 0;
        let mut values_hash = 0;
        for staged in &self.staged {
            let BatchEntry::Put(Family::Current, key, version) = &entries[staged.position] else {
                unreachable!("a staged version is a row of `current`");
            };
            let (header, value) = version.split_at(version.len() - staged.value_bytes);
            rows::append(&mut packed, (key, Some(header)));
            values_bytes += value.len();
            values_hash = xxh3_64_with_seed(value, values_hash);
        }
        let versions_bytes = packed.len();
        encode_writes(txn_rows, &mut packed);

        let compressed = lz4_flex::block::compress(&packed);
        // A batch is much smaller than 4 GiB.
        let head = PackedHead {
            compressed_bytes: compressed.len() as u32,
            versions_bytes: versions_bytes as u32,
            txn_rows_bytes: (packed.len() - versions_bytes) as u32,
            values_bytes: values_bytes as u32,
            values_hash,
        };
        Some(PackedRows { head, compressed })
    }

    /// Appends the packed rows, if there are any, and then all other rows.
    pub(super) fn encode_into(&self, packed: Option<PackedRows>, buffer: &mut Vec<u8>) {
        let Some(packed) = packed else {
            return self.written.batch().encode_into(buffer);
        };
        let mut staged = self.staged.iter().peekable();
        let mut plain = Vec::new();
        for (position, entry) in self.written.batch().entries().iter().enumerate() {
            let is_staged = staged
                .next_if(|staged| staged.position == position)
                .is_some();
            let (family, row) = row_of(entry);
            if !is_staged && !is_txn_family(family) {
                plain.push((family, row));
            }
        }
        buffer.extend_from_slice(&packed.compressed);
        encode_writes(plain.iter().copied(), buffer);
    }
}

/// Whether a replica has the staged values to which an entry refers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StagedValues {
    Found,
    /// A lock is missing or damaged, or has another value than at the leader. The new rows are therefore wrong.
    Differ,
}

/// Removes the packed rows from the beginning of `encoded`, and adds them to `batch`. The rows before the entry are
/// those of `stored`, with the writes in `batch` on top.
pub(super) fn unpack(
    head: PackedHead,
    encoded: &mut Bytes,
    stored: &dyn View,
    batch: &mut WriteBatch,
) -> Result<StagedValues> {
    let malformed = || Error::corrupt("the packed rows of the entry are malformed");
    let packed_bytes = head.versions_bytes as usize + head.txn_rows_bytes as usize;
    if head.compressed_bytes as usize > encoded.len() || head.unpacked_bytes() > MAX_PACKED_BYTES {
        return Err(malformed());
    }

    // Decompress the rows.
    let compressed = encoded.split_to(head.compressed_bytes as usize);
    let packed = lz4_flex::block::decompress(&compressed, packed_bytes).map_err(|_| malformed())?;
    if packed.len() != packed_bytes {
        return Err(malformed());
    }
    let (versions, txn_rows) = packed.split_at(head.versions_bytes as usize);

    // Find the value of each version in its lock.
    let mut decoder = EncodedRows(versions);
    let mut headers = Vec::new();
    for (key, header) in &mut decoder {
        headers.push(VersionHeader {
            key,
            header: header.ok_or_else(malformed)?,
            lock_row: lock::write_row(key),
        });
    }
    if !decoder.0.is_empty() {
        return Err(malformed());
    }
    let values = staged_values(&headers, stored, batch)?;
    let values_hash = values
        .iter()
        .fold(0, |hash, value| xxh3_64_with_seed(value, hash));

    // Add the complete versions, and then the locks and records.
    let mut unpacked = Vec::with_capacity(head.unpacked_bytes() + SEGMENT_MARGIN_BYTES);
    let versions: Vec<Vec<u8>> = headers
        .iter()
        .zip(&values)
        .map(|(version, value)| [version.header, &value[..]].concat())
        .collect();
    let writes = headers.iter().zip(&versions);
    encode_writes(
        writes.map(|(header, version)| (Family::Current, (header.key, Some(&version[..])))),
        &mut unpacked,
    );
    unpacked.extend_from_slice(txn_rows);
    batch.append_encoded(unpacked.into())?;

    Ok(if values_hash == head.values_hash {
        StagedValues::Found
    } else {
        StagedValues::Differ
    })
}

/// Room for the header of the segment with the versions.
const SEGMENT_MARGIN_BYTES: usize = 8;

/// A version without its value.
struct VersionHeader<'a> {
    key: &'a [u8],
    header: &'a [u8],
    /// The row of the key's write lock.
    lock_row: Bytes,
}

/// Returns the staged value of each version. The value is empty if its lock is missing or damaged.
fn staged_values(
    versions: &[VersionHeader<'_>],
    stored: &dyn View,
    batch: &WriteBatch,
) -> Result<Vec<Bytes>> {
    if versions.is_empty() {
        return Ok(Vec::new());
    }

    // Entries that are applied together share a batch, so the store may not have a lock yet.
    let mut unstored: HashMap<&[u8], &[u8]> = HashMap::new();
    if !bugs::on(Bug::StagedValueOnlyFromStore) {
        unstored.extend(batch.puts(Family::Lock));
    }

    let mut values = Vec::with_capacity(versions.len());
    for VersionHeader { lock_row, .. } in versions {
        let value = match unstored.get(&lock_row[..]) {
            Some(lock) => lock_row::staged_value(lock),
            None => match stored.get(Family::Lock, lock_row) {
                Ok(lock) => lock.and_then(|lock| lock_row::staged_value(&lock)),
                Err(error) if error.kind == ErrorKind::Corrupt => None,
                Err(error) => return Err(error),
            },
        };
        values.push(value.unwrap_or_default());
    }
    Ok(values)
}
