//! Measures whether the replicas of a node can serve requests, and detects damage that Raft can't repair.
//!
//! Knowing a leader proves nothing, because a replica remembers its last leader for ever. A replica counts as serving
//! only with recent evidence:
//!
//! ```text
//! leader     a majority replies and has the log, and new entries are applied
//! follower   the leader replies and says that it serves, and committed entries are applied
//! ```

mod damage;
mod guard;
mod heartbeat;
mod lineage;
mod node;
mod progress;
mod replica;
mod rollback_detector;

use std::collections::BTreeMap;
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
        self.node_heartbeats
            .recent(self.timing.health_limit())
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
        let heartbeats = self.node_heartbeats.recent(self.timing.health_limit());
        let is_impaired = self.disk_budget.pressure() != DiskPressure::Normal
            || self.disk_stall.lock().time >= self.timing.election_max;
        !is_impaired
            && heartbeats
                .get(&node)
                .is_some_and(|heartbeat| !heartbeat.can_lead(&self.timing))
    }

    fn hanging_operations(&self) -> impl Iterator<Item = OverdueOperation> {
        // The allowance of the operation has passed, too.
        let min_delay = self.timing.health_limit() * 3 / 4;
        self.writer
            .segments
            .pending
            .overdue()
            .filter(move |operation| operation.delay >= min_delay)
    }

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

    fn stores_entries(&self) -> bool {
        self.hanging_operations()
            .all(|operation| operation.kind != DiskOperation::LogWrite)
            && !self.writer.has_failed()
            && !self.rollback_detector().damage.is_quarantined()
    }

    /// Writes what this node knows about the logs of the others. Can block.
    pub fn save_marks(&self) {
        if let Err(error) = self
            .rollback_detector()
            .save_marks(&self.transport.peers.ids())
        {
            self.writer.fail(&error);
        }
    }
}

fn assess(registry: &GroupRegistry) -> MultiRaftHealth {
    let env = &registry.env;
    let node_heartbeats = env.node_heartbeats.recent(env.timing.health_limit());
    let mut silent_nodes = env.transport.peers.ids();
    silent_nodes.retain(|node| !node_heartbeats.contains_key(node));
    // A replica hibernates only when it is up to date. After that, only trouble on another node can affect it.
    let are_others_well = silent_nodes.is_empty()
        && node_heartbeats
            .values()
            .all(|heartbeat| heartbeat.stores_entries && heartbeat.stuck.is_empty());
    let groups = if are_others_well {
        registry.active_groups()
    } else {
        registry.groups()
    };
    let voters = groups.iter().filter(|group| group.is_voter());
    let reaches_system = registry
        .group(ShardId::SYSTEM)
        .is_some_and(|group| group.is_voter())
        || node_heartbeats
            .values()
            .any(|heartbeat| heartbeat.leads_system && !heartbeat.stuck.contains(&ShardId::SYSTEM));
    MultiRaftHealth {
        damage: env.rollback_detector().damage.get(),
        stalled_merge: voters
            .clone()
            .filter(|group| group.has_stalled_merge())
            .map(|group| group.id())
            .min(),
        outages: voters
            .filter_map(|group| Some((group.id(), group.outage(&node_heartbeats)?)))
            .collect(),
        lacks_system_shard: !reaches_system,
        silent_nodes,
        relays: node_heartbeats
            .keys()
            .filter_map(|node| Some((*node, env.transport.relay_to(*node)?)))
            .collect(),
        slow_operation: env.slow_operation(),
    }
}

/// Returns the encoded [`NodeHeartbeat`] of this node.
pub(super) fn answer(registry: &GroupRegistry) -> Bytes {
    let health = assess(registry);
    let leads = |shard: &ShardId| {
        registry
            .group(*shard)
            .is_some_and(|group| group.leadership().token().is_some())
    };
    let heartbeat = NodeHeartbeat {
        mark: registry.env.rollback_detector().own_mark(),
        stores_entries: registry.env.stores_entries(),
        is_damaged: health.damage.is_some(),
        leads_system: leads(&ShardId::SYSTEM),
        stuck: health
            .outages
            .iter()
            .map(|(shard, _)| *shard)
            .filter(leads)
            .collect(),
        behind: registry
            .is_complete()
            .then(|| health.outages.iter().map(|(shard, _)| *shard).collect()),
        stall_ms: registry.env.disk_stall.lock().time.as_millis() as u32,
        is_disk_full: registry.env.disk_budget.pressure() != DiskPressure::Normal,
        without_direct_link: registry.env.transport.without_direct_link(),
    };
    codec::encode_message(&heartbeat).into()
}

/// Requests the heartbeats of the other nodes, and observes the progress of the replicas, until the node stops.
pub(super) async fn run(registry: Arc<GroupRegistry>) {
    let env: &Arc<Env> = &registry.env;
    let mut timer = AlignedTimer::new(env.timing.heartbeat * 2);
    let mut saving: Option<tokio::task::JoinHandle<()>> = None;
    while env
        .closing
        .run_until_cancelled(timer.tick())
        .await
        .is_some()
    {
        for node in env.transport.peers.ids() {
            let env = Arc::clone(env);
            task::spawn(async move {
                if let Some(Err(error)) = env
                    .closing
                    .run_until_cancelled(request_heartbeat(&env, node))
                    .await
                {
                    tracing::debug!(%node, %error, "a node has not sent its heartbeat");
                }
            });
        }
        if let Some(error) = env.writer.segments.corruption() {
            env.report_corruption(error);
        }
        if registry.is_complete() {
            let health = assess(&registry);
            if health.outages.is_empty() && !health.lacks_system_shard {
                env.rollback_detector()
                    .has_caught_up
                    .store(true, Ordering::Relaxed);
            }
        }
        if saving
            .as_ref()
            .is_none_or(tokio::task::JoinHandle::is_finished)
        {
            let env = Arc::clone(env);
            saving = Some(task::spawn(save_marks(env)));
        }
    }
}

/// Also shows whether the node still has threads for blocking work.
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
    let reply = env
        .transport
        .call(
            node,
            FrameKind::NodeHeartbeat,
            0,
            Bytes::new(),
            env.timing.health_limit(),
        )
        .await?;
    let heartbeat: NodeHeartbeat = codec::decode_message(&reply, "the heartbeat of a node")?;
    metrics::histogram!("kvorum_peer_round_trip_seconds", "node" => node.to_string())
        .record(requested.elapsed());
    env.transport
        .link(node)
        .set_without_direct_link(heartbeat.without_direct_link.clone());
    env.rollback_detector()
        .remember(node, heartbeat.mark.clone());
    let mut table = env.node_heartbeats.0.lock();
    if table.get(&node).is_none_or(|(known, _)| *known < requested) {
        table.insert(node, (requested, Arc::new(heartbeat)));
    }
    Ok(())
}
