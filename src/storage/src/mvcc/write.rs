//! Writes versions of keys.

use bytes::Bytes;

use super::family::{history_key, request_key, value_key};
use super::row::SkipPointer;
use super::{StoredValue, Version, VersionRow};
use crate::engine::{Family, Overlay, WriteBatch};
use kvorum_types::{Error, Result, Timestamp, limits};

/// Writes a new version of `key` and moves the previous one to the history. `previous` is the latest version,
/// which the caller has read with [`current`](super::current).
///
/// # Errors
///
/// `Corrupt` if the version is not newer than the previous one. The state machine rejects entries whose
/// timestamps don't increase, so this error means that the rows of this replica don't match its log.
pub fn write(
    overlay: &mut Overlay<'_>,
    key: &Bytes,
    previous: Option<VersionRow>,
    version: &Version,
) -> Result<()> {
    let mut skip = SkipPointer::default();
    if let Some(previous) = previous {
        if version.commit_ts <= previous.version.commit_ts {
            return Err(Error::corrupt(format!(
                "can't replace a version committed at {} with one committed at {}: timestamps must increase; \
                 rebuild this replica from a snapshot",
                previous.version.commit_ts, version.commit_ts
            )));
        }
        skip = SkipPointer::after(&previous);
        supersede(overlay, key, previous, version.commit_ts);
    }
    if let Some(value) = version.separate_value() {
        overlay.put(Family::Value, value_key(key, version.commit_ts), value.clone());
    }
    overlay.put(Family::Current, key.clone(), version.encode(skip));
    Ok(())
}

/// Moves a version to the history. `at` is the commit timestamp of the next version.
fn supersede(overlay: &mut Overlay<'_>, key: &Bytes, row: VersionRow, at: Timestamp) {
    let Version { id, commit_ts, value, .. } = row.version;
    let history_row = history_key(key, at);
    // An older request can't be retried any more (rule R7).
    if at.ms().saturating_sub(id.seen_ts.ms()) <= limits::MAX_COMMAND_AGE_MS {
        overlay.put(Family::Request, request_key(key, id), history_row.slice(..8));
    }
    if matches!(value, Some(StoredValue::Separate { .. })) {
        overlay.put_unread(Family::Garbage, history_row.clone(), commit_ts.0.to_be_bytes().to_vec());
    }
    overlay.put(Family::History, history_row, row.raw);
}

/// Overwrites the latest version of `key` without keeping it in the history. Use this only for keys whose
/// older versions are never read, and whose values are small enough to be stored inline.
pub fn overwrite(batch: &mut WriteBatch, key: &Bytes, version: &Version) {
    batch.put(Family::Current, key.clone(), version.encode(SkipPointer::default()));
}
