//! Encoding of versions in `current` and `history`: a header followed by the value. The decoded value
//! is a slice of the row, not a copy. Fields of size "var" are variable-length integers. The *age* of a timestamp
//! is its distance from the commit timestamp.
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

use super::family::value_key;
use crate::engine::{Family, View};
use crate::varint;
use kvorum_types::codec::ordered::{take_u64, take_u128};
use kvorum_types::{Error, Expiry, Record, RequestId, Result, ShardId, Timestamp, limits};

const FORMAT: u8 = 3;
const TOMBSTONE: u8 = 1;
const LEASE: u8 = 2;
const SEPARATE: u8 = 4;
const RESTORED: u8 = 8;
const EXPIRES: u8 = 16;
/// The position of the byte that contains the size of the header.
const HEADER_SIZE_AT: usize = 2 + 8;
const MAX_HEADER_BYTES: usize = HEADER_SIZE_AT + 1 + 16 + 1 + 5 * varint::MAX_BYTES + 3 * 8;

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
    pub expires_unix_ms: Option<u64>,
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
    pub fn expiry(&self) -> Expiry {
        self.expires_unix_ms
            .map_or(Expiry::Never, Expiry::from_unix_ms)
    }

    /// Returns whether the version is a value that has not expired at the timestamp `at`.
    pub fn exists_at(&self, at: Timestamp) -> bool {
        self.value.is_some() && !self.expiry().has_passed(at)
    }

    /// A time to live begins at the version's commit timestamp.
    pub fn with_expiry(self, expiry: Expiry) -> Self {
        Self {
            expires_unix_ms: expiry.fixed(self.commit_ts).unix_ms(),
            ..self
        }
    }

    /// Returns this version with another value.
    pub fn with_value<W>(&self, value: Option<W>) -> Version<W> {
        Version {
            commit_ts: self.commit_ts,
            id: self.id,
            create_ts: self.create_ts,
            number: self.number,
            lease: self.lease,
            expires_unix_ms: self.expires_unix_ms,
            original_ts: self.original_ts,
            value,
        }
    }
}

impl Version {
    /// Creates the version that follows `previous`. It has number 1 if the key did not exist, or had expired.
    pub fn put(
        previous: Option<&VersionRow>,
        commit_ts: Timestamp,
        id: RequestId,
        value: Bytes,
    ) -> Self {
        let mut version = Self {
            commit_ts,
            id,
            create_ts: commit_ts,
            number: 1,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: Some(value),
        };
        if let Some(previous) = previous
            && previous.version.exists_at(commit_ts)
        {
            version.create_ts = previous.version.create_ts;
            version.number = previous.version.number + 1;
        }
        version
    }

    pub fn tombstone(commit_ts: Timestamp, id: RequestId) -> Self {
        Self {
            commit_ts,
            id,
            create_ts: Timestamp::ZERO,
            number: 0,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: None,
        }
    }

    /// Returns the record for clients, or `None` for a tombstone.
    pub fn into_record(self) -> Option<Record> {
        let expiry = self.expiry();
        self.value.map(|value| Record {
            value,
            commit_ts: self.original_ts.unwrap_or(self.commit_ts),
            create_ts: self.create_ts,
            version: self.number,
            lease: self.lease.unwrap_or_default(),
            expiry,
        })
    }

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
            Some(StoredValue::Separate { size_bytes }) => Some(load_separate(
                view,
                key,
                self.version.commit_ts,
                *size_bytes,
            )?),
        };
        Ok(self.version.with_value(value))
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

/// Returns the record in an encoded row, or `None` for a tombstone. With `keys_only`, its value is empty. An inline value
/// takes over the row's buffer, which is cheaper than sharing it with a [`VersionRow`].
///
/// # Errors
///
/// The errors of [`VersionRow::decode`] and [`VersionRow::load`].
pub fn load_record(
    view: &dyn View,
    key: &[u8],
    mut raw: Bytes,
    keys_only: bool,
) -> Result<Option<Record>> {
    let Header { version, .. } = Header::decode(&raw).ok_or_else(|| malformed(&raw))?;
    let value = match version.value {
        None => return Ok(None),
        Some(_) if keys_only => Bytes::new(),
        Some(ValueLocation::Inline { start }) => {
            raw.advance(start);
            raw
        }
        Some(ValueLocation::Separate { size_bytes }) => {
            load_separate(view, key, version.commit_ts, size_bytes)?
        }
    };
    Ok(version.with_value(Some(value)).into_record())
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
        [FORMAT, flags, ..] if flags & TOMBSTONE == 0 => Ok(None),
        _ => VersionSummary::of(raw).map(|summary| Some(summary.commit_ts)),
    }
}

/// The properties of an encoded version that can be read without decoding its header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionSummary {
    pub commit_ts: Timestamp,
    /// As returned by [`VersionRow::value_bytes`].
    pub value_bytes: usize,
    /// As returned by [`VersionRow::stored_bytes`].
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
enum ValueLocation {
    /// In the row, from this offset to its end.
    Inline {
        start: usize,
    },
    Separate {
        size_bytes: u32,
    },
}

/// The completely decoded header of a row.
struct Header {
    version: Version<ValueLocation>,
    shard: ShardId,
    skip: SkipPointer,
}

impl Header {
    /// Reverses [`Version::encode_into`]. Returns `None` if the row is malformed.
    #[inline]
    fn decode(raw: &[u8]) -> Option<Self> {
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
fn malformed(raw: &[u8]) -> Error {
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
