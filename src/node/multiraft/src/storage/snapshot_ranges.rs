//! Orders the rows of a snapshot, and divides them into *ranges*: the units that are verified, synced and compared.
//!
//! The rows are sorted by their family, and then by key. A range can cross from one family into the next. It is read and
//! sent in smaller *chunks*.
//!
//! ```text
//! rows      current a … m … z | history … | lock … | value a … k … z | garbage …
//! ranges    [ 1         )[ 2          )[ 3                     )[ 4            )
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::tuning::MAX_CHUNK_READ_BYTES;
use kvorum_protocol::internal::v1::SnapshotRow;
use kvorum_rows::engine::{Engine, Family, View};
use kvorum_rows::mvcc::{GcWatermark, ShardRows};
use kvorum_rows::shard_history;
use kvorum_shard::{ShardState, may_drop};
use kvorum_types::{Direction, Error, KeyRange, Result, Timestamp, codec};

/// A position among the rows of a snapshot, which are sorted by the number of their family, and then by key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct RowPosition {
    family: u32,
    key: Bytes,
}

impl RowPosition {
    pub fn start() -> Self {
        Self {
            family: 1,
            key: Bytes::new(),
        }
    }

    pub fn end() -> Self {
        Self {
            family: u32::MAX,
            key: Bytes::new(),
        }
    }

    /// Returns the position at which the next range begins.
    pub fn after(ranges: &[SnapshotRange]) -> Self {
        match ranges.last() {
            Some(last) => last.end.clone(),
            None => Self::start(),
        }
    }
}

/// Identifies the rows from `start` up to, but not including, `end`. Equal ranges have the same rows, even if they
/// come from different snapshots.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRange {
    pub start: RowPosition,
    pub end: RowPosition,
    /// The size of the keys and values.
    pub size_bytes: u64,
    pub digest: u128,
}

impl SnapshotRange {
    /// Returns the keys of the range, if it lies within `family`.
    pub fn keys_within(&self, family: Family) -> Option<KeyRange> {
        let is_within = family_number(family) == Some(self.start.family)
            && self.start.family == self.end.family;
        if !is_within {
            return None;
        }
        Some(KeyRange::new(
            self.start.key.clone(),
            Some(self.end.key.clone()),
        ))
    }
}

/// Returns a digest of the bounds and rows of all ranges.
pub(crate) fn list_digest(ranges: &[SnapshotRange]) -> u128 {
    xxh3_128(&codec::encode_message(ranges))
}

/// Computes the digest of a range, regardless of how its rows are divided into chunks.
#[derive(Default)]
pub(crate) struct RangeHasher {
    hasher: Box<Xxh3>,
    pub size_bytes: u64,
}

impl RangeHasher {
    pub fn add(&mut self, rows: &[SnapshotRow]) {
        for row in rows {
            self.hasher.update(&row.family.to_be_bytes());
            for bytes in [&row.key, &row.value] {
                self.hasher.update(&(bytes.len() as u64).to_be_bytes());
                self.hasher.update(bytes);
                self.size_bytes += bytes.len() as u64;
            }
        }
    }

    pub fn finish(&self, start: RowPosition, end: RowPosition) -> SnapshotRange {
        SnapshotRange {
            start,
            end,
            size_bytes: self.size_bytes,
            digest: self.hasher.digest128(),
        }
    }
}

/// The rows for one message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RowChunk {
    /// Can be empty if many rows of other shards were skipped.
    pub rows: Vec<SnapshotRow>,
    pub size_bytes: u64,
    /// The position at which the next chunk begins.
    pub next: RowPosition,
}

/// The parts of the store that contain the rows of a snapshot, in ascending order.
#[derive(Clone)]
pub(crate) struct SnapshotSpans {
    parts: Vec<ShardRows>,
    /// The part of the shard's history after the snapshot. Estimates of the size leave it out.
    later_history: KeyRange,
    /// Each replica deletes expired rows at its own times. Snapshots omit them, so that they don't count as differences.
    watermark: GcWatermark,
}

impl SnapshotSpans {
    pub fn new(view: &dyn View, state: &ShardState) -> Result<Self> {
        let spans = state.spans();
        let mut all = Vec::new();
        for family in Family::SHARD_DATA {
            all.extend(spans.needed_rows(view, family, state.gc_watermark())?);
        }
        all.sort_by_key(|rows| family_number(rows.family));
        Ok(Self {
            parts: all,
            watermark: state.gc_watermark(),
            later_history: shard_history::between(
                state.descriptor.id,
                state.closed,
                Timestamp::MAX,
            ),
        })
    }

    /// Returns the parts between two positions, with the numbers of their families.
    fn between(&self, start: &RowPosition, end: &RowPosition) -> Vec<(u32, ShardRows)> {
        let mut parts = Vec::new();
        for part in &self.parts {
            let Some(number) = family_number(part.family) else {
                continue;
            };
            if number < start.family || number > end.family {
                continue;
            }

            // A position limits only the keys of its own family.
            let mut keys = KeyRange::all();
            if number == start.family {
                keys.start = start.key.clone();
            }
            if number == end.family {
                keys.end = Some(end.key.clone());
            }
            if let Some(range) = part.range.intersect(&keys) {
                let rows = ShardRows {
                    range,
                    ..part.clone()
                };
                parts.push((number, rows));
            }
        }
        parts
    }

    /// Estimates the disk space of the rows between two positions.
    pub fn disk_bytes(&self, engine: &dyn Engine, start: &RowPosition, end: &RowPosition) -> u64 {
        let mut total_bytes = 0;
        for (_, part) in self.between(start, end) {
            let mut range = part.range;
            let is_history = shard_history::FAMILIES.contains(&part.family);
            if is_history && range.intersect(&self.later_history).is_some() {
                range.end = Some(self.later_history.start.clone());
            }
            if !range.is_empty() {
                total_bytes += engine.approximate_bytes(part.family, &range);
            }
        }
        total_bytes
    }

    /// Reads the rows between two positions, and stops after the row that reaches `max_bytes`.
    pub fn read(
        &self,
        view: &dyn View,
        start: &RowPosition,
        end: &RowPosition,
        max_bytes: u64,
    ) -> Result<RowChunk> {
        let mut chunk = RowChunk {
            rows: Vec::new(),
            size_bytes: 0,
            next: end.clone(),
        };
        let mut read_bytes = 0;
        'parts: for (family, part) in self.between(start, end) {
            for row in view.scan(part.family, &part.range, Direction::Forward) {
                let (key, value) = row?;
                let size_bytes = (key.len() + value.len()) as u64;
                read_bytes += size_bytes;

                // Skip expired rows, and those of other shards, which some families mix in.
                let watermark = self.watermark.of(part.family);
                if part.contains(&key) && !may_drop(part.family, &key, &value, watermark) {
                    chunk.size_bytes += size_bytes;
                    chunk.rows.push(SnapshotRow {
                        family,
                        key: key.clone(),
                        value,
                    });
                }
                if chunk.size_bytes >= max_bytes || read_bytes >= MAX_CHUNK_READ_BYTES {
                    chunk.next = RowPosition {
                        family,
                        key: kvorum_types::key_after(&key),
                    };
                    break 'parts;
                }
            }
        }
        metrics::counter!("kvorum_snapshot_read_bytes_total").increment(read_bytes);
        kvorum_platform::count_work("snapshot_read_bytes", read_bytes);
        Ok(chunk)
    }
}

/// Returns the number of a family in the network protocol, or `None` if snapshots don't contain the family.
/// The numbers must never change.
const fn family_number(family: Family) -> Option<u32> {
    match family {
        Family::Current => Some(1),
        Family::History => Some(2),
        Family::Lock => Some(3),
        Family::Txn => Some(4),
        Family::Changelog => Some(5),
        Family::Request => Some(6),
        Family::Value => Some(7),
        Family::Garbage => Some(8),
        Family::Expiry => Some(9),
        Family::Group => None,
    }
}

pub(super) fn family_of(number: u32) -> Result<Family> {
    Family::SHARD_DATA
        .into_iter()
        .find(|family| family_number(*family) == Some(number))
        .ok_or_else(|| {
            Error::corrupt(format!(
                "a snapshot has rows of the unknown family {number}: is its sender a newer version?"
            ))
        })
}
