//! Stores the rows of shard histories in blocks, because RocksDB's cost depends mostly on the number of its rows.
//!
//! A *shard history* consists of old versions, requests and changes. Its keys begin with the shard's id and a timestamp, so
//! most new rows are appended. The keys that share their first eight bytes, the shard's id, form a *stream*.
//!
//! Rows that are appended to their stream are *packed* into blocks. A block is one row of a second column family, under
//! the key of its last row. All other rows are *loose*: they are stored one by one, and take precedence over packed rows.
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
use crate::tuning::MIN_PACKED_ROWS;
use kvorum_rows::engine::rows::{self, EncodedRows, RowWrite};
use kvorum_rows::engine::{BorrowedRow, Family, KeyValue, RowCursor, RowIter};
use kvorum_types::{Direction, Error, KeyRange, Result, key_after};

const BLOCK_BYTES: usize = 16 * 1024;

/// Returns the stream of a key, or `None` if the key is too short to have one.
pub(super) fn stream_of(key: &[u8]) -> Option<u64> {
    key.first_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the range from `key` to the end of its stream.
fn rest_of_stream(key: &[u8]) -> KeyRange {
    let next_stream = stream_of(key).and_then(|stream| stream.checked_add(1));
    let end = next_stream.map(|stream| Bytes::copy_from_slice(&stream.to_be_bytes()));
    KeyRange::new(Bytes::copy_from_slice(key), end)
}

/// Returns `Corrupt` if the decoding of a block has stopped before its end.
fn check_complete(rest: &EncodedRows<'_>) -> Result<()> {
    if rest.0.is_empty() {
        return Ok(());
    }
    Err(Error::corrupt(
        "a block of a shard history is malformed: rebuild this node",
    ))
}

/// Consecutive rows of one stream.
pub(super) struct Block {
    /// The key of the last row, under which the block is stored.
    last_key: Bytes,
    encoded: Bytes,
}

impl Block {
    fn from_row((last_key, encoded): KeyValue) -> Self {
        Self { last_key, encoded }
    }

    fn rows(&self) -> EncodedRows<'_> {
        EncodedRows(&self.encoded)
    }

    /// Returns `None` if the block is malformed.
    fn first_key(&self) -> Option<&[u8]> {
        let (key, _) = self.rows().next()?;
        Some(key)
    }

    /// Returns whether `key` is between the first and the last row.
    pub fn spans(&self, key: &[u8]) -> bool {
        key <= &self.last_key[..] && self.first_key().is_none_or(|first| first <= key)
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let mut rows = self.rows();
        if let Some((_, value)) = rows.find(|(row_key, _)| *row_key == key) {
            return Ok(value.map(Bytes::copy_from_slice));
        }
        check_complete(&rows)?;
        Ok(None)
    }
}

/// A scan of packed rows.
struct PackedRows<'a> {
    blocks: RowIter<'a>,
    range: KeyRange,
    direction: Direction,
    /// A copy of the current block, because asking RocksDB for it costs more than decoding a row.
    block: Vec<u8>,
    /// Where the remaining rows of the current block begin. The last one is the current row.
    offsets: Vec<usize>,
    /// Whether the current block reaches the end of a forward scan.
    is_last_block: bool,
}

impl PackedRows<'_> {
    /// Moves to the next block, and finds its rows in the range. Returns false if there is no further block.
    fn next_block(&mut self) -> Result<bool> {
        if self.is_last_block {
            return Ok(false);
        }
        let Some((last_key, block)) = self.blocks.advance()? else {
            return Ok(false);
        };
        let reaches_end = self.range.end.as_ref().is_some_and(|end| end <= last_key);
        block.clone_into(&mut self.block);

        let mut rest = EncodedRows(block);
        let mut offset = 0;
        for (key, value) in &mut rest {
            if value.is_some() && self.range.contains(key) {
                self.offsets.push(offset);
            }
            offset += rows::encoded_bytes((key, value));
        }
        check_complete(&rest)?;

        if self.direction == Direction::Forward {
            self.offsets.reverse();
            self.is_last_block = reaches_end;
        }
        Ok(true)
    }
}

impl RowCursor for PackedRows<'_> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        self.offsets.pop();
        while self.offsets.is_empty() && self.next_block()? {}
        Ok(self.current())
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        let offset = *self.offsets.last()?;
        let (key, value) = EncodedRows(&self.block[offset..]).next()?;
        Some((key, value?))
    }
}

/// Returns the first block whose last key is in `range`.
fn first_block(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    range: &KeyRange,
) -> Result<Option<Block>> {
    let first = reader
        .scan(blocks, range, Direction::Forward)
        .next()
        .transpose()?;
    Ok(first.map(Block::from_row))
}

/// Returns the block that [spans](Block::spans) a key.
pub(super) fn find(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    key: &[u8],
) -> Result<Option<Block>> {
    let candidate = first_block(reader, blocks, &rest_of_stream(key))?;
    Ok(candidate.filter(|block| block.spans(key)))
}

/// Returns the blocks that [span](Block::spans) any of the keys. Seeks once for each block, because a seek may have to
/// skip many deleted ones.
fn find_all(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    mut keys: Vec<&[u8]>,
) -> Result<Vec<Block>> {
    keys.retain(|key| stream_of(key).is_some());
    keys.sort_unstable();

    let mut spanning = Vec::new();
    for mut remaining in keys.chunk_by(|a, b| stream_of(a) == stream_of(b)) {
        while let Some(first) = remaining.first() {
            let Some(block) = first_block(reader, blocks, &rest_of_stream(first))? else {
                break;
            };

            // No other block can contain the keys up to the end of this one. If it spans any of them, it spans the last.
            let count = remaining.partition_point(|key| *key <= &block.last_key[..]);
            let (up_to_end, later) = remaining.split_at(count);
            if up_to_end.last().is_some_and(|key| block.spans(key)) {
                spanning.push(block);
            }
            remaining = later;
        }
    }
    Ok(spanning)
}

/// Returns the packed rows of a range.
pub(super) fn scan<'a>(
    reader: &'a TableReader<'_>,
    blocks: &'a ColumnFamily,
    range: &KeyRange,
    direction: Direction,
) -> RowIter<'a> {
    // The rows are in the blocks that end inside the range, and in the one that spans its end.
    let end = match (&range.end, direction) {
        (None, _) => None,
        (Some(end), Direction::Forward) => rest_of_stream(end).end,
        (Some(end), Direction::Reverse) => match find(reader, blocks, end) {
            Ok(Some(spanning)) => Some(key_after(&spanning.last_key)),
            Ok(None) => Some(end.clone()),
            Err(error) => return RowIter::failed(error),
        },
    };
    let last_keys = KeyRange::new(range.start.clone(), end);
    RowIter::new(PackedRows {
        blocks: reader.scan(blocks, &last_keys, direction),
        range: range.clone(),
        direction,
        block: Vec::new(),
        offsets: Vec::new(),
        is_last_block: false,
    })
}

/// Returns a range of blocks that contain only rows of `range`.
pub(super) fn within(
    reader: &TableReader<'_>,
    blocks: &ColumnFamily,
    range: &KeyRange,
) -> Result<Option<KeyRange>> {
    let Some(first) = first_block(reader, blocks, range)? else {
        return Ok(None);
    };
    // Only the first block can have rows before the range.
    let is_inside = first.first_key().is_some_and(|key| range.contains(key));
    let start = if is_inside {
        first.last_key
    } else {
        key_after(&first.last_key)
    };
    Ok(Some(KeyRange::new(start, range.end.clone())))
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
        self.delete_ranges(batch, &reader, loose)?;
        let Some(blocks) = blocks else {
            add_loose(batch, loose, &self.rows);
            return Ok(());
        };

        self.delete_ranges(batch, &reader, blocks)?;
        self.cut_blocks(batch, &reader, blocks)
            .map_err(|error| database.report(error))?;

        // In each stream, only the rows after its stored end can be packed.
        let mut remaining = &self.rows[..];
        while !remaining.is_empty() {
            let (stream, later) = remaining.split_at(count_first_stream(remaining));
            let loose_count = count_loose(&reader, loose, blocks, stream);
            let (loose_rows, packed_rows) = stream.split_at(loose_count);
            add_loose(batch, loose, loose_rows);
            pack(batch, blocks, packed_rows.iter().copied());
            remaining = later;
        }
        Ok(())
    }

    fn delete_ranges(
        &self,
        batch: &mut rocksdb::WriteBatch,
        reader: &TableReader<'_>,
        table: &ColumnFamily,
    ) -> Result<()> {
        for range in &self.deleted {
            // RocksDB requires an end.
            let end = match &range.end {
                Some(end) => end.clone(),
                None => match reader.last_key(table, range)? {
                    Some(last) => key_after(&last),
                    None => continue,
                },
            };
            batch.delete_range_cf(table, &range.start, &end);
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
        let deletions = self.rows.iter().filter(|(_, value)| value.is_none());
        let deleted_keys: Vec<&[u8]> = deletions.map(|(key, _)| *key).collect();

        // A block is cut if it spans a deleted key, or a bound of a deleted range.
        let mut cut_at = deleted_keys.clone();
        for range in &self.deleted {
            cut_at.push(&range.start);
            cut_at.extend(range.end.as_deref());
        }

        let is_kept = |(key, _): &RowWrite<'_>| {
            deleted_keys.binary_search(key).is_err()
                && !self.deleted.iter().any(|range| range.contains(key))
        };
        for block in find_all(reader, blocks, cut_at)? {
            let mut rows = block.rows();
            batch.delete_cf(blocks, &block.last_key);
            pack(batch, blocks, rows.by_ref().filter(is_kept));
            check_complete(&rows)?;
        }
        Ok(())
    }
}

/// Returns how many of the sorted rows are in the stream of the first one. A row without a stream is alone.
fn count_first_stream(rows: &[RowWrite<'_>]) -> usize {
    let (first_key, _) = rows[0];
    let Some(stream) = stream_of(first_key) else {
        return 1;
    };
    // A binary search reads only a few keys, which are scattered in memory.
    rows.partition_point(|(key, _)| stream_of(key) == Some(stream))
}

/// Returns how many of the first rows of a stream can't be packed.
fn count_loose(
    reader: &TableReader<'_>,
    loose: &ColumnFamily,
    blocks: &ColumnFamily,
    rows: &[RowWrite<'_>],
) -> usize {
    let (first_key, _) = rows[0];
    if rows.len() < MIN_PACKED_ROWS || stream_of(first_key).is_none() {
        return rows.len();
    }

    let rest = rest_of_stream(first_key);
    let count_up_to_end = |table| match reader.last_key(table, &rest) {
        Ok(Some(last)) => rows.partition_point(|(key, _)| *key <= &last[..]),
        Ok(None) => 0,
        Err(error) => {
            tracing::warn!(%error, "can't find the end of a shard history; storing its new rows one by one");
            rows.len()
        }
    };
    count_up_to_end(loose).max(count_up_to_end(blocks))
}

fn add_loose(batch: &mut rocksdb::WriteBatch, table: &ColumnFamily, rows: &[RowWrite<'_>]) {
    for (key, value) in rows {
        match value {
            Some(value) => batch.put_cf(table, key, value),
            None => batch.delete_cf(table, key),
        }
    }
}

/// Writes the sorted rows of one stream as blocks. Deletions are left out.
fn pack<'a>(
    batch: &mut rocksdb::WriteBatch,
    blocks: &ColumnFamily,
    rows: impl Iterator<Item = RowWrite<'a>>,
) {
    let mut block = Vec::new();
    let mut rows = rows.filter(|(_, value)| value.is_some()).peekable();
    while let Some((key, value)) = rows.next() {
        rows::append(&mut block, (key, value));
        if block.len() >= BLOCK_BYTES || rows.peek().is_none() {
            batch.put_cf(blocks, key, &block);
            block.clear();
        }
    }
}
