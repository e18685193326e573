//! The layout of internal keys: the keyspaces, and the store's own records.
//!
//! The first byte of an internal key is its keyspace, which determines how the store treats the row:
//!
//! | Keyspace | Key | A split never divides | Changelog | [Data](is_data) |
//! | --- | --- | --- | --- | --- |
//! | [`SYSTEM`] | `00 "node/" NODE`, ... | the keyspace | yes | no |
//! | [`USER`] | `01 KEY` | | yes | yes |
//! | [`DERIVED`] | `02 DATASET KIND ...` | the header of a row | no | no |
//! | [`PARTITIONED`] | `03 PARTITION KIND ...` | a partition | no | yes |
//!
//! These properties are part of the stored format, and nothing registers them at run time. So all replicas and the
//! offline tools treat a row alike, whichever features they were built with. A feature chooses the keyspace that has the
//! properties it needs, and defines its own kinds of rows there.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{KeyRange, NodeId, StoreId};

/// The keyspace of cluster metadata: the node registry, the shard catalogue, the timestamp ceiling and
/// others.
pub const SYSTEM: u8 = 0x00;
/// The keyspace of user keys.
pub const USER: u8 = 0x01;
/// The keyspace of rows that are computed from user keys, and can be built again. The rows that are built together form a
/// *dataset*. Their keys can contain parts of users' values.
pub const DERIVED: u8 = 0x02;
/// The keyspace of rows that belong to objects with ids. A hash of the id selects the *partition*, so that all rows of an
/// object are in one shard.
pub const PARTITIONED: u8 = 0x03;

/// The length of the prefix that the keys of a dataset share: the keyspace byte, and an id of 12 bytes.
pub const DATASET_PREFIX_BYTES: usize = 1 + 12;
/// The length of the *header* of a derived row: the prefix of its dataset, and the kind of the row.
pub const DERIVED_HEADER_BYTES: usize = DATASET_PREFIX_BYTES + 1;
/// The kind of derived rows for which shards keep no record of recent requests; see [`is_checkpointed`].
pub const CHECKPOINTED_KIND: u8 = 0x01;

/// The number of partitions, and therefore the maximum number of shards in their keyspace.
pub const PARTITIONS: usize = 256;
/// The kind of partitioned rows that may have to be written in order to delete other rows. A full disk treats all writes
/// to them as deletions.
pub const CLEANUP_KIND: u8 = 0x2f;

const NODES: &[u8] = b"\x00node/";
const STORES: &[u8] = b"\x00store/";
const SHARDS: &[u8] = b"\x00shard/";
const CONSUMERS: &[u8] = b"\x00consumer/";
const FEATURES: &[u8] = b"\x00feature/";

/// Returns the internal key of a user key.
pub fn user_key(key: &[u8]) -> Bytes {
    [&[USER], key].concat().into()
}

/// Returns the user key of an internal key, or `None` if the key is in another keyspace.
pub fn strip_user(internal: &Bytes) -> Option<Bytes> {
    if internal.first() != Some(&USER) {
        return None;
    }
    Some(internal.slice(1..))
}

/// Returns the range of internal keys for a range of user keys.
pub fn user_range(range: &KeyRange) -> KeyRange {
    let end = match &range.end {
        Some(end) => user_key(end),
        None => Bytes::from_static(&[USER + 1]),
    };
    KeyRange {
        start: user_key(&range.start),
        end: Some(end),
    }
}

/// Returns the range of the system keyspace.
pub fn system_range() -> KeyRange {
    KeyRange::new(Bytes::new(), Some(Bytes::from_static(&[USER])))
}

/// Returns the key of a node in the node registry.
pub fn node_record(node: NodeId) -> Bytes {
    [NODES, &node.0.to_be_bytes()].concat().into()
}

/// Returns the key of the row that stores the node id of a data directory. With this row, a data directory
/// keeps its node id when it registers again.
pub fn store_record(store: StoreId) -> Bytes {
    [STORES, &store.0.to_be_bytes()].concat().into()
}

/// The key of the record with the settings of the placement driver and its last decisions.
pub const PLACEMENT: &[u8] = b"\x00placement";

/// The key of the [`ClusterVersion`](crate::ClusterVersion).
pub const CLUSTER_VERSION: &[u8] = b"\x00version";

/// The key of the timestamp ceiling, which is the upper limit for the timestamps that the oracle may issue.
pub const TIMESTAMP_CEILING: &[u8] = b"\x00oracle/ceiling";
/// The key of the highest node id that has been assigned.
pub const LAST_NODE_ID: &[u8] = b"\x00last_node_id";
/// The key of the counter from which the ids of new shards are derived.
pub const SPLIT_COUNTER: &[u8] = b"\x00last_shard_id";

/// The key of the record with all users and roles.
pub const ACCESS_RULES: &[u8] = b"\x00access";

/// The key of the record that exists while a backup is being restored. During this time, features suspend
/// their timers. The keys of the records for restores of prefixes begin with this key.
pub const RESTORE_PROGRESS: &[u8] = b"\x00restore";

/// The marks with which backups notice that the cluster was put back to an earlier state.
pub const BACKUP_MARKS: &[u8] = b"\x00backup-marks";
/// The timestamp of the newest complete backup.
pub const LAST_BACKUP: &[u8] = b"\x00backup-last";
/// The timestamps whose history garbage collection must keep.
pub const PROTECTED_TIMESTAMPS: &[u8] = b"\x00protected";

/// Returns the range of the default keyspaces of all features.
pub fn feature_records() -> KeyRange {
    KeyRange::prefix(FEATURES)
}

/// Returns an internal key in the default keyspace of a feature.
pub fn feature_key(feature: &str, key: &[u8]) -> Bytes {
    [FEATURES, feature.as_bytes(), b"/", key].concat().into()
}

/// Returns the range of the node registry.
pub fn node_records() -> KeyRange {
    KeyRange::prefix(NODES)
}

/// Returns the key of a shard in the shard catalogue. `range_start` is the first key of the shard's range, so
/// the catalogue is sorted by range.
pub fn shard_record(range_start: &[u8]) -> Bytes {
    [SHARDS, range_start].concat().into()
}

/// Returns the range of the shard catalogue.
pub fn shard_records() -> KeyRange {
    KeyRange::prefix(SHARDS)
}

/// Returns the key of a named changelog consumer.
pub fn consumer(name: &str) -> Bytes {
    [CONSUMERS, name.as_bytes()].concat().into()
}

/// Returns the range of all named changelog consumers.
pub fn consumers() -> KeyRange {
    KeyRange::prefix(CONSUMERS)
}

/// Returns the range of the keyspace [`DERIVED`].
pub fn derived_range() -> KeyRange {
    KeyRange::prefix(&[DERIVED][..])
}

/// Returns the range of the keyspace [`PARTITIONED`].
pub fn partitioned_range() -> KeyRange {
    KeyRange::prefix(&[PARTITIONED][..])
}

/// Returns the partition of an object, which is derived from the FNV-1a hash of its id.
pub fn partition_of_id(id: &str) -> u8 {
    let hash = id.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    // Use all bits of the hash, not only the lowest byte.
    (hash ^ (hash >> 8) ^ (hash >> 16) ^ (hash >> 24)) as u8
}

/// Returns the key prefix of one kind of rows in a partition.
pub fn partition_prefix(partition: u8, kind: u8) -> BytesMut {
    let mut key = BytesMut::with_capacity(64);
    key.put_slice(&[PARTITIONED, partition, kind]);
    key
}

/// Divides the partitions evenly among `shards` shards, and returns the start key of each shard. The
/// first one is the start of the keyspace.
pub fn partition_shard_starts(shards: usize) -> Vec<Bytes> {
    let shards = shards.clamp(1, PARTITIONS);
    let start = |nth: usize| match nth {
        0 => partitioned_range().start,
        nth => Bytes::copy_from_slice(&[PARTITIONED, (nth * PARTITIONS / shards) as u8]),
    };
    (0..shards).map(start).collect()
}

/// Returns whether the writes to a key appear in the changelog.
#[inline]
pub fn has_changelog(key: &[u8]) -> bool {
    !matches!(key, [DERIVED | PARTITIONED, ..])
}

/// Returns whether a key holds *data*, as opposed to derived rows and metadata. Backups and recoveries copy all data, and
/// a full disk refuses more of it.
#[inline]
pub fn is_data(key: &[u8]) -> bool {
    matches!(key, [USER | PARTITIONED, ..])
}

/// Returns the ranges of all [data](is_data), in key order.
pub fn data_ranges() -> [KeyRange; 2] {
    [user_range(&KeyRange::all()), partitioned_range()]
}

/// Returns whether a row has the kind [`CLEANUP_KIND`].
#[inline]
pub fn is_cleanup(key: &[u8]) -> bool {
    matches!(key, [PARTITIONED, _, CLEANUP_KIND, ..])
}

/// Returns whether a row has the kind [`CHECKPOINTED_KIND`].
///
/// A shard normally records recent requests, to recognise that a retry has already written a key. It doesn't for these
/// rows, so only two kinds of transactions may write them:
///
/// - A transaction that also reads and replaces the dataset's *checkpoint*, the row that records its progress. A second
///   attempt would find the checkpoint changed, so it can't take effect twice. A shard that has such rows, but not the
///   checkpoint, records the commit separately when it resolves the transaction's locks.
/// - A transaction that deletes the rows of a dropped dataset, which is harmless to repeat.
#[inline]
pub fn is_checkpointed(key: &[u8]) -> bool {
    matches!(
        key.get(..DERIVED_HEADER_BYTES),
        Some([DERIVED, .., CHECKPOINTED_KIND])
    )
}

/// Returns whether a shard may begin at this internal key. A derived row whose key is only a header of the kind 0, such as
/// a checkpoint, is therefore always in the first shard of its dataset.
pub fn is_split_key(key: &[u8]) -> bool {
    match key.first() {
        None | Some(&SYSTEM) => false,
        Some(&DERIVED) => matches!(key.len(), 1 | DATASET_PREFIX_BYTES) || is_inside_dataset(key),
        Some(&PARTITIONED) => key.len() <= 2,
        Some(_) => true,
    }
}

/// Returns whether a shard boundary at this key would divide the rows of a dataset.
pub fn is_inside_dataset(key: &[u8]) -> bool {
    key.first() == Some(&DERIVED) && key.len() > DERIVED_HEADER_BYTES
}

/// Returns the largest key at or before `key` at which a shard may begin, or `None` if there is none.
pub fn split_key_before(key: &Bytes) -> Option<Bytes> {
    // The lengths of the prefixes that may be split keys, longest first.
    let mut lengths = match *key.first()? {
        DERIVED => vec![
            key.len().min(crate::limits::MAX_KEY_BYTES),
            DATASET_PREFIX_BYTES,
            1,
        ],
        PARTITIONED => vec![2, 1],
        _ => vec![key.len()],
    };
    lengths.retain(|length| *length <= key.len());
    lengths
        .into_iter()
        .map(|length| key.slice(..length))
        .find(|start| is_split_key(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_do_not_overlap() {
        let users = user_range(&KeyRange::all());
        assert!(users.contains(&user_key(b"")) && users.contains(&user_key(&[0xff; 8])));
        assert!(system_range().contains(TIMESTAMP_CEILING) && !users.contains(TIMESTAMP_CEILING));
        assert_eq!(system_range().intersect(&users), None);
        assert_eq!(strip_user(&user_key(b"k")), Some(Bytes::from_static(b"k")));
        assert_eq!(strip_user(&Bytes::from_static(TIMESTAMP_CEILING)), None);
        assert_eq!(derived_range().intersect(&users), None);
        assert_eq!(derived_range().intersect(&partitioned_range()), None);
        assert!(partitioned_range().contains(&partition_prefix(0xff, 0xff)));
    }

    #[test]
    fn shards_begin_only_between_rows_that_need_not_stay_together() {
        let rows = Bytes::from_static(b"\x02dataset-id-1\x01");
        let dataset = rows.slice(..DATASET_PREFIX_BYTES);
        for key in [
            &b"\x01"[..],
            &user_key(b"k"),
            &[DERIVED],
            &dataset,
            &[PARTITIONED, 9],
        ] {
            assert!(is_split_key(key), "{key:?}");
        }

        for key in [
            &b""[..],
            b"\x00",
            TIMESTAMP_CEILING,
            &rows,
            &partition_prefix(9, 1),
        ] {
            assert!(!is_split_key(key), "{key:?}");
        }

        assert!(
            partition_shard_starts(9)
                .iter()
                .all(|start| is_split_key(start))
        );
        assert_eq!(split_key_before(&rows), Some(dataset));
        assert_eq!(
            split_key_before(&partition_prefix(9, 1).freeze()),
            Some(Bytes::from_static(&[PARTITIONED, 9]))
        );
        assert_eq!(split_key_before(&user_key(b"k")), Some(user_key(b"k")));
        assert_eq!(
            split_key_before(&Bytes::from_static(TIMESTAMP_CEILING)),
            None
        );
    }

    #[test]
    fn ids_are_spread_evenly() {
        let mut counts = vec![0; PARTITIONS];
        (0..25_600).for_each(|n| counts[usize::from(partition_of_id(&format!("order-{n}")))] += 1);
        assert!(
            counts.iter().all(|count| (50..200).contains(count)),
            "{counts:?}"
        );
        assert_eq!(
            partition_shard_starts(2),
            [
                Bytes::from_static(&[PARTITIONED]),
                Bytes::from_static(&[PARTITIONED, 128])
            ]
        );
        assert_eq!(
            (
                partition_shard_starts(0).len(),
                partition_shard_starts(1_000).len()
            ),
            (1, PARTITIONS)
        );
        assert!(
            partition_shard_starts(PARTITIONS)
                .windows(2)
                .all(|pair| pair[0] < pair[1])
        );
    }
}
