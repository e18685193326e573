//! Scans that report all errors, for versions of RocksDB whose iterators can lose one.
//!
//! Before 8.7, an iterator that can't read the first block of a file skips the rest of that level, and reports success
//! (see docs/decisions/storage/rocksdb.md). A miss in the cache is enough for this, and so is a
//! damaged block. The defect is in the code for range deletions. So with these versions, the iterator ignores range
//! deletions, and a get checks whether each of its rows still exists.

use kvorum_rows::engine::{BorrowedRow, RowCursor, RowIter, not_cached};
use kvorum_types::Result;

use super::writer_version::LINKED_MAJOR;

/// Whether the linked RocksDB may have the defect. Only its major version is known. That of a release doesn't have it.
pub(super) fn is_needed() -> bool {
    matches!(LINKED_MAJOR, "7" | "8")
}

/// The rows of `candidates` that no range deletion covers.
pub(super) struct VerifiedRows<'a, F> {
    /// The rows of an iterator that ignores range deletions.
    pub candidates: RowIter<'a>,
    /// Returns whether a key has a row.
    pub exists: F,
    /// A scan reports a miss in the cache after more deleted rows in a row than this. `None` if it may block its thread.
    pub max_skipped_rows: Option<u64>,
}

impl<F: Fn(&[u8]) -> Result<bool>> RowCursor for VerifiedRows<'_, F> {
    fn advance(&mut self) -> Result<Option<BorrowedRow<'_>>> {
        let mut skipped_rows = 0;
        while let Some((key, _)) = self.candidates.advance()?
            && !(self.exists)(key)?
        {
            skipped_rows += 1;
            if self.max_skipped_rows.is_some_and(|max| skipped_rows > max) {
                return Err(not_cached());
            }
        }
        Ok(self.current())
    }

    fn current(&self) -> Option<BorrowedRow<'_>> {
        self.candidates.current()
    }
}

/// The rule holds for every version: a scan returns all rows of its range, or an error.
#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use kvorum_rows::engine::{Family, ReadTier};
    use kvorum_types::{Direction, ErrorKind, KeyRange};

    use super::*;
    use crate::database::Database;
    use crate::options::RocksOptions;

    const FILES: u8 = 4;
    const DIRECTIONS: [Direction; 2] = [Direction::Forward, Direction::Reverse];

    fn open(dir: &Path) -> Database {
        Database::open(dir, &RocksOptions::default()).expect("opens")
    }

    /// Creates a database with several files in one level. Each has one row, whose key is the file's number.
    fn create() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        let database = open(dir.path());
        let table = database.table(Family::Current.name()).expect("exists");
        for file in 0..FILES {
            let mut batch = rocksdb::WriteBatch::default();
            batch.put_cf(table, [file], "value");
            database.write(batch).expect("writes");
            database.flush().expect("flushes");
            database
                .db
                .compact_range_cf(table, Some([file]), Some([file]));
        }

        let files = database.db.live_files().expect("lists");
        assert_eq!(files.len(), usize::from(FILES));
        assert!(files.iter().all(|file| file.level > 0));
        dir
    }

    /// Returns the keys of a scan, in ascending order.
    fn scan(database: &Database, tier: ReadTier, direction: Direction) -> Result<Vec<u8>> {
        let table = database.table(Family::Current.name())?;
        let reader = database.snapshot(tier);
        let rows = if tier == ReadTier::Bulk {
            reader.scan_bulk(table, &KeyRange::all(), direction)
        } else {
            reader.scan(table, &KeyRange::all(), direction)
        };
        let mut keys = rows.map(|row| Ok(row?.0[0])).collect::<Result<Vec<_>>>()?;
        keys.sort_unstable();
        Ok(keys)
    }

    #[test]
    fn a_scan_of_the_cache_fails_if_any_file_is_missing_there() {
        let dir = create();
        for cold_file in 0..FILES {
            let database = open(dir.path());
            let table = database.table(Family::Current.name()).expect("exists");
            let read = |file| database.reader().get(table, &[file]).expect("reads");
            for file in (0..FILES).filter(|file| *file != cold_file) {
                read(file);
            }
            for direction in DIRECTIONS {
                let keys = scan(&database, ReadTier::Memory, direction);
                assert_eq!(keys, Err(not_cached()), "{cold_file} {direction:?}");
            }

            read(cold_file);
            let keys = scan(&database, ReadTier::Memory, Direction::Forward);
            assert_eq!(keys, Ok(vec![0, 1, 2, 3]));
        }
    }

    #[test]
    fn a_scan_fails_if_the_first_block_of_any_file_is_damaged() {
        for damaged in 0..usize::from(FILES) {
            let dir = create();
            let files = open(dir.path()).db.live_files().expect("lists");
            let path = dir.path().join(files[damaged].name.trim_start_matches('/'));
            let file = std::fs::File::options()
                .write(true)
                .open(path)
                .expect("opens");
            file.write_all_at(b"damage", 4).expect("writes");

            let database = open(dir.path());
            for tier in [ReadTier::Disk, ReadTier::Bulk] {
                for direction in DIRECTIONS {
                    let kind = scan(&database, tier, direction).map_err(|error| error.kind);
                    assert_eq!(
                        kind,
                        Err(ErrorKind::Corrupt),
                        "{damaged} {tier:?} {direction:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_scan_omits_deleted_ranges() {
        let dir = create();
        let database = open(dir.path());
        let table = database.table(Family::Current.name()).expect("exists");
        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_range_cf(table, [1], [4]);
        batch.put_cf(table, [2], "written again");
        database.write(batch).expect("writes");

        for tier in [ReadTier::Bulk, ReadTier::Disk, ReadTier::Memory] {
            for direction in DIRECTIONS {
                assert_eq!(scan(&database, tier, direction), Ok(vec![0, 2]), "{tier:?}");
            }
        }
    }
}
