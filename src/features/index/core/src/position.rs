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
//! a rebuild that keeps the rows and their order.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 1 | the format: 1 or 2. The position before all entries is only the byte 1, and is valid in every index |
//! | 16, 8 | in format 2: the ids of the cluster and of the index |
//! | 8 | in format 2: the digest of those parts of the definition that select and order the rows |
//! | 2 | the length of the fixed fields in the key |
//! | rest | the key of the last entry that was read, without the index's header |
//! | 4 | checksum of all bytes before it |
//!
//! A reader produces format 1, and [`position_with_origin`] converts it. Cluster version 4 returns format 1 to users, and
//! every index accepts it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::layout::RowKey;
use super::{Datum, FieldSource, IndexDefinition, MissingFieldPolicy, QueryPlan, SortOrder};
use kvorum_types::codec::ordered;
use kvorum_types::{ClusterId, Direction, Error, Result, Timestamp, key_after};

const WITHOUT_ORIGIN: u8 = 1;
const WITH_ORIGIN: u8 = 2;
/// The position before all entries.
pub(super) const START: Bytes = Bytes::from_static(&[WITHOUT_ORIGIN]);

/// The index that has returned a position. The caller of [`plan`](super::plan) must check that it has the same history as
/// the queried index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PositionOrigin {
    /// The cluster of the index.
    pub cluster: ClusterId,
    /// The id of the index.
    pub index_id: u64,
    /// The commit timestamp of the last row that was read.
    pub commit_ts: Timestamp,
}

/// The parts of a position other than [`START`].
pub(super) struct Position<'p> {
    /// The cluster, the id of the index, and its [`order_digest`].
    index: Option<(ClusterId, u64, u64)>,
    fixed_bytes: u16,
    key: &'p [u8],
}

impl<'p> Position<'p> {
    /// Returns `None` if this is not a complete position.
    pub(super) fn decode(position: &'p [u8]) -> Option<Self> {
        let (mut body, stored) = position.split_last_chunk()?;
        if *stored != checksum(body) {
            return None;
        }
        let index = match body.try_get_u8().ok()? {
            WITHOUT_ORIGIN => None,
            WITH_ORIGIN => Some((
                ClusterId(body.try_get_u128().ok()?),
                body.try_get_u64().ok()?,
                body.try_get_u64().ok()?,
            )),
            _ => return None,
        };
        let fixed_bytes = body.try_get_u16().ok()?;
        Some(Self {
            index,
            fixed_bytes,
            key: body,
        })
    }

    fn encode(&self) -> Bytes {
        let mut position = BytesMut::new();
        match self.index {
            None => position.put_u8(WITHOUT_ORIGIN),
            Some((cluster, index_id, digest)) => {
                position.put_u8(WITH_ORIGIN);
                position.put_u128(cluster.0);
                position.put_u64(index_id);
                position.put_u64(digest);
            }
        }
        position.put_u16(self.fixed_bytes);
        position.put_slice(self.key);
        position.put_slice(&checksum(&position));
        position.freeze()
    }

    fn commit_ts(&self) -> Option<Timestamp> {
        let mut rest = self.key.get(self.fixed_bytes.into()..)?;
        match Datum::take(SortOrder::Asc, &mut rest)? {
            Datum::Number(number) => number.to_string().parse().ok().map(Timestamp),
            _ => None,
        }
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_be_bytes()
}

/// Returns the digest of what determines the entries of an index and their order. Stored positions contain it, so it must
/// never change for an existing definition.
fn order_digest(definition: &IndexDefinition) -> u64 {
    let spec = definition.spec();
    let mut parts = BytesMut::new();
    ordered::put_bytes(&mut parts, &spec.prefix);
    ordered::put_bytes(&mut parts, spec.filter.as_bytes());
    parts.put_u8(spec.prefix_is_tuple.into());
    parts.put_u8((spec.missing == MissingFieldPolicy::Skip).into());
    for field in &spec.on {
        let datum_type = field.datum_type.map_or("", |datum_type| datum_type.name());
        ordered::put_bytes(&mut parts, field.source.to_string().as_bytes());
        ordered::put_bytes(&mut parts, datum_type.as_bytes());
        parts.put_u8((field.order == SortOrder::Desc).into());
        parts.put_u8(field.ignores_case.into());
    }
    xxh3_64(&parts)
}

/// Returns a [reader's position](super::IndexReader::position) in the format that names its cluster and its index.
pub fn position_with_origin(
    position: &Bytes,
    cluster: ClusterId,
    definition: &IndexDefinition,
) -> Bytes {
    let Some(parts) = Position::decode(position) else {
        // The position before all entries.
        return position.clone();
    };
    let index = Some((cluster, definition.id(), order_digest(definition)));
    Position { index, ..parts }.encode()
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
        let position = Position {
            index: None,
            fixed_bytes: u16::try_from(fixed_bytes).expect("index keys are shorter"),
            key: &key[self.header.len()..],
        };
        Some(position.encode())
    }

    /// Returns the origin of the position after which the query continues, if the position names it.
    pub fn position_origin(&self) -> Option<PositionOrigin> {
        self.position_origin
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
        let position = Position::decode(position).ok_or_else(foreign)?;
        if let Some((cluster, index_id, digest)) = position.index {
            if digest != order_digest(&self.definition) {
                return Err(Error::invalid(format!(
                    "the position belongs to another index than {}, or to a version with other rows or another order: \
                     repeat the query without a position, and skip the rows that you have read with a filter on the \
                     commit timestamp",
                    self.definition.name()
                )));
            }
            self.position_origin = Some(PositionOrigin {
                cluster,
                index_id,
                commit_ts: position.commit_ts().ok_or_else(foreign)?,
            });
        }

        let key = [&self.header[..], position.key].concat();
        let fixed = key
            .get(..self.header.len() + usize::from(position.fixed_bytes))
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
