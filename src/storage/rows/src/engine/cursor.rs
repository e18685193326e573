//! The rows of a scan. Each layer of a view lends the rows of the layer below, so only the final reader copies them.

use bytes::Bytes;

use kvorum_types::{Error, Result};

pub type KeyValue = (Bytes, Bytes);

/// A key and its value, valid until their scan moves on.
pub type BorrowedRow<'r> = (&'r [u8], &'r [u8]);

/// One layer of a scan. It begins before its first row. [`RowIter`] never uses it after its end, or after an error.
pub trait RowCursor {
    /// Moves to the next row, and returns it.
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>>;

    /// Returns the row that `advance` has returned last.
    fn current(&self) -> Option<BorrowedRow<'_>>;
}

/// An ordered scan. It ends after an error. [`advance`](Self::advance) lends each row, and the [`Iterator`] copies it.
pub struct RowIter<'a> {
    cursor: Box<dyn RowCursor + 'a>,
    has_ended: bool,
}

impl<'a> RowIter<'a> {
    pub fn new(cursor: impl RowCursor + 'a) -> Self {
        Self {
            cursor: Box::new(cursor),
            has_ended: false,
        }
    }

    pub fn from_rows(rows: impl Iterator<Item = Result<KeyValue>> + 'a) -> Self {
        Self::new(OwnedRows {
            rows,
            current: None,
        })
    }

    pub fn empty() -> Self {
        Self::new(NoRows)
    }

    pub fn failed(error: Error) -> Self {
        Self::from_rows(std::iter::once(Err(error)))
    }

    /// Moves to the next row, and returns it.
    #[inline]
    pub fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        if self.has_ended {
            return Ok(None);
        }
        let row = self.cursor.advance();
        self.has_ended = !matches!(row, Ok(Some(_)));
        row
    }

    /// Returns the row that [`advance`](Self::advance) has returned last.
    #[inline]
    pub fn current(&self) -> Option<BorrowedRow<'_>> {
        if self.has_ended {
            return None;
        }
        self.cursor.current()
    }

    /// Passes each result of [`advance`](Self::advance) to `check`. If that returns an error, the scan fails with it.
    pub fn checked(
        self,
        check: impl FnMut(Result<Option<BorrowedRow<'_>>, &Error>) -> Result<()> + 'a,
    ) -> Self {
        Self::new(CheckedRows { rows: self, check })
    }
}

impl Iterator for RowIter<'_> {
    type Item = Result<KeyValue>;

    fn next(&mut self) -> Option<Self::Item> {
        let copy = |(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.advance().map(|row| row.map(copy)).transpose()
    }
}

struct NoRows;

impl RowCursor for NoRows {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        Ok(None)
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        None
    }
}

struct OwnedRows<I> {
    rows: I,
    current: Option<KeyValue>,
}

impl<I: Iterator<Item = Result<KeyValue>>> RowCursor for OwnedRows<I> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        self.current = self.rows.next().transpose()?;
        Ok(self.current())
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        let (key, value) = self.current.as_ref()?;
        Some((key, value))
    }
}

struct CheckedRows<'a, F> {
    rows: RowIter<'a>,
    check: F,
}

impl<F> RowCursor for CheckedRows<'_, F>
where
    F: FnMut(Result<Option<BorrowedRow<'_>>, &Error>) -> Result<()>,
{
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        let row = self.rows.advance();
        (self.check)(row.as_ref().copied())?;
        row
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        self.rows.current()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_ends_at_its_first_error() {
        let rows = || ["a", "b", "c"].map(|key| Ok((Bytes::from(key), Bytes::new())));
        let refuse_b = |row: Result<Option<BorrowedRow<'_>>, &Error>| match row {
            Ok(Some((b"b", _))) => Err(Error::invalid("b")),
            _ => Ok(()),
        };
        let mut scan = RowIter::from_rows(rows().into_iter()).checked(refuse_b);
        assert_eq!(scan.advance(), Ok(Some((&b"a"[..], &b""[..]))));
        assert_eq!(scan.current(), Some((&b"a"[..], &b""[..])));
        assert_eq!(scan.advance(), Err(Error::invalid("b")));
        assert_eq!(scan.current(), None);
        assert_eq!(scan.advance(), Ok(None));

        // A check that accepts an error doesn't hide it.
        let failed = RowIter::failed(Error::invalid("damaged")).checked(refuse_b);
        assert_eq!(failed.collect::<Vec<_>>(), [Err(Error::invalid("damaged"))]);
    }
}
