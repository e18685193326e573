//! Starts and stops the components of a cluster member: replicas, request handling and background tasks.
//!
//! ```text
//! MultiRaft ─▶ Member ─▶ request handling ─▶ handlers for peers ─▶ replicas ─▶ elections ─▶ background tasks
//! ```
//!
//! The components start in this order. The node answers the calls of its peers before its own replicas are open.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::discarded_writes;
use crate::disk::monitor::DiskMonitor;
use crate::disk::reclaim;
use crate::maintenance::compaction::Compactor;
use crate::maintenance::{expiry, gc};
use crate::membership::{own_record, rebuild};
use crate::placement::{Placement, redundancy};
use crate::replica_manager::ReplicaManager;
use crate::store::OpenStore;
use crate::{identity, leadership_transfer};
use kvorum_context::config::NodeConfig;
use kvorum_context::disk_space;
use kvorum_context::internal_client::InternalClient;
use kvorum_context::memory_budget::MemoryBudget;
use kvorum_context::oracle_client::OracleClient;
use kvorum_context::security::NodeSecurity;
use kvorum_context::{calls, cluster_map, stall_detector};
use kvorum_member::Member;
use kvorum_member::internal_rows::InternalRows;
use kvorum_multiraft::tuning::ELECTION_INTERVAL;
use kvorum_multiraft::{Group, INDEX_BYTES_PER_ENTRY, MultiRaft, MultiRaftConfig, Timing};
use kvorum_permissions::DelegatedClients;
use kvorum_platform::{ByteSemaphore, task};
use kvorum_reads::closed_timestamp_updates;
use kvorum_replica::clocks;
use kvorum_replica::peer_call::CallHandlers;
use kvorum_replica::read_index::{self, ReadIndexClient};
use kvorum_replica::replica::ReplicaContext;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_requests::admission::RequestAdmission;
use kvorum_requests::dispatch::Dispatcher;
use kvorum_requests::feature::{FeatureContext, FeatureEntry, SharedValues};
use kvorum_requests::in_flight::InFlightRequests;
use kvorum_requests::{backup, history, protections};
use kvorum_routing::Dialer;
use kvorum_rows::engine::SharedEngine;
use kvorum_rows::mvcc::GcWatermarks;
use kvorum_shard as shard;
use kvorum_transactions::TxnRouter;
use kvorum_types::{ClusterId, Error, Lock, NodeRecord, Result, ShardId};

/// What a member shares with the rest of its node.
pub struct NodeResources {
    /// Connects the node's internal clients to this node and to its peers.
    pub dialer: Arc<dyn Dialer>,
    pub security: NodeSecurity,
    pub features: Vec<FeatureEntry>,
    pub memory: Arc<kvorum_memory::MemoryLimit>,
}

pub struct RunningMember {
    pub member: Arc<Member>,
    oracle: Arc<OracleClient>,
    rows: Arc<InternalRows>,
    rules_writer: Arc<kvorum_permissions::RulesWriter>,
    replicas: Arc<ReplicaManager>,
    placement: Arc<Placement>,
    compactor: Arc<Compactor>,
    pub admission: Arc<RequestAdmission>,
    pub delegated_clients: DelegatedClients,
    stopping: CancellationToken,
}

impl RunningMember {
    /// Starts a member and all replicas that are stored on this node.
    ///
    /// # Errors
    ///
    /// `Corrupt` if stored data can't be read. `Denied` if this node doesn't support the cluster version.
    pub async fn start(
        store: &OpenStore,
        cluster: ClusterId,
        record: NodeRecord,
        peers: Vec<NodeRecord>,
        config: &NodeConfig,
        resources: NodeResources,
    ) -> Result<Arc<Self>> {
        let NodeResources {
            dialer,
            security,
            features,
            memory,
        } = resources;
        let engine = &store.engine;
        let version = identity::stored_version(&config.data_dir, config.supported_versions())?;
        let is_new_node = redundancy::is_new_node(&**engine)?;

        // Start Raft, still without any groups. Until a replica publishes its watermark, none of its rows are deleted.
        let gc_watermarks = GcWatermarks::new(shard::may_drop);
        engine.gc().set_policy(gc_watermarks.clone());
        let multiraft = MultiRaft::start(MultiRaftConfig {
            engine: engine.clone(),
            log: store.log.clone(),
            cluster,
            node: record.clone(),
            peers,
            timing: raft_timing(config),
            version: Arc::new(version),
            connector: security.connector.clone(),
        })
        .await?;

        // Create the member, and its sources of timestamps.
        let oracle = Arc::new(OracleClient::new(&multiraft, record.id));
        let timestamps = TimestampBatcher::start(oracle.clone());
        let client = Arc::new(InternalClient::new(dialer.clone(), record.clone()));
        let delegated_clients = DelegatedClients::new(dialer, record.clone());
        let member = Arc::new(Member::new(
            cluster,
            record,
            multiraft,
            timestamps,
            memory.clone(),
        ));
        member.redundancy.lock().is_new_node = is_new_node;

        // Create the handling of requests and transactions.
        let stopping = CancellationToken::new();
        let router = TxnRouter::new(&member.transactions);
        let (blocking_locks, expediter) = kvorum_transactions::expediter(router.clone());
        let node = Arc::new(FeatureContext {
            member: member.clone(),
            rows: InternalRows::new(&member, router),
            client,
            in_flight: InFlightRequests::new(member.record.id),
            memory,
            security,
            config: config.clone(),
            shared: SharedValues::default(),
        });
        let dispatcher = Dispatcher::new(node.clone(), &features);
        let admission = Arc::new(RequestAdmission::new(dispatcher));

        // Create the components that manage replicas. There are none yet.
        let context = replica_context(&member, gc_watermarks.clone(), blocking_locks, config);
        let replicas = ReplicaManager::new(&member, oracle.clone(), context);
        let placement = Placement::new(&node, replicas.clone());
        let compactor = Compactor::new(engine.clone(), gc_watermarks);
        let rows = Arc::new(node.rows.clone());
        let running = Self {
            member,
            oracle,
            rules_writer: kvorum_permissions::RulesWriter::new(rows.clone()),
            rows,
            replicas,
            placement,
            compactor,
            admission,
            delegated_clients,
            stopping,
        };

        running.answer_peer_calls();
        running.open_replicas(engine, config).await?;
        running.start_elections().await;
        running.start_tasks(&node);

        let member = Arc::downgrade(&running.member);
        running.spawn(expediter);
        running.spawn(kvorum_transactions::run_driver(running.rows.router.clone()));
        running.spawn(expiry::run(member.clone(), engine.clone()));
        running.spawn(redundancy::run(member, engine.clone()));
        Ok(Arc::new(running))
    }

    /// Starts the stored replicas, and the monitor of their disk. After an error, the member is shut down.
    async fn open_replicas(&self, engine: &SharedEngine, config: &NodeConfig) -> Result<()> {
        // Measure the disk before the replicas receive entries.
        let mut monitor = None;
        if !config.in_memory {
            let disk = self.member.disk.clone();
            monitor = Some(DiskMonitor::start(&self.member.context, disk, config).await);
        }

        if !config.in_memory {
            self.spawn(discarded_writes::attach(&self.member, &config.data_dir));
        }

        let opened = self.replicas.open_all().await;
        if let Err(error) = opened.and_then(|()| rebuild::attach(config, engine, &self.member)) {
            // Otherwise, the `MultiRaft` would keep running, and the next attempt would share the store with it.
            if let Err(error) = self.shutdown().await {
                tracing::warn!(%error, "can't flush the store after a failed start");
            }
            return Err(error);
        }

        if let Some(monitor) = monitor {
            self.spawn(monitor.run());
        }
        Ok(())
    }

    /// Starts the background tasks. Those that receive `stopping` end by themselves, and the others are aborted.
    fn start_tasks(&self, node: &FeatureContext) {
        let config = &node.config;
        let member = Arc::downgrade(&self.member);
        let stopping = &self.stopping;
        task::spawn(self.replicas.clone().run(stopping.clone()));
        self.spawn(self.member.clocks.clone().run());
        let history = Arc::downgrade(&self.admission.dispatcher.history);
        self.spawn(history::prefetch(history));
        self.spawn(backup::watch_records(member.clone()));
        task::spawn(own_record::run(member.clone(), stopping.clone()));

        // Free disk space.
        let compactor = &self.compactor;
        if !config.in_memory {
            let interval = gc::gc_interval(config.changelog);
            self.spawn(compactor.clone().run(member.clone(), interval));
        }
        self.spawn(reclaim::run(member.clone(), compactor.clone()));
        task::spawn(gc::run(
            member,
            compactor.clone(),
            config.changelog,
            stopping.clone(),
        ));

        self.spawn(stall_detector::run(self.member.health.clone()));
        let closed_timestamps = Arc::downgrade(&self.member.closed_timestamps);
        task::spawn(closed_timestamp_updates::run(
            closed_timestamps,
            stopping.clone(),
        ));
        self.placement.start_tasks(stopping);
        task::spawn(kvorum_transactions::run_recovery(
            node.rows.router.clone(),
            stopping.clone(),
        ));
    }

    /// Runs an operator's compaction in its own task, which ends only with the compaction or the member.
    ///
    /// Its steps run on other threads, and can't be interrupted. So a cancelled caller must not release its locks: a new
    /// replica could then receive rows in files that are being deleted.
    pub async fn compact(&self, shard: Option<ShardId>) -> Result<()> {
        let compactor = self.compactor.clone();
        let member = self.member.clone();
        let (sender, outcome) = oneshot::channel();
        self.spawn(async move {
            let compacted = compactor.compact_now(&member, shard).await;
            if let Err(Err(error)) = sender.send(compacted) {
                tracing::warn!(%error, "a compaction has failed after its caller had disconnected");
            }
        });
        outcome.await.map_err(|_| {
            Error::unavailable(
                "the node is stopping, so the compaction is incomplete: retry after its restart",
            )
        })?
    }

    /// Starts a task that is aborted when the member stops.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        task::spawn(self.stopping.clone().run_until_cancelled_owned(work));
    }

    /// Starts the background work of the features, which runs until `stopping` is cancelled.
    pub fn start_features(&self, stopping: &CancellationToken) {
        for feature in self.admission.dispatcher.features.all() {
            let feature = feature.clone();
            let stopping = stopping.clone();
            task::spawn(async move { feature.run(stopping).await });
        }
    }

    /// Starts elections without waiting for the election timeout, in shards that this node is expected to
    /// lead: those with a single replica, and new shards whose first replica is on this node.
    async fn start_elections(&self) {
        let mut new_shards = Vec::new();
        for group in self.member.multiraft().groups() {
            let status = group.status();
            let is_first =
                group.state().descriptor.replicas.first() == Some(&self.member.record.id);
            if group.members().voters.len() == 1 {
                elect(&group).await;
            } else if is_first && status.term == 0 {
                new_shards.push(group);
            }
        }

        task::spawn(async move {
            for group in new_shards {
                elect(&group).await;
                // Many elections at the same time would take so long that other replicas would campaign too.
                tokio::time::sleep(ELECTION_INTERVAL).await;
            }
        });
    }

    fn answer_peer_calls(&self) {
        let mut handlers = CallHandlers::default();
        let member = &self.member;
        handlers.add(
            calls::ALLOCATE_TIMESTAMPS,
            &self.oracle,
            OracleClient::answer,
        );
        handlers.add(calls::GET_MAP, &member.context, cluster_map::answer);
        handlers.add(
            calls::SYSTEM_OPERATION,
            member,
            |member, (id, operation)| async move { member.execute_here(id, operation).await },
        );
        handlers.add(
            kvorum_transactions::CALL,
            &member.transactions,
            kvorum_transactions::answer,
        );
        handlers.add(
            kvorum_transactions::LIST_CALL,
            &member.transactions,
            kvorum_transactions::answer,
        );
        handlers.add(
            kvorum_transactions::WAITING_CALL,
            &member.transactions,
            kvorum_transactions::answer,
        );
        handlers.add(read_index::CALL, member.replicas(), read_index::answer);
        handlers.add(
            closed_timestamp_updates::CALL,
            &member.closed_timestamps,
            closed_timestamp_updates::answer,
        );
        handlers.add(
            kvorum_permissions::GET_RULES,
            &self.rows,
            kvorum_permissions::answer_get,
        );
        handlers.add(
            kvorum_permissions::CHANGE_RULES,
            &self.rules_writer,
            kvorum_permissions::RulesWriter::answer,
        );
        handlers.add(disk_space::CALL, &member.disk, disk_space::answer);
        handlers.add(reclaim::CALL, member, reclaim::answer);
        handlers.add(clocks::CALL, &member.clocks, clocks::PeerClocks::answer);
        handlers.add(protections::CALL, &self.rows, protections::answer);
        handlers.add(history::CALL, &self.oracle, history::answer);
        self.placement.add_peer_calls(&mut handlers);
        for feature in self.admission.dispatcher.features.all() {
            feature.add_peer_calls(&mut handlers);
        }
        handlers.install(member.multiraft());
    }

    /// Transfers the leadership of this node's shards, stops all tasks and Raft groups, and flushes the
    /// store.
    pub async fn shutdown(&self) -> Result<()> {
        leadership_transfer::transfer_all(self.member.multiraft()).await;
        self.member.transactions.drain().await;
        self.stopping.cancel();
        let stopped = self.member.multiraft().shutdown().await;
        // The oracle and its client refer to each other, and would keep the store open.
        self.oracle.set_local(None);
        stopped
    }
}

fn raft_timing(config: &NodeConfig) -> Timing {
    let budget = MemoryBudget::new(config.memory_mib);
    let tuned = |name, size_bytes: usize| kvorum_platform::tunable(name, size_bytes as u64);
    Timing {
        log_caches_bytes: tuned("log_caches_bytes", budget.log_caches_bytes),
        log_index_bytes: tuned("log_index_bytes", budget.log_index_bytes),
        log_keep_total_entries: budget.recent_log_index_bytes as u64 / INDEX_BYTES_PER_ENTRY,
        ..config.timing.clone()
    }
}

async fn elect(group: &Group) {
    // If this fails, the replica starts an election later, after its election timeout.
    if let Err(error) = group.elect().await {
        tracing::debug!(shard = %group.id(), %error, "can't start an election yet");
    }
}

fn replica_context(
    member: &Member,
    gc_watermarks: Arc<GcWatermarks>,
    blocking_locks: mpsc::Sender<Lock>,
    config: &NodeConfig,
) -> ReplicaContext {
    ReplicaContext {
        round_trips: member.clocks.round_trips().clone(),
        timestamps: member.timestamps.clone(),
        row_allowance: ByteSemaphore::new(
            MemoryBudget::new(config.memory_mib).limit_bytes as u64 / 16,
        ),
        gc_watermarks,
        blocking_locks,
        key_reads: Arc::default(),
        read_indexes: Arc::new(ReadIndexClient::new(member.multiraft())),
        closed_timestamps: member.closed_timestamps.known.clone(),
    }
}
