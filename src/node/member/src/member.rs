//! The state that the components of a cluster member share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use tokio::time::{Duration, Instant};

use crate::calls;
use crate::candidates::{CallTimeout, Candidates};
use crate::disk_space::DiskSpace;
use crate::measurements::{LagHistory, TrafficRecorder};
use crate::stall_detector::NodeHealth;
use crate::txn_driver::TxnDriverHandle;
use kvorum_changelog::protection::{ProtectedTimestamps, ScheduleGap};
use kvorum_health::Problem;
use kvorum_multiraft::{Group, MultiRaft};
use kvorum_platform::ErasedBox;
use kvorum_replica::clocks::PeerClocks;
use kvorum_replica::closed_timestamps::ClosedTimestamps;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::peer_call::{PeerCall, PeerMessage};
use kvorum_replica::replica::Replica;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_types::{
    ClusterId, Error, ErrorKind, Expiry, NodeId, NodeRecord, Operation, Outcome, RequestId, Result,
    ShardId, Timestamp,
};

const SYSTEM_OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the automatic rebuild of a damaged node.
#[derive(Default)]
pub struct RebuildProgress {
    /// Why the cluster has refused to begin it.
    pub obstacle: Option<String>,
    /// What the node reports after it has joined again, until all of its old replicas are replaced.
    pub unfinished: Option<Problem>,
}

/// What a node knows about the replicas that should exist.
#[derive(Default)]
pub struct KnownRedundancy {
    /// The last answer of the placement driver, and when it arrived.
    pub last: Option<(kvorum_placement::Redundancy, Instant)>,
    /// Whether the node has joined without replicas, and has not seen all shards complete since then.
    pub is_new_node: bool,
}

/// What a node knows about the protected timestamps.
#[derive(Default)]
pub struct KnownProtections {
    /// The record in this node's replica of the system shard, if it has one.
    pub applied: tokio::sync::watch::Sender<ProtectedTimestamps>,
    /// The gaps that this node reports.
    pub gaps: parking_lot::Mutex<Vec<ScheduleGap>>,
    /// Held during a change of the record, because concurrent changes would conflict.
    pub changing: tokio::sync::Mutex<()>,
}

pub struct Member {
    pub cluster: ClusterId,
    pub record: NodeRecord,
    multiraft: ErasedBox<Arc<MultiRaft>>,
    pub timestamps: TimestampBatcher,
    pub clocks: Arc<PeerClocks>,
    replicas: ErasedBox<Arc<LocalReplicas>>,
    pub closed_timestamps: Arc<ClosedTimestamps>,
    pub health: Arc<NodeHealth>,
    /// Held while replicas are created or removed, and while files with old data are deleted.
    pub replica_changes: tokio::sync::Mutex<()>,
    pub disk: DiskSpace,
    /// The commits that this node coordinates, and whose transfer may take longer than their locks live.
    pub large_commits: parking_lot::Mutex<std::collections::BTreeSet<kvorum_types::TxnId>>,
    pub txn_driver: TxnDriverHandle,
    pub redundancy: parking_lot::Mutex<KnownRedundancy>,
    is_removed: AtomicBool,
    pub rebuild: parking_lot::Mutex<RebuildProgress>,
    /// The start of the cluster's history when this node first looked it up. Shards may have a later one.
    pub history_start: OnceLock<Timestamp>,
    /// Whether this node's replica of the system shard contains the record of an unfinished restore.
    pub is_restoring: AtomicBool,
    /// The timestamp of the newest complete backup, according to this node's replica of the system shard.
    pub last_backup: parking_lot::Mutex<Option<Timestamp>>,
    pub protections: KnownProtections,
    started: Instant,
    /// The recent requests of this node, for the console.
    pub traffic: TrafficRecorder,
    /// The lag of consumers and indexes that this node has measured recently, for the console.
    pub lag: LagHistory,
}

impl Member {
    /// Creates a member without replicas.
    pub fn new(
        cluster: ClusterId,
        record: NodeRecord,
        multiraft: Arc<MultiRaft>,
        timestamps: TimestampBatcher,
    ) -> Self {
        let health = Arc::new(NodeHealth::new(record.id));
        Self {
            cluster,
            record,
            clocks: Arc::new(PeerClocks::new(&multiraft, timestamps.clone())),
            multiraft: ErasedBox::new(multiraft),
            timestamps,
            replicas: ErasedBox::new(Arc::default()),
            closed_timestamps: Arc::default(),
            health,
            replica_changes: tokio::sync::Mutex::default(),
            disk: DiskSpace::default(),
            large_commits: parking_lot::Mutex::default(),
            txn_driver: TxnDriverHandle::default(),
            redundancy: parking_lot::Mutex::default(),
            is_removed: AtomicBool::new(false),
            rebuild: parking_lot::Mutex::default(),
            history_start: OnceLock::new(),
            is_restoring: AtomicBool::new(false),
            last_backup: parking_lot::Mutex::default(),
            protections: KnownProtections::default(),
            started: Instant::now(),
            traffic: TrafficRecorder::default(),
            lag: LagHistory::default(),
        }
    }

    /// Executes an operation on the system keyspace with this node's replica of the system shard.
    ///
    /// # Errors
    ///
    /// `Unavailable` if this node has no replica of the system shard; otherwise the errors of
    /// [`Replica::execute`].
    pub async fn execute_here(&self, id: RequestId, operation: Operation) -> Result<Outcome> {
        let keys = operation.keys();
        let replica = keys
            .first()
            .and_then(|key| self.replicas.containing(key))
            .filter(|replica| replica.group().id() == ShardId::SYSTEM)
            .ok_or_else(|| Error::unavailable("this node has no replica of the system shard"))?;
        replica
            .execute(id, &operation, Instant::now() + SYSTEM_OPERATION_TIMEOUT)
            .await
    }

    /// Executes an operation on the system keyspace. If another node leads the system shard, sends the
    /// operation to that node.
    pub async fn write_system(&self, operation: Operation) -> Result<Outcome> {
        let id = self.new_request_id().await?;
        if self.leads_system() {
            return self.execute_here(id, operation).await;
        }
        self.call_system_leader(calls::SYSTEM_OPERATION, &(id, operation))
            .await
    }

    /// Increments a counter in the system keyspace, and returns its new value. `what` names it in errors.
    pub async fn increment(&self, key: &'static [u8], what: &str) -> Result<u64> {
        match self
            .write_system(Operation::Add {
                key: key.into(),
                delta: 1,
                expiry: Expiry::Never,
            })
            .await?
        {
            Outcome::Added { value, .. } => Ok(value as u64),
            other => Err(Error::corrupt(format!(
                "unexpected outcome of incrementing {what}: {other:?}"
            ))),
        }
    }

    pub async fn new_request_id(&self) -> Result<RequestId> {
        Ok(RequestId {
            seen_ts: self.timestamps.take(1).await?,
            unique: rand::random(),
        })
    }

    /// Whether this node leads the system shard.
    pub fn leads_system(&self) -> bool {
        self.multiraft
            .group(ShardId::SYSTEM)
            .is_some_and(|group| group.leadership().token().is_some())
    }

    /// Sends a call to the leader of the system shard, which may be this node.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader is unknown or can't be reached; otherwise the errors of the call.
    pub async fn call_system_leader<Q: PeerMessage, R: PeerMessage>(
        &self,
        call: PeerCall<Q, R>,
        request: &Q,
    ) -> Result<R> {
        let nodes: Vec<NodeId> = match self
            .multiraft
            .group(ShardId::SYSTEM)
            .map(|group| group.leadership())
        {
            Some(leadership) if leadership.token().is_some() => vec![self.record.id],
            Some(leadership) => leadership.other_leader().into_iter().collect(),
            None => self.multiraft.peers().ids(),
        };
        let call = &call;
        let limit = CallTimeout::Each(SYSTEM_OPERATION_TIMEOUT);
        Candidates {
            nodes,
            limit,
            follow_hints: false,
        }
        .try_each(
            "the leader of the system shard is unknown: retry",
            |node, timeout| async move {
                match call.send(&self.multiraft, node, request, timeout).await {
                    // Don't try the other nodes, because the request would fail there too.
                    Err(error)
                        if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Moved) =>
                    {
                        Ok(Err(error))
                    }
                    reply => reply.map(Ok),
                }
            },
        )
        .await?
    }

    pub fn multiraft(&self) -> &Arc<MultiRaft> {
        &self.multiraft
    }

    /// Fails with `Unavailable` if this node has taken the place of a member of another cluster. Its clients most
    /// likely mean that cluster, and not all of them can tell the difference.
    pub fn check_no_foreign_cluster(&self) -> Result<()> {
        let Some(foreign) = self.multiraft.peers().foreign_cluster() else {
            return Ok(());
        };
        Err(Error::unavailable(format!(
            "this node belongs to cluster {}, but runs at the address of a member of cluster {}, so it refuses \
             requests. Nothing was done: use another node, and see `kvorum status`",
            self.cluster, foreign.cluster
        )))
    }

    pub fn replicas(&self) -> &Arc<LocalReplicas> {
        &self.replicas
    }

    /// Returns this node's replica of a shard, or `Unavailable`.
    pub fn replica(&self, shard: ShardId) -> Result<Arc<Replica>> {
        self.replicas
            .of(shard)
            .ok_or_else(|| self.no_replica(shard))
    }

    /// Returns this node's Raft group of a shard, or `Unavailable`.
    pub fn group(&self, shard: ShardId) -> Result<Arc<Group>> {
        self.multiraft
            .group(shard)
            .ok_or_else(|| self.no_replica(shard))
    }

    fn no_replica(&self, shard: ShardId) -> Error {
        Error::unavailable(format!(
            "node {} has no replica of shard {shard}",
            self.record.id
        ))
    }

    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records that this node was removed from the cluster.
    pub fn set_removed(&self) {
        if !self.is_removed.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "this node was removed from the cluster: its /readyz shows whether its data can be deleted"
            );
        }
    }

    /// Whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }
}

/// Returns the member for a background task, or `Unavailable` if it has been dropped.
pub fn upgrade(member: &Weak<Member>) -> Result<Arc<Member>> {
    member
        .upgrade()
        .ok_or_else(|| Error::unavailable("the node is stopping"))
}
