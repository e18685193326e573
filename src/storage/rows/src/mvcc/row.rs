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
        let Self {
            commit_ts,
            id,
            create_ts,
            number,
            lease,
            expires_unix_ms,
            original_ts,
            ..
        } = *self;
        Version {
            commit_ts,
            id,
            create_ts,
            number,
            lease,
            expires_unix_ms,
            original_ts,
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
        let (create_ts, number) = match previous.map(|row| &row.version) {
            Some(version) if version.exists_at(commit_ts) => {
                (version.create_ts, version.number + 1)
            }
            _ => (commit_ts, 1),
        };
        Self {
            commit_ts,
            id,
            create_ts,
            number,
            lease: None,
            expires_unix_ms: None,
            original_ts: None,
            value: Some(value),
        }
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
        let value_bytes = self.value.as_ref().map_or(0, Bytes::len);
        MAX_HEADER_BYTES
            + if self.separate_value().is_some() {
                size_of::<u32>()
            } else {
                value_bytes
            }
    }

    pub(super) fn encode(&self, shard: ShardId, skip: SkipPointer) -> Bytes {
        let mut buffer = BytesMut::with_capacity(self.max_encoded_bytes());
        self.encode_into(&mut buffer, shard, skip);
        buffer.freeze()
    }

    /// Writes the row to an empty buffer.
    pub(super) fn encode_into(&self, buffer: &mut BytesMut, shard: ShardId, skip: SkipPointer) {
        // Values are much shorter than 4 GiB.
        let size = self
            .separate_value()
            .map(|value| (value.len() as u32).to_be_bytes());
        let value = size
            .as_ref()
            .map_or(self.value.as_deref().unwrap_or_default(), |size| size);
        buffer.put_u8(FORMAT);
        let tombstone = if self.value.is_none() { TOMBSTONE } else { 0 };
        let separate = if size.is_some() { SEPARATE } else { 0 };
        let restored = if self.original_ts.is_some() {
            RESTORED
        } else {
            0
        };
        let expires = if self.expires_unix_ms.is_some() {
            EXPIRES
        } else {
            0
        };
        buffer.put_u8(
            tombstone
                | separate
                | restored
                | expires
                | if self.lease.is_some() { LEASE } else { 0 },
        );
        buffer.put_u64(self.commit_ts.0);
        buffer.put_u8(0);
        let age = |ts: Timestamp| self.commit_ts.0.wrapping_sub(ts.0);
        varint::put(buffer, age(self.id.seen_ts));
        buffer.put_u128(self.id.unique);
        varint::put(
            buffer,
            if self.value.is_some() {
                age(self.create_ts)
            } else {
                self.create_ts.0
            },
        );
        varint::put(buffer, self.number);
        varint::put(buffer, shard.0);
        buffer.put_u8(skip.steps);
        if skip.steps > 0 {
            varint::put(buffer, age(skip.to));
        }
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
        buffer.put_slice(value);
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
        match previous.skip {
            _ if previous.shard != shard => Self::default(),
            Self { to, steps } if (1..MAX_SKIP).contains(&steps) => Self {
                to,
                steps: steps + 1,
            },
            _ => Self {
                to: previous.version.commit_ts,
                steps: 1,
            },
        }
    }
}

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
        let (version, shard, skip) =
            decode_fields(&raw, |start, separate_bytes| match separate_bytes {
                Some(size_bytes) => StoredValue::Separate { size_bytes },
                None => StoredValue::Inline(raw.slice(start..)),
            })
            .ok_or_else(|| malformed(&raw))?;
        Ok(Self {
            version,
            shard,
            skip,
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
        self.version
            .with_value(self.version.value.as_ref().map(|_| Bytes::new()))
            .into_record()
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
        self.raw.len()
            + if self.inline_value().is_some() {
                0
            } else {
                self.value_bytes()
            }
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
    let inline_start =
        |start: usize, separate_bytes: Option<u32>| separate_bytes.is_none().then_some(start);
    let (version, ..) = decode_fields(&raw, inline_start).ok_or_else(|| malformed(&raw))?;
    let value = match version.value {
        None => None,
        Some(_) if keys_only => Some(Bytes::new()),
        Some(Some(start)) => {
            raw.advance(start);
            Some(raw)
        }
        Some(None) => VersionRow::decode(raw)?.load(view, key)?.value,
    };
    Ok(version.with_value(value).into_record())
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
        let RowParts {
            flags,
            commit_ts,
            fields,
            body,
            separate_bytes,
        } = RowParts::of(raw).ok_or_else(|| malformed(raw))?;
        let separate_bytes = separate_bytes.map(|size| size as usize);
        let stored_bytes = raw.len() + separate_bytes.unwrap_or(0);
        let mut expiry = Expiry::Never;
        if flags & EXPIRES != 0 {
            let last_field = fields.last_chunk().ok_or_else(|| malformed(raw))?;
            expiry = Expiry::from_unix_ms(u64::from_be_bytes(*last_field));
        }
        Ok(Self {
            commit_ts,
            value_bytes: separate_bytes.unwrap_or(body.len()),
            stored_bytes,
            expiry,
        })
    }
}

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
        let (header, body) = raw.split_at_checked(usize::from(*raw.get(HEADER_SIZE_AT)?))?;
        let (&[FORMAT, flags], mut rest) = header.split_first_chunk::<2>()? else {
            return None;
        };
        let commit_ts = Timestamp(take_u64(&mut rest)?);
        let separate_bytes = match flags & !(LEASE | RESTORED | EXPIRES) {
            0 => None,
            SEPARATE => Some(u32::from_be_bytes(body.try_into().ok()?)),
            TOMBSTONE if body.is_empty() => None,
            _ => return None,
        };
        Some(Self {
            flags,
            commit_ts,
            fields: rest.get(1..)?,
            body,
            separate_bytes,
        })
    }
}

/// `to_value` receives the size of the header, and the size of the value if it is stored separately.
fn decode_fields<V>(
    raw: &[u8],
    to_value: impl FnOnce(usize, Option<u32>) -> V,
) -> Option<(Version<V>, ShardId, SkipPointer)> {
    let RowParts {
        flags,
        commit_ts,
        mut fields,
        body,
        separate_bytes,
    } = RowParts::of(raw)?;
    let from_age = |age: u64| Timestamp(commit_ts.0.wrapping_sub(age));
    let exists = flags & TOMBSTONE == 0;
    let id = RequestId {
        seen_ts: from_age(varint::take(&mut fields)?),
        unique: take_u128(&mut fields)?,
    };
    let created = varint::take(&mut fields)?;
    let create_ts = if exists {
        from_age(created)
    } else {
        Timestamp(created)
    };
    let number = varint::take(&mut fields)?;
    let shard = ShardId(varint::take(&mut fields)?);
    let (&steps, mut fields) = fields.split_first()?;
    let to = if steps == 0 {
        Timestamp::ZERO
    } else {
        from_age(varint::take(&mut fields)?)
    };
    let lease = if flags & LEASE == 0 {
        None
    } else {
        Some(take_u64(&mut fields)?)
    };
    let original_ts = if flags & RESTORED == 0 {
        None
    } else {
        Some(Timestamp(take_u64(&mut fields)?))
    };
    let expires_unix_ms = if flags & EXPIRES == 0 {
        None
    } else {
        Some(take_u64(&mut fields)?)
    };
    let value = exists.then(|| to_value(raw.len() - body.len(), separate_bytes));
    let version = Version {
        commit_ts,
        id,
        create_ts,
        number,
        lease,
        expires_unix_ms,
        original_ts,
        value,
    };
    fields
        .is_empty()
        .then_some((version, shard, SkipPointer { to, steps }))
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
