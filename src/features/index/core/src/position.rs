//! Positions in the commit order, from which a query can continue at any later time.
//!
//! An index contains all changes up to its watermark, and later changes have larger commit timestamps. So if a query fixes
//! all fields before an ascending `commit-ts`, new entries can only appear after those that it has read:
//!
//! ```text
//! ("acme", 17, "a")  ("acme", 20, "b") | ("acme", 20, "c")  ("acme", 31, "d")  new entries
//!                                      position
//! ```
//!
//! Users store positions. They contain neither a read timestamp nor the index's version, so they never expire, and survive
//! a rebuild.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 1 | version of the format, currently 1. The position before all entries has only this byte, and no checksum |
//! | 2 | the length of the fixed fields in the key |
//! | rest | the key of the last entry that was read, without the index's header |
//! | 4 | checksum of all bytes before it |

use bytes::{Buf, BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::layout::RowKey;
use super::{FieldSource, QueryPlan, SortOrder};
use kvorum_types::{Direction, Error, Result, key_after};

const FORMAT: u8 = 1;
/// The position before all entries.
pub(super) const START: Bytes = Bytes::from_static(&[FORMAT]);

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_be_bytes()
}

/// Returns the bytes between the format and the checksum, or `None` if this is not a complete position.
pub(super) fn contents(position: &[u8]) -> Option<&[u8]> {
    let (body, stored) = position.split_last_chunk()?;
    if *stored != checksum(body) {
        return None;
    }
    body.strip_prefix(&START[..])
}

impl QueryPlan {
    /// Returns the number of fields before `commit-ts`, if the results are rows in commit order.
    pub(super) fn commit_order_column(&self) -> Option<usize> {
        let mut columns = self.definition.entry_columns();
        let column = columns.position(|field| field.source == FieldSource::CommitTs)?;
        let is_ascending = self.direction == Direction::Forward
            && self.definition.spec().on[column].order == SortOrder::Asc;
        let is_in_order =
            is_ascending && self.grouping.is_none() && self.fixed_values.len() >= column;
        is_in_order.then_some(column)
    }

    /// Returns the position after an entry, if the results are in commit order.
    pub(super) fn position_after(&self, key: &[u8], row: &RowKey) -> Option<Bytes> {
        let fixed_bytes = row.ends[self.commit_order_column()?] - self.header.len();
        let mut position = BytesMut::from(&START[..]);
        position.put_u16(u16::try_from(fixed_bytes).expect("index keys are shorter"));
        position.put_slice(&key[self.header.len()..]);
        position.put_slice(&checksum(&position));
        Some(position.freeze())
    }

    /// Restricts the plan to the entries after a position.
    pub(super) fn continue_after(&mut self, position: &[u8]) -> Result<()> {
        if self.commit_order_column().is_none() {
            return Err(Error::invalid(format!(
                "the query of index {} can't continue after a position, because it doesn't return rows in commit order: \
                 it needs an ascending field commit-ts, and a filter with one value for each field before it",
                self.definition.name()
            )));
        }
        if position == START {
            return Ok(());
        }

        let foreign = || {
            Error::invalid(
                "the position is malformed, or comes from a query with other values for the fields before commit-ts",
            )
        };
        let mut rest = contents(position).ok_or_else(foreign)?;
        let fixed_bytes = usize::from(rest.try_get_u16().map_err(|_| foreign())?);
        let key = [&self.header[..], rest].concat();
        let fixed = key
            .get(..self.header.len() + fixed_bytes)
            .ok_or_else(foreign)?;
        if !self
            .ranges
            .iter()
            .all(|range| range.start.starts_with(fixed))
        {
            return Err(foreign());
        }

        let bound = key_after(&key);
        self.resumed_at = Some(bound.clone());
        self.skip_to(bound);
        Ok(())
    }
}
