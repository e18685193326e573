//! For unit tests: a replica that leads its shard, without the rest of a node, which would take minutes to compile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::read_index::ReadIndexClient;
use crate::replica::{Replica, ReplicaContext};
use crate::timestamps::{Allocation, TimestampBatcher, TimestampSource};
use kvorum_multiraft::{
    MemorySegments, MultiRaft, MultiRaftConfig, SegmentLog, StoredVersion, Timing,
};
use kvorum_platform::ByteSemaphore;
use kvorum_rows::engine::{MemoryEngine, SharedEngine};
use kvorum_rows::mvcc::GcWatermarks;
use kvorum_shard as shard;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    ClusterId, Epoch, Expiry, KeyRange, NodeId, NodeRecord, Operation, Outcome, RequestId, Result,
    ShardDescriptor, ShardId, StoreId, Timestamp,
};

const NODE: NodeId = NodeId(1);

struct CountingOracle(AtomicU64);

impl TimestampSource for CountingOracle {
    fn allocate(&self, count: u64) -> BoxFuture<'_, Result<Allocation>> {
        Box::pin(async move {
            Ok(Allocation {
                first: Timestamp(self.0.fetch_add(count, Ordering::Relaxed)),
                lead_ms: 0,
            })
        })
    }
}

/// The only replica of a shard with all keys. Its data is in memory.
pub struct SingleReplica {
    pub multiraft: Arc<MultiRaft>,
    pub replica: Replica,
}

impl SingleReplica {
    pub async fn start() -> Self {
        let multiraft = start_multiraft().await;
        let range = KeyRange::all();
        let replicas = vec![NODE];
        let descriptor = ShardDescriptor {
            id: ShardId(1),
            range,
            epoch: Epoch::default(),
            replicas,
        };
        let group = multiraft.create_group(descriptor).await.expect("a group");
        group
            .watch_leadership()
            .wait_for(|now| now.token().is_some())
            .await
            .expect("a leader");
        let oracle = CountingOracle(AtomicU64::new(Timestamp::from_ms(1_000_000_000).0));
        let context = ReplicaContext {
            timestamps: TimestampBatcher::start(Arc::new(oracle)),
            row_allowance: ByteSemaphore::new(1024 * 1024),
            blocking_locks: tokio::sync::mpsc::channel(1).0,
            gc_watermarks: GcWatermarks::new(shard::may_drop),
            key_reads: Arc::default(),
            read_indexes: Arc::new(ReadIndexClient::new(&multiraft)),
            closed_timestamps: Arc::default(),
            round_trips: Arc::default(),
        };
        Self {
            multiraft,
            replica: Replica::start(group, context),
        }
    }

    pub async fn timestamp(&self) -> Timestamp {
        self.replica
            .context
            .timestamps
            .take(1)
            .await
            .expect("a timestamp")
    }

    /// Writes a user key, and returns the commit timestamp.
    pub async fn put(&self, key: &str) -> Timestamp {
        let id = RequestId {
            seen_ts: self.timestamp().await,
            unique: kvorum_platform::random(),
        };
        let put = Operation::Put {
            key: keyspace::user_key(key.as_bytes()),
            value: Bytes::from_static(b"1"),
            expiry: Expiry::Never,
        };
        let outcome = self
            .replica
            .execute(id, &put, Instant::now() + Duration::from_secs(60))
            .await;
        match outcome.expect("an outcome") {
            Outcome::Put { commit_ts, .. } => commit_ts,
            other => panic!("unexpected outcome: {other:?}"),
        }
    }

    pub async fn stop(self) {
        self.multiraft.shutdown().await.expect("stopped");
    }
}

async fn start_multiraft() -> Arc<MultiRaft> {
    let engine: SharedEngine = Arc::new(MemoryEngine::new());
    let log = Arc::new(MemorySegments::default());
    SegmentLog::create(log.as_ref()).expect("a log");
    let version = Arc::new(StoredVersion::in_memory());
    let node = NodeRecord {
        id: NODE,
        store: StoreId(1),
        grpc_addr: "127.0.0.1:1".into(),
        http_addr: String::new(),
        zone: String::new(),
        version: String::new(),
    };
    let cluster = ClusterId(1);
    let timing = Timing::default();
    MultiRaft::start(MultiRaftConfig {
        engine,
        log,
        cluster,
        node,
        peers: Vec::new(),
        timing,
        version,
        connector: Default::default(),
    })
    .await
    .expect("Raft starts")
}
