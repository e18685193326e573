//! Reads the rows of a table in order.
//!
//! A RocksDB iterator keeps the memtables that existed when it was created, even after their flush. A snapshot keeps none.
//! So a long read of a snapshot replaces its iterator regularly.

use rocksdb::{DB, DBRawIteratorWithThreadMode};

use super::database::{PendingReads, read_error};
use crate::tuning::ITERATOR_BYTES;
use kvorum_rows::engine::{BorrowedRow, RowCursor};
use kvorum_types::{Direction, Result};

type RawIterator<'a> = DBRawIteratorWithThreadMode<'a, DB>;

/// Moves only when a row is requested, because the next row may be large, or behind many deleted ones.
pub(super) struct TableCursor<'a, F> {
    rows: RawIterator<'a>,
    /// Creates another iterator with the same rows. `None` without a snapshot.
    reopen: Option<F>,
    /// The size of the rows that `rows` has returned.
    read_bytes: usize,
    direction: Direction,
    has_begun: bool,
    pending: PendingReads<'a>,
}

impl<'a, F: Fn() -> RawIterator<'a>> TableCursor<'a, F> {
    pub fn new(
        open: F,
        has_snapshot: bool,
        direction: Direction,
        pending: PendingReads<'a>,
    ) -> Self {
        Self {
            rows: open(),
            reopen: has_snapshot.then_some(open),
            read_bytes: 0,
            direction,
            has_begun: false,
            pending,
        }
    }

    /// Replaces the iterator with a new one at the same row.
    fn renew(&mut self) {
        self.read_bytes = 0;
        if let Some(reopen) = &self.reopen
            && let Some(key) = self.rows.key()
        {
            let mut rows = reopen();
            rows.seek(key);
            // A compaction may have dropped the row as garbage. The old iterator then continues.
            if rows.key() == Some(key) {
                self.rows = rows;
            }
        }
    }
}

impl<'a, F: Fn() -> RawIterator<'a>> RowCursor for TableCursor<'a, F> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        let pending = self.pending;
        let _pending = pending.begin(1);
        if self.read_bytes >= ITERATOR_BYTES {
            self.renew();
        }

        let rows = &mut self.rows;
        match self.direction {
            Direction::Forward if self.has_begun => rows.next(),
            Direction::Reverse if self.has_begun => rows.prev(),
            Direction::Forward => rows.seek_to_first(),
            Direction::Reverse => rows.seek_to_last(),
        }
        self.has_begun = true;

        let row = rows.item();
        match row {
            Some((key, value)) => self.read_bytes += key.len() + value.len(),
            // Only the status tells an error from the end of the range.
            None => rows.status().map_err(|error| read_error(&error))?,
        }
        Ok(row)
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        self.rows.item()
    }
}
