//! Stores the rows of shard histories in blocks, because RocksDB's cost depends mostly on the number of its rows.
//!
//! The keys that share their first eight bytes form a *stream*. Rows beyond the end of their stream are packed. A block
//! is a row of a second column family, under the key of its last row. All other rows are *loose*: they are stored one by
//! one, and take precedence over packed rows.
//!
//! ```text
//! written back          blocks                        loose
//! 1 2 3 5               5 → [1 2 3 5]
//! 4 6 7 8               5 → [1 2 3 5], 8 → [6 7 8]    4
//! ```
//!
//! Blocks therefore never overlap, and the first block at or after a key is the only one that can contain it.

use bytes::Bytes;
use rocksdb::ColumnFamily;

use super::database::{Database, TableReader};
use kvorum_rows::engine::rows::{self, EncodedRows, RowWrite};
use kvorum_rows::engine::{Family, KeyValue, RowIter};
use kvorum_types::{Direction, Error, KeyRange, Result};

const BLOCK_BYTES: usize = 16 * 1024;
/// For fewer rows, finding the end of their stream costs more than packing saves.
const MIN_PACKED_ROWS: usize = 16;

pub(super) fn stream_of(key: &[u8]) -> Option<u64> {
    key.first_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the first key after the stream of `key`.
fn after_stream(key: &[u8]) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(
        &stream_of(key)?.checked_add(1)?.to_be_bytes(),
    ))
}

fn check_complete(rest: &EncodedRows<'_>) -> Result<()> {
    if rest.0.is_empty() {
        return Ok(());
    }
    Err(Error::corrupt(
        "a block of a shard history is malformed: rebuild this node",
    ))
}

/// Returns whether `key` is between the first and the last row of a block.
pub(super) fn spans((last, rows): &KeyValue, key: &[u8]) -> bool {
    key <= &last[..]
        && EncodedRows(rows)
            .next()
            .is_none_or(|(first, _)| first <= key)
}

/// Returns the value of a key in a block.
pub(super) fn value_in((_, rows): &KeyValue, key: &[u8]) -> Result<Option<Bytes>> {
    let mut rows = EncodedRows(rows);
    match rows.find(|(found, _)| *found == key) {
        Some((_, value)) => Ok(value.map(Bytes::copy_from_slice)),
        None => check_complete(&rows).map(|()| None),
    }
}

/// Returns the block that [spans] a key.
pub(super) fn find(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    key: &[u8],
) -> Result<Option<KeyValue>> {
    Ok(next_block(reader, blocks, key)?.filter(|block| spans(block, key)))
}

/// Returns the first block at or after a key, in the stream of this key.
fn next_block(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    key: &[u8],
) -> Result<Option<KeyValue>> {
    let rest = KeyRange::new(Bytes::copy_from_slice(key), after_stream(key));
    reader
        .scan(blocks, &rest, Direction::Forward)
        .next()
        .transpose()
}

/// Returns the blocks that [span](spans) any of the keys. Seeks once for each block, because a seek may have to skip
/// many deleted ones.
fn find_all(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    mut keys: Vec<&[u8]>,
) -> Result<Vec<KeyValue>> {
    keys.retain(|key| stream_of(key).is_some());
    keys.sort_unstable();
    let mut found = Vec::new();
    for mut rest in keys.chunk_by(|a, b| stream_of(a) == stream_of(b)) {
        while let Some(first) = rest.first()
            && let Some(block) = next_block(reader, blocks, first)?
        {
            let passed;
            (passed, rest) = rest.split_at(rest.partition_point(|key| *key <= &block.0[..]));
            if passed.last().is_some_and(|key| spans(&block, key)) {
                found.push(block);
            }
        }
    }
    Ok(found)
}

/// Returns the packed rows of a range.
pub(super) fn scan<'a>(
    reader: &'a TableReader<'_>,
    blocks: &'a ColumnFamily,
    range: &KeyRange,
    direction: Direction,
) -> RowIter<'a> {
    let inside = reader.scan(blocks, range, direction);
    let at_end = range
        .end
        .clone()
        .into_iter()
        .filter_map(move |end| find(reader, blocks, &end).transpose());
    let found: RowIter<'a> = match direction {
        Direction::Forward => Box::new(inside.chain(at_end)),
        Direction::Reverse => Box::new(at_end.chain(inside)),
    };
    let range = range.clone();
    let rows = found.flat_map(move |block| {
        block
            .and_then(|(_, rows)| unpack(&rows, &range, direction))
            .unwrap_or_else(|error| vec![Err(error)])
    });
    // Callers may keep a few rows for a long time, so these must not refer to their blocks.
    Box::new(rows.map(|row| {
        row.map(|(key, value)| (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
    }))
}

fn unpack(block: &Bytes, range: &KeyRange, direction: Direction) -> Result<Vec<Result<KeyValue>>> {
    let mut encoded = EncodedRows(block);
    let rows = encoded.by_ref().filter(|(key, _)| range.contains(key));
    let mut rows: Vec<_> = rows
        .filter_map(|(key, value)| Some(Ok((block.slice_ref(key), block.slice_ref(value?)))))
        .collect();
    check_complete(&encoded)?;
    if direction == Direction::Reverse {
        rows.reverse();
    }
    Ok(rows)
}

/// Returns a range of blocks that contain only rows of `range`.
pub(super) fn within(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    range: &KeyRange,
) -> Result<Option<KeyRange>> {
    let first = reader
        .scan(blocks, range, Direction::Forward)
        .next()
        .transpose()?;
    Ok(first.map(|(last, rows)| {
        let is_inside = EncodedRows(&rows)
            .next()
            .is_some_and(|(first, _)| range.contains(first));
        KeyRange::new(
            if is_inside {
                last
            } else {
                kvorum_types::key_after(&last)
            },
            range.end.clone(),
        )
    }))
}

/// The changes of one family: first the ranges are deleted, and then the rows are written.
#[derive(Default)]
pub(super) struct FamilyWrites<'a> {
    pub deleted: Vec<&'a KeyRange>,
    /// Sorted and unique.
    pub rows: Vec<RowWrite<'a>>,
}

impl FamilyWrites<'_> {
    /// Adds the changes to `batch`. Nothing else may write to the database until this batch has been written.
    pub fn add_to(
        &self,
        batch: &mut rocksdb::WriteBatch,
        database: &Database,
        family: Family,
    ) -> Result<()> {
        let reader = database.reader();
        let (loose, blocks) = database.tables(family)?;
        for table in [loose].into_iter().chain(blocks) {
            for range in &self.deleted {
                // RocksDB requires an end.
                let end = match &range.end {
                    Some(end) => Some(end.clone()),
                    None => reader
                        .last_key(table, range)?
                        .map(|last| kvorum_types::key_after(&last)),
                };
                end.inspect(|end| batch.delete_range_cf(table, &range.start, end));
            }
        }
        let Some(blocks) = blocks else {
            add_loose(batch, loose, &self.rows);
            return Ok(());
        };
        self.cut_blocks(batch, &reader, blocks)
            .map_err(|error| database.report(error))?;
        let mut rest = &self.rows[..];
        while let Some((first, _)) = rest.first() {
            // A binary search reads only a few keys, which are scattered in memory.
            let is_same = |(key, _): &RowWrite<'_>| stream_of(key) == stream_of(first);
            let stream;
            (stream, rest) =
                rest.split_at(stream_of(first).map_or(1, |_| rest.partition_point(is_same)));
            let (late, new) = stream.split_at(count_loose(&reader, [loose, blocks], stream));
            add_loose(batch, loose, late);
            pack(batch, blocks, new.iter().copied());
        }
        Ok(())
    }

    /// Rewrites the blocks of which some rows are deleted.
    fn cut_blocks(
        &self,
        batch: &mut rocksdb::WriteBatch,
        reader: &TableReader<'_>,
        blocks: &ColumnFamily,
    ) -> Result<()> {
        let keys: Vec<_> = self
            .rows
            .iter()
            .filter(|(_, value)| value.is_none())
            .map(|(key, _)| *key)
            .collect();
        let bounds = self
            .deleted
            .iter()
            .flat_map(|range| [&range.start[..]].into_iter().chain(range.end.as_deref()));
        let cut = find_all(reader, blocks, bounds.chain(keys.iter().copied()).collect())?;
        let is_kept = |(key, _): &RowWrite<'_>| {
            keys.binary_search(key).is_err()
                && !self.deleted.iter().any(|range| range.contains(key))
        };
        for (key, rows) in cut {
            let mut rows = EncodedRows(&rows);
            batch.delete_cf(blocks, key);
            pack(batch, blocks, rows.by_ref().filter(is_kept));
            check_complete(&rows)?;
        }
        Ok(())
    }
}

/// Returns how many of the first rows of a stream can't be packed.
fn count_loose(
    reader: &TableReader<'_>,
    tables: [&ColumnFamily; 2],
    rows: &[RowWrite<'_>],
) -> usize {
    if rows.len() < MIN_PACKED_ROWS || stream_of(rows[0].0).is_none() {
        return rows.len();
    }
    let rest = KeyRange::new(Bytes::copy_from_slice(rows[0].0), after_stream(rows[0].0));
    let count = |table| match reader.last_key(table, &rest) {
        Ok(last) => last.map_or(0, |last| rows.partition_point(|(key, _)| *key <= &last[..])),
        Err(error) => {
            tracing::warn!(%error, "can't find the end of a shard history; storing its new rows one by one");
            rows.len()
        }
    };
    count(tables[0]).max(count(tables[1]))
}

fn add_loose(batch: &mut rocksdb::WriteBatch, table: &ColumnFamily, rows: &[RowWrite<'_>]) {
    for (key, value) in rows {
        match value {
            Some(value) => batch.put_cf(table, key, value),
            None => batch.delete_cf(table, key),
        }
    }
}

fn pack<'a>(
    batch: &mut rocksdb::WriteBatch,
    blocks: &ColumnFamily,
    rows: impl Iterator<Item = RowWrite<'a>>,
) {
    let mut block = Vec::new();
    let mut rows = rows.filter(|(_, value)| value.is_some()).peekable();
    while let Some(row) = rows.next() {
        rows::append(&mut block, row);
        if block.len() >= BLOCK_BYTES || rows.peek().is_none() {
            batch.put_cf(blocks, row.0, &block);
            block.clear();
        }
    }
}
