//! Starts and stops the components of a cluster member: replicas, request handling and background tasks.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::leadership_transfer;
use crate::maintenance::compaction::Compactor;
use crate::maintenance::disk_reclaim::{self, DiskReclaimer};
use crate::maintenance::gc;
use crate::membership::own_record;
use crate::placement::Placement;
use crate::replica_manager::ReplicaManager;
use kvorum_core::shard;
use kvorum_node::access::{self, DelegatedClients, RulesCache};
use kvorum_node::calls;
use kvorum_node::config::NodeConfig;
use kvorum_node::disk_monitor::{self, DiskMonitor};
use kvorum_node::internal_client::InternalClient;
use kvorum_node::internal_rows::InternalRows;
use kvorum_node::member::Member;
use kvorum_node::memory_plan::MemoryPlan;
use kvorum_node::oracle_client::OracleClient;
use kvorum_node::requests::dispatch::Dispatcher;
use kvorum_node::requests::feature::{FeatureContext, FeatureEntry, Features, SharedValues};
use kvorum_node::requests::gate::RequestGate;
use kvorum_node::requests::in_flight::InFlightRequests;
use kvorum_node::requests::{backup, history};
use kvorum_node::security::NodeSecurity;
use kvorum_node::txn::{self, TxnRouter};
use kvorum_node::{cluster_map, reads, stall_detector};
use kvorum_raft::{
    ELECTION_INTERVAL, Group, Host, HostConfig, SegmentDirectory, StoredVersion, Timing, task,
};
use kvorum_replica::clocks;
use kvorum_replica::peer_call::CallHandlers;
use kvorum_replica::read_index::{self, ReadIndexes};
use kvorum_replica::replica::{AddressResolver, ReplicaContext};
use kvorum_replica::sequencer::RowAllowance;
use kvorum_replica::timestamps::Timestamps;
use kvorum_routing::Dialer;
use kvorum_storage::engine::SharedEngine;
use kvorum_storage::mvcc::GcWatermarks;
use kvorum_types::{ClusterId, LeaderHint, NodeId, NodeRecord, Result};

/// What a member shares with the rest of its node.
pub struct NodeResources {
    /// Connects the node's internal clients to this node and to its peers.
    pub dialer: Arc<dyn Dialer>,
    pub security: NodeSecurity,
    pub features: &'static [FeatureEntry],
    pub memory: Arc<kvorum_memory::MemoryLimit>,
}

pub struct RunningMember {
    member: Arc<Member>,
    oracle: Arc<OracleClient>,
    replicas: Arc<ReplicaManager>,
    placement: Arc<Placement>,
    rows: Arc<InternalRows>,
    compactor: Arc<Compactor>,
    dispatcher: Arc<Dispatcher>,
    gate: Arc<RequestGate>,
    node: Arc<FeatureContext>,
    delegated_clients: DelegatedClients,
    stopping: CancellationToken,
}

impl RunningMember {
    /// Starts a member and all replicas that are stored on this node.
    ///
    /// # Errors
    ///
    /// `Corrupt` if stored data can't be read. `Denied` if this node doesn't support the cluster version.
    pub async fn start(
        engine: SharedEngine,
        log: Arc<dyn SegmentDirectory>,
        cluster: ClusterId,
        record: NodeRecord,
        peers: Vec<NodeRecord>,
        config: &NodeConfig,
        NodeResources { dialer, security, features, memory }: NodeResources,
    ) -> Result<Arc<Self>> {
        let version = Arc::new(StoredVersion::open(engine.clone(), config.max_cluster_version)?);
        let gc_watermarks = GcWatermarks::new(shard::may_drop);
        engine.set_gc_policy(gc_watermarks.clone());
        let log_caches_bytes = MemoryPlan::new(config.memory_mib).log_caches_bytes as u64;
        let log_caches_bytes = kvorum_platform::tunable("log_caches_bytes", log_caches_bytes);
        let host = Host::start(HostConfig {
            engine: engine.clone(),
            log,
            cluster,
            node: record.clone(),
            peers,
            timing: Timing { log_caches_bytes, ..config.timing.clone() },
            version,
            connector: security.connector.clone(),
        })
        .await?;
        let oracle = Arc::new(OracleClient::new(&host, record.id));
        let timestamps = Timestamps::start(oracle.clone());
        let client = Arc::new(InternalClient::new(dialer.clone(), record.clone()));
        let delegated_clients = DelegatedClients::new(dialer, record.clone());
        let member = Arc::new(Member::new(cluster, record, host, timestamps));
        let stopping = CancellationToken::new();
        let router = TxnRouter::new(Arc::downgrade(&member), stopping.clone());
        let (replicas, closed) = (member.replicas().clone(), member.closed_timestamps().clone());
        let node = Arc::new(FeatureContext {
            member: member.clone(),
            rows: InternalRows::new(replicas, member.timestamps().clone(), router.clone(), closed),
            client,
            in_flight: InFlightRequests::new(member.record().id),
            memory,
            security: security.clone(),
            config: config.clone(),
            shared: SharedValues::default(),
        });
        let dispatcher =
            Arc::new(Dispatcher::new(node.clone(), router.clone(), Features::new(features, &node)));
        let gate = Arc::new(RequestGate::new(
            dispatcher.clone(),
            RulesCache::new(member.clone()),
            security.audit.clone(),
            member.traffic().clone(),
            config,
        ));
        let context = replica_context(&member, gc_watermarks.clone(), config);
        let replicas = ReplicaManager::new(&member, oracle.clone(), context);
        let placement = Placement::new(&member, replicas.clone(), router.clone(), config);
        let running = Arc::new(Self {
            member,
            oracle,
            replicas,
            placement: Arc::new(placement),
            rows: Arc::new(node.rows.clone()),
            compactor: Compactor::new(engine.clone(), gc_watermarks.clone()),
            dispatcher,
            gate,
            node,
            delegated_clients,
            stopping,
        });
        running.answer_peer_calls();
        // Measure the disk before the replicas receive entries.
        let monitor =
            if config.in_memory { None } else { Some(DiskMonitor::start(&running.member, config).await) };
        running.replicas.open_all().await?;
        if let Some(monitor) = monitor {
            let monitor = monitor.run(Arc::downgrade(&running.member));
            task::spawn(running.stopping.clone().run_until_cancelled_owned(monitor));
        }
        running.start_elections().await;
        running.start_tasks(engine, gc_watermarks, router, config);
        Ok(running)
    }

    fn start_tasks(
        &self,
        engine: SharedEngine,
        gc_watermarks: Arc<GcWatermarks>,
        router: TxnRouter,
        config: &NodeConfig,
    ) {
        let (member, stopping) = (Arc::downgrade(&self.member), &self.stopping);
        task::spawn(self.replicas.clone().run(stopping.clone()));
        task::spawn(stopping.clone().run_until_cancelled_owned(self.member.clocks().clone().run()));
        task::spawn(stopping.clone().run_until_cancelled_owned(history::prefetch(member.clone())));
        task::spawn(stopping.clone().run_until_cancelled_owned(backup::watch_restores(member.clone())));
        task::spawn(own_record::run(member.clone(), stopping.clone()));
        if !config.in_memory {
            let compactions = self.compactor.clone().run(member.clone(), gc::gc_interval(config.changelog));
            task::spawn(stopping.clone().run_until_cancelled_owned(compactions));
        }
        let reclaimer = DiskReclaimer::new(self.compactor.clone());
        task::spawn(stopping.clone().run_until_cancelled_owned(reclaimer.run(member.clone())));
        task::spawn(gc::run(member.clone(), engine, gc_watermarks, config.changelog, stopping.clone()));
        task::spawn(stall_detector::run(self.member.health().clone(), stopping.clone()));
        task::spawn(reads::run_closed_timestamp_updates(member.clone(), stopping.clone()));
        self.placement.start_tasks(member.clone(), config.compare_interval, stopping);
        task::spawn(txn::run_recovery(member, router));
    }

    /// Starts the background work of the features, which runs until `stopping` is cancelled.
    pub fn start_features(&self, stopping: &CancellationToken) {
        for feature in self.dispatcher.features().all() {
            let (feature, stopping) = (feature.clone(), stopping.clone());
            task::spawn(async move { feature.run(stopping).await });
        }
    }

    /// Starts elections without waiting for the election timeout, in shards that this node is expected to
    /// lead: those with a single replica, and new shards whose first replica is on this node.
    async fn start_elections(&self) {
        let mut new = Vec::new();
        for group in self.member.host().groups() {
            let status = group.status();
            let is_first = group.state().descriptor.replicas.first() == Some(&self.member.record().id);
            if status.voters.len() == 1 {
                elect(&group).await;
            } else if is_first && status.term == 0 {
                new.push(group);
            }
        }
        task::spawn(async move {
            for group in new {
                elect(&group).await;
                // Many elections at the same time would take so long that other replicas would campaign too.
                tokio::time::sleep(ELECTION_INTERVAL).await;
            }
        });
    }

    fn answer_peer_calls(&self) {
        let (mut handlers, member) = (CallHandlers::default(), &self.member);
        handlers.add(calls::ALLOCATE_TIMESTAMPS, &self.oracle, OracleClient::answer);
        handlers.add(calls::GET_MAP, member, cluster_map::answer);
        handlers.add(calls::SYSTEM_OPERATION, member, |member, (id, operation)| async move {
            member.execute_here(id, operation).await
        });
        handlers.add(txn::CALL, member.replicas(), txn::answer);
        handlers.add(txn::WAITING_CALL, member.replicas(), txn::answer);
        handlers.add(read_index::CALL, member.replicas(), reads::answer_read_indexes);
        handlers.add(reads::CLOSED_TIMESTAMP_CALL, member, reads::answer_closed_timestamp_request);
        handlers.add(access::GET_RULES, &self.rows, access::answer_get);
        handlers.add(access::CHANGE_RULES, &self.rows, access::answer_change);
        handlers.add(disk_monitor::CALL, member, disk_monitor::answer);
        handlers.add(disk_reclaim::CALL, member, disk_reclaim::answer);
        handlers.add(clocks::CALL, member.clocks(), clocks::PeerClocks::answer);
        handlers.add(history::CALL, &self.oracle, history::answer);
        self.placement.add_peer_calls(&mut handlers);
        for feature in self.dispatcher.features().all() {
            feature.add_peer_calls(&mut handlers);
        }
        handlers.install(member.host());
    }

    pub fn member(&self) -> &Arc<Member> {
        &self.member
    }

    pub fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    pub fn gate(&self) -> &Arc<RequestGate> {
        &self.gate
    }

    pub fn delegated_clients(&self) -> &DelegatedClients {
        &self.delegated_clients
    }

    /// Returns the client that calls this node without a network connection.
    pub fn client(&self) -> &Arc<InternalClient> {
        &self.node.client
    }

    /// Transfers the leadership of this node's shards, stops all tasks and Raft groups, and flushes the
    /// store.
    pub async fn shutdown(&self) -> Result<()> {
        leadership_transfer::transfer_all(self.member.host(), self.member.record().id).await;
        self.stopping.cancel();
        let stopped = self.member.host().shutdown().await;
        // The oracle and its client refer to each other, and would keep the store open.
        self.oracle.set_local(None);
        stopped
    }
}

async fn elect(group: &Group) {
    // If this fails, the replica starts an election later, after its election timeout.
    if let Err(error) = group.elect().await {
        tracing::debug!(shard = %group.id(), %error, "can't start an election yet");
    }
}

fn replica_context(member: &Member, gc_watermarks: Arc<GcWatermarks>, config: &NodeConfig) -> ReplicaContext {
    ReplicaContext {
        round_trips: member.clocks().round_trips().clone(),
        timestamps: member.timestamps().clone(),
        rows: RowAllowance::new(MemoryPlan::new(config.memory_mib).limit_bytes / 16),
        gc_watermarks,
        read_indexes: Arc::new(ReadIndexes::new(member.host())),
        closed_timestamps: member.closed_timestamps().clone(),
        resolve: resolver(member),
    }
}

/// Returns a function that finds the address of a node. Errors that name the leader of a shard include this
/// address.
fn resolver(member: &Member) -> AddressResolver {
    let peers = member.host().peers().clone();
    let own = member.record().clone();
    Arc::new(move |node: NodeId| {
        let grpc_addr = if node == own.id { own.grpc_addr.clone() } else { peers.get(node)?.grpc_addr };
        Some(LeaderHint { node, grpc_addr })
    })
}
