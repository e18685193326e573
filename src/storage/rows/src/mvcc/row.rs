//! A version of a key as it is stored in a row of `current` or `history`, and the loading of its value.
//!
//! A small value is *inline*: a part of the row. A large one is *separate*: it has its own row in the family `value`, and
//! is read only on demand. `row_format` describes the bytes.

use bytes::Bytes;

use super::family::value_key;
use super::row_format::{Header, ValueLocation, malformed};
use super::{StoredValue, Version};
use crate::engine::{BorrowedRow, Family, View};
use kvorum_types::{Error, Record, RecordMetadata, Result, ShardId, Timestamp};

/// The maximum number of versions that a skip pointer goes back.
const MAX_SKIP: u8 = 64;

/// A version as it is stored in `current` or `history`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionRow {
    /// The decoded version. An inline value is a slice of the row.
    pub version: Version<StoredValue>,
    /// The shard that wrote this version. Its history contains the previous version.
    pub(super) shard: ShardId,
    pub(super) skip: SkipPointer,
    /// The encoded row. When the version is superseded, these bytes are written to `history` unchanged.
    pub(super) raw: Bytes,
}

impl VersionRow {
    /// Decodes a row of `current` or `history`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the format is unknown or the row is malformed.
    pub fn decode(raw: Bytes) -> Result<Self> {
        let header = Header::decode(&raw).ok_or_else(|| malformed(&raw))?;
        let value = match header.version.value {
            None => None,
            Some(ValueLocation::Inline { start }) => Some(StoredValue::Inline(raw.slice(start..))),
            Some(ValueLocation::Separate { size_bytes }) => {
                Some(StoredValue::Separate { size_bytes })
            }
        };
        Ok(Self {
            version: header.version.with_value(value),
            shard: header.shard,
            skip: header.skip,
            raw,
        })
    }

    /// Returns the version with its value. `key` is the key of the version, and `view` the view from which the row
    /// was read.
    ///
    /// # Errors
    ///
    /// Errors of the engine, and `Corrupt` if a separate value is missing or has another size.
    pub fn load(&self, view: &dyn View, key: &[u8]) -> Result<Version> {
        let value = match &self.version.value {
            None => None,
            Some(StoredValue::Inline(value)) => Some(value.clone()),
            Some(StoredValue::Separate { size_bytes }) => {
                let commit_ts = self.version.commit_ts;
                Some(load_separate(view, key, commit_ts, *size_bytes)?)
            }
        };
        Ok(self.version.with_value(value))
    }

    /// Estimates how often the key was written after `ts`, from the rate of the writes that the skip pointer spans. Returns 0
    /// if this rate is unknown.
    pub(super) fn estimate_writes_since(&self, ts: Timestamp) -> u64 {
        let age = |earlier: Timestamp| self.version.commit_ts.0.saturating_sub(earlier.0);
        match age(self.skip.to).checked_div(self.skip.steps.into()) {
            Some(interval) => age(ts) / interval.max(1),
            None => 0,
        }
    }

    /// Returns the record with an empty value, or `None` for a tombstone.
    pub fn record_without_value(&self) -> Option<Record> {
        let empty = self.version.value.as_ref().map(|_| Bytes::new());
        self.version.with_value(empty).into_record()
    }

    /// Returns the value if it is in the row.
    pub fn inline_value(&self) -> Option<&Bytes> {
        match &self.version.value {
            Some(StoredValue::Inline(value)) => Some(value),
            Some(StoredValue::Separate { .. }) | None => None,
        }
    }

    /// Returns the size of the value in bytes, or 0 for a tombstone.
    pub fn value_bytes(&self) -> usize {
        self.version
            .value
            .as_ref()
            .map_or(0, StoredValue::size_bytes)
    }

    /// Returns the size of the row and of its separate value, in bytes.
    pub fn stored_bytes(&self) -> usize {
        match self.version.value {
            Some(StoredValue::Separate { size_bytes }) => self.raw.len() + size_bytes as usize,
            Some(StoredValue::Inline(_)) | None => self.raw.len(),
        }
    }
}

/// Reads a value from the family `value`, and checks its size.
fn load_separate(
    view: &dyn View,
    key: &[u8],
    commit_ts: Timestamp,
    size_bytes: u32,
) -> Result<Bytes> {
    match view.get(Family::Value, &value_key(key, commit_ts))? {
        Some(value) if value.len() == size_bytes as usize => Ok(value),
        _ => Err(Error::corrupt(format!(
            "the value that was written to key {} at {commit_ts} is missing: rebuild this replica",
            hex::encode(key)
        ))),
    }
}

/// Passes the value and the metadata of an encoded row to `read`, unless the row is a tombstone. With `keys_only`, the
/// value is empty.
///
/// # Errors
///
/// The errors of [`VersionRow::decode`], [`VersionRow::load`] and `read`.
#[inline]
pub fn lend_record(
    view: &dyn View,
    (key, raw): BorrowedRow<'_>,
    keys_only: bool,
    read: impl FnOnce(&[u8], RecordMetadata) -> Result<()>,
) -> Result<()> {
    let Header { version, .. } = Header::decode(raw).ok_or_else(|| malformed(raw))?;
    let separate;
    let value: &[u8] = match version.value {
        None => return Ok(()),
        Some(_) if keys_only => &[],
        Some(ValueLocation::Inline { start }) => &raw[start..],
        Some(ValueLocation::Separate { size_bytes }) => {
            separate = load_separate(view, key, version.commit_ts, size_bytes)?;
            &separate
        }
    };
    read(value, version.metadata())
}

/// Leads from a version to an earlier version of the same key, so that a read of an old snapshot can skip the
/// versions in between.
///
/// The pointers of consecutive versions lead to the same version, until it is [`MAX_SKIP`] versions back. The
/// next pointer then leads to the directly preceding version:
///
/// ```text
/// version   1    2    3    ...   65   66   67
/// leads to  -    1    1          1    65   65
/// ```
///
/// A pointer only leads to a version that the same shard has written, so it needs no shard id of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SkipPointer {
    /// The commit timestamp of the earlier version. Zero if the pointer leads nowhere.
    pub to: Timestamp,
    /// The number of versions from the earlier version to this one.
    pub steps: u8,
}

impl SkipPointer {
    /// Returns the pointer of the version that `shard` writes after `previous`.
    pub fn after(previous: &VersionRow, shard: ShardId) -> Self {
        if previous.shard != shard {
            return Self::default();
        }
        let Self { to, steps } = previous.skip;
        if (1..MAX_SKIP).contains(&steps) {
            return Self {
                to,
                steps: steps + 1,
            };
        }
        Self {
            to: previous.version.commit_ts,
            steps: 1,
        }
    }
}
