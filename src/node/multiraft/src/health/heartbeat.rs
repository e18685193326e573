//! The node heartbeat: a short report that each node requests from every other node twice a second. It shows which
//! leaders have a quorum, even while their groups hibernate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::rollback_detector::LogWatermark;
use kvorum_types::{NodeId, ShardId};

kvorum_types::messages!(heartbeat: NodeHeartbeat);

#[derive(Serialize, Deserialize, Debug)]
pub struct NodeHeartbeat {
    /// The length of the node's log, with which the others can later detect that it has lost data.
    pub mark: LogWatermark,
    /// False if the node is quarantined, or its disk doesn't complete writes.
    pub stores_entries: bool,
    pub is_damaged: bool,
    pub leads_system: bool,
    /// The shards that the node leads, but can't serve.
    pub stuck: BTreeSet<ShardId>,
    /// The shards whose replicas on the node may lack committed entries. `None` until it has started all replicas.
    pub behind: Option<BTreeSet<ShardId>>,
    /// The stall time of the node's disk; see `failover::disk_stall`.
    pub stall_ms: u32,
    pub is_disk_full: bool,
    /// The nodes to which the node has no working direct connection, so that it can't relay messages to them.
    pub without_direct_link: BTreeSet<NodeId>,
}

impl NodeHeartbeat {
    pub fn is_up_to_date(&self, shard: ShardId) -> bool {
        self.behind
            .as_ref()
            .is_some_and(|behind| !behind.contains(&shard))
    }

    pub fn stall_time(&self) -> Duration {
        Duration::from_millis(self.stall_ms.into())
    }

    /// Whether the node has no reason to hand its groups over to others: its disk is neither full nor stalled.
    pub fn can_lead(&self, timing: &crate::Timing) -> bool {
        !self.is_disk_full && self.stall_time() < timing.election_max
    }
}

/// The last heartbeats of the nodes that have replied within [`Timing::health_limit`](crate::Timing::health_limit).
pub type RecentHeartbeats = BTreeMap<NodeId, Arc<NodeHeartbeat>>;

struct ReceivedHeartbeat {
    requested_at: Instant,
    heartbeat: Arc<NodeHeartbeat>,
}

/// The last heartbeat of each node.
#[derive(Default)]
pub struct LivenessTable(Mutex<BTreeMap<NodeId, ReceivedHeartbeat>>);

impl LivenessTable {
    /// Stores a heartbeat, unless the reply to a later request has overtaken it.
    pub(super) fn insert(&self, node: NodeId, requested_at: Instant, heartbeat: NodeHeartbeat) {
        let mut table = self.0.lock();
        let is_newer = table
            .get(&node)
            .is_none_or(|known| known.requested_at < requested_at);
        if is_newer {
            let heartbeat = Arc::new(heartbeat);
            table.insert(
                node,
                ReceivedHeartbeat {
                    requested_at,
                    heartbeat,
                },
            );
        }
    }

    /// Returns the heartbeats that were requested within `limit`, and forgets the others.
    pub fn recent(&self, limit: Duration) -> RecentHeartbeats {
        let mut table = self.0.lock();
        table.retain(|_, received| received.requested_at.elapsed() < limit);
        table
            .iter()
            .map(|(node, received)| (*node, Arc::clone(&received.heartbeat)))
            .collect()
    }
}
