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
mod exchange;
mod guard;
mod heartbeat;
mod lineage;
mod node;
mod node_state;
mod progress;
mod replica;
mod reused_ids;
mod rollback_detector;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) use damage::DamageState;
pub use damage::{DamageKind, NodeDamage};
pub(super) use exchange::{answer, run};
pub(super) use heartbeat::{LivenessTable, RecentHeartbeats};
pub use lineage::Lineage;
pub(super) use progress::GroupProgress;
pub use replica::ReplicaOutage;
pub(super) use reused_ids::{CommonEntry, CommonEntryQuery};
pub(super) use rollback_detector::RollbackDetector;
pub use rollback_detector::stored_damage;

use crate::registry::GroupRegistry;
use heartbeat::NodeHeartbeat;
use kvorum_rows::pending_operations::OverdueOperation;
use kvorum_types::{NodeId, ShardId};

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
