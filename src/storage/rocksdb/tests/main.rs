//! Tests that are specific to the engine on RocksDB.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Tests may use the operating system.

mod crashes;
mod disk_use;
mod full_disk;
mod restarts;
mod rocksdb_versions;
mod write_back;

#[test]
fn the_tests_of_storage_and_shards_also_run_on_rocksdb() {
    assert!(kvorum_test_support::other_engine().is_some());
}
