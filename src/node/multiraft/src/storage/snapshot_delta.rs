//! Sends only those rows of a range that the receiver lacks, as [rsync] does for a file.
//!
//! Both sides divide their rows into *blocks*. Whether a row ends its block depends only on this row, as in [LBFS], so an
//! insertion or deletion doesn't move other boundaries. The receiver's rows are called the *base*.
//!
//! ```text
//! sender's rows    [a b] [c D] [e] [x y]
//! base             [a b] [c d] [e] [f]       the receiver sends the hashes of these blocks
//! reused            yes   no   yes no        the sender sends these bits, and the rows c D x y
//! ```
//!
//! The hashes are only hints. The receiver verifies the result with the digest of the whole range.
//!
//! [rsync]: https://rsync.samba.org/tech_report/
//! [LBFS]: https://pdos.csail.mit.edu/papers/lbfs:sosp01/lbfs.pdf

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::snapshot_ranges::{RangeHasher, RowPosition, SnapshotRange, SnapshotSpans};
use crate::tuning::DELTA_READ_BYTES;
use kvorum_protocol::internal::v1::SnapshotRow;
use kvorum_rows::engine::View;
use kvorum_types::Result;

/// The mean size of a block of small rows. Their hashes take a 64th of their size.
const BLOCK_BYTES: u64 = 512;

pub(crate) fn row_bytes(row: &SnapshotRow) -> u64 {
    (row.key.len() + row.value.len()) as u64
}

/// Whether a row is the last of its block. The chance is proportional to the size of the row.
fn ends_block(row: &SnapshotRow) -> bool {
    xxh3_64(&row.key) % BLOCK_BYTES < row_bytes(row)
}

/// A part of a snapshot: from `start` to `limit`, or to the row that reaches `max_bytes`.
#[derive(Clone)]
pub(crate) struct RangeBounds {
    pub start: RowPosition,
    pub limit: RowPosition,
    pub max_bytes: u64,
}

/// The digest of a range, and the hash of each of its blocks.
pub(crate) struct RangeSummary {
    pub range: SnapshotRange,
    pub block_hashes: Vec<u64>,
}

impl RangeSummary {
    pub fn read(spans: &SnapshotSpans, view: &dyn View, bounds: RangeBounds) -> Result<Self> {
        let RangeBounds {
            start,
            limit,
            max_bytes,
        } = bounds;
        let mut hasher = RangeHasher::default();
        let mut block_hashes = Vec::new();
        // The hash of the rows since the last end of a block.
        let mut open_block: Option<u64> = None;

        let mut end = start.clone();
        while end < limit && hasher.size_bytes < max_bytes {
            let read_bytes = DELTA_READ_BYTES.min(max_bytes - hasher.size_bytes);
            let chunk = spans.read(view, &end, &limit, read_bytes)?;
            hasher.add(&chunk.rows);
            for row in &chunk.rows {
                // Each hash is the seed of the next, so the last one covers the whole block.
                let seed = open_block.unwrap_or(0) ^ u64::from(row.family);
                let key_hash = xxh3_64_with_seed(&row.key, seed);
                let block_hash = xxh3_64_with_seed(&row.value, key_hash);
                if ends_block(row) {
                    block_hashes.push(block_hash);
                    open_block = None;
                } else {
                    open_block = Some(block_hash);
                }
            }
            end = chunk.next;
        }

        if let Some(block_hash) = open_block {
            block_hashes.push(block_hash);
        }
        Ok(Self {
            range: hasher.finish(start, end),
            block_hashes,
        })
    }
}

/// Some of the blocks of a range, with one bit for each.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct BlockSet(Vec<u8>);

impl BlockSet {
    /// Returns those of `hashes` that are also among `others`.
    pub fn shared(hashes: &[u64], others: &[u64]) -> Self {
        let mut others = others.to_vec();
        others.sort_unstable();
        let mut bits = Vec::new();
        for (block, hash) in hashes.iter().enumerate() {
            if others.binary_search(hash).is_ok() {
                bits.resize(block / 8 + 1, 0);
                bits[block / 8] |= 1 << (block % 8);
            }
        }
        Self(bits)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Determines which rows are in a [`BlockSet`]. It must see all rows of the range, in order.
#[derive(Default)]
pub(crate) struct BlockCursor {
    blocks: BlockSet,
    /// The number of the block to which the next row belongs.
    block: usize,
}

impl BlockCursor {
    pub fn new(blocks: BlockSet) -> Self {
        Self { blocks, block: 0 }
    }

    /// Returns whether the next row of the range is in the set, and moves past it.
    pub fn contains_next(&mut self, row: &SnapshotRow) -> bool {
        let Some(bits) = self.blocks.0.get(self.block / 8) else {
            // The set ends with its last nonzero byte, so neither this block nor a later one is in it.
            return false;
        };
        let is_contained = bits & (1 << (self.block % 8)) != 0;
        if ends_block(row) {
            self.block += 1;
        }
        is_contained
    }

    /// Whether no later row can be in the set.
    fn has_ended(&self) -> bool {
        self.block / 8 >= self.blocks.0.len()
    }
}

/// The blocks that the receiver takes from its base.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReusedBlocks {
    pub start: RowPosition,
    pub end: RowPosition,
    pub blocks: BlockSet,
}

/// Reads the rows of [`ReusedBlocks`], so that they can be merged with the received rows.
pub(crate) struct ReusedRows<'e> {
    base: Box<dyn View + 'e>,
    spans: SnapshotSpans,
    cursor: BlockCursor,
    next: RowPosition,
    end: RowPosition,
    buffered: VecDeque<SnapshotRow>,
}

impl<'e> ReusedRows<'e> {
    pub fn new(base: Box<dyn View + 'e>, spans: SnapshotSpans, reused: ReusedBlocks) -> Self {
        let ReusedBlocks { start, end, blocks } = reused;
        Self {
            base,
            spans,
            cursor: BlockCursor::new(blocks),
            next: start,
            end,
            buffered: VecDeque::new(),
        }
    }

    /// Returns the next reused row, unless it sorts after `received`.
    ///
    /// This is one step of a merge in key order. Before the receiver stores a row from the sender, it passes that row as
    /// `received`, and calls this until the result is `None`. Without `received`, the calls return all remaining rows.
    pub fn next_before(&mut self, received: Option<&SnapshotRow>) -> Result<Option<SnapshotRow>> {
        // Refill the buffer from the base. This can take several chunks, because a chunk may have no reused row.
        while self.buffered.is_empty() && self.next < self.end && !self.cursor.has_ended() {
            let mut chunk =
                self.spans
                    .read(&*self.base, &self.next, &self.end, DELTA_READ_BYTES)?;
            // The cursor advances with each row. `retain` visits the rows once each, in order.
            chunk.rows.retain(|row| self.cursor.contains_next(row));
            self.buffered = chunk.rows.into();
            self.next = chunk.next;
        }

        if let Some(received) = received
            && let Some(next) = self.buffered.front()
            && (next.family, &next.key) > (received.family, &received.key)
        {
            return Ok(None);
        }
        Ok(self.buffered.pop_front())
    }
}
