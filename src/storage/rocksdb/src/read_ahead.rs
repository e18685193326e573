//! Answers many gets of ascending keys with few scans.
//!
//! Bulk work, such as an import, a deletion or a page of changes, gets neighbouring keys in order. Each get searches
//! every level of RocksDB, which costs as much as scanning about twenty rows. So after several ascending gets, the next
//! rows are scanned into a *window*. It answers all gets in its range, also those of missing keys:
//!
//! ```text
//! stored   a b c   e f g   i
//! gets     a b c d e f     i      c begins the window [c, h), and i the next one
//! ```
//!
//! If a window has answered too few gets, the keys are far apart. The next attempt then needs more ascending gets.

use bytes::Bytes;

use crate::tuning;
use kvorum_rows::engine::{KeyValue, RowIter};
use kvorum_types::{KeyRange, key_after};

/// The state for one family in one snapshot.
pub(super) struct ReadAhead {
    last_key: Vec<u8>,
    ascending_gets: usize,
    needed_gets: usize,
    window: Option<RowWindow>,
}

/// All rows of a range.
struct RowWindow {
    range: KeyRange,
    rows: Vec<KeyValue>,
    answers: usize,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self {
            last_key: Vec::new(),
            ascending_gets: 0,
            needed_gets: tuning::MIN_ASCENDING_GETS,
            window: None,
        }
    }
}

impl ReadAhead {
    /// Returns the result of a get, or `None` if the caller must search for the key itself. That is also the case if
    /// `scan` fails, so that only the errors of the requested rows are reported.
    pub fn get<'a>(
        &mut self,
        key: &[u8],
        scan: impl FnOnce(&KeyRange) -> RowIter<'a>,
    ) -> Option<Option<Bytes>> {
        if let Some(value) = self.window.as_mut().and_then(|window| window.get(key)) {
            return Some(value);
        }

        let is_ascending = *key > *self.last_key;
        self.ascending_gets = if is_ascending {
            self.ascending_gets + 1
        } else {
            0
        };
        key.clone_into(&mut self.last_key);
        if let Some(previous) = self.window.take()
            && previous.answers < tuning::MIN_WINDOW_ANSWERS
        {
            self.ascending_gets = 0;
            self.needed_gets = self
                .needed_gets
                .saturating_mul(tuning::READ_AHEAD_BACKOFF_FACTOR);
        }
        if self.ascending_gets < self.needed_gets {
            return None;
        }

        let start = Bytes::copy_from_slice(key);
        let rows = scan(&KeyRange::new(start.clone(), None));
        self.window.insert(RowWindow::read(start, rows)).get(key)
    }
}

impl RowWindow {
    /// Takes the first rows of a scan from `start`. After an error, the window ends with the last row before it.
    fn read(start: Bytes, mut scan: RowIter<'_>) -> Self {
        let mut rows: Vec<KeyValue> = Vec::new();
        let mut size_bytes = 0;
        let mut is_exhausted = false;
        while rows.len() < tuning::MAX_WINDOW_ROWS && size_bytes < tuning::MAX_WINDOW_BYTES {
            match scan.next() {
                Some(Ok(row)) => {
                    size_bytes += row.0.len() + row.1.len();
                    rows.push(row);
                }
                Some(Err(_)) => break,
                None => {
                    is_exhausted = true;
                    break;
                }
            }
        }
        let end = match rows.last() {
            _ if is_exhausted => None,
            Some((last, _)) => Some(key_after(last)),
            None => Some(start.clone()),
        };
        Self {
            range: KeyRange::new(start, end),
            rows,
            answers: 0,
        }
    }

    /// Returns `None` if the key is outside the window.
    fn get(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        if !self.range.contains(key) {
            return None;
        }
        self.answers += 1;
        let position = self.rows.binary_search_by(|(row, _)| row[..].cmp(key));
        Some(position.ok().map(|position| self.rows[position].1.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::Error;

    const ROWS: u32 = 100_000;

    fn key(number: u32) -> Bytes {
        number.to_be_bytes().to_vec().into()
    }

    /// Gets keys from a table with the even numbers, whose scans fail at `damaged`. Returns the numbers of scans and of
    /// the gets that no window has answered.
    fn count_work(numbers: impl Iterator<Item = u32>, damaged: u32) -> (usize, usize) {
        let mut read_ahead = ReadAhead::default();
        let (mut scans, mut searches) = (0, 0);
        for number in numbers {
            let scan = |range: &KeyRange| {
                scans += 1;
                assert_eq!(range.start, key(number));
                let stored = (number.next_multiple_of(2)..ROWS).step_by(2);
                RowIter::from_rows(stored.map(move |row| {
                    if row == damaged {
                        return Err(Error::corrupt("a damaged row"));
                    }
                    Ok((key(row), key(row + 1)))
                }))
            };
            let exists = number < ROWS && number % 2 == 0;
            match read_ahead.get(&key(number), scan) {
                Some(value) => assert_eq!(value, exists.then(|| key(number + 1))),
                None => searches += 1,
            }
        }
        (scans, searches)
    }

    #[test]
    fn neighbouring_keys_need_few_searches_and_distant_keys_few_scans() {
        let intact = u32::MAX;
        assert_eq!(count_work(0..2 * ROWS, intact), (196, 15));
        assert_eq!(count_work((0..ROWS).step_by(100), intact).0, 2);
        assert_eq!(count_work((0..ROWS).rev(), intact).0, 0);
    }

    #[test]
    fn a_window_ends_before_a_row_that_it_cannot_read() {
        let (_, searches) = count_work(0..1000, 300);
        assert!((16..200).contains(&searches), "{searches}");
    }
}
