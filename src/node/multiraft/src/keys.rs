//! Storage keys of a group's records (family `Group`): the group (8 bytes, big-endian) and the kind of record
//! (1 byte).
//!
//! ```text
//! 00 00 00 00 00 00 00 07 | 03    the record `Applied` of group 7
//! ff ff ff ff ff ff ff ff | 09    record 9 of the node itself
//! ```
//!
//! The *number* of a record is this last byte. For a group, it is a [`RecordKind`]. The records of the node itself have
//! the group [`NODE_GROUP`], and the modules that store them choose their numbers.

use bytes::{BufMut, Bytes, BytesMut};

use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::codec::{self, Stored, ordered};
use kvorum_types::{Result, ShardId};

/// The group id in the keys of records that belong to the node itself. No shard has this id.
pub const NODE_GROUP: ShardId = ShardId(u64::MAX);

/// The kind of a group's record. The numbers are stored on disk: never change or reuse one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// Marks that this node has a replica of the group. Written when the replica is created.
    Replica = 0,
    /// The applied state: last log id, membership and shard state.
    Applied = 3,
    /// The last log id of the latest snapshot. Exists only if a snapshot has been built or installed.
    Snapshot = 4,
    /// Names the received snapshot that is being installed. Deleted when the installation is complete.
    Installing = 5,
    /// Marks a removed replica until all of its rows are deleted.
    Removing = 6,
    /// Marks a replica that differs from the other replicas. Deleted when a snapshot replaces its data.
    Diverged = 7,
    /// Marks a replica of a shard whose replicas differ without a majority.
    Disputed = 8,
}

/// Returns the key of a group's record.
pub fn record(group: ShardId, kind: RecordKind) -> Bytes {
    record_key(group, kind as u8)
}

/// Reads a record that belongs to the node itself, not to a group. `what` names it in the error if it can't be decoded.
pub fn read_node_record<T: Stored>(
    engine: &dyn Engine,
    number: u8,
    what: &str,
) -> Result<Option<T>> {
    let stored = engine.get(Family::Group, &record_key(NODE_GROUP, number))?;
    stored.map(|bytes| codec::decode(&bytes, what)).transpose()
}

pub fn put_node_record(batch: &mut WriteBatch, number: u8, record: &impl Stored) {
    batch.put(
        Family::Group,
        record_key(NODE_GROUP, number),
        codec::encode(record),
    );
}

pub fn write_node_record(
    engine: &dyn Engine,
    number: u8,
    record: &impl Stored,
    durability: Durability,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    put_node_record(&mut batch, number, record);
    engine.write(batch, durability)
}

fn record_key(group: ShardId, number: u8) -> Bytes {
    let mut key = BytesMut::with_capacity(9);
    key.put_u64(group.0);
    key.put_u8(number);
    key.freeze()
}

/// Returns the group and the number of a record, or `None` if `key` is not the key of a record.
pub fn parse_record(mut key: &[u8]) -> Option<(ShardId, u8)> {
    let group = ordered::take_u64(&mut key)?;
    let [number] = key else { return None };
    Some((ShardId(group), *number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let group = ShardId(7);
        assert_eq!(
            parse_record(&record(group, RecordKind::Applied)),
            Some((group, 3))
        );
        assert_eq!(
            parse_record(&record_key(NODE_GROUP, 9)),
            Some((NODE_GROUP, 9))
        );
        assert_eq!(parse_record(b"short"), None);
        assert_eq!(parse_record(b"more than 9 bytes"), None);
    }
}
