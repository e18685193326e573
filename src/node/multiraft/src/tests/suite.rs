//! openraft's test suite for log stores and state machines, run on both engines.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::writer_on;
use crate::{
    DiskSegments, LogStore, MemorySegments, ReplicaStateMachine, SegmentDirectory, TypeConfig,
};
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{MemoryEngine, SharedEngine};
use kvorum_types::ShardId;

fn open(engine: SharedEngine, log: Arc<dyn SegmentDirectory>) -> (LogStore, ReplicaStateMachine) {
    let writer = writer_on(log);
    let group = ShardId(7);
    let machine = ReplicaStateMachine::open(engine.clone(), writer.clone(), group)
        .expect("opens")
        .allow_gaps();
    // Without a cache, entries are read from disk.
    let store = LogStore::open(engine, writer, group, 0).expect("opens");
    (store, machine)
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, ReplicaStateMachine, tempfile::TempDir> for OnDisk {
    async fn build(
        &self,
    ) -> Result<(tempfile::TempDir, LogStore, ReplicaStateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a directory");
        let engine =
            RocksEngine::open(&dir.path().join("db"), &RocksOptions::default()).expect("opens");
        let log = DiskSegments::open(&dir.path().join("log")).expect("opens");
        let (store, machine) = open(Arc::new(engine), Arc::new(log));
        Ok((dir, store, machine))
    }
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, ReplicaStateMachine> for InMemory {
    async fn build(&self) -> Result<((), LogStore, ReplicaStateMachine), StorageError<TypeConfig>> {
        let (store, machine) = open(
            Arc::new(MemoryEngine::new()),
            Arc::new(MemorySegments::default()),
        );
        Ok(((), store, machine))
    }
}

#[tokio::test]
async fn openrafts_suite_passes_on_disk() {
    Suite::test_all(OnDisk).await.expect("the suite passes");
}

#[tokio::test]
#[ignore = "slow: run scripts/test --full"]
async fn openrafts_suite_passes_in_memory() {
    Suite::test_all(InMemory).await.expect("the suite passes");
}
