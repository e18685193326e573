//! Shard histories: the rows that a shard writes about its past, sorted by time.
//!
//! A shard history has rows in four families. Their keys begin with the shard that wrote them, and a timestamp:
//!
//! ```text
//! history     shard | timestamp of the next version | key
//! garbage     shard | timestamp of the next version | key
//! request     shard | earliest commit timestamp of the request | unique part of its id | key
//! changelog   shard | commit timestamp | key
//! ```
//!
//! A split or merge copies no rows. The new or absorbing shard *inherits* the history of the other one, until its
//! safe point has passed the split or merge. So a row belongs to the shard that contains its key, which is not always
//! the shard that wrote it (see docs/decisions/storage/shard-history.md).
//!
//! A shard always writes to its own history, even if it finishes a transaction that was committed before the split.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::changelog_row::ChangelogTotals;
use crate::engine::{Family, View};
use kvorum_types::codec::ordered::take_u64;
use kvorum_types::{Direction, Error, KeyRange, Result, ShardId, Timestamp};

/// The families that store the shard histories.
pub const FAMILIES: [Family; 4] = [
    Family::History,
    Family::Request,
    Family::Garbage,
    Family::Changelog,
];

/// The size of the shard id and the timestamp at the start of each key.
pub const PREFIX_BYTES: usize = 16;

/// The history of another shard that contains earlier rows of this shard's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InheritedHistory {
    /// The shard that has written the rows.
    pub shard: ShardId,
    /// The timestamp of the split or merge. No inherited row has a later timestamp.
    pub through: Timestamp,
    /// The totals of the other shard's changelog at that time.
    pub totals: ChangelogTotals,
}

/// The histories that a shard reads.
#[derive(Clone, Copy, Debug)]
pub struct ShardHistories<'s> {
    /// The id of the shard, and of the history to which it writes.
    pub own: ShardId,
    pub inherited: &'s [InheritedHistory],
}

impl ShardHistories<'_> {
    /// Returns the histories that may contain rows of the shard with timestamps after `ts`.
    pub fn after(self, ts: Timestamp) -> impl Iterator<Item = ShardId> {
        let inherited = self
            .inherited
            .iter()
            .filter(move |history| history.through > ts);
        std::iter::once(self.own).chain(inherited.map(|history| history.shard))
    }
}

/// Appends the key of a row to `buffer`.
pub fn put_key(buffer: &mut impl BufMut, shard: ShardId, ts: Timestamp, rest: &[u8]) {
    buffer.put_u64(shard.0);
    buffer.put_u64(ts.0);
    buffer.put_slice(rest);
}

pub fn key(shard: ShardId, ts: Timestamp, rest: &[u8]) -> Bytes {
    let mut row: Vec<u8> = Vec::with_capacity(PREFIX_BYTES + rest.len());
    put_key(&mut row, shard, ts, rest);
    row.into()
}

/// Parses the key of a row into the arguments of [`key`].
///
/// # Errors
///
/// `Corrupt` if the key is too short.
pub fn parse_key(row: &Bytes) -> Result<(ShardId, Timestamp, Bytes)> {
    let shard = take_u64(&mut &row[..]);
    let (Some(shard), Some(ts)) = (shard, timestamp(row)) else {
        return Err(Error::corrupt(format!(
            "the shard history key {} is too short: rebuild this replica",
            hex::encode(row)
        )));
    };
    Ok((ShardId(shard), ts, row.slice(PREFIX_BYTES..)))
}

/// Returns the timestamp in the key of a row, or `None` if the key is too short.
pub fn timestamp(row: &[u8]) -> Option<Timestamp> {
    take_u64(&mut row.get(8..)?).map(Timestamp)
}

/// Returns the range of a shard history's rows after `after`, up to and including `through`.
pub fn between(shard: ShardId, after: Timestamp, through: Timestamp) -> KeyRange {
    let from = |ts: Timestamp| key(shard, Timestamp(ts.0.saturating_add(1)), &[]);
    KeyRange {
        start: from(after),
        end: Some(from(through)),
    }
}

/// Returns the histories that have rows in `family`, in ascending order. Reads one row of each.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a key is too short.
pub fn stored(view: &dyn View, family: Family) -> Result<Vec<ShardId>> {
    let mut shards = Vec::new();
    let mut next = Some(0);
    while let Some(first) = next {
        let rest = KeyRange::new(key(ShardId(first), Timestamp::ZERO, &[]), None);
        let Some(first_row) = view.scan(family, &rest, Direction::Forward).next() else {
            break;
        };
        let (row, _) = first_row?;
        let (shard, ..) = parse_key(&row)?;
        shards.push(shard);
        // Jump over the other rows of this history.
        next = shard.0.checked_add(1);
    }
    Ok(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_sorted_by_shard_and_timestamp() {
        let row = |shard, ts, rest: &[u8]| key(ShardId(shard), Timestamp(ts), rest);
        let rows = [
            row(1, 9, b"z"),
            row(2, 3, b"b"),
            row(2, 4, b"a"),
            row(2, 4, b"ab"),
            row(2, 5, b""),
            row(3, 1, b"a"),
        ];
        assert!(rows.is_sorted());
        let inside = between(ShardId(2), Timestamp(3), Timestamp(4));
        assert_eq!(rows.iter().filter(|row| inside.contains(row)).count(), 2);
        assert_eq!(
            parse_key(&rows[3]),
            Ok((ShardId(2), Timestamp(4), Bytes::from_static(b"ab")))
        );
        for length in 0..PREFIX_BYTES {
            assert!(parse_key(&Bytes::from(vec![0; length])).is_err());
        }
    }
}
