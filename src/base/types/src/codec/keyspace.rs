//! The layout of internal keys: all keyspaces and key prefixes that are stored on disk.
//!
//! The first byte of an internal key is its keyspace. User keys can contain any bytes; this byte separates
//! them from system data.
//!
//! ```text
//! 00 "node/" NODE                         system: node registry, shard catalogue, ...
//! 01 KEY                                  a user key
//! 02 INDEX-ID VERSION KIND ...            a row of a query index
//! 03 PARTITION KIND SAGA-ID 00 ...        a row of a saga
//! 03 PARTITION KIND NAMESPACE 00 ...      a row of a workflow
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use crate::{KeyRange, NodeId, StoreId};

/// The keyspace of cluster metadata: the node registry, the shard catalogue, the timestamp ceiling and
/// others.
pub const SYSTEM: u8 = 0x00;
/// The keyspace of user keys.
pub const USER: u8 = 0x01;
/// The keyspace of query indexes.
pub const INDEX: u8 = 0x02;
/// The keyspace of sagas.
pub const SAGA: u8 = 0x03;

const NODES: &[u8] = b"\x00node/";
const STORES: &[u8] = b"\x00store/";
const SHARDS: &[u8] = b"\x00shard/";
const CONSUMERS: &[u8] = b"\x00consumer/";
const INDEXES: &[u8] = b"\x00index/";
const SAGA_DEFINITIONS: &[u8] = b"\x00saga/";
const SAGA_QUEUES: &[u8] = b"\x00saga-queue/";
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

/// The key of the record with all users and roles.
pub const ACCESS_RULES: &[u8] = b"\x00access";

/// The key of the record that exists while a backup is being restored. During this time, sagas don't run, and
/// leases don't expire. The keys of the records for restores of prefixes begin with this key.
pub const RESTORE_PROGRESS: &[u8] = b"\x00restore";

/// The marks with which backups notice that the cluster was put back to an earlier state.
pub const BACKUP_MARKS: &[u8] = b"\x00backup-marks";
/// The timestamp of the newest complete backup.
pub const LAST_BACKUP: &[u8] = b"\x00backup-last";
/// The timestamps whose history garbage collection must keep.
pub const PROTECTED_TIMESTAMPS: &[u8] = b"\x00protected";

/// Returns the ranges of the system keyspace that backups contain, in key order.
pub fn backed_up_records() -> [KeyRange; 6] {
    [
        KeyRange::prefix(ACCESS_RULES),
        KeyRange::prefix(FEATURES),
        index_records(),
        lease_records(),
        saga_queues(),
        saga_records(),
    ]
}

/// Returns an internal key in the default keyspace of a feature.
pub fn feature_key(feature: &str, key: &[u8]) -> Bytes {
    [FEATURES, feature.as_bytes(), b"/", key].concat().into()
}

/// The key of the record with the state of the etcd API: the compacted revision, and the URLs of the nodes.
pub const ETCD_RECORD: &[u8] = b"\x00etcd";

/// The key of the record that identifies the current lessor. Only this lessor can let leases expire.
pub const LESSOR_EPOCH: &[u8] = b"\x00lease-keeper";

const LEASES: &[u8] = b"\x00lease/";
// The length of this prefix and of a lease id must not exceed `INDEX_HEADER_BYTES`, because of the limit for keys in
// internal transactions.
const ATTACHMENTS: &[u8] = b"\x00held/";

/// Returns the key of a lease's record.
pub fn lease_record(lease: u64) -> Bytes {
    [LEASES, &lease.to_be_bytes()].concat().into()
}

/// Returns the id of the lease whose record has this key.
pub fn lease_of_record(key: &[u8]) -> Option<u64> {
    let id = key.strip_prefix(LEASES)?.try_into().ok()?;
    Some(u64::from_be_bytes(id))
}

/// Returns the range of the records of all leases.
pub fn lease_records() -> KeyRange {
    KeyRange::prefix(LEASES)
}

/// Returns the key of the row which records that a user key was attached to a lease. `key` has no keyspace byte.
pub fn attachment(lease: u64, key: &[u8]) -> Bytes {
    [ATTACHMENTS, &lease.to_be_bytes(), key].concat().into()
}

/// Returns the lease and the user key of an [`attachment`].
pub fn parse_attachment(row: &Bytes) -> Option<(u64, Bytes)> {
    let (lease, key) = row.strip_prefix(ATTACHMENTS)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*lease), row.slice_ref(key)))
}

/// Returns the range of the attachments of all leases.
pub fn attachments() -> KeyRange {
    KeyRange::prefix(ATTACHMENTS)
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

/// Returns whether a shard may begin at this internal key. The system keyspace is never split, and all sagas of a
/// partition stay in one shard. The checkpoint of an index version is always in the version's first shard.
pub fn is_split_key(key: &[u8]) -> bool {
    match key.first() {
        None | Some(&SYSTEM) => false,
        Some(&INDEX) => matches!(key.len(), 1 | INDEX_VERSION_BYTES) || is_inside_index(key),
        Some(&SAGA) => key.len() <= 2,
        Some(_) => true,
    }
}

/// Returns whether a shard boundary at this key would divide the rows of an index version.
pub fn is_inside_index(key: &[u8]) -> bool {
    key.first() == Some(&INDEX) && key.len() > INDEX_HEADER_BYTES
}

/// Returns the largest key at or before `key` at which a shard may begin, or `None` if there is none.
pub fn split_key_before(key: &Bytes) -> Option<Bytes> {
    // The lengths of the prefixes that may be split keys, longest first.
    let mut lengths = match *key.first()? {
        INDEX => vec![
            key.len().min(crate::limits::MAX_KEY_BYTES),
            INDEX_VERSION_BYTES,
            1,
        ],
        SAGA => vec![2, 1],
        _ => vec![key.len()],
    };
    lengths.retain(|length| *length <= key.len());
    lengths
        .into_iter()
        .map(|length| key.slice(..length))
        .find(|start| is_split_key(start))
}

/// The kind of the row that stores an index's checkpoint.
pub const INDEX_CHECKPOINT: u8 = 0x00;
/// The kind of the row that stores an index's definition.
pub const INDEX_DEFINITION: u8 = 0x04;
/// The kind of index rows that store dead letters. There is one dead letter for each user row that could not
/// be indexed.
pub const INDEX_DEAD_LETTER: u8 = 0x03;
/// The kind of index rows that store entries. There is one entry for each indexed user row.
pub const INDEX_ENTRY: u8 = 0x01;
/// The kind of index rows that store groups with their counts and sums. There is one row for each combination
/// of field values.
pub const INDEX_GROUP: u8 = 0x02;
/// The kind of index rows that list the user rows that expire, by time.
pub const INDEX_EXPIRY: u8 = 0x05;
/// The kind of the row that stores whether a unique index rejects duplicates yet.
pub const INDEX_UNIQUE_STATE: u8 = 0x10;
/// The kind of the rows that store, for each value of a unique index, the last user key that had it.
pub const INDEX_OWNER: u8 = 0x11;
/// The first kind of the rows that describe what an index lacks of a user row. The number of fields in such a row's key
/// is added to it.
pub const INDEX_GAP: u8 = 0x20;
/// The length of the common prefix of all index rows: keyspace, index id, version and row kind.
pub const INDEX_HEADER_BYTES: usize = INDEX_VERSION_BYTES + 1;
const INDEX_VERSION_BYTES: usize = 1 + 8 + 4;

fn index_version_prefix(id: u64, version: u32) -> BytesMut {
    let mut key = BytesMut::with_capacity(64);
    key.put_u8(INDEX);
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

/// Returns the range of all index rows.
pub fn index_range() -> KeyRange {
    KeyRange::prefix(&[INDEX][..])
}

/// Returns the key of an index in the catalogue of indexes.
pub fn index_record(name: &str) -> Bytes {
    [INDEXES, name.as_bytes()].concat().into()
}

/// Returns the range of the catalogue of indexes.
pub fn index_records() -> KeyRange {
    KeyRange::prefix(INDEXES)
}

/// The number of partitions for sagas, and therefore the maximum number of shards for them.
pub const SAGA_PARTITIONS: usize = 256;
/// The kind of the row that stores the state of a saga that is running or still has messages to deliver.
pub const SAGA_OPEN: u8 = 0x01;
/// The kind of the row that stores the final state of a saga that has ended.
pub const SAGA_CLOSED: u8 = 0x02;
/// The kind of saga rows that store a saga's history. There is one row for each transition of the saga.
pub const SAGA_HISTORY: u8 = 0x03;
/// The kind of saga rows that store a saga's input and the outputs of its steps.
pub const SAGA_PAYLOAD: u8 = 0x04;
/// The kind of saga rows that store leases. A worker holds a lease while it executes a transaction step.
/// Without the lease, it can't commit the step.
pub const SAGA_LEASE: u8 = 0x05;
/// The kind of saga rows that store committed-step records. A user transaction writes such a record when it
/// starts a saga or completes a step. The saga engine deletes the record after processing it.
pub const SAGA_COMMITTED_STEP: u8 = 0x06;
/// The kind of saga rows that form the search index by status and definition name.
pub const SAGA_BY_STATUS: u8 = 0x07;
/// The kind of saga rows that form the search index by attribute.
pub const SAGA_BY_ATTRIBUTE: u8 = 0x08;
/// The kind of saga rows that list the ended sagas, sorted by the time at which they will be deleted.
pub const SAGA_BY_EXPIRY: u8 = 0x09;
/// The kind of saga rows that store schedules.
pub const SAGA_SCHEDULE: u8 = 0x0a;
/// The kind of rows that list the next timer of each saga, sorted by time.
pub const SAGA_TIMER: u8 = 0x0b;
/// The kind of rows that list the ready tasks of sagas, sorted by queue, priority and age.
pub const SAGA_TASK: u8 = 0x0c;

/// The kind of the row that stores the head of a workflow that is running or still has messages to deliver.
pub const WORKFLOW_OPEN: u8 = 0x20;
/// The kind of the row that stores the head of any other workflow.
pub const WORKFLOW_CLOSED: u8 = 0x21;
/// The kind of rows that store the rest of a workflow's state, such as its pending activities.
pub const WORKFLOW_PART: u8 = 0x22;
/// The kind of rows that store the events of a run.
pub const WORKFLOW_HISTORY: u8 = 0x23;
/// The kind of the row that describes a closed run.
pub const WORKFLOW_RUN: u8 = 0x24;
/// The kind of rows that list runs, sorted by time.
pub const WORKFLOW_LISTING: u8 = 0x25;
/// The kind of rows that index the listing rows.
pub const WORKFLOW_LIST_INDEX: u8 = 0x2f;
/// The kind of rows that store the schedules of workflows.
pub const WORKFLOW_SCHEDULE: u8 = 0x26;
/// The kind of rows that store batch operations on workflows.
pub const WORKFLOW_BATCH: u8 = 0x27;
/// The kind of rows that store the namespaces of workflows.
pub const WORKFLOW_NAMESPACE: u8 = 0x28;
/// The kind of rows that store Nexus endpoints.
pub const WORKFLOW_ENDPOINT: u8 = 0x30;
/// The kind of rows that list the next timer of each workflow, sorted by time.
pub const WORKFLOW_TIMER: u8 = 0x29;
/// The kind of rows that list the ready tasks of workflows, sorted by queue, priority and age.
pub const WORKFLOW_TASK: u8 = 0x2a;

/// Returns the key prefix of one kind of saga rows in a partition.
pub fn saga_prefix(partition: u8, rows: u8) -> BytesMut {
    let mut key = BytesMut::with_capacity(64);
    key.put_slice(&[SAGA, partition, rows]);
    key
}

/// Returns the partition of a saga, which is derived from the FNV-1a hash of its id. All rows of the saga are
/// in this partition, and therefore in one shard.
pub fn saga_partition(id: &str) -> u8 {
    let hash = id.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    // Use all bits of the hash, not only the lowest byte.
    (hash ^ (hash >> 8) ^ (hash >> 16) ^ (hash >> 24)) as u8
}

/// Returns the key of a saga row of the kind `rows`. If a saga can have several rows of this kind, `rest`
/// distinguishes them. Otherwise, `rest` is empty.
pub fn saga_row(id: &str, rows: u8, rest: &[u8]) -> Bytes {
    let mut key = saga_prefix(saga_partition(id), rows);
    key.put_slice(id.as_bytes());
    if !rest.is_empty() {
        // Ids contain no zero byte, so the rows of different sagas never mix.
        key.put_u8(0);
        key.put_slice(rest);
    }
    key.freeze()
}

/// Returns the range of all rows of one kind that belong to a saga. Use this only if a saga can have several
/// rows of this kind.
pub fn saga_row_range(id: &str, rows: u8) -> KeyRange {
    let mut key = saga_prefix(saga_partition(id), rows);
    key.put_slice(id.as_bytes());
    key.put_u8(0);
    KeyRange::prefix(key)
}

/// Returns the range of all saga rows.
pub fn saga_range() -> KeyRange {
    KeyRange::prefix(&[SAGA][..])
}

/// Divides the saga partitions evenly among `shards` shards, and returns the start key of each shard. The
/// first one is the start of the saga keyspace.
pub fn saga_shard_starts(shards: usize) -> Vec<Bytes> {
    let shards = shards.clamp(1, SAGA_PARTITIONS);
    let start = |nth: usize| match nth {
        0 => saga_range().start,
        nth => Bytes::copy_from_slice(&[SAGA, (nth * SAGA_PARTITIONS / shards) as u8]),
    };
    (0..shards).map(start).collect()
}

/// Returns the key of a saga definition in the catalogue. The row at this key contains all versions of the
/// definition.
pub fn saga_record(name: &str) -> Bytes {
    [SAGA_DEFINITIONS, name.as_bytes()].concat().into()
}

/// Returns the key of a task queue's settings.
pub fn saga_queue(name: &str) -> Bytes {
    [SAGA_QUEUES, name.as_bytes()].concat().into()
}

/// Returns the range of all task queue settings.
pub fn saga_queues() -> KeyRange {
    KeyRange::prefix(SAGA_QUEUES)
}

/// Returns the range of the catalogue of saga definitions.
pub fn saga_records() -> KeyRange {
    KeyRange::prefix(SAGA_DEFINITIONS)
}

/// The key of the timestamp ceiling, which is the upper limit for the timestamps that the oracle may issue.
pub const TIMESTAMP_CEILING: &[u8] = b"\x00oracle/ceiling";
/// The key of the highest node id that has been assigned.
pub const LAST_NODE_ID: &[u8] = b"\x00last_node_id";
/// The key of the counter from which the ids of new shards are derived.
pub const SPLIT_COUNTER: &[u8] = b"\x00last_shard_id";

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
        let index = index_version_range(u64::MAX, u32::MAX);
        assert_eq!(index.intersect(&users), None);
        assert!(index.contains(&index_prefix(u64::MAX, u32::MAX, INDEX_GROUP)));
        assert!(!index.contains(&index_prefix(u64::MAX, u32::MAX - 1, INDEX_GROUP)));
        assert_eq!(index_prefix(7, 1, INDEX_ENTRY).len(), INDEX_HEADER_BYTES);
        let sagas = saga_range();
        assert_eq!(index_range().intersect(&sagas), None);
        assert!(
            sagas.contains(&saga_row("x", SAGA_SCHEDULE, b"y"))
                && sagas.contains(&saga_prefix(0xff, 0xff))
        );
        assert!(saga_row_range("x", SAGA_HISTORY).contains(&saga_row("x", SAGA_HISTORY, b"1")));
        assert!(!saga_row_range("x", SAGA_HISTORY).contains(&saga_row("xy", SAGA_HISTORY, b"1")));
    }

    #[test]
    fn shards_begin_only_between_rows_that_need_not_stay_together() {
        let rows = index_prefix(7, 1, INDEX_ENTRY);
        for key in [
            &b"\x01"[..],
            &user_key(b"k"),
            &[INDEX],
            &index_version_range(7, 1).start,
            &[SAGA, 9],
        ] {
            assert!(is_split_key(key), "{key:?}");
        }

        for key in [
            &b""[..],
            b"\x00",
            TIMESTAMP_CEILING,
            &rows,
            &saga_prefix(9, SAGA_OPEN),
        ] {
            assert!(!is_split_key(key), "{key:?}");
        }

        assert!(saga_shard_starts(9).iter().all(|start| is_split_key(start)));
        assert_eq!(
            split_key_before(&rows.freeze()),
            Some(index_version_range(7, 1).start)
        );
        assert_eq!(
            split_key_before(&saga_prefix(9, SAGA_OPEN).freeze()),
            Some(Bytes::from_static(&[SAGA, 9]))
        );
        assert_eq!(split_key_before(&user_key(b"k")), Some(user_key(b"k")));
        assert_eq!(
            split_key_before(&Bytes::from_static(TIMESTAMP_CEILING)),
            None
        );
    }

    #[test]
    fn sagas_are_spread_evenly() {
        let mut counts = vec![0; SAGA_PARTITIONS];
        (0..25_600).for_each(|n| counts[usize::from(saga_partition(&format!("order-{n}")))] += 1);
        assert!(
            counts.iter().all(|count| (50..200).contains(count)),
            "{counts:?}"
        );
        assert_eq!(
            saga_shard_starts(2),
            [
                Bytes::from_static(&[SAGA]),
                Bytes::from_static(&[SAGA, 128])
            ]
        );
        assert_eq!(
            (saga_shard_starts(0).len(), saga_shard_starts(1_000).len()),
            (1, SAGA_PARTITIONS)
        );
        assert!(
            saga_shard_starts(SAGA_PARTITIONS)
                .windows(2)
                .all(|pair| pair[0] < pair[1])
        );
    }
}
