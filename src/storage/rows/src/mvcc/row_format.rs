//! Encoding of versions in `current` and `history`: a header followed by the value. The decoded value
//! is a slice of the row, not a copy. Fields of size "var" are variable-length integers. The *age* of a timestamp
//! is its distance from the commit timestamp. A *skip pointer* leads to a much earlier version of the same key.
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | row format, 3 |
//! | 1 | flags: 1 = tombstone, 2 = the header is followed by a lease, 4 = the value is stored separately, 8 = restored, 16 = expires |
//! | 8 | commit timestamp |
//! | 1 | size of the header |
//! | var, 16 | id of the request that wrote the version: age of `seen_ts`, `unique` |
//! | var | age of the create timestamp; for a tombstone, the create timestamp itself, which is 0 |
//! | var | version number, 0 for a tombstone |
//! | var | the shard that wrote the version |
//! | 1, var | skip pointer: how many versions it goes back; unless this is 0, the age of that version |
//! | 8 | lease, only if its flag is set |
//! | 8 | original commit timestamp, only in a restored version |
//! | 8 | expiry in Unix milliseconds, only if its flag is set |
//! | rest | value, empty for a tombstone; for a separate value, its size (4 bytes) |

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Version;
use super::row::SkipPointer;
use crate::varint;
use kvorum_types::codec::ordered::{take_u64, take_u128};
use kvorum_types::{Error, Expiry, RequestId, Result, ShardId, Timestamp, limits};

const FORMAT: u8 = 3;
const TOMBSTONE: u8 = 1;
const LEASE: u8 = 2;
const SEPARATE: u8 = 4;
const RESTORED: u8 = 8;
const EXPIRES: u8 = 16;
/// The position of the byte that contains the size of the header.
const HEADER_SIZE_AT: usize = 2 + 8;
const MAX_HEADER_BYTES: usize = HEADER_SIZE_AT + 1 + 16 + 1 + 5 * varint::MAX_BYTES + 3 * 8;

impl Version {
    /// Returns the value if it is too large for the row of the version.
    pub(super) fn separate_value(&self) -> Option<&Bytes> {
        self.value
            .as_ref()
            .filter(|value| value.len() > limits::MAX_INLINE_VALUE_BYTES)
    }

    pub(super) fn max_encoded_bytes(&self) -> usize {
        if self.separate_value().is_some() {
            return MAX_HEADER_BYTES + size_of::<u32>();
        }
        MAX_HEADER_BYTES + self.value.as_ref().map_or(0, Bytes::len)
    }

    pub(super) fn encode(&self, shard: ShardId, skip: SkipPointer) -> Bytes {
        let mut buffer = BytesMut::with_capacity(self.max_encoded_bytes());
        self.encode_into(&mut buffer, shard, skip);
        buffer.freeze()
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.value.is_none() {
            flags |= TOMBSTONE;
        }
        if self.lease.is_some() {
            flags |= LEASE;
        }
        if self.separate_value().is_some() {
            flags |= SEPARATE;
        }
        if self.original_ts.is_some() {
            flags |= RESTORED;
        }
        if self.expires_unix_ms.is_some() {
            flags |= EXPIRES;
        }
        flags
    }

    /// Writes the row to an empty buffer.
    pub(super) fn encode_into(&self, buffer: &mut BytesMut, shard: ShardId, skip: SkipPointer) {
        buffer.put_u8(FORMAT);
        buffer.put_u8(self.flags());
        buffer.put_u64(self.commit_ts.0);
        // The size of the header is filled in below.
        buffer.put_u8(0);

        // The fields of every version.
        let age = |ts: Timestamp| self.commit_ts.0.wrapping_sub(ts.0);
        let created = if self.value.is_some() {
            age(self.create_ts)
        } else {
            self.create_ts.0
        };
        varint::put(buffer, age(self.id.seen_ts));
        buffer.put_u128(self.id.unique);
        varint::put(buffer, created);
        varint::put(buffer, self.number);
        varint::put(buffer, shard.0);
        buffer.put_u8(skip.steps);
        if skip.steps > 0 {
            varint::put(buffer, age(skip.to));
        }

        // The fields that have a flag.
        if let Some(lease) = self.lease {
            buffer.put_u64(lease);
        }
        if let Some(original_ts) = self.original_ts {
            buffer.put_u64(original_ts.0);
        }
        if let Some(expires_unix_ms) = self.expires_unix_ms {
            buffer.put_u64(expires_unix_ms);
        }
        buffer[HEADER_SIZE_AT] = buffer.len() as u8;

        if let Some(separate) = self.separate_value() {
            // Values are much shorter than 4 GiB.
            buffer.put_u32(separate.len() as u32);
        } else if let Some(value) = &self.value {
            buffer.put_slice(value);
        }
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
    if let [FORMAT, flags, ..] = raw
        && flags & TOMBSTONE == 0
    {
        return Ok(None);
    }
    let summary = VersionSummary::of(raw)?;
    Ok(Some(summary.commit_ts))
}

/// The properties of an encoded version that can be read without decoding its header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionSummary {
    pub commit_ts: Timestamp,
    /// As returned by [`VersionRow::value_bytes`](super::VersionRow::value_bytes).
    pub value_bytes: usize,
    /// As returned by [`VersionRow::stored_bytes`](super::VersionRow::stored_bytes).
    pub stored_bytes: usize,
    pub expiry: Expiry,
}

impl VersionSummary {
    /// Reads the summary of a row in `current` or `history`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the format is unknown or the row is malformed.
    pub fn of(raw: &[u8]) -> Result<Self> {
        let parts = RowParts::of(raw).ok_or_else(|| malformed(raw))?;
        let mut summary = Self {
            commit_ts: parts.commit_ts,
            value_bytes: parts.body.len(),
            stored_bytes: raw.len(),
            expiry: Expiry::Never,
        };
        if let Some(size_bytes) = parts.separate_bytes {
            summary.value_bytes = size_bytes as usize;
            summary.stored_bytes += size_bytes as usize;
        }
        if parts.flags & EXPIRES != 0 {
            // The expiry is the last field of the header.
            let last_field = parts.fields.last_chunk().ok_or_else(|| malformed(raw))?;
            summary.expiry = Expiry::from_unix_ms(u64::from_be_bytes(*last_field));
        }
        Ok(summary)
    }
}

/// A row in which only the fields at fixed positions have been decoded.
struct RowParts<'r> {
    flags: u8,
    commit_ts: Timestamp,
    /// The remaining fields of the header.
    fields: &'r [u8],
    /// The bytes after the header.
    body: &'r [u8],
    /// The size of the value, if it is stored separately.
    separate_bytes: Option<u32>,
}

impl<'r> RowParts<'r> {
    fn of(raw: &'r [u8]) -> Option<Self> {
        let header_bytes = usize::from(*raw.get(HEADER_SIZE_AT)?);
        let (header, body) = raw.split_at_checked(header_bytes)?;
        let (&[FORMAT, flags], mut rest) = header.split_first_chunk::<2>()? else {
            return None;
        };
        let commit_ts = Timestamp(take_u64(&mut rest)?);
        // Skip the size of the header.
        let fields = rest.get(1..)?;

        // The remaining flags say what the body is. Unknown flags make the row malformed.
        let separate_bytes = match flags & !(LEASE | RESTORED | EXPIRES) {
            0 => None,
            SEPARATE => Some(u32::from_be_bytes(body.try_into().ok()?)),
            TOMBSTONE if body.is_empty() => None,
            _ => return None,
        };
        Some(Self {
            flags,
            commit_ts,
            fields,
            body,
            separate_bytes,
        })
    }
}

/// Where the value of an encoded version is.
#[derive(Clone, Copy)]
pub(super) enum ValueLocation {
    /// In the row, from this offset to its end.
    Inline {
        start: usize,
    },
    Separate {
        size_bytes: u32,
    },
}

/// The completely decoded header of a row.
pub(super) struct Header {
    pub version: Version<ValueLocation>,
    pub shard: ShardId,
    pub skip: SkipPointer,
}

impl Header {
    /// Reverses [`Version::encode_into`]. Returns `None` if the row is malformed.
    #[inline]
    pub fn decode(raw: &[u8]) -> Option<Self> {
        let RowParts {
            flags,
            commit_ts,
            mut fields,
            body,
            separate_bytes,
        } = RowParts::of(raw)?;
        let has_flag = |flag: u8| flags & flag != 0;
        let from_age = |age: u64| Timestamp(commit_ts.0.wrapping_sub(age));

        // The fields of every version.
        let id = RequestId {
            seen_ts: from_age(varint::take(&mut fields)?),
            unique: take_u128(&mut fields)?,
        };
        let created = varint::take(&mut fields)?;
        let create_ts = if has_flag(TOMBSTONE) {
            Timestamp(created)
        } else {
            from_age(created)
        };
        let number = varint::take(&mut fields)?;
        let shard = ShardId(varint::take(&mut fields)?);
        let mut skip = SkipPointer {
            to: Timestamp::ZERO,
            steps: fields.try_get_u8().ok()?,
        };
        if skip.steps > 0 {
            skip.to = from_age(varint::take(&mut fields)?);
        }

        // The fields that have a flag.
        let mut version = Version {
            commit_ts,
            id,
            create_ts,
            number,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: None,
        };
        if has_flag(LEASE) {
            version.lease = Some(take_u64(&mut fields)?);
        }
        if has_flag(RESTORED) {
            version.original_ts = Some(Timestamp(take_u64(&mut fields)?));
        }
        if has_flag(EXPIRES) {
            version.expires_unix_ms = Some(take_u64(&mut fields)?);
        }
        if !fields.is_empty() {
            return None;
        }

        if let Some(size_bytes) = separate_bytes {
            version.value = Some(ValueLocation::Separate { size_bytes });
        } else if !has_flag(TOMBSTONE) {
            let start = raw.len() - body.len();
            version.value = Some(ValueLocation::Inline { start });
        }
        Some(Self {
            version,
            shard,
            skip,
        })
    }
}

/// Returns the error for a row that can't be decoded.
pub(super) fn malformed(raw: &[u8]) -> Error {
    match raw.first() {
        Some(&FORMAT) => Error::corrupt(format!(
            "a stored version with {} bytes is malformed: rebuild this replica",
            raw.len()
        )),
        Some(format) => Error::corrupt(format!(
            "a stored version has row format {format}, but this version of kvorum only supports \
             format {FORMAT}: start a version that is at least as new as the one that wrote it"
        )),
        None => Error::corrupt("a stored version is empty"),
    }
}
