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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

pub(super) use damage::DamageState;
pub use damage::{DamageKind, NodeDamage};
pub(super) use heartbeat::LivenessTable;
pub use lineage::Lineage;
pub(super) use progress::GroupProgress;
pub use replica::ReplicaOutage;
pub(super) use rollback_detector::RollbackDetector;
pub use rollback_detector::stored_damage;

use super::core::Env;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use heartbeat::NodeHeartbeat;
use kvorum_platform::{AlignedTimer, task};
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
    /// How long the current write to the Raft log has taken, if this exceeds the limit.
    pub slow_write: Option<Duration>,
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
        let damage =
            NodeDamage { kind: DamageKind::Corrupt, evidence: error.message.clone(), is_quarantined: false };
        self.rollback_detector().damage.raise(&damage);
    }

    fn stores_entries(&self, health: &MultiRaftHealth) -> bool {
        health.slow_write.is_none()
            && !self.writer.has_failed()
            && !self.rollback_detector().damage.is_quarantined()
    }

    /// Writes what this node knows about the logs of the others. Can block.
    pub fn save_marks(&self) {
        if let Err(error) = self.rollback_detector().save_marks(&self.transport.peers.ids()) {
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
        && node_heartbeats.values().all(|heartbeat| heartbeat.stores_entries && heartbeat.stuck.is_empty());
    let groups = if are_others_well { registry.active_groups() } else { registry.groups() };
    let voters = groups.iter().filter(|group| group.is_voter());
    let reaches_system = registry.group(ShardId::SYSTEM).is_some_and(|group| group.is_voter())
        || node_heartbeats
            .values()
            .any(|heartbeat| heartbeat.leads_system && !heartbeat.stuck.contains(&ShardId::SYSTEM));
    MultiRaftHealth {
        damage: env.rollback_detector().damage.get(),
        stalled_merge: voters.clone().filter(|group| group.has_stalled_merge()).map(|group| group.id()).min(),
        outages: voters.filter_map(|group| Some((group.id(), group.outage(&node_heartbeats)?))).collect(),
        lacks_system_shard: !reaches_system,
        silent_nodes,
        slow_write: env.writer.current_write_time().filter(|time| *time >= env.timing.health_limit()),
    }
}

/// Returns the encoded [`NodeHeartbeat`] of this node.
pub(super) fn answer(registry: &GroupRegistry) -> Bytes {
    let health = assess(registry);
    let leads =
        |shard: &ShardId| registry.group(*shard).is_some_and(|group| group.leadership().token().is_some());
    let heartbeat = NodeHeartbeat {
        mark: registry.env.rollback_detector().own_mark(),
        stores_entries: registry.env.stores_entries(&health),
        is_damaged: health.damage.is_some(),
        leads_system: leads(&ShardId::SYSTEM),
        stuck: health.outages.iter().map(|(shard, _)| *shard).filter(leads).collect(),
    };
    codec::encode_message(&heartbeat).into()
}

/// Requests the heartbeats of the other nodes, and observes the progress of the replicas, until the node stops.
pub(super) async fn run(registry: Arc<GroupRegistry>) {
    let env: &Arc<Env> = &registry.env;
    let mut timer = AlignedTimer::new(env.timing.heartbeat * 2);
    let mut saving: Option<tokio::task::JoinHandle<()>> = None;
    while env.closing.run_until_cancelled(timer.tick()).await.is_some() {
        for node in env.transport.peers.ids() {
            let env = Arc::clone(env);
            task::spawn(async move {
                if let Some(Err(error)) = env.closing.run_until_cancelled(request_heartbeat(&env, node)).await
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
                env.rollback_detector().has_caught_up.store(true, Ordering::Relaxed);
            }
        }
        if saving.as_ref().is_none_or(tokio::task::JoinHandle::is_finished) {
            let env = Arc::clone(env);
            saving = Some(task::spawn_blocking(move || env.save_marks()));
        }
    }
}

/// Requests the heartbeat of a node, and stores it.
async fn request_heartbeat(env: &Env, node: NodeId) -> Result<()> {
    let requested = Instant::now();
    let reply = env
        .transport
        .call(node, FrameKind::NodeHeartbeat, 0, Bytes::new(), env.timing.health_limit())
        .await?;
    let heartbeat: NodeHeartbeat = codec::decode_message(&reply, "the heartbeat of a node")?;
    env.rollback_detector().remember(node, heartbeat.mark.clone());
    let mut table = env.node_heartbeats.0.lock();
    if table.get(&node).is_none_or(|(known, _)| *known < requested) {
        table.insert(node, (requested, Arc::new(heartbeat)));
    }
    Ok(())
}
