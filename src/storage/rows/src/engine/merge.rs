//! Merges a scan of stored rows with newer writes of the same range.
//!
//! ```text
//! base       a=1    b=1         c=1
//! written           delete b    c=2    d=2
//! result     a=1                c=2    d=2
//! ```

use std::cmp::Ordering;

use super::rows::RowWrite;
use super::{BorrowedRow, RowCursor, RowIter};
use kvorum_types::{Direction, Result};

/// A scan of writes. It begins before its first write.
pub trait WriteCursor {
    /// Moves to the next write.
    fn move_on(&mut self) -> Result<()>;

    /// Returns the current write, or `None` at the end.
    fn write(&self) -> Option<RowWrite<'_>>;
}

impl WriteCursor for RowIter<'_> {
    fn move_on(&mut self) -> Result<()> {
        self.advance().map(drop)
    }

    fn write(&self) -> Option<RowWrite<'_>> {
        self.current().map(|(key, value)| (key, Some(value)))
    }
}

/// Merges two scans in the same direction. A written row replaces the row of `base` with the same key, or deletes this
/// row if it has no value.
pub fn merge_rows<'a>(
    base: RowIter<'a>,
    written: impl WriteCursor + 'a,
    direction: Direction,
) -> RowIter<'a> {
    RowIter::new(MergedRows {
        base,
        written,
        direction,
        source: Source::Both,
    })
}

/// The scans that are at the current key, and so must move on next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Base,
    Written,
    /// The write hides the row of `base`.
    Both,
}

struct MergedRows<'a, W> {
    base: RowIter<'a>,
    written: W,
    direction: Direction,
    source: Source,
}

impl<W: WriteCursor> RowCursor for MergedRows<'_, W> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        loop {
            let base = match self.source {
                Source::Written => self.base.current(),
                Source::Base | Source::Both => self.base.advance()?,
            };
            if self.source != Source::Base {
                self.written.move_on()?;
            }

            let Some((written_key, written_value)) = self.written.write() else {
                self.source = Source::Base;
                break;
            };
            let order = match (base, self.direction) {
                (None, _) => Ordering::Less,
                (Some((base_key, _)), Direction::Forward) => written_key.cmp(base_key),
                (Some((base_key, _)), Direction::Reverse) => base_key.cmp(written_key),
            };
            self.source = match order {
                Ordering::Less => Source::Written,
                Ordering::Equal => Source::Both,
                Ordering::Greater => Source::Base,
            };

            // A deletion has no row.
            if self.source == Source::Base || written_value.is_some() {
                break;
            }
        }
        Ok(self.current())
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        if self.source == Source::Base {
            return self.base.current();
        }
        let (key, value) = self.written.write()?;
        Some((key, value?))
    }
}
