//! Determines which rows of a [`Family`] belong to a key range or to a shard.
//!
//! A shard owns a range of *internal keys*, which are keys with the prefix of their keyspace. The key of a *row* in the
//! engine contains such a key, at a place that depends on the family:
//!
//! ```text
//! family                         key of a row                            rows of different shards
//! current                        internal key                            in separate ranges
//! lock, txn, value               encoded internal key | ...              in separate ranges
//! history, garbage, changelog    shard | timestamp | internal key        mixed
//! request                        shard | timestamp | id | internal key   mixed
//! expiry                         due time | internal key                 mixed
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use crate::engine::{Engine, Family, KeyValue, View};
use crate::{expiry_queue, shard_history, varint};
use kvorum_types::codec::ordered;
use kvorum_types::{Direction, Error, KeyRange, RequestId, Result, ShardId, Timestamp};

/// The size of a key in `request` without the internal key.
pub(super) const REQUEST_PREFIX_BYTES: usize = shard_history::PREFIX_BYTES + 16;

/// Returns the range of the rows in `family` that belong to a range of internal keys.
///
/// In `current`, the key of a row is the internal key itself. In `lock`, `txn` and `value`, it starts with the ordered
/// encoding of the internal key, so the rows are sorted like the internal keys. The other families are not
/// organized by key, and the returned range is empty. For the histories of a shard, use
/// [`ReplicaSpans`](super::ReplicaSpans).
pub fn family_range(family: Family, range: &KeyRange) -> KeyRange {
    match family {
        Family::Current => range.clone(),
        Family::Lock | Family::Txn | Family::Value => KeyRange {
            start: ordered_key(&range.start),
            end: range.end.as_ref().map(|end| ordered_key(end)),
        },
        Family::Group
        | Family::History
        | Family::Changelog
        | Family::Request
        | Family::Garbage
        | Family::Expiry => KeyRange::new(Bytes::new(), Some(Bytes::new())),
    }
}

/// Returns the approximate size of the keys and values in a range of internal keys, in bytes on disk. It includes
/// large values that were superseded, until they are deleted.
pub fn approximate_bytes(engine: &dyn Engine, range: &KeyRange) -> u64 {
    let families = [Family::Current, Family::Value].into_iter();
    families
        .map(|family| engine.approximate_bytes(family, &family_range(family, range)))
        .sum()
}

/// The rows of one family that belong to a shard. Snapshots of the shard contain these rows.
///
/// In the families that are sorted by key, these rows are next to each other. In a shard history and in the expiry
/// queue, they can be mixed with the rows of other shards. [`ReplicaSpans`](super::ReplicaSpans) narrows the search
/// to the relevant histories.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardRows {
    pub family: Family,
    /// The range in which the rows are searched.
    pub range: KeyRange,
    /// The shard's range of internal keys, if `range` also contains rows of other shards.
    pub mixed: Option<KeyRange>,
}

impl ShardRows {
    pub fn new(family: Family, range: &KeyRange) -> Self {
        match family {
            Family::History
            | Family::Changelog
            | Family::Request
            | Family::Garbage
            | Family::Expiry => Self {
                family,
                range: KeyRange::all(),
                mixed: Some(range.clone()),
            },
            _ => Self {
                family,
                range: family_range(family, range),
                mixed: None,
            },
        }
    }

    /// Returns whether the row with this key belongs to the shard.
    pub fn contains(&self, row: &[u8]) -> bool {
        if !self.range.contains(row) {
            return false;
        }
        let Some(own_keys) = &self.mixed else {
            return true;
        };
        mixed_key(self.family, row).is_some_and(|key| own_keys.contains(key))
    }

    /// Returns the rows of the shard in ascending order.
    pub fn scan<'v>(&'v self, view: &'v dyn View) -> impl Iterator<Item = Result<KeyValue>> + 'v {
        view.scan(self.family, &self.range, Direction::Forward)
            .filter(|row| match row {
                Ok((key, _)) => self.mixed.is_none() || self.contains(key),
                Err(_) => true,
            })
    }
}

/// Returns the internal key from a row key, or `None` if the family doesn't mix the rows of different shards.
pub fn mixed_key(family: Family, row: &[u8]) -> Option<&[u8]> {
    match family {
        Family::Expiry => row.get(expiry_queue::PREFIX_BYTES..),
        Family::Request => row.get(REQUEST_PREFIX_BYTES..),
        Family::History | Family::Garbage | Family::Changelog => {
            row.get(shard_history::PREFIX_BYTES..)
        }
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

/// Appends the key of a row in `request`. Its timestamp is the first one at which the request could have been
/// committed. Once the safe point has reached this timestamp, the request is refused as too old. So these rows
/// are deleted by the same rule as the rows of `history`.
pub(super) fn put_request_key(buffer: &mut impl BufMut, shard: ShardId, key: &[u8], id: RequestId) {
    let earliest_commit = Timestamp(id.seen_ts.0.saturating_add(1));
    shard_history::put_key(buffer, shard, earliest_commit, &id.unique.to_be_bytes());
    buffer.put_slice(key);
}

/// Appends the value of a row in `request` or `garbage`: a timestamp, as its distance from `base`.
pub(super) fn put_ts(buffer: &mut impl BufMut, ts: Timestamp, base: Timestamp) {
    varint::put(buffer, ts.0.wrapping_sub(base.0));
}

/// Decodes the result of [`put_ts`].
pub(super) fn decode_ts(value: &[u8], base: Timestamp) -> Result<Timestamp> {
    let mut rest = value;
    match varint::take(&mut rest) {
        Some(distance) if rest.is_empty() => Ok(Timestamp(base.0.wrapping_add(distance))),
        _ => Err(Error::corrupt(format!(
            "{} is not a timestamp: rebuild this replica",
            hex::encode(value)
        ))),
    }
}

/// Splits the key of a row in `history` into the timestamp at which the version was superseded, and the
/// internal key. Returns `None` if the row key is too short.
pub(super) fn history_entry(row: &[u8]) -> Option<(Timestamp, &[u8])> {
    let superseded_at = shard_history::timestamp(row)?;
    let key = row.get(shard_history::PREFIX_BYTES..)?;
    Some((superseded_at, key))
}
