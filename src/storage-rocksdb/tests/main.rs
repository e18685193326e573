//! Runs the tests of the storage engine and of the shard's state machine on RocksDB and in memory, and
//! compares the results.
//!
//! The crates that these tests belong to run them only in memory, so that they build without RocksDB. Here,
//! the same source files are compiled again, with RocksDB as a second engine.

mod disk_use;
mod restarts;
mod rocksdb_versions;
mod write_back;

#[path = "../../storage/tests/engines.rs"]
mod engines;
#[path = "../../storage/tests/versions.rs"]
mod versions;

// The whole module is included, because its tests use private items.
#[path = "../../core/src/shard/mod.rs"]
#[allow(dead_code, missing_docs, unused_imports)]
mod shard;

use kvorum_core::{batch, counter, oracle};
use kvorum_storage_rocksdb::{RocksEngine, RocksOptions};
use kvorum_test_support::OtherEngine;

/// A RocksDB engine in a temporary directory.
fn other_engine() -> Option<OtherEngine> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let engine = RocksEngine::open(&directory.path().join("db"), &RocksOptions::default()).expect("opens");
    Some(OtherEngine { engine: Box::new(engine), guard: Box::new(directory) })
}
