//! Encoding of versions in `current` and `history`: a fixed header followed by the value. The decoded value
//! is a slice of the row, not a copy.
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | row format, 2 |
//! | 1 | flags: 1 = tombstone, 2 = the header is followed by a lease |
//! | 8 | commit timestamp |
//! | 8, 16 | id of the request that wrote the version: `seen_ts`, `unique` |
//! | 8 | create timestamp, 0 for a tombstone |
//! | 8 | version number, 0 for a tombstone |
//! | 8, 1 | skip pointer: commit timestamp of an earlier version, and how many versions earlier |
//! | 8 | lease, only if its flag is set |
//! | rest | value, empty for a tombstone |

use bytes::{BufMut, Bytes, BytesMut};

use kvorum_types::codec::ordered::{take_u64, take_u128};
use kvorum_types::{Error, Record, RequestId, Result, Timestamp};

const FORMAT: u8 = 2;
const TOMBSTONE: u8 = 1;
const LEASE: u8 = 2;
const HEADER_BYTES: usize = 2 + 8 + 8 + 16 + 8 + 8 + 9;

/// The maximum number of versions that a skip pointer goes back.
const MAX_SKIP: u8 = 64;

/// A version of a key: a value, or a tombstone if the key was deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    pub commit_ts: Timestamp,
    /// The id of the request that wrote this version (rule R8).
    pub id: RequestId,
    /// The timestamp at which the key was created, i.e. the commit timestamp of version 1. 0 for a tombstone.
    pub create_ts: Timestamp,
    /// The number of versions since the key was created, starting at 1. 0 for a tombstone.
    pub number: u64,
    /// The id of the lease with which the key expires.
    pub lease: Option<u64>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
}

impl Version {
    /// Creates the version that follows `previous`. It has number 1 if the key did not exist.
    pub fn put(previous: Option<&VersionRow>, commit_ts: Timestamp, id: RequestId, value: Bytes) -> Self {
        let (create_ts, number) = match previous.map(|row| &row.version) {
            Some(version) if version.value.is_some() => (version.create_ts, version.number + 1),
            _ => (commit_ts, 1),
        };
        Self { commit_ts, id, create_ts, number, lease: None, value: Some(value) }
    }

    pub fn tombstone(commit_ts: Timestamp, id: RequestId) -> Self {
        Self { commit_ts, id, create_ts: Timestamp::ZERO, number: 0, lease: None, value: None }
    }

    /// Returns the record for clients, or `None` for a tombstone.
    pub fn record(&self) -> Option<Record> {
        self.value.as_ref().map(|value| Record {
            value: value.clone(),
            commit_ts: self.commit_ts,
            create_ts: self.create_ts,
            version: self.number,
            lease: self.lease.unwrap_or_default(),
        })
    }

    pub(super) fn encode(&self, skip: SkipPointer) -> Bytes {
        let value = self.value.as_deref().unwrap_or_default();
        let mut buffer = BytesMut::with_capacity(HEADER_BYTES + 8 + value.len());
        buffer.put_u8(FORMAT);
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        buffer.put_u8(tombstone | if self.lease.is_some() { LEASE } else { 0 });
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
    /// The decoded version. Its value is a slice of the row.
    pub version: Version,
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

fn decode_body(raw: &Bytes) -> Option<(Version, SkipPointer)> {
    let mut input = &raw[1..];
    let (&flags, rest) = input.split_first()?;
    input = rest;
    if flags & !(TOMBSTONE | LEASE) != 0 {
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
    let value = raw.slice(raw.len() - input.len()..);
    let value = match flags & TOMBSTONE {
        0 => Some(value),
        _ if value.is_empty() => None,
        _ => return None,
    };
    Some((Version { commit_ts, id, create_ts, number, lease, value }, SkipPointer { to, steps }))
}
