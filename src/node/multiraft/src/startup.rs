//! Starts the [`MultiRaft`] of a node: opens its log, connects to the other nodes, and spawns its background tasks.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::core::Env;
use crate::disk_budget::DiskBudget;
use crate::health::{self, DamageState, LivenessTable, RollbackDetector};
use crate::hibernation::{self, Hibernation};
use crate::log::cache::LogCacheBudget;
use crate::log::purge::purge_logs;
use crate::log::writer::LogWriter;
use crate::net::incoming_copy;
use crate::net::snapshot_sender::SnapshotSender;
use crate::registry::GroupRegistry;
use crate::storage::bootstrap;
use crate::storage::removed_replicas::delete_removed_replicas;
use crate::suspend_detector::SuspendDetector;
use crate::transport::{LocalIdentity, Transport};
use crate::{AddressBook, MultiRaft, StoredVersion, Timing};
use kvorum_platform::{ByteSemaphore, ErasedBox, task};
use kvorum_raft_log::{SegmentDirectory, SegmentLog};
use kvorum_rows::engine::SharedEngine;
use kvorum_types::{ClusterId, NodeRecord, Result};

pub struct MultiRaftConfig {
    pub engine: SharedEngine,
    /// The directory of the node's Raft log. [`SegmentLog::create`] must have created the log.
    pub log: Arc<dyn SegmentDirectory>,
    pub cluster: ClusterId,
    pub node: NodeRecord,
    /// Records of other nodes. If this node has already stored a record of one of them, it keeps the stored
    /// record. When another node connects, it sends its current record, which replaces the stored one.
    pub peers: Vec<NodeRecord>,
    pub timing: Timing,
    pub version: Arc<StoredVersion>,
    pub connector: kvorum_tls::Connector,
}

impl MultiRaft {
    /// Starts the `MultiRaft` without any groups. [`open_groups`](Self::open_groups) starts the groups on disk.
    ///
    /// # Errors
    ///
    /// `Invalid` for unusable timing, `Corrupt` if stored data is damaged or missing, `Unavailable` if a file
    /// can't be read or written.
    pub fn start(config: MultiRaftConfig) -> BoxFuture<'static, Result<Arc<Self>>> {
        Box::pin(async move {
            // Reject unusable timing before anything is written.
            config.timing.raft_config(true)?;
            let closing = CancellationToken::new();
            let damage = DamageState::new(&closing);
            // The blocking thread needs to own `config`, and hands it back.
            let open = move || Ok((OpenedStore::open(&config, damage)?, config));
            let (store, config) = task::run_blocking("opening the store", open).await?;

            let env = Arc::new(connect(config, store, closing));
            let registry = Arc::new(GroupRegistry::new(Arc::clone(&env)));

            // These tasks run until `closing` is cancelled.
            task::spawn(purge_logs(Arc::clone(&registry)));
            task::spawn(hibernation::run(Arc::clone(&registry)));
            task::spawn(incoming_copy::discard_abandoned(Arc::clone(&registry)));
            task::spawn(health::run(Arc::clone(&registry)));
            task::spawn(crate::failover::detect_failures(Arc::clone(&registry)));
            task::spawn(delete_removed_replicas(Arc::clone(&env)));

            Ok(Arc::new(Self {
                env: ErasedBox::new(env),
                registry,
                create_lock: tokio::sync::Mutex::new(()),
            }))
        })
    }
}

/// The parts of a node that are read from its disk when it starts.
struct OpenedStore {
    peers: AddressBook,
    rollback_detector: Arc<RollbackDetector>,
    writer: Arc<LogWriter>,
}

impl OpenedStore {
    /// Opens the log, and completes the work that a crash has interrupted. Can block.
    fn open(config: &MultiRaftConfig, damage: DamageState) -> Result<Self> {
        let engine = &config.engine;
        crate::recover(engine.as_ref())?;
        let segments = SegmentLog::open(Arc::clone(&config.log))?;
        let segments = Arc::new(segments.with_recycling(config.timing.log_keep_bytes));
        engine.track_operations(Arc::clone(&segments.pending));
        bootstrap::forget_removed(engine.as_ref(), &segments)?;

        let rollback_detector = RollbackDetector::open(
            Arc::clone(engine),
            Arc::clone(&segments),
            config.cluster,
            &config.node,
            damage,
        )?;
        Ok(Self {
            peers: AddressBook::open(Arc::clone(engine), config.node.id, &config.peers)?,
            rollback_detector: Arc::new(rollback_detector),
            writer: LogWriter::start(segments)?,
        })
    }
}

/// Begins to connect to the other nodes, and assembles the resources that all groups share.
fn connect(config: MultiRaftConfig, store: OpenedStore, closing: CancellationToken) -> Env {
    let timing = config.timing;
    let node_id = config.node.id;
    let identity = LocalIdentity {
        cluster: config.cluster,
        node: config.node,
        election_max_ms: timing.election_max.as_millis() as u64,
        rollback_detector: store.rollback_detector,
        version: config.version,
    };
    let peers = Arc::new(store.peers);
    let transport = Arc::new(Transport::new(
        identity,
        peers,
        timing.clone(),
        config.connector,
    ));
    for peer in transport.peers.ids() {
        // `link` connects in the background. A peer that accepts the connection learns this node's
        // current address.
        transport.link(peer);
    }

    let snapshot_sender = Arc::new(SnapshotSender::new(Arc::clone(&transport), &timing));
    let suspend_detector = SuspendDetector::new(
        timing.clock_tolerance(),
        tokio::time::Instant::now(),
        kvorum_platform::wall_time(),
    );
    Env {
        engine: config.engine,
        writer: store.writer,
        log_caches: LogCacheBudget::new(timing.log_caches_bytes),
        large_applies: ByteSemaphore::new(timing.log_caches_bytes),
        discard_handler: Default::default(),
        disk_budget: DiskBudget::default(),
        transport,
        snapshot_sender,
        node_id,
        timing,
        suspend_detector,
        vote_queries: Default::default(),
        hibernation: Hibernation::default(),
        node_heartbeats: LivenessTable::default(),
        failures: Default::default(),
        disk_stall: Default::default(),
        rows: Arc::default(),
        replica_removed: tokio::sync::Notify::new(),
        closing,
    }
}
