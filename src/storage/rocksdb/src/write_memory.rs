//! The memory that written rows really take.
//!
//! The write budget only determines when a buffer is written back, and when the memtables are flushed. The old ones stay in
//! memory beside the new ones until the flush has ended, and until all reads have
//! [replaced their iterators](super::table_cursor).

/// Returns the largest [write budget](crate::RocksOptions::write_buffer_bytes) that needs no more than `memory_bytes`
/// during a flush or a long read.
pub fn write_budget_within(memory_bytes: usize) -> usize {
    memory_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RocksOptions;
    use crate::database::Database;
    use crate::tuning::ITERATOR_BYTES;
    use kvorum_rows::engine::{Family, ReadTier};
    use kvorum_types::{Direction, KeyRange};

    #[test]
    fn the_rows_that_a_long_read_keeps_fit_beside_the_new_ones() {
        const MEMORY_BYTES: usize = 64 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let options = RocksOptions {
            write_buffer_bytes: write_budget_within(MEMORY_BYTES),
            ..RocksOptions::default()
        };
        let database = Database::open(dir.path(), &options).expect("opens");
        let table = database.table(Family::Current.name()).expect("exists");
        // Writes a little less than would start a flush.
        let fill_memtable = || {
            for key in 0..options.write_buffer_bytes * 3 / 8 / 1024 {
                let mut batch = rocksdb::WriteBatch::default();
                batch.put_cf(table, key.to_be_bytes(), [0; 1024]);
                database.write(batch).expect("writes");
            }
        };

        fill_memtable();
        let reader = database.snapshot(ReadTier::Disk);
        let mut long_read = reader.scan(table, &KeyRange::all(), Direction::Forward);
        long_read.next().expect("a row").expect("reads");
        database.flush().expect("flushes");
        fill_memtable();

        let memtables = database.property_of_tables("rocksdb.size-all-mem-tables");
        let memtable_bytes = memtables.sum::<u64>() as usize;
        assert!(memtable_bytes > options.write_buffer_bytes / 2);
        // The engine has three buffers of its own, and the read keeps two older ones.
        let total_bytes = memtable_bytes + 5 * options.buffer_bytes();
        assert!(total_bytes <= MEMORY_BYTES, "{total_bytes}");
    }

    #[test]
    fn overlapping_long_reads_keep_no_flushed_memtables_and_still_see_their_snapshots() {
        const ROWS: usize = 3 * ITERATOR_BYTES / 1024;
        let dir = tempfile::tempdir().expect("a directory");
        let database = Database::open(dir.path(), &RocksOptions::default()).expect("opens");
        let table = database.table(Family::Current.name()).expect("exists");
        let write_all = |byte: u8| {
            let mut batch = rocksdb::WriteBatch::default();
            for key in 0..ROWS {
                batch.put_cf(table, key.to_be_bytes(), [byte; 1024]);
            }
            database.write(batch).expect("writes");
        };
        let memtable_bytes = || {
            let memtables = database.property_of_tables("rocksdb.size-all-mem-tables");
            memtables.sum::<u64>() as usize
        };

        write_all(1);
        let first = database.snapshot(ReadTier::Disk);
        let mut forward = first.scan(table, &KeyRange::all(), Direction::Forward);
        database.flush().expect("flushes");
        write_all(2);
        let second = database.snapshot(ReadTier::Disk);
        let mut reverse = second.scan(table, &KeyRange::all(), Direction::Reverse);
        database.flush().expect("flushes");
        assert!(memtable_bytes() > 2 * ROWS * 1024);

        for position in 0..ROWS {
            let rows = [
                (forward.next(), position, 1),
                (reverse.next(), ROWS - 1 - position, 2),
            ];
            for (row, key, byte) in rows {
                let row = row.expect("a row").expect("reads");
                assert_eq!((&row.0[..], row.1[0]), (&key.to_be_bytes()[..], byte));
            }
        }
        assert!(memtable_bytes() < ROWS * 1024 / 4);
    }
}
