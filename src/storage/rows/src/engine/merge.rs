//! Merges a scan of stored rows with newer writes of the same range.
//!
//! ```text
//! base       a=1    b=1         c=1
//! written           delete b    c=2    d=2
//! result     a=1                c=2    d=2
//! ```

use std::cmp::Ordering;
use std::iter::{Fuse, Peekable};

use bytes::Bytes;

use super::{KeyValue, RowIter};
use kvorum_types::{Direction, Result};

/// Merges two scans in the same direction. A written row replaces the row of `base` with the same key, or deletes this
/// row if it has no value.
pub fn merge_rows<'a>(
    base: RowIter<'a>,
    written: impl Iterator<Item = Result<(Bytes, Option<Bytes>)>> + 'a,
    direction: Direction,
) -> RowIter<'a> {
    Box::new(MergedRows {
        base: base.fuse().peekable(),
        written: written.fuse().peekable(),
        direction,
        has_failed: false,
    })
}

struct MergedRows<'a, W: Iterator> {
    base: Peekable<Fuse<RowIter<'a>>>,
    written: Peekable<W>,
    direction: Direction,
    has_failed: bool,
}

impl<W: Iterator<Item = Result<(Bytes, Option<Bytes>)>>> MergedRows<'_, W> {
    /// Compares the next write with the next row of `base`. `Less` means that the write comes first. An error comes
    /// before all rows.
    fn compare_next(&mut self) -> Ordering {
        match (self.written.peek(), self.base.peek()) {
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (Some(Ok((written_key, _))), Some(Ok((base_key, _)))) => match self.direction {
                Direction::Forward => written_key.cmp(base_key),
                Direction::Reverse => base_key.cmp(written_key),
            },
        }
    }

    fn next_row(&mut self) -> Option<Result<KeyValue>> {
        loop {
            let order = self.compare_next();
            if order == Ordering::Greater {
                return self.base.next();
            }
            if order == Ordering::Equal {
                // The write hides this row.
                self.base.next();
            }

            match self.written.next()? {
                Ok((key, Some(value))) => return Some(Ok((key, value))),
                // A deletion has no row.
                Ok((_, None)) => {}
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

impl<W: Iterator<Item = Result<(Bytes, Option<Bytes>)>>> Iterator for MergedRows<'_, W> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let row = self.next_row()?;
        self.has_failed = row.is_err();
        Some(row)
    }
}
