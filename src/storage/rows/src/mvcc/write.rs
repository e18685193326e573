//! Writes versions of keys.
//!
//! ```text
//! family    what a write does there
//! current   stores the new version
//! history   stores the previous version
//! request   leads from the id of a recent request to the previous version, which that request wrote
//! value     stores the new value, if it is large
//! garbage   lists the previous value, if it was large
//! expiry    replaces the row of the previous version with that of the new one, if they expire
//! ```

use bytes::Bytes;

use super::family::{REQUEST_PREFIX_BYTES, put_request_key, put_ts, value_key};
use super::row::SkipPointer;
use super::{StoredValue, Version, VersionRow};
use crate::engine::{Family, Overlay, WriteBatch};
use crate::{expiry_queue, shard_history, varint};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, Result, ShardId, Timestamp, limits};

/// Writes a new version of `key` and moves the previous one to the history of `shard`. `previous` is the latest
/// version, which the caller has read with [`current`](super::current).
///
/// # Errors
///
/// `Corrupt` if the version is not newer than the previous one. The state machine rejects entries whose
/// timestamps don't increase, so this error means that the rows of this replica don't match its log.
pub fn write(
    overlay: &mut Overlay<'_>,
    shard: ShardId,
    key: &Bytes,
    previous: Option<VersionRow>,
    version: &Version,
) -> Result<()> {
    // Move the previous version out of the way.
    let mut skip = SkipPointer::default();
    if let Some(previous) = previous {
        if version.commit_ts <= previous.version.commit_ts {
            return Err(Error::corrupt(format!(
                "can't replace a version committed at {} with one committed at {}: timestamps must increase; \
                 rebuild this replica from a snapshot",
                previous.version.commit_ts, version.commit_ts
            )));
        }
        skip = SkipPointer::after(&previous, shard);
        if let Some(row) = expiry_queue::row_of(key, &previous.version) {
            overlay.delete(Family::Expiry, row);
        }
        supersede(overlay, shard, key, previous, version.commit_ts);
    }

    // Write the new version, and the rows that belong to it.
    if let Some(row) = expiry_queue::row_of(key, version) {
        overlay.put(Family::Expiry, row, Bytes::new());
    }
    if let Some(value) = version.separate_value() {
        let row = value_key(key, version.commit_ts);
        overlay.put(Family::Value, row, value.clone());
    }
    let row = overlay.allocate(version.max_encoded_bytes(), |buffer| {
        version.encode_into(buffer, shard, skip)
    });
    overlay.put(Family::Current, key.clone(), row);
    Ok(())
}

/// Moves a version to the history. `next_ts` is the commit timestamp of the next version.
fn supersede(
    overlay: &mut Overlay<'_>,
    shard: ShardId,
    key: &Bytes,
    row: VersionRow,
    next_ts: Timestamp,
) {
    let id = row.version.id;
    let history_row = overlay.allocate(shard_history::PREFIX_BYTES + key.len(), |buffer| {
        shard_history::put_key(buffer, shard, next_ts, key)
    });

    // Let a retry of the request that wrote this version find it in the history. That is unnecessary if the request is too
    // old to be retried (rule R7 in docs/architecture/rules.md).
    let request_age_ms = next_ts.ms().saturating_sub(id.seen_ts.ms());
    if request_age_ms <= limits::MAX_COMMAND_AGE_MS && !keyspace::is_checkpointed(key) {
        let request_row = overlay.allocate(REQUEST_PREFIX_BYTES + key.len(), |buffer| {
            put_request_key(buffer, shard, key, id)
        });
        let superseded_at = overlay.allocate(varint::MAX_BYTES, |buffer| {
            put_ts(buffer, next_ts, id.seen_ts)
        });
        overlay.put(Family::Request, request_row, superseded_at);
    }

    // A large value stays where it is, until garbage collection finds it through this row.
    if let Some(StoredValue::Separate { .. }) = row.version.value {
        let written_at = overlay.allocate(varint::MAX_BYTES, |buffer| {
            put_ts(buffer, row.version.commit_ts, Timestamp::ZERO)
        });
        overlay.put(Family::Garbage, history_row.clone(), written_at);
    }

    overlay.put(Family::History, history_row, row.raw);
}

/// Overwrites the latest version of `key` without keeping it in the history. Use this only for keys whose
/// older versions are never read, and whose values are small enough to be stored inline.
pub fn overwrite(batch: &mut WriteBatch, key: &Bytes, version: &Version) {
    let row = version.encode(ShardId::SYSTEM, SkipPointer::default());
    batch.put(Family::Current, key.clone(), row);
}
