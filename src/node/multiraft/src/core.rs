//! The *core* of a group, which is its running openraft instance, and the resources that all cores of a node share.
//!
//! A [`Group`](crate::Group) outlives its cores: after a failure, `supervision` starts a new one.

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftMetrics};
use tokio_util::sync::CancellationToken;

use super::confirmation::vote_queries::VoteQueries;
use super::disk_budget::DiskBudget;
use super::failover::{DiskStall, FailureDetector};
use super::health::LivenessTable;
use super::hibernation::Hibernation;
use super::keys::RecordKind;
use super::log::cache::LogCacheBudget;
use super::log::discarded::{DiscardContext, DiscardHandler};
use super::log::reader::Log;
use super::log::store::LogStore;
use super::log::writer::LogWriter;
use super::net::active_followers::ActiveFollowers;
use super::net::network::NetworkFactory;
use super::net::send_times::LogPositions;
use super::net::snapshot_sender::SnapshotSender;
use super::storage::records::{self, ReplicaRecord};
use super::storage::replica_data::ReplicaData;
use super::storage::state_machine::{ReplicaStateMachine, RowCoordination};
use super::suspend_detector::SuspendDetector;
use super::transport::Transport;
use super::{LogId, Timing, TypeConfig};
use crate::tuning::DEFAULT_LOG_CACHE_BYTES;
use kvorum_platform::ByteSemaphore;
use kvorum_platform::{ErasedBox, task};
use kvorum_rows::engine::{Durability, SharedEngine, WriteBatch};
use kvorum_types::{Error, NodeId, Result, ShardId};

/// Resources shared by all groups of a node.
pub(super) struct Env {
    pub engine: SharedEngine,
    pub writer: Arc<LogWriter>,
    pub log_caches: LogCacheBudget,
    /// Limits the size of the large entries that are being applied.
    pub large_applies: ByteSemaphore,
    pub discard_handler: OnceLock<DiscardHandler>,
    pub disk_budget: DiskBudget,
    pub transport: Arc<Transport>,
    pub snapshot_sender: Arc<SnapshotSender>,
    pub node_id: NodeId,
    pub timing: Timing,
    pub suspend_detector: SuspendDetector,
    pub vote_queries: VoteQueries,
    pub hibernation: Hibernation,
    pub node_heartbeats: LivenessTable,
    pub failures: FailureDetector,
    pub disk_stall: parking_lot::Mutex<DiskStall>,
    pub rows: Arc<RowCoordination>,
    /// Notified when a replica was removed, so that its rows are deleted.
    pub replica_removed: tokio::sync::Notify,
    /// Cancelled when the node shuts down. No core is restarted after that.
    pub closing: CancellationToken,
}

impl Env {
    /// Returns the time since the machine was last suspended, or else since the node was started.
    ///
    /// The monotonic clock stops during a suspension, but the wall clock doesn't. Each call detects this by comparing how
    /// far both have advanced since the previous call, and records their readings for the next one.
    pub fn awake_for(&self) -> Duration {
        self.suspend_detector
            .observe(tokio::time::Instant::now(), kvorum_platform::wall_time())
    }

    /// Runs `work` on a thread for blocking work; see [`task::run_blocking`].
    pub fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        what: &str,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T>> {
        let env = Arc::clone(self);
        task::run_blocking(what, move || work(&env))
    }

    /// Makes all applied rows durable. After an error of the engine, the node shuts down.
    pub async fn sync_rows(self: &Arc<Self>) -> Result<()> {
        self.run_blocking("syncing the store", |env| {
            env.engine
                .write(WriteBatch::new(), Durability::Synced)
                .inspect_err(|error| env.writer.fail(error))
        })
        .await
    }
}

pub(super) type GroupRaft = Raft<TypeConfig, ReplicaStateMachine>;
type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// A running openraft instance with its log and state machine.
pub(super) struct RaftCore {
    pub raft: ErasedBox<GroupRaft>,
    pub metrics: Metrics,
    pub replica: Arc<ReplicaData>,
    pub log: Arc<Log>,
    /// See [`ReplicaRecord::is_first_on_node`](super::storage::records::ReplicaRecord::is_first_on_node).
    is_first_on_node: bool,
    /// The last entry that the log showed as committed when the core was started.
    pub committed_at_start: Option<LogId>,
    /// The last entry at the start, until it has been compared with a leader's log; see `health::reused_ids`.
    pub unverified_entry: parking_lot::Mutex<Option<LogId>>,
    /// The number of leadership transfers in progress. The group must not hibernate during a transfer.
    pub active_transfers: AtomicUsize,
    /// Whether the replica sends heartbeats while it leads; see `hibernation::timers`.
    pub sends_heartbeats: AtomicBool,
    /// Cancelled when the state machine has been dropped. Nothing writes the replica's rows after that.
    machine_dropped: CancellationToken,
}

/// The stored parts of a replica, from which a core is started.
struct StoredReplica {
    machine: ReplicaStateMachine,
    log_store: LogStore,
    is_first_on_node: bool,
}

impl StoredReplica {
    /// Can block.
    fn open(env: &Env, shard: ShardId) -> Result<Self> {
        env.rows.write_lock.wait_for_splits();
        let engine = Arc::clone(&env.engine);
        let writer = Arc::clone(&env.writer);
        let record: Option<ReplicaRecord> = records::read(&*engine, shard, RecordKind::Replica)?;

        // The state machine comes first, because the log store compares its log with the applied position.
        let machine = ReplicaStateMachine::open(Arc::clone(&engine), Arc::clone(&writer), shard)?;
        let log_store = LogStore::open(engine, writer, shard, DEFAULT_LOG_CACHE_BYTES)?;
        Ok(Self {
            machine,
            log_store,
            is_first_on_node: record.is_some_and(|record| record.is_first_on_node),
        })
    }
}

impl RaftCore {
    /// Opens the replica on disk and starts Raft on it. `elect` determines whether its election timer runs from the start.
    ///
    /// # Errors
    ///
    /// Returns the log writer's error if the writer has failed. A failed writer never recovers, so no core
    /// can start until the node restarts.
    pub fn start(env: &Arc<Env>, shard: ShardId, elect: bool) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            // If an earlier sync has failed, entries may be readable without being on disk. Raft treats every
            // entry in the log as durable, so don't start unless a sync succeeds.
            env.writer.sync().await?;
            let open = move |env: &Env| StoredReplica::open(env, shard);
            let StoredReplica {
                machine,
                log_store,
                is_first_on_node,
            } = env.run_blocking("opening a replica", open).await?;

            // Connect the replica to the resources that it shares with the other replicas of the node.
            let machine = machine.connect(log_store.log(), &env.rows);
            let replica = machine.replica();
            let log = log_store.log();
            log.cache_budget.get_or_init(|| env.log_caches.clone());
            log.large_applies.get_or_init(|| env.large_applies.clone());
            if let Some(handler) = env.discard_handler.get() {
                log.discard_context.get_or_init(|| DiscardContext {
                    handler: Arc::clone(handler),
                    node: env.node_id,
                    last_at_start: log.state.lock().last,
                });
            }
            let unverified_entry = log.bounds().and_then(|(_, last)| log.id_at(last));
            let machine_dropped = machine.dropped.clone();
            let network = NetworkFactory {
                transport: Arc::clone(&env.transport),
                snapshot_sender: Arc::clone(&env.snapshot_sender),
                group: shard,
                log: Arc::clone(&log),
                positions: log_positions(&log_store, &replica),
            };

            let config = env.timing.raft_config(elect)?;
            let raft = Raft::new(env.node_id, config, network, log_store, machine)
                .await
                .map_err(|error| {
                    Error::unavailable(format!("can't start Raft for shard {shard}: {error}"))
                })?;
            let metrics = raft.metrics();
            Ok(Self {
                raft: ErasedBox::new(raft),
                metrics,
                replica,
                log,
                is_first_on_node,
                committed_at_start: env.writer.segments.committed(shard),
                unverified_entry: parking_lot::Mutex::new(unverified_entry),
                active_transfers: AtomicUsize::new(0),
                sends_heartbeats: AtomicBool::new(true),
                machine_dropped,
            })
        })
    }

    /// Whether the replica has its data. A new replica of an existing shard first has to receive a snapshot.
    pub fn has_data(&self) -> bool {
        !self.replica.state().stored_range().is_empty()
    }

    /// Whether the replica may vote. A replica without data may vote only if this node never had another
    /// replica of the group. Otherwise, the earlier replica may have acknowledged entries that the new one
    /// lacks. With its empty log, the new replica would vote for any candidate, even for one that lacks
    /// committed entries.
    pub fn can_vote(&self) -> bool {
        self.has_data() || self.is_first_on_node
    }

    pub fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.metrics.borrow_watched().clone()
    }

    /// Makes the leader send its whole log to all followers now, including those that it doesn't need for a majority.
    pub fn replicate_without_delay(&self) {
        let last_index = self.log.bounds().map_or(0, |(_, last)| last);
        self.replica.needed_index.raise(last_index);
    }

    /// Whether this core has stopped, so that another one may have opened the replica.
    pub fn has_ended(&self) -> bool {
        self.machine_dropped.is_cancelled()
    }

    /// Stops Raft and waits until nothing writes to the replica any more. Don't reopen the replica before
    /// this returns.
    pub async fn stop(&self, writer: &LogWriter) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.replica.group(), %error, "the Raft core did not shut down cleanly");
        }
        self.machine_dropped.cancelled().await;
        // Wait for all earlier writes to the log. Errors can be ignored, because a failed writer stops
        // writing.
        writer.sync().await.ok();
    }
}

/// Returns the positions that the network needs to decide which entries it sends, and when.
fn log_positions(log_store: &LogStore, replica: &Arc<ReplicaData>) -> LogPositions {
    // The tasks of the replication can outlive the core, and must not keep the engine open.
    let weak = Arc::downgrade(replica);
    let voters = move || match weak.upgrade() {
        Some(replica) => replica.state().descriptor.replicas.clone(),
        None => Vec::new(),
    };
    LogPositions {
        last_index: log_store.last_index.subscribe(),
        applied: replica.watch(),
        needed_index: replica.needed_index.watch(),
        awaited: replica.needed_index.watch_awaited(),
        followers: Arc::new(ActiveFollowers::new(voters)),
    }
}
