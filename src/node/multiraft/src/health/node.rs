//! The methods with which a node reads its health.

use std::collections::BTreeSet;

use super::{MultiRaftHealth, NodeDamage, assess};
use crate::MultiRaft;
use kvorum_types::{Error, NodeId, ShardId};

impl MultiRaft {
    /// Returns the current health. Sends no messages, wakes no groups, and doesn't wait for the disk.
    pub fn health(&self) -> MultiRaftHealth {
        assess(&self.registry)
    }

    /// Returns the shards whose replicas on this node vote, are up to date, and can store further entries.
    pub fn serving_shards(&self) -> BTreeSet<ShardId> {
        let voters = self.groups().into_iter().filter(|group| group.is_voter());
        let mut shards: BTreeSet<ShardId> = voters.map(|group| group.id()).collect();
        let health = self.health();
        for (shard, _) in &health.outages {
            shards.remove(shard);
        }
        if self.env.stores_entries() {
            shards
        } else {
            BTreeSet::new()
        }
    }

    /// Whether there is a connection to a node, possibly through a relay.
    pub fn is_connected(&self, to: NodeId) -> bool {
        self.env.transport.is_connected(to)
    }

    /// Whether a node replies on a direct connection.
    pub fn is_connected_directly(&self, to: NodeId) -> bool {
        self.env.transport.is_connected_directly(to)
    }

    /// Returns the addresses of a few nodes that can relay calls to a node, according to their last heartbeats.
    pub fn relay_addresses(&self, to: NodeId) -> Vec<String> {
        self.env.transport.relay_addresses(to)
    }

    /// Returns the nodes that have recently said that they can store log entries. This may include this node.
    pub fn storing_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (node, heartbeat) in self.env.recent_heartbeats() {
            if heartbeat.stores_entries && !self.env.is_suspected(node) {
                nodes.insert(node);
            }
        }
        if self.env.stores_entries() {
            nodes.insert(self.node_id());
        }
        nodes
    }

    /// Returns a channel that changes whenever another node seems to have failed.
    pub fn watch_failures(&self) -> tokio::sync::watch::Receiver<()> {
        self.env.failures.events.subscribe()
    }

    pub fn damage(&self) -> Option<NodeDamage> {
        self.env.rollback_detector().damage.get()
    }

    /// Records that a file of this node has failed a check. The node forgets this when it restarts.
    pub fn report_corruption(&self, error: &Error) {
        self.env.report_corruption(error);
    }
}
