//! The keys of query indexes. Each version of an index is a dataset in the derived keyspace.
//!
//! ```text
//! 00 "feature/index/successor/" INDEX-ID    the index that has replaced this one in a restore
//! 00 "index/" NAME                          an entry of the catalogue
//! 02 INDEX-ID VERSION KIND ...              a row of an index
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace::{CHECKPOINTED_KIND, DERIVED, feature_key};

const INDEXES: &[u8] = b"\x00index/";

/// The kind of the row that stores an index's checkpoint.
pub const INDEX_CHECKPOINT: u8 = 0x00;
/// The kind of the row that stores an index's definition.
pub const INDEX_DEFINITION: u8 = 0x04;
/// The kind of index rows that store dead letters. There is one dead letter for each user row that could not
/// be indexed.
pub const INDEX_DEAD_LETTER: u8 = 0x03;
/// The kind of index rows that store entries. There is one entry for each indexed user row.
pub const INDEX_ENTRY: u8 = CHECKPOINTED_KIND;
/// The kind of index rows that store groups with their counts and sums. There is one row for each combination
/// of field values.
pub const INDEX_GROUP: u8 = 0x02;
/// The kind of index rows that list the user rows that expire, by time.
pub const INDEX_EXPIRY: u8 = 0x05;
/// The kind of an empty row that marks a version that can't have missed a range deletion.
pub const INDEX_SOUND: u8 = 0x06;
/// The kind of the row that stores whether a unique index rejects duplicates yet.
pub const INDEX_UNIQUE_STATE: u8 = 0x10;
/// The kind of the rows that store, for each value of a unique index, the last user key that had it.
pub const INDEX_OWNER: u8 = 0x11;
/// The first kind of the rows that describe what an index lacks of a user row. The number of fields in such a row's key
/// is added to it.
pub const INDEX_GAP: u8 = 0x20;

fn index_version_prefix(id: u64, version: u32) -> BytesMut {
    let mut key = BytesMut::with_capacity(64);
    key.put_u8(DERIVED);
    key.put_u64(id);
    key.put_u32(version);
    key
}

/// Returns the key prefix of all rows of one kind in a version of an index. In the keys of entries and
/// groups, the fields follow this prefix. In the keys of dead letters, the user key follows. For the
/// checkpoint and the definition, the prefix is the whole key.
pub fn index_prefix(id: u64, version: u32, rows: u8) -> BytesMut {
    let mut key = index_version_prefix(id, version);
    key.put_u8(rows);
    key
}

/// Returns the range of all rows in one version of an index.
pub fn index_version_range(id: u64, version: u32) -> KeyRange {
    KeyRange::prefix(index_version_prefix(id, version))
}

/// Returns the key of an index in the catalogue of indexes.
pub fn index_record(name: &str) -> Bytes {
    [INDEXES, name.as_bytes()].concat().into()
}

/// Returns the range of the catalogue of indexes.
pub fn index_records() -> KeyRange {
    KeyRange::prefix(INDEXES)
}

/// Returns the key under which a restore stores the id of the index that it has created in place of the index `id`.
pub fn successor_record(id: u64) -> Bytes {
    [&successor_records().start[..], &id.to_be_bytes()]
        .concat()
        .into()
}

/// Returns the range of all [`successor_record`]s. Backups contain it.
pub fn successor_records() -> KeyRange {
    KeyRange::prefix(feature_key("index", b"successor/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace::{DERIVED_HEADER_BYTES, derived_range};

    #[test]
    fn each_version_is_a_dataset() {
        let index = index_version_range(u64::MAX, u32::MAX);
        assert!(derived_range().covers(&index));
        assert!(index.contains(&index_prefix(u64::MAX, u32::MAX, INDEX_GROUP)));
        assert!(!index.contains(&index_prefix(u64::MAX, u32::MAX - 1, INDEX_GROUP)));
        assert_eq!(index_prefix(7, 1, INDEX_ENTRY).len(), DERIVED_HEADER_BYTES);
    }
}
