//! Reads staged rows. RocksDB's C API can't read a single table file, so the files are copied into a scratch database.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{DB, IteratorMode, Options, ReadOptions};

use super::database::engine_error;
use super::staged_contents::{self, table_path};
use kvorum_rows::engine::{Family, RowIter, View};
use kvorum_types::{Direction, Error, KeyRange, Result};

pub(super) struct StagedView {
    database: DB,
    /// Must be dropped after the database.
    _directory: ScratchDirectory,
}

struct ScratchDirectory(PathBuf);

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        // If this fails, the directory is removed at the next start.
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "can't remove a copy of staged rows");
        }
    }
}

fn read_error(error: rocksdb::Error) -> Error {
    engine_error("read staged rows of", &error)
}

impl StagedView {
    /// Fails with `Corrupt` if a file of the set is missing or damaged.
    pub(super) fn open(set: &Path, scratch: PathBuf) -> Result<Self> {
        let contents = staged_contents::verify(set)?;
        let directory = ScratchDirectory(scratch);

        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_file_opening_threads(1);
        let names = contents.keys().map(|family| family.name());
        let database = DB::open_cf(&options, &directory.0, names).map_err(read_error)?;

        for family in contents.into_keys() {
            let table = database
                .cf_handle(family.name())
                .expect("the family was just created");
            database
                .ingest_external_file_cf(table, vec![table_path(set, family)])
                .map_err(read_error)?;
        }
        Ok(Self {
            database,
            _directory: directory,
        })
    }
}

impl View for StagedView {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let Some(table) = self.database.cf_handle(family.name()) else {
            return Ok(None);
        };
        let value = self.database.get_cf(table, key).map_err(read_error)?;
        Ok(value.map(Bytes::from))
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let table = match self.database.cf_handle(family.name()) {
            Some(table) if !range.is_empty() => table,
            _ => return RowIter::empty(),
        };

        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(range.start.to_vec());
        if let Some(end) = &range.end {
            options.set_iterate_upper_bound(end.to_vec());
        }
        let mode = match direction {
            Direction::Forward => IteratorMode::Start,
            Direction::Reverse => IteratorMode::End,
        };
        let rows = self.database.iterator_cf_opt(table, options, mode);
        RowIter::from_rows(rows.map(|row| {
            let (key, value) = row.map_err(read_error)?;
            Ok((key.into(), value.into()))
        }))
    }
}
