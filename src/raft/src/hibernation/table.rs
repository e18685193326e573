//! The hibernating replicas of a node, and the nodes on which the other replicas of their groups hibernate.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant};

use kvorum_types::{NodeId, ShardId};

/// The role of a hibernating replica in its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HibernatingRole {
    Leader,
    Follower { leader: NodeId },
}

/// A short summary of a set of shards. Different sets almost never have the same summary.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct ShardSetDigest {
    count: u64,
    /// The XOR of the hashes of all shards, so that the summary can be updated when the set changes.
    hash: u64,
}

impl ShardSetDigest {
    fn toggle(&mut self, shard: ShardId) {
        self.hash ^= xxhash_rust::xxh3::xxh3_64(&shard.0.to_le_bytes());
    }
}

#[derive(Default)]
struct ShardSet {
    shards: BTreeSet<ShardId>,
    digest: ShardSetDigest,
}

impl ShardSet {
    fn insert(&mut self, shard: ShardId) {
        if self.shards.insert(shard) {
            self.digest.count += 1;
            self.digest.toggle(shard);
        }
    }

    fn remove(&mut self, shard: ShardId) {
        if self.shards.remove(&shard) {
            self.digest.count -= 1;
            self.digest.toggle(shard);
        }
    }
}

/// The hibernating groups that this node shares with one other node.
#[derive(Default)]
struct SharedGroups {
    /// The groups that this node leads, and whose replicas on the other node hibernate.
    led: ShardSet,
    /// The groups that the other node leads, and whose replicas on this node hibernate.
    followed: ShardSet,
}

/// The differences between the views of a leader's node and of a follower's node.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct HibernationDifferences {
    /// The groups that hibernate only on this node.
    pub only_here: Vec<ShardId>,
    /// The groups that hibernate only on the other node.
    pub only_there: Vec<ShardId>,
}

/// The hibernating replicas of a node.
#[derive(Default)]
pub struct HibernationTable {
    roles: HashMap<ShardId, HibernatingRole>,
    nodes: HashMap<NodeId, SharedGroups>,
    /// The replicas that periodic tasks check, and when each of them last changed; see
    /// [`ReplicaScan`](super::ReplicaScan).
    active: BTreeMap<ShardId, Instant>,
}

impl HibernationTable {
    pub fn role(&self, shard: ShardId) -> Option<HibernatingRole> {
        self.roles.get(&shard).copied()
    }

    pub fn active(&self) -> Vec<ShardId> {
        self.active.keys().copied().collect()
    }

    pub fn set_active(&mut self, shard: ShardId) {
        self.active.insert(shard, Instant::now());
    }

    /// Removes a replica from the active ones, unless it has changed within `min_age`.
    pub fn set_inactive(&mut self, shard: ShardId, min_age: Duration) {
        if self.active.get(&shard).is_some_and(|changed| changed.elapsed() >= min_age) {
            self.active.remove(&shard);
        }
    }

    pub fn insert(&mut self, shard: ShardId, role: HibernatingRole) {
        self.remove(shard);
        self.roles.insert(shard, role);
        if let HibernatingRole::Follower { leader } = role {
            self.nodes.entry(leader).or_default().followed.insert(shard);
        }
    }

    /// Records that the replica on another node hibernates. Has no effect if this node's replica, which leads
    /// the group, is awake.
    pub fn add_follower(&mut self, shard: ShardId, follower: NodeId) {
        if self.role(shard) == Some(HibernatingRole::Leader) {
            self.nodes.entry(follower).or_default().led.insert(shard);
        }
    }

    /// Removes a replica that is awake, and returns its previous role.
    pub fn remove(&mut self, shard: ShardId) -> Option<HibernatingRole> {
        self.set_active(shard);
        let role = self.roles.remove(&shard);
        match role {
            Some(HibernatingRole::Leader) => {
                self.nodes.values_mut().for_each(|shared| shared.led.remove(shard))
            }
            Some(HibernatingRole::Follower { leader }) => {
                if let Some(shared) = self.nodes.get_mut(&leader) {
                    shared.followed.remove(shard);
                }
            }
            None => {}
        }
        role
    }

    /// Returns the nodes with hibernating followers of groups that this node leads.
    pub fn followers(&self) -> Vec<NodeId> {
        let with_followers = self.nodes.iter().filter(|(_, shared)| !shared.led.shards.is_empty());
        with_followers.map(|(node, _)| *node).collect()
    }

    /// Returns a summary of the groups that this node leads, and whose replicas on `follower` hibernate.
    pub fn led_digest(&self, follower: NodeId) -> ShardSetDigest {
        self.nodes.get(&follower).map_or_else(ShardSetDigest::default, |shared| shared.led.digest)
    }

    /// Returns the nodes that lead groups whose replicas on this node hibernate.
    pub fn leaders(&self) -> Vec<NodeId> {
        let leading = self.nodes.iter().filter(|(_, shared)| !shared.followed.shards.is_empty());
        leading.map(|(node, _)| *node).collect()
    }

    /// Returns the groups that `leader` leads, and whose replicas on this node hibernate.
    pub fn followed(&self, leader: NodeId) -> Vec<ShardId> {
        self.nodes.get(&leader).map_or(Vec::new(), |shared| shared.followed.shards.iter().copied().collect())
    }

    /// Returns a summary of [`followed`](Self::followed).
    pub fn followed_digest(&self, leader: NodeId) -> ShardSetDigest {
        self.nodes.get(&leader).map_or_else(ShardSetDigest::default, |shared| shared.followed.digest)
    }

    /// Compares the groups that this node leads with `followed`, the result of [`followed`](Self::followed) on
    /// the node `follower`.
    pub fn compare(&self, follower: NodeId, followed: &[ShardId]) -> HibernationDifferences {
        let empty = ShardSet::default();
        let led = &self.nodes.get(&follower).map_or(&empty, |shared| &shared.led).shards;
        let followed: BTreeSet<ShardId> = followed.iter().copied().collect();
        HibernationDifferences {
            only_here: led.difference(&followed).copied().collect(),
            only_there: followed.difference(led).copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShardId = ShardId(1);
    const B: ShardId = ShardId(2);

    #[test]
    fn both_nodes_have_the_same_summary_of_the_groups_that_hibernate_on_both() {
        let (one, two) = (NodeId(1), NodeId(2));
        let (mut leader, mut follower) = (HibernationTable::default(), HibernationTable::default());
        for shard in [A, B] {
            leader.insert(shard, HibernatingRole::Leader);
            leader.add_follower(shard, two);
            follower.insert(shard, HibernatingRole::Follower { leader: one });
        }
        assert_eq!(leader.followers(), [two]);
        assert_eq!(leader.led_digest(two), follower.followed_digest(one));
        assert_eq!(leader.compare(two, &follower.followed(one)), HibernationDifferences::default());

        follower.remove(A);
        assert_ne!(leader.led_digest(two), follower.followed_digest(one));
        let differences = leader.compare(two, &follower.followed(one));
        assert_eq!(differences, HibernationDifferences { only_here: vec![A], only_there: vec![] });

        leader.remove(A);
        leader.remove(B);
        assert_eq!(leader.followers(), []);
        let differences = leader.compare(two, &follower.followed(one));
        assert_eq!(differences, HibernationDifferences { only_here: vec![], only_there: vec![B] });
        assert_eq!(follower.leaders(), [one]);
    }

    #[test]
    fn a_replica_is_active_for_some_time_after_each_change() {
        let mut table = HibernationTable::default();
        table.insert(A, HibernatingRole::Leader);
        table.set_inactive(A, Duration::MAX);
        assert_eq!(table.active(), [A]);
        table.set_inactive(A, Duration::ZERO);
        assert_eq!(table.active(), []);
        table.remove(A);
        assert_eq!(table.active(), [A], "a woken replica is active");
    }

    #[test]
    fn an_agreement_that_arrives_after_the_group_has_woken_is_ignored() {
        let mut table = HibernationTable::default();
        table.insert(A, HibernatingRole::Leader);
        table.remove(A);
        table.add_follower(A, NodeId(2));
        assert_eq!(table.followers(), []);
    }
}
