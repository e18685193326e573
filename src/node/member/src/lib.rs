//! A member of a cluster, assembled from its parts. It has [`measurements`], and reads and writes its own data through
//! [`internal_rows`] and [`system_records`].
//!
//! The control plane, which starts the parts and reports on them, holds the whole [`Member`]. Each part gets only what it uses:
//!
//! | Part | Uses |
//! | --- | --- |
//! | cluster map, access control, start of the history | [`NodeContext`] |
//! | transactions ([`TxnHost`]), disk monitor | [`NodeContext`], [`DiskSpace`] |
//! | [`ClosedTimestampUpdater`] | [`NodeContext`], [`NodeHealth`] |
//! | reads | one replica, and the router of transactions |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

pub mod internal_rows;
pub mod measurements;
pub mod system_records;
pub mod tuning;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::{Duration, Instant};

use crate::measurements::hot_keys::HotKeys;
use crate::measurements::{LagHistory, RunningCommits, TrafficRecorder};
use kvorum_changelog::protection::{ProtectedTimestamps, ScheduleGap};
use kvorum_context::NodeContext;
use kvorum_context::disk_space::DiskSpace;
use kvorum_context::stall_detector::NodeHealth;
use kvorum_health::Problem;
use kvorum_memory::MemoryLimit;
use kvorum_multiraft::MultiRaft;
use kvorum_reads::closed_timestamp_updates::ClosedTimestampUpdater;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_transactions::TxnHost;
use kvorum_types::{ClusterId, NodeRecord, Timestamp};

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
    /// The times that scheduled backups have omitted, and that this node reports.
    pub gaps: parking_lot::Mutex<Vec<ScheduleGap>>,
    /// Held during a change of the record, because concurrent changes would conflict.
    pub changing: tokio::sync::Mutex<()>,
}

/// A node that belongs to a cluster. Dereferences to its [`NodeContext`].
pub struct Member {
    // The parts that execute requests.
    pub context: Arc<NodeContext>,
    pub transactions: Arc<TxnHost>,
    pub closed_timestamps: Arc<ClosedTimestampUpdater>,

    // What the node measures.
    pub health: Arc<NodeHealth>,
    pub disk: Arc<DiskSpace>,
    /// The recent requests of this node, for the console.
    pub traffic: TrafficRecorder,
    pub hot_keys: HotKeys,
    pub commits: RunningCommits,
    /// The lag of consumers and indexes that this node has measured recently, for the console.
    pub lag: LagHistory,
    started: Instant,

    // What the tasks of the control plane share.
    /// Held while replicas are created or removed, and while files with old data are deleted.
    pub replica_changes: tokio::sync::Mutex<()>,
    pub redundancy: parking_lot::Mutex<KnownRedundancy>,
    is_removed: AtomicBool,
    pub rebuild: parking_lot::Mutex<RebuildProgress>,
    /// Set while the data directory has discarded writes that an operator should check.
    pub discarded_writes: parking_lot::Mutex<Option<Problem>>,

    // Copies of records in the system shard.
    /// Whether this node's replica of the system shard contains the record of an unfinished restore.
    pub is_restoring: AtomicBool,
    /// The timestamp of the newest complete backup, according to this node's replica of the system shard.
    pub last_backup: parking_lot::Mutex<Option<Timestamp>>,
    pub protections: KnownProtections,
}

impl std::ops::Deref for Member {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.context
    }
}

impl Member {
    /// Creates a member without replicas.
    pub fn new(
        cluster: ClusterId,
        record: NodeRecord,
        multiraft: Arc<MultiRaft>,
        timestamps: TimestampBatcher,
        memory: Arc<MemoryLimit>,
    ) -> Self {
        let health = Arc::new(NodeHealth::new(record.id));
        let context = Arc::new(NodeContext::new(cluster, record, multiraft, timestamps));
        let disk = Arc::new(DiskSpace::default());
        Self {
            transactions: Arc::new(TxnHost::new(context.clone(), disk.clone(), memory)),
            closed_timestamps: Arc::new(ClosedTimestampUpdater::new(
                context.clone(),
                health.clone(),
            )),
            context,
            health,
            disk,
            replica_changes: tokio::sync::Mutex::default(),
            redundancy: parking_lot::Mutex::default(),
            is_removed: AtomicBool::new(false),
            rebuild: parking_lot::Mutex::default(),
            discarded_writes: parking_lot::Mutex::default(),

            is_restoring: AtomicBool::new(false),
            last_backup: parking_lot::Mutex::default(),
            protections: KnownProtections::default(),
            started: Instant::now(),
            traffic: TrafficRecorder::default(),
            hot_keys: HotKeys::default(),
            commits: RunningCommits::default(),
            lag: LagHistory::default(),
        }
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
