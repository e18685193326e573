//! Compacts a range on request, in *parts* of a few files. Despite `max_compaction_bytes`, one manual compaction can
//! include all files of its range, and then needs space for a copy of them.
//!
//! A compaction must never use up the disk. RocksDB keeps the files of a failed one for another second, and every flush or
//! log write in this time would stop the node. A node keeps the space for one compaction, so when the disk is *tight*:
//!
//! - no automatic compaction runs beside a part;
//! - a part begins only when the files that earlier ones have replaced are gone, which an open scan can delay;
//! - the parts shrink with the free space.
//!
//! A part can still overlap more files than fit. It then reports its failure only when its files are gone, because the
//! caller's next attempt begins with a flush.

use std::time::Instant;

use bytes::Bytes;
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions};

use super::database::{Database, engine_error, io_error};
use crate::tuning;
use kvorum_platform::fs::file_system;
use kvorum_types::{Error, KeyRange, Result};

/// A file of a table. Files are ordered by their first keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TableFile {
    start: Bytes,
    size_bytes: u64,
}

impl Database {
    /// Compacts a range of a table.
    ///
    /// # Errors
    ///
    /// `Unavailable` if a part fails, or can't begin. The earlier parts stay compacted.
    pub fn compact(&self, name: &str, range: &KeyRange) -> Result<()> {
        let path = self.db.path();
        self.compact_within(name, range, || match file_system().space(path) {
            // Some file systems don't report their size.
            Ok(space) if space.total_bytes == 0 => Ok(u64::MAX),
            Ok(space) => Ok(space.free_bytes),
            Err(error) => Err(io_error("measure the disk of", path, &error)),
        })
    }

    fn compact_within(
        &self,
        name: &str,
        range: &KeyRange,
        measure_free_bytes: impl Fn() -> Result<u64>,
    ) -> Result<()> {
        let table = self.table(name)?;
        let mut files = self.files_of(name)?;
        let largest_bytes = files.iter().map(|file| file.size_bytes).max().unwrap_or(0);
        let usual_part_bytes = (3 * largest_bytes).max(tuning::MIN_COMPACTION_PART_BYTES);
        files.retain(|file| range.contains(&file.start));

        let mut rest = &files[..];
        let mut start = range.start.clone();
        loop {
            let is_tight = measure_free_bytes()? < tuning::TIGHT_FILES * self.file_bytes;
            if is_tight {
                self.wait_for_replaced_files()?;
            }
            let free_bytes = measure_free_bytes()?;
            let part_bytes = usual_part_bytes.min(free_bytes / tuning::FREE_SPACE_SHARE);
            rest = after_part(rest, part_bytes);

            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            options.set_exclusive_manual_compaction(is_tight);
            let next_start = rest.first().map(|next| next.start.clone());
            let part = KeyRange::new(start, next_start.clone().or(range.end.clone()));
            if let Err(error) = self.compact_part(table, &part, &options) {
                wait_for_space(free_bytes / 2, &measure_free_bytes)?;
                return Err(error);
            }
            match next_start {
                Some(next_start) => start = next_start,
                None => return Ok(()),
            }
        }
    }

    /// Compacts a range in one call.
    ///
    /// RocksDB's C interface doesn't return whether the compaction has failed. So this reads RocksDB's count of background
    /// errors before and after it, and fails if the count has changed.
    pub fn compact_part(
        &self,
        table: &ColumnFamily,
        range: &KeyRange,
        options: &CompactOptions,
    ) -> Result<()> {
        let failures = || {
            self.db
                .property_int_value("rocksdb.background-errors")
                .map_err(|error| engine_error("compact", &error))
        };
        let before = failures()?;
        self.db
            .compact_range_cf_opt(table, Some(&range.start), range.end.as_ref(), options);
        if failures()? == before {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "a compaction has failed, and has changed no data: see {} for the cause, and run `kvorum doctor`",
            self.db.path().join("LOG").display()
        )))
    }

    /// Returns the sorted files of a table.
    fn files_of(&self, table: &str) -> Result<Vec<TableFile>> {
        let live_files = self.db.live_files();
        let mut files = Vec::new();
        for file in live_files.map_err(|error| engine_error("list the files of", &error))? {
            if file.column_family_name == table
                && let Some(start) = file.start_key
            {
                files.push(TableFile {
                    start: start.into(),
                    size_bytes: file.size as u64,
                });
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    /// The size of the files that compactions have replaced, but that a scan still keeps.
    fn replaced_bytes(&self) -> u64 {
        let all_bytes: u64 = self
            .property_of_tables("rocksdb.total-sst-files-size")
            .sum();
        let live_bytes: u64 = self.property_of_tables("rocksdb.live-sst-files-size").sum();
        all_bytes.saturating_sub(live_bytes)
    }

    fn wait_for_replaced_files(&self) -> Result<()> {
        let began = Instant::now();
        loop {
            let replaced_bytes = self.replaced_bytes();
            if replaced_bytes <= self.file_bytes {
                return Ok(());
            }
            if began.elapsed() >= tuning::RELEASE_TIMEOUT {
                return Err(Error::unavailable(format!(
                    "the disk is nearly full, and a long read keeps {replaced_bytes} bytes of replaced files, so the \
                     compaction is incomplete: retry when the read has ended"
                )));
            }
            std::thread::sleep(tuning::SPACE_POLL_INTERVAL);
        }
    }
}

/// Waits until this much space is free again, but at most for `CLEANUP_TIMEOUT`.
fn wait_for_space(wanted_bytes: u64, measure_free_bytes: impl Fn() -> Result<u64>) -> Result<()> {
    let began = Instant::now();
    while measure_free_bytes()? < wanted_bytes && began.elapsed() < tuning::CLEANUP_TIMEOUT {
        std::thread::sleep(tuning::SPACE_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the files after the first part, which has at least one file, and ends when it has `part_bytes`.
fn after_part(mut files: &[TableFile], part_bytes: u64) -> &[TableFile] {
    let mut size_bytes = 0;
    while let Some(file) = files.split_off_first() {
        size_bytes += file.size_bytes;
        if size_bytes >= part_bytes {
            break;
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::options::RocksOptions;

    const MIB: u64 = 1 << 20;
    const TABLE: &str = "lock";

    /// Opens a database with 24 files of 1 MiB.
    fn filled(dir: &tempfile::TempDir) -> Database {
        let database = open(dir);
        add_files(&database, 24);
        database
    }

    fn open(dir: &tempfile::TempDir) -> Database {
        let options = RocksOptions {
            file_bytes: MIB,
            ..RocksOptions::default()
        };
        Database::open(dir.path(), &options).expect("opens")
    }

    /// Adds files of 1 MiB. The keys of each begin with its number.
    fn add_files(database: &Database, count: u8) {
        for file in 0..count {
            let mut batch = rocksdb::WriteBatch::default();
            for row in 0..=255 {
                let table = database.table(TABLE).expect("exists");
                batch.put_cf(table, [file, row], [0; 4096]);
            }
            database.write(batch).expect("writes");
            database.flush().expect("flushes");
        }
    }

    /// RocksDB adds all files to a compaction that overlap the same file in the next level, up to a limit.
    #[test]
    fn a_file_that_spans_many_others_does_not_pull_them_into_one_compaction() {
        for files in [9, 13, 15, 24] {
            let dir = tempfile::tempdir().expect("a directory");
            let database = open(&dir);
            let table = database.table(TABLE).expect("exists");
            let options = CompactOptions::default();
            let manual = [("disable_auto_compactions", "true")];
            database.db.set_options_cf(table, &manual).expect("set");

            let mut batch = rocksdb::WriteBatch::default();
            batch.put_cf(table, [0], []);
            batch.put_cf(table, [255], []);
            database.write(batch).expect("writes");
            database.flush().expect("flushes");
            let spanning = database.compact_part(table, &KeyRange::all(), &options);
            spanning.expect("compacts");
            add_files(&database, files);

            let _scan = database.db.raw_iterator_cf(table);
            let one_file = KeyRange::new(Bytes::from_static(&[5]), Some(Bytes::from_static(&[6])));
            let compacted = database.compact_part(table, &one_file, &options);
            compacted.expect("compacts");
            let replaced_mib = database.replaced_bytes() / MIB;
            assert!((1..12).contains(&replaced_mib), "{replaced_mib} of {files}");
        }
    }

    #[test]
    fn a_scan_stops_a_compaction_before_its_replaced_files_fill_a_tight_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = filled(&dir);
        let compact =
            |free_mib| database.compact_within(TABLE, &KeyRange::all(), || Ok(free_mib * MIB));
        let scan = database
            .db
            .raw_iterator_cf(database.table(TABLE).expect("exists"));

        let error = compact(12).expect_err("the scan keeps the files");
        assert!(error.message.contains("a long read"), "{error}");
        assert!(database.replaced_bytes() < 6 * MIB);

        compact(1000).expect("there is space for all copies");
        assert!(database.replaced_bytes() > 20 * MIB);
        drop(scan);
        compact(12).expect("the files are gone");
    }

    #[test]
    fn parts_shrink_with_the_free_space() {
        let dir = tempfile::tempdir().expect("a directory");
        let database = filled(&dir);
        let [ample, tight] = [1000, 4].map(|free_mib| {
            let measurements = Cell::new(0);
            let measure = || {
                measurements.set(measurements.get() + 1);
                Ok(free_mib * MIB)
            };
            let compacted = database.compact_within(TABLE, &KeyRange::all(), measure);
            compacted.expect("compacts");
            // Each part measures twice.
            measurements.get() / 2
        });
        assert!(ample <= 10 && tight >= 24, "{ample} and {tight} parts");
    }
}
