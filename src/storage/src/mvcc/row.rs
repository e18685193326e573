//! Encoding of versions in `current` and `history`: a fixed header followed by the value. The decoded value
//! is a slice of the row, not a copy.
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | row format, 2 |
//! | 1 | flags: 1 = tombstone, 2 = the header is followed by a lease, 4 = the value is stored separately, 8 = restored |
//! | 8 | commit timestamp |
//! | 8, 16 | id of the request that wrote the version: `seen_ts`, `unique` |
//! | 8 | create timestamp, 0 for a tombstone |
//! | 8 | version number, 0 for a tombstone |
//! | 8, 1 | skip pointer: commit timestamp of an earlier version, and how many versions earlier |
//! | 8 | lease, only if its flag is set |
//! | 8 | original commit timestamp, only in a restored version |
//! | rest | value, empty for a tombstone; for a separate value, its size (4 bytes) |

use bytes::{BufMut, Bytes, BytesMut};

use super::family::value_key;
use crate::engine::{Family, View};
use kvorum_types::codec::ordered::{take_u64, take_u128};
use kvorum_types::{Error, Record, RequestId, Result, Timestamp, limits};

const FORMAT: u8 = 2;
const TOMBSTONE: u8 = 1;
const LEASE: u8 = 2;
const SEPARATE: u8 = 4;
const RESTORED: u8 = 8;
const HEADER_BYTES: usize = 2 + 8 + 8 + 16 + 8 + 8 + 9;

/// The maximum number of versions that a skip pointer goes back.
const MAX_SKIP: u8 = 64;

/// A version of a key: a value, or a tombstone if the key was deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version<V = Bytes> {
    pub commit_ts: Timestamp,
    /// The id of the request that wrote this version (rule R8).
    pub id: RequestId,
    /// The timestamp at which the key was created, i.e. the commit timestamp of version 1. 0 for a tombstone.
    pub create_ts: Timestamp,
    /// The number of versions since the key was created, starting at 1. 0 for a tombstone.
    pub number: u64,
    /// The id of the lease with which the key expires.
    pub lease: Option<u64>,
    /// The commit timestamp that clients see if the version was restored. Snapshots and conflicts always depend on
    /// `commit_ts`.
    pub original_ts: Option<Timestamp>,
    /// The value, or `None` for a tombstone.
    pub value: Option<V>,
}

/// The value in the row of a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredValue {
    Inline(Bytes),
    /// The value is larger than [`limits::MAX_INLINE_VALUE_BYTES`], and has its own row in [`Family::Value`].
    Separate {
        size_bytes: u32,
    },
}

impl StoredValue {
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Separate { size_bytes } => *size_bytes as usize,
        }
    }
}

impl<V> Version<V> {
    /// Returns this version with another value.
    pub fn with_value<W>(&self, value: Option<W>) -> Version<W> {
        let Self { commit_ts, id, create_ts, number, lease, original_ts, .. } = *self;
        Version { commit_ts, id, create_ts, number, lease, original_ts, value }
    }
}

impl Version {
    /// Creates the version that follows `previous`. It has number 1 if the key did not exist.
    pub fn put(previous: Option<&VersionRow>, commit_ts: Timestamp, id: RequestId, value: Bytes) -> Self {
        let (create_ts, number) = match previous.map(|row| &row.version) {
            Some(version) if version.value.is_some() => (version.create_ts, version.number + 1),
            _ => (commit_ts, 1),
        };
        Self { commit_ts, id, create_ts, number, lease: None, original_ts: None, value: Some(value) }
    }

    pub fn tombstone(commit_ts: Timestamp, id: RequestId) -> Self {
        Self {
            commit_ts,
            id,
            create_ts: Timestamp::ZERO,
            number: 0,
            lease: None,
            original_ts: None,
            value: None,
        }
    }

    /// Returns the record for clients, or `None` for a tombstone.
    pub fn record(&self) -> Option<Record> {
        self.value.as_ref().map(|value| Record {
            value: value.clone(),
            commit_ts: self.original_ts.unwrap_or(self.commit_ts),
            create_ts: self.create_ts,
            version: self.number,
            lease: self.lease.unwrap_or_default(),
        })
    }

    /// Returns the value if it is too large for the row of the version.
    pub(super) fn separate_value(&self) -> Option<&Bytes> {
        self.value.as_ref().filter(|value| value.len() > limits::MAX_INLINE_VALUE_BYTES)
    }

    pub(super) fn encode(&self, skip: SkipPointer) -> Bytes {
        // Values are much shorter than 4 GiB.
        let size = self.separate_value().map(|value| (value.len() as u32).to_be_bytes());
        let value = size.as_ref().map_or(self.value.as_deref().unwrap_or_default(), |size| size);
        let mut buffer = BytesMut::with_capacity(HEADER_BYTES + 16 + value.len());
        buffer.put_u8(FORMAT);
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        let separate = if size.is_some() { SEPARATE } else { 0 };
        let restored = if self.original_ts.is_some() { RESTORED } else { 0 };
        buffer.put_u8(tombstone | separate | restored | if self.lease.is_some() { LEASE } else { 0 });
        buffer.put_u64(self.commit_ts.0);
        buffer.put_u64(self.id.seen_ts.0);
        buffer.put_u128(self.id.unique);
        buffer.put_u64(self.create_ts.0);
        buffer.put_u64(self.number);
        buffer.put_u64(skip.to.0);
        buffer.put_u8(skip.steps);
        if let Some(lease) = self.lease {
            buffer.put_u64(lease);
        }
        if let Some(original_ts) = self.original_ts {
            buffer.put_u64(original_ts.0);
        }
        buffer.put_slice(value);
        buffer.freeze()
    }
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct SkipPointer {
    /// The commit timestamp of the earlier version. Zero if there is no earlier version.
    pub to: Timestamp,
    /// The number of versions from the earlier version to this one.
    pub steps: u8,
}

impl SkipPointer {
    /// Returns the pointer of the version that follows `previous`.
    pub fn after(previous: &VersionRow) -> Self {
        match previous.skip {
            Self { to, steps } if (1..MAX_SKIP).contains(&steps) => Self { to, steps: steps + 1 },
            _ => Self { to: previous.version.commit_ts, steps: 1 },
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionRow {
    /// The decoded version. An inline value is a slice of the row.
    pub version: Version<StoredValue>,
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
        match raw.first() {
            Some(&FORMAT) => {}
            Some(format) => {
                return Err(Error::corrupt(format!(
                    "a stored version has row format {format}, but this version of kvorum only supports \
                     format {FORMAT}: start a version that is at least as new as the one that wrote it"
                )));
            }
            None => return Err(Error::corrupt("a stored version is empty")),
        }
        let (version, skip) = decode_body(&raw).ok_or_else(|| {
            Error::corrupt(format!(
                "a stored version with {} bytes is malformed: rebuild this replica",
                raw.len()
            ))
        })?;
        Ok(Self { version, skip, raw })
    }

    /// Returns the version with its value. `key` is the key of the version, and `view` the view from which the row
    /// was read.
    ///
    /// # Errors
    ///
    /// Errors of the engine, and `Corrupt` if a separate value is missing or has another size.
    pub fn load(&self, view: &dyn View, key: &[u8]) -> Result<Version> {
        let commit_ts = self.version.commit_ts;
        let value = match &self.version.value {
            None => None,
            Some(StoredValue::Inline(value)) => Some(value.clone()),
            Some(separate) => {
                let value = view.get(Family::Value, &value_key(key, commit_ts))?;
                Some(value.filter(|value| value.len() == separate.size_bytes()).ok_or_else(|| {
                    Error::corrupt(format!(
                        "the value that was written to key {} at {commit_ts} is missing: rebuild this replica",
                        hex::encode(key)
                    ))
                })?)
            }
        };
        Ok(self.version.with_value(value))
    }

    /// Returns the record with an empty value, or `None` for a tombstone.
    pub fn record_without_value(&self) -> Option<Record> {
        self.version.with_value(self.version.value.as_ref().map(|_| Bytes::new())).record()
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
        self.version.value.as_ref().map_or(0, StoredValue::size_bytes)
    }

    /// Returns the size of the row and of its separate value, in bytes.
    pub fn stored_bytes(&self) -> usize {
        self.raw.len() + if self.inline_value().is_some() { 0 } else { self.value_bytes() }
    }
}

/// Returns whether an encoded row is a tombstone, without decoding the rest.
///
/// # Errors
///
/// `Corrupt` if the format is unknown or the row is malformed.
pub fn is_tombstone(raw: &[u8]) -> Result<bool> {
    tombstone_ts(raw).map(|removed_at| removed_at.is_some())
}

/// Returns the timestamp at which the key was deleted, or `None` if the encoded row is not a tombstone.
pub(super) fn tombstone_ts(raw: &[u8]) -> Result<Option<Timestamp>> {
    match raw {
        [FORMAT, flags, rest @ ..] if flags & TOMBSTONE == 0 || rest.len() >= 8 => {
            let mut rest = rest;
            Ok(if flags & TOMBSTONE == 0 { None } else { take_u64(&mut rest).map(Timestamp) })
        }
        _ => VersionRow::decode(Bytes::copy_from_slice(raw)).map(|_| None),
    }
}

fn decode_body(raw: &Bytes) -> Option<(Version<StoredValue>, SkipPointer)> {
    let mut input = &raw[1..];
    let (&flags, rest) = input.split_first()?;
    input = rest;
    if flags & !(TOMBSTONE | LEASE | SEPARATE | RESTORED) != 0 {
        return None;
    }
    let commit_ts = Timestamp(take_u64(&mut input)?);
    let id = RequestId { seen_ts: Timestamp(take_u64(&mut input)?), unique: take_u128(&mut input)? };
    let create_ts = Timestamp(take_u64(&mut input)?);
    let number = take_u64(&mut input)?;
    let to = Timestamp(take_u64(&mut input)?);
    let (&steps, rest) = input.split_first()?;
    input = rest;
    let lease = if flags & LEASE == 0 { None } else { Some(take_u64(&mut input)?) };
    let original_ts = if flags & RESTORED == 0 { None } else { Some(Timestamp(take_u64(&mut input)?)) };
    let value = match flags & (TOMBSTONE | SEPARATE) {
        0 => Some(StoredValue::Inline(raw.slice(raw.len() - input.len()..))),
        SEPARATE => Some(StoredValue::Separate { size_bytes: u32::from_be_bytes(input.try_into().ok()?) }),
        TOMBSTONE if input.is_empty() => None,
        _ => return None,
    };
    Some((Version { commit_ts, id, create_ts, number, lease, original_ts, value }, SkipPointer { to, steps }))
}
