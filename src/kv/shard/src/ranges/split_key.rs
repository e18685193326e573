//! Chooses the key at which a shard is split.
//!
//! Keys that are usually written together form a *group*: tuples with the same first elements, or the rows of a derived
//! dataset. A split keeps the largest groups together that still allow a useful result:
//!
//! ```text
//! ("ann", 1) ("ann", 2) | ("bob", 1) ("bob", 2) ("bob", 3) ("bob", 4)      split at ("bob",), not in the middle
//! ```
//!
//! The *depth* is the number of leading tuple elements that define a group. The depths 1, 2 and 3 are tried in turn. The
//! last resort is `Grouping::Minimal`, in which each key is its own group, except for keys that must never be separated.
//!
//! Like CockroachDB's [load-based splitting], a split for load counts the sampled requests on each side of a key, and
//! those that cross it. One limit applies to the crossing requests, and one to the work that remains for the busier shard.
//!
//! [load-based splitting]: https://www.cockroachlabs.com/docs/stable/load-based-splitting

use bytes::Bytes;
use itertools::Itertools;

use super::parts::{SizeEstimator, key_at_offset};
use crate::tuning;
use kvorum_rows::engine::{Family, View};
use kvorum_rows::mvcc::VersionSummary;
use kvorum_types::codec::keyspace;
use kvorum_types::{Direction, KeyRange, Operation, Result, TxnCommand, key_after, tuple};

/// The groupings to try, from the largest groups to the smallest.
const GROUPINGS: [Grouping; 4] = [
    Grouping::Depth(1),
    Grouping::Depth(2),
    Grouping::Depth(3),
    Grouping::Minimal,
];
/// A request that crosses the split key becomes two steps in each shard: a prepare, and the release of its locks.
const CROSSING_WORK: usize = 2;

/// Which keys a split keeps together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grouping {
    /// Tuples that agree in this number of leading elements, and the rows of a dataset.
    Depth(usize),
    /// Only the keys that must never be separated: the system rows, and the rows of a partition.
    Minimal,
}

/// Returns the key before which `range` has about the fraction `share` of its current rows, by size. There are rows on
/// both sides of the key. Returns `None` if the range can't be split. Reads only a few rows of a large range.
///
/// # Errors
///
/// Errors of the engine, and `Corrupt` if a row is malformed.
pub fn split_key_for_size(
    view: &dyn View,
    range: &KeyRange,
    share: f64,
    estimate: SizeEstimator<'_>,
) -> Result<Option<Bytes>> {
    let Some(first) = first_key(view, range, Direction::Forward)? else {
        return Ok(None);
    };

    // Find the key at the intended offset.
    let is_large = estimate(range) > tuning::MAX_MEASURED_BYTES;
    let estimate = if is_large { Some(estimate) } else { None };
    let rows = MeasuredRows {
        view,
        range,
        estimate,
    };
    let total_bytes = rows.bytes_before(range.end.clone())?;
    let offset_bytes = total_bytes.min((total_bytes as f64 * share) as u64);
    let Some(key) = rows.key_at(offset_bytes)? else {
        return Ok(None);
    };

    // Move to the nearest boundary of a group. If that is too far away, try smaller groups.
    let tolerance_bytes =
        offset_bytes.min(total_bytes - offset_bytes) * tuning::MAX_DEVIATION_PERCENT / 100;
    for grouping in GROUPINGS {
        let key_in_next_group = match group(&key, grouping).end {
            Some(end) => rows.key_from(end)?,
            None => None,
        };

        // The candidates are the start of the key's group, and the start of the next one. A candidate at or before the
        // first row would leave the left part empty.
        let mut candidates = Vec::new();
        for key in [&key].into_iter().chain(&key_in_next_group) {
            if let Some(at) = group_start(key, grouping)
                && at > first
            {
                let deviation_bytes = rows.bytes_before(Some(at.clone()))?.abs_diff(offset_bytes);
                candidates.push((deviation_bytes, at));
            }
        }

        let is_last_resort = grouping == Grouping::Minimal;
        if let Some((deviation_bytes, at)) = candidates.into_iter().min()
            && (deviation_bytes <= tolerance_bytes || is_last_resort)
        {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

struct MeasuredRows<'a> {
    view: &'a dyn View,
    range: &'a KeyRange,
    /// `None` if the rows are read to measure them.
    estimate: Option<SizeEstimator<'a>>,
}

impl MeasuredRows<'_> {
    fn bytes_before(&self, end: Option<Bytes>) -> Result<u64> {
        let range = KeyRange::new(self.range.start.clone(), end);
        if let Some(estimate) = self.estimate {
            return Ok(estimate(&range));
        }
        let rows = self.view.scan(Family::Current, &range, Direction::Forward);
        rows.map(|row| row.and_then(|(key, raw)| row_bytes(&key, &raw)))
            .sum()
    }

    /// Returns the key of the row at an offset, or of the last row if there is none.
    fn key_at(&self, offset_bytes: u64) -> Result<Option<Bytes>> {
        let found = match self.estimate {
            Some(estimate) => self.key_from(key_at_offset(self.range, offset_bytes, estimate))?,
            None => self.read_up_to(offset_bytes)?,
        };
        if found.is_some() {
            Ok(found)
        } else {
            first_key(self.view, self.range, Direction::Reverse)
        }
    }

    fn read_up_to(&self, offset_bytes: u64) -> Result<Option<Bytes>> {
        let mut read_bytes = 0;
        for row in self
            .view
            .scan(Family::Current, self.range, Direction::Forward)
        {
            let (key, raw) = row?;
            read_bytes += row_bytes(&key, &raw)?;
            if read_bytes > offset_bytes {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    fn key_from(&self, start: Bytes) -> Result<Option<Bytes>> {
        let rest = KeyRange::new(start.max(self.range.start.clone()), self.range.end.clone());
        first_key(self.view, &rest, Direction::Forward)
    }
}

fn row_bytes(key: &[u8], raw: &[u8]) -> Result<u64> {
    Ok((key.len() + VersionSummary::of(raw)?.stored_bytes) as u64)
}

fn first_key(view: &dyn View, range: &KeyRange, direction: Direction) -> Result<Option<Bytes>> {
    if range.is_empty() {
        return Ok(None);
    }
    let first = view
        .scan(Family::Current, range, direction)
        .next()
        .transpose()?;
    Ok(first.map(|(key, _)| key))
}

/// Returns the range in which a split key would divide an operation. The result shares no memory with the operation.
pub fn request_span(operation: &Operation) -> Option<KeyRange> {
    let mut keys = operation.keys();
    let part = operation.txn_part();

    // The keys of the later steps of two-phase commit don't have to be in the same shard.
    if part.is_none() && matches!(operation, Operation::Txn(_)) {
        keys.truncate(1);
    }
    let (mut first, last) = keys.into_iter().minmax().into_option()?;

    // Include the ranges of a transaction. `None` is unbounded.
    let mut end = Some(key_after(last));
    if let Some(part) = part {
        for range in part.all_ranges() {
            first = first.min(&range.start);
            end = match (end, &range.end) {
                (Some(end), Some(range_end)) => Some(end.max(range_end.clone())),
                _ => None,
            };
        }
    }
    Some(KeyRange::new(
        Bytes::copy_from_slice(first),
        end.as_deref().map(Bytes::copy_from_slice),
    ))
}

/// Returns the first key after its own part that a step of two-phase commit names. It is in a later shard. The result shares
/// no memory with the operation.
pub fn next_key_of_txn(operation: &Operation) -> Option<Bytes> {
    let (part, others): (_, Vec<&Bytes>) = match operation {
        Operation::Txn(TxnCommand::Prepare {
            primary,
            part,
            listed,
        }) => (part, listed.iter().flatten().chain([primary]).collect()),
        Operation::Txn(TxnCommand::CommitPrimary { part, prepared, .. }) => {
            let starts = prepared.spans.iter().map(|span| &span.start);
            (part, starts.collect())
        }
        _ => return None,
    };
    let end = part.span()?.end?;
    let next = others.into_iter().filter(|key| **key >= end).min()?;
    Some(Bytes::copy_from_slice(next))
}

/// Returns a key that divides the work of the sampled requests in `range`. Returns `None` if no split would help, because
/// most requests use the same key, or too many would need two-phase commit.
///
/// Never divides a dataset, because a dataset in a single shard is updated without locks.
pub fn split_key_for_load(sample: &[KeyRange], range: &KeyRange) -> Option<Bytes> {
    let spans: Vec<KeyRange> = sample
        .iter()
        .filter_map(|span| span.intersect(range))
        .collect();
    let starts: Vec<Bytes> = spans
        .iter()
        .map(|span| span.start.clone())
        .sorted()
        .collect();
    let ends: Vec<Bytes> = spans
        .into_iter()
        .filter_map(|span| span.end)
        .sorted()
        .collect();

    // After a split, the busier shard has the requests on its side, and those that cross the split key.
    let remaining_work = |at: &Bytes| {
        let left = ends.partition_point(|end| end <= at);
        let right = starts.len() - starts.partition_point(|start| start < at);
        let crossing = starts.len() - left - right;
        let divides_few = crossing * 100 <= starts.len() * tuning::MAX_CROSSING_PERCENT as usize;
        divides_few.then(|| left.max(right) + CROSSING_WORK * crossing)
    };
    for grouping in GROUPINGS {
        let best = starts
            .iter()
            .filter_map(|key| group_start(key, grouping))
            .filter(|at| *at > range.start && !keyspace::is_inside_dataset(at))
            .filter_map(|at| Some((remaining_work(&at)?, at)))
            .min();
        if let Some((work, at)) = best
            && work * 100 <= starts.len() * tuning::MAX_WORK_PERCENT
        {
            return Some(at);
        }
    }
    None
}

/// Returns the split key at the start of a key's group, or `None` if a shard can't begin there.
fn group_start(key: &Bytes, grouping: Grouping) -> Option<Bytes> {
    keyspace::split_key_before(&group(key, grouping).start)
}

/// Returns the range of the keys in the same group as `key`.
fn group(key: &Bytes, grouping: Grouping) -> KeyRange {
    let prefix = |length: usize| KeyRange::prefix(key.slice(..length.min(key.len())));
    let group = match (key.first().copied(), grouping) {
        (Some(keyspace::SYSTEM), _) => Some(prefix(1)),
        (Some(keyspace::PARTITIONED), _) => keyspace::split_key_before(key).map(KeyRange::prefix),
        (Some(keyspace::DERIVED), Grouping::Depth(_)) => {
            Some(prefix(keyspace::DATASET_PREFIX_BYTES))
        }
        (Some(keyspace::USER), Grouping::Depth(depth)) => tuple_group(key, depth),
        _ => None,
    };
    group.unwrap_or_else(|| KeyRange::single(key.clone()))
}

/// Returns the range of the tuples that share the first `depth` elements of a user key. `None` if the key is not a tuple,
/// has fewer elements, or encodes them differently than `tuple::encode`.
fn tuple_group(key: &[u8], depth: usize) -> Option<KeyRange> {
    let elements = tuple::decode(key.get(1..)?).ok()?;
    let start = keyspace::user_key(&tuple::encode(elements.get(..depth)?));
    let end = tuple::range(&start).end;
    key.starts_with(&start).then_some(KeyRange { start, end })
}
