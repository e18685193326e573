//! Measures whether the replicas of a node can serve requests, and detects damage that Raft can't repair.
//!
//! Knowing a leader proves nothing, because a replica remembers its last leader for ever. A replica counts as serving
//! only with recent evidence:
//!
//! ```text
//! leader     a majority replies and has the log, and new entries are applied
//! follower   the leader replies and says that it serves, and committed entries are applied
//! ```
//!
//! A replica that doesn't serve has an *outage*. Each node also requests a *node heartbeat* from all others. It reports
//! their outages, the state of their disks, and their *mark*: the length of their log, which reveals a later loss of
//! data. A node whose data is damaged can be *quarantined*, which stops all its replicas.

mod damage;
mod guard;
mod heartbeat;
mod lineage;
mod node;
mod progress;
mod replica;
mod rollback_detector;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::Instant;

pub(super) use damage::DamageState;
pub use damage::{DamageKind, NodeDamage};
pub(super) use heartbeat::{LivenessTable, RecentHeartbeats};
pub use lineage::Lineage;
pub(super) use progress::GroupProgress;
pub use replica::ReplicaOutage;
pub(super) use rollback_detector::RollbackDetector;
pub use rollback_detector::stored_damage;

use super::core::Env;
use crate::DiskPressure;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use heartbeat::NodeHeartbeat;
use kvorum_platform::{AlignedTimer, task};
use kvorum_rows::pending_operations::{DiskOperation, OverdueOperation};
use kvorum_types::{Error, NodeId, Result, ShardId, codec};

/// The health of a node's replicas at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MultiRaftHealth {
    pub damage: Option<NodeDamage>,
    /// The voting replicas that can't serve requests, in the order of their shards.
    pub outages: Vec<(ShardId, ReplicaOutage)>,
    /// A shard that refuses requests because its merge was interrupted. Its Raft group may work normally.
    pub stalled_merge: Option<ShardId>,
    /// Whether the node has no voting replica of the system shard, and reaches no working leader of it either.
    pub lacks_system_shard: bool,
    /// The nodes that have not replied recently.
    pub silent_nodes: Vec<NodeId>,
    /// The nodes that this node reaches only through a relay, each with this relay.
    pub relays: BTreeMap<NodeId, NodeId>,
    /// An operation that hangs, or the last slow one of a disk that is much slower than those of most other nodes.
    pub slow_operation: Option<OverdueOperation>,
}

impl Env {
    pub fn rollback_detector(&self) -> &Arc<RollbackDetector> {
        &self.transport.identity.rollback_detector
    }

    /// Returns the last heartbeats of the nodes that have replied within [`Timing::health_limit`](crate::Timing::health_limit).
    pub fn recent_heartbeats(&self) -> RecentHeartbeats {
        self.node_heartbeats.recent(self.timing.health_limit())
    }

    /// Returns `Unavailable` if this node must not take part in its cluster.
    pub fn check_quarantine(&self) -> Result<()> {
        if !self.rollback_detector().damage.is_quarantined() {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "node {} has stopped its replicas, because its data is damaged: use another node, and run `kvorum doctor`",
            self.node_id
        )))
    }

    /// Whether another node has recently reported that its data is damaged.
    pub fn is_damaged(&self, node: NodeId) -> bool {
        let heartbeats = self.recent_heartbeats();
        heartbeats
            .get(&node)
            .is_some_and(|heartbeat| heartbeat.is_damaged)
    }

    fn report_corruption(&self, error: &Error) {
        let damage = NodeDamage {
            kind: DamageKind::Corrupt,
            evidence: error.message.clone(),
            is_quarantined: false,
        };
        self.rollback_detector().damage.raise(&damage);
    }

    /// Whether another node would give up a leadership again, because its disk is worse than that of this node.
    pub fn would_give_way(&self, node: NodeId) -> bool {
        let heartbeats = self.recent_heartbeats();
        let is_impaired = self.disk_budget.pressure() != DiskPressure::Normal
            || self.disk_stall.lock().time >= self.timing.election_max;
        if is_impaired {
            return false;
        }
        heartbeats
            .get(&node)
            .is_some_and(|heartbeat| !heartbeat.can_lead(&self.timing))
    }

    /// Returns the operations on the disk that have been running for about the health limit, or longer.
    fn hanging_operations(&self) -> impl Iterator<Item = OverdueOperation> {
        // The delay doesn't include the time that the operation was allowed to take.
        let min_delay = self.timing.health_limit() * 3 / 4;
        let overdue = self.writer.segments.pending.overdue();
        overdue.filter(move |operation| operation.delay >= min_delay)
    }

    /// See [`MultiRaftHealth::slow_operation`].
    fn slow_operation(&self) -> Option<OverdueOperation> {
        let stall = *self.disk_stall.lock();
        let is_slower_than_others = stall.time >= self.timing.health_limit()
            && 2 * self.healthier_nodes().len() > self.transport.peers.ids().len();
        let hanging = self
            .hanging_operations()
            .max_by_key(|operation| operation.delay);
        if hanging.is_none() && is_slower_than_others {
            stall.cause
        } else {
            hanging
        }
    }

    /// Whether this node can store new log entries.
    fn stores_entries(&self) -> bool {
        let log_write_hangs = self
            .hanging_operations()
            .any(|operation| operation.kind == DiskOperation::LogWrite);
        !log_write_hangs
            && !self.writer.has_failed()
            && !self.rollback_detector().damage.is_quarantined()
    }

    /// Writes what this node knows about the logs of the others. Can block.
    pub fn save_marks(&self) {
        let peers = self.transport.peers.ids();
        if let Err(error) = self.rollback_detector().save_marks(&peers) {
            self.writer.fail(&error);
        }
    }
}

/// Derives the health of this node from the state of its replicas, and from the last heartbeats of the other nodes.
fn assess(registry: &GroupRegistry) -> MultiRaftHealth {
    let env = &registry.env;
    let heartbeats = env.recent_heartbeats();
    let mut silent_nodes = env.transport.peers.ids();
    silent_nodes.retain(|node| !heartbeats.contains_key(node));

    // A replica hibernates only when it is up to date. After that, only trouble on another node can affect it.
    let is_well =
        |heartbeat: &Arc<NodeHeartbeat>| heartbeat.stores_entries && heartbeat.stuck.is_empty();
    let are_others_well = silent_nodes.is_empty() && heartbeats.values().all(is_well);
    let mut voters = if are_others_well {
        registry.active_groups()
    } else {
        registry.groups()
    };
    voters.retain(|group| group.is_voter());

    let frozen_too_long = voters.iter().filter(|group| group.has_stalled_merge());
    let stalled_merge = frozen_too_long.map(|group| group.id()).min();

    let mut outages = Vec::new();
    for group in &voters {
        if let Some(outage) = group.outage(&heartbeats) {
            outages.push((group.id(), outage));
        }
    }

    let mut relays = BTreeMap::new();
    for node in heartbeats.keys() {
        if let Some(relay) = env.transport.relay_to(*node) {
            relays.insert(*node, relay);
        }
    }

    MultiRaftHealth {
        damage: env.rollback_detector().damage.get(),
        stalled_merge,
        outages,
        lacks_system_shard: !reaches_system_shard(registry, &heartbeats),
        silent_nodes,
        relays,
        slow_operation: env.slow_operation(),
    }
}

/// Whether this node is a voter of the system shard, or hears from a working leader of it.
fn reaches_system_shard(registry: &GroupRegistry, heartbeats: &RecentHeartbeats) -> bool {
    let own_replica = registry.group(ShardId::SYSTEM);
    if own_replica.is_some_and(|group| group.is_voter()) {
        return true;
    }
    heartbeats
        .values()
        .any(|heartbeat| heartbeat.leads_system && !heartbeat.stuck.contains(&ShardId::SYSTEM))
}

/// Returns the encoded [`NodeHeartbeat`] of this node.
pub(super) fn answer(registry: &GroupRegistry) -> Bytes {
    let env = &registry.env;
    let health = assess(registry);
    let leads = |shard: &ShardId| {
        let group = registry.group(*shard);
        group.is_some_and(|group| group.leadership().token().is_some())
    };

    // `stuck` lists the groups that this node leads but can't serve. `behind` lists all that it can't serve, and is
    // `None` while the node is still opening its groups.
    let not_serving: BTreeSet<ShardId> = health.outages.iter().map(|(shard, _)| *shard).collect();
    let stuck = not_serving.iter().copied().filter(leads).collect();
    let behind = if registry.is_complete() {
        Some(not_serving)
    } else {
        None
    };

    let heartbeat = NodeHeartbeat {
        mark: env.rollback_detector().own_mark(),
        stores_entries: env.stores_entries(),
        is_damaged: health.damage.is_some(),
        leads_system: leads(&ShardId::SYSTEM),
        stuck,
        behind,
        stall_ms: env.disk_stall.lock().time.as_millis() as u32,
        is_disk_full: env.disk_budget.pressure() != DiskPressure::Normal,
        without_direct_link: env.transport.without_direct_link(),
    };
    codec::encode_message(&heartbeat).into()
}

/// Requests the heartbeats of the other nodes, and observes the progress of the replicas, until the node stops.
pub(super) async fn run(registry: Arc<GroupRegistry>) {
    let env: &Arc<Env> = &registry.env;
    let mut timer = AlignedTimer::new(env.timing.heartbeat * 2);
    let requests = task::SharedTask::default();
    let mut saving: Option<tokio::task::JoinHandle<()>> = None;
    loop {
        let Some(_) = env.closing.run_until_cancelled(timer.tick()).await else {
            return;
        };

        for node in env.transport.peers.ids() {
            let env = Arc::clone(env);
            requests.run(async move {
                let request = request_heartbeat(&env, node);
                if let Some(Err(error)) = env.closing.run_until_cancelled(request).await {
                    tracing::debug!(%node, %error, "a node has not sent its heartbeat");
                }
            });
        }

        if let Some(error) = env.writer.segments.corruption() {
            env.report_corruption(error);
        }

        // Once all replicas have been in step with their leaders, a loss of data no longer quarantines the node.
        if registry.is_complete() {
            let health = assess(&registry);
            if health.outages.is_empty() && !health.lacks_system_shard {
                let detector = env.rollback_detector();
                detector.has_caught_up.store(true, Ordering::Relaxed);
            }
        }

        // If the disk hangs, don't pile up further writes.
        let is_saving = saving.as_ref().is_some_and(|task| !task.is_finished());
        if !is_saving {
            saving = Some(task::spawn(save_marks(Arc::clone(env))));
        }
    }
}

/// Calls [`Env::save_marks`] on a thread for blocking work. Also measures how long it waits for this thread.
async fn save_marks(env: Arc<Env>) {
    let (started, has_started) = tokio::sync::oneshot::channel::<()>();
    let pending = Arc::clone(&env.writer.segments.pending);
    let waiting = pending.begin(DiskOperation::ThreadWait);
    let saving = task::spawn_blocking(move || {
        drop(started);
        env.save_marks();
    });
    // Both can fail only if the node is stopping.
    has_started.await.ok();
    drop(waiting);
    saving.await.ok();
}

/// Requests the heartbeat of a node, and stores it.
async fn request_heartbeat(env: &Env, node: NodeId) -> Result<()> {
    let requested = Instant::now();
    let timeout = env.timing.health_limit();
    let reply = env
        .transport
        .call(node, FrameKind::NodeHeartbeat, 0, Bytes::new(), timeout)
        .await?;
    let heartbeat: NodeHeartbeat = codec::decode_message(&reply, "the heartbeat of a node")?;
    metrics::histogram!("kvorum_peer_round_trip_seconds", "node" => node.to_string())
        .record(requested.elapsed());

    let link = env.transport.link(node);
    link.set_without_direct_link(heartbeat.without_direct_link.clone());
    env.rollback_detector()
        .remember(node, heartbeat.mark.clone());
    env.node_heartbeats.insert(node, requested, heartbeat);
    Ok(())
}
