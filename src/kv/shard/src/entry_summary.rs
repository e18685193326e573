//! Describes a log entry without applying it. Replication uses this to choose what it stores and sends.

use bytes::Bytes;

use super::apply::EntryHead;
use super::entry_rows;
use super::participant::lock_row;
use kvorum_rows::engine::{BatchEntry, Engine, Family, MemoryEngine, WriteBatch};
use kvorum_rows::mvcc;
use kvorum_types::Result;
use kvorum_types::codec::{self, keyspace};

/// What a log entry does if it is applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntrySummary {
    /// The keys whose rows in the family `current` the entry writes or removes.
    pub written_keys: Vec<Bytes>,
    /// Whether the entry stores or stages [data](keyspace::is_data). Deletions and administration don't.
    pub stores_data: bool,
    /// Whether the entry splits the shard, or absorbs another one.
    pub changes_range: bool,
}

impl EntrySummary {
    /// Reads an encoded [`ShardEntry`](crate::ShardEntry).
    ///
    /// # Errors
    ///
    /// `Corrupt` if the entry can't be decoded.
    pub fn of(payload: &Bytes) -> Result<Self> {
        let (head, head_bytes): (EntryHead<'_>, usize) =
            codec::decode_prefix(payload, "the entry")?;
        let EntryHead::Writes(change, packed) = head else {
            let ceiling = Bytes::from_static(keyspace::TIMESTAMP_CEILING);
            return Ok(Self {
                written_keys: vec![ceiling],
                ..Self::default()
            });
        };

        let mut encoded = payload.slice(head_bytes..);
        let mut rows = WriteBatch::new();
        if let Some(packed) = packed {
            // Without the locks, the versions lack their staged values, which don't matter here.
            entry_rows::unpack(
                packed,
                &mut encoded,
                &*MemoryEngine::new().view(),
                &mut rows,
            )?;
        }
        rows.append_encoded(encoded)?;

        let mut summary = Self {
            changes_range: !change.new_shards.is_empty() || !change.absorbed.is_empty(),
            ..Self::default()
        };
        for row in rows {
            summary.stores_data |= stores_data(&row)?;
            if let BatchEntry::Put(Family::Current, key, _)
            | BatchEntry::Delete(Family::Current, key) = row
            {
                summary.written_keys.push(key);
            }
        }
        Ok(summary)
    }
}

/// Returns the key and the staged value of a row in the family `lock`, or `None` if it is not a write lock. The value is
/// `None` for a deletion.
///
/// # Errors
///
/// `Corrupt` if the row can't be decoded.
pub fn prepared_write(row: &Bytes, lock: &[u8]) -> Result<Option<(Bytes, Option<Bytes>)>> {
    let lock = lock_row::decode(row, lock)?;
    match lock.kind {
        lock_row::LockKind::Write { value, .. } => Ok(Some((lock.key, value))),
        _ => Ok(None),
    }
}

fn stores_data(row: &BatchEntry) -> Result<bool> {
    let BatchEntry::Put(family, key, value) = row else {
        return Ok(false);
    };
    let is_data_key = keyspace::is_data(key);
    match family {
        Family::Current if is_data_key => Ok(!mvcc::is_tombstone(value)?),
        Family::Lock if is_data_key => Ok(lock_row::staged_value(value).is_some()),
        _ => Ok(false),
    }
}
