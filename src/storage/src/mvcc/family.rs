//! Determines which rows of a [`Family`] belong to a key range or to a shard.

use bytes::{BufMut, Bytes, BytesMut};

use crate::changelog_row;
use crate::engine::{Engine, Family, KeyValue, View};
use kvorum_types::codec::ordered;
use kvorum_types::{Direction, Error, KeyRange, RequestId, Result, Timestamp};

const REQUEST_ID_BYTES: usize = 8 + 16;

/// Returns the range of the rows in `family` that belong to a range of internal keys.
///
/// In `current`, the key of a row is the internal key itself. In `lock`, `txn` and `value`, it starts with the ordered
/// encoding of the internal key, so the rows are sorted like the internal keys. The other families are not
/// organized by key, and the returned range is empty. For the history and the changelog of a shard, use
/// [`ShardRows`].
pub fn family_range(family: Family, range: &KeyRange) -> KeyRange {
    match family {
        Family::Current => range.clone(),
        Family::Lock | Family::Txn | Family::Value => {
            KeyRange { start: ordered_key(&range.start), end: range.end.as_ref().map(|end| ordered_key(end)) }
        }
        Family::Group | Family::History | Family::Changelog | Family::Request | Family::Garbage => {
            KeyRange::new(Bytes::new(), Some(Bytes::new()))
        }
    }
}

/// Returns the approximate size of the keys and values in a range of internal keys, in bytes on disk. It includes
/// large values that were superseded, until they are deleted.
pub fn approximate_bytes(engine: &dyn Engine, range: &KeyRange) -> u64 {
    let families = [Family::Current, Family::Value].into_iter();
    families.map(|family| engine.approximate_bytes(family, &family_range(family, range))).sum()
}

/// The rows of one family that belong to a shard. Snapshots of the shard contain these rows.
///
/// In some families, these rows are next to each other. In the others, the rows of different shards are
/// mixed: `history`, `request` and `garbage` are sorted by time, and the changelog by the shard that wrote each
/// row. After a split, older changes of the new shard's keys are still among the rows that the old shard
/// wrote. To find the rows of one shard in these families, the whole family is read. This is slow, but
/// rarely necessary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRows {
    pub family: Family,
    /// The range that contains all rows of the shard.
    pub range: KeyRange,
    /// The shard's range of internal keys, if `range` also contains rows of other shards.
    pub mixed: Option<KeyRange>,
}

impl ShardRows {
    pub fn new(family: Family, range: &KeyRange) -> Self {
        match family {
            Family::History | Family::Changelog | Family::Request | Family::Garbage => {
                Self { family, range: KeyRange::all(), mixed: Some(range.clone()) }
            }
            _ => Self { family, range: family_range(family, range), mixed: None },
        }
    }

    /// Returns whether the row with this key belongs to the shard.
    pub fn contains(&self, row: &[u8]) -> bool {
        self.range.contains(row)
            && self
                .mixed
                .as_ref()
                .is_none_or(|keys| mixed_key(self.family, row).is_some_and(|key| keys.contains(key)))
    }

    /// Returns the rows of the shard in ascending order.
    pub fn scan<'v>(&'v self, view: &'v dyn View) -> impl Iterator<Item = Result<KeyValue>> + 'v {
        view.scan(self.family, &self.range, Direction::Forward).filter(|row| match row {
            Ok((key, _)) => self.mixed.is_none() || self.contains(key),
            Err(_) => true,
        })
    }
}

/// Returns the internal key from a row key, or `None` if the family doesn't mix the rows of different shards.
pub fn mixed_key(family: Family, row: &[u8]) -> Option<&[u8]> {
    match family {
        Family::Changelog => changelog_row::changed_key(row),
        Family::Request => row.get(REQUEST_ID_BYTES..),
        Family::History | Family::Garbage => history_entry(row).map(|(_, key)| key),
        Family::Group | Family::Current | Family::Lock | Family::Txn | Family::Value => None,
    }
}

fn ordered_key(key: &[u8]) -> Bytes {
    let mut encoded = BytesMut::with_capacity(key.len() + 2);
    ordered::put_bytes(&mut encoded, key);
    encoded.freeze()
}

/// Returns the key of the row in `value` that contains the value committed at `commit_ts`.
pub(super) fn value_key(key: &[u8], commit_ts: Timestamp) -> Bytes {
    let mut row = BytesMut::with_capacity(key.len() + 2 + 8);
    ordered::put_bytes(&mut row, key);
    row.put_u64(commit_ts.0);
    row.freeze()
}

/// Returns the key of a row in `request`. It begins with the first timestamp at which the request could have been
/// committed. Once the safe point has reached this timestamp, the request is refused as too old. So these rows
/// are deleted by the same rule as the rows of `history`.
pub(super) fn request_key(key: &[u8], id: RequestId) -> Bytes {
    let mut row = BytesMut::with_capacity(REQUEST_ID_BYTES + key.len());
    row.put_u64(id.seen_ts.0.saturating_add(1));
    row.put_u128(id.unique);
    row.put_slice(key);
    row.freeze()
}

/// Returns the key of a row in `history`. The row contains the version of `key` that was superseded at
/// `superseded_at`. The rows are sorted by time, so new rows are always added at the end, which is cheap.
pub(super) fn history_key(key: &[u8], superseded_at: Timestamp) -> Bytes {
    let mut row = BytesMut::with_capacity(8 + key.len());
    row.put_u64(superseded_at.0);
    row.put_slice(key);
    row.freeze()
}

/// Decodes the value of a row in `request` or `garbage`.
pub(super) fn decode_ts(value: &[u8]) -> Result<Timestamp> {
    let malformed =
        |_| Error::corrupt(format!("{} is not a timestamp: rebuild this replica", hex::encode(value)));
    value.try_into().map(|bytes| Timestamp(u64::from_be_bytes(bytes))).map_err(malformed)
}

/// Splits the key of a row in `history` into the timestamp at which the version was superseded, and the
/// internal key. Returns `None` if the row key is too short.
pub(super) fn history_entry(row: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (superseded_at, key) = row.split_first_chunk::<8>()?;
    Some((Timestamp(u64::from_be_bytes(*superseded_at)), key))
}

/// Returns the range of the rows in `history` whose versions were superseded after `after`, and at or before
/// `through`.
pub(super) fn superseded_between(after: Timestamp, through: Timestamp) -> KeyRange {
    let next = |ts: Timestamp| ts.0.checked_add(1).map(|next| history_key(&[], Timestamp(next)));
    let start = if after == Timestamp::ZERO { Some(Bytes::new()) } else { next(after) };
    KeyRange { start: start.unwrap_or_default(), end: next(through) }
}
