//! The hibernating replicas of a node, and the nodes on which the other replicas of their groups hibernate.
//!
//! A leader's node and a follower's node each record which of their common groups hibernate. Heartbeats compare the two
//! sets by their digests, so that the sets themselves are sent only if they differ:
//!
//! ```text
//! node 1: `led` has {4, 7} for node 2                node 2: `followed` has {4, 9} for node 1
//! heartbeat with the digest of {4, 7}         ──▶    its own digest differs
//! `compare` finds the differences             ◀──    replies with {4, 9}
//! only here: asks again whether 7 may hibernate
//! only there: tells node 2 to wake 9
//! ```
//!
//! The table also lists the *active* replicas, which periodic tasks must check: those that are awake, serve reads, lack
//! a leader, have diverged or are frozen. A replica also stays active for a short time after it has begun to hibernate.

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

fn hash(shard: ShardId) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&shard.0.to_le_bytes())
}

/// A set of shards that keeps its summary up to date.
#[derive(Default)]
struct ShardSet {
    shards: BTreeSet<ShardId>,
    digest: ShardSetDigest,
}

impl ShardSet {
    fn insert(&mut self, shard: ShardId) {
        if self.shards.insert(shard) {
            self.digest.count += 1;
            self.digest.hash ^= hash(shard);
        }
    }

    fn remove(&mut self, shard: ShardId) {
        if self.shards.remove(&shard) {
            self.digest.count -= 1;
            self.digest.hash ^= hash(shard);
        }
    }
}

/// For each other node, a set of hibernating groups.
#[derive(Default)]
pub struct ShardsByNode(BTreeMap<NodeId, ShardSet>);

impl ShardsByNode {
    fn insert(&mut self, node: NodeId, shard: ShardId) {
        self.0.entry(node).or_default().insert(shard);
    }

    fn remove(&mut self, shard: ShardId) {
        for set in self.0.values_mut() {
            set.remove(shard);
        }
        self.0.retain(|_, set| !set.shards.is_empty());
    }

    /// Returns the nodes with at least one group.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    pub fn shards(&self, node: NodeId) -> Vec<ShardId> {
        match self.0.get(&node) {
            Some(set) => set.shards.iter().copied().collect(),
            None => Vec::new(),
        }
    }

    pub fn digest(&self, node: NodeId) -> ShardSetDigest {
        self.0.get(&node).map(|set| set.digest).unwrap_or_default()
    }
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
    /// The groups that this node leads, and whose replicas on the other node hibernate.
    pub led: ShardsByNode,
    /// The groups that the other node leads, and whose replicas on this node hibernate.
    pub followed: ShardsByNode,
    /// The replicas that periodic tasks check, and when each of them last changed; see
    /// [`GroupScan`](super::GroupScan).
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
        if let Some(changed) = self.active.get(&shard)
            && changed.elapsed() >= min_age
        {
            self.active.remove(&shard);
        }
    }

    /// Records that a replica hibernates. This also marks it as active, so that periodic tasks see its last changes.
    pub fn insert(&mut self, shard: ShardId, role: HibernatingRole) {
        self.remove(shard);
        self.roles.insert(shard, role);
        if let HibernatingRole::Follower { leader } = role {
            self.followed.insert(leader, shard);
        }
    }

    /// Records that the replica on another node hibernates. Has no effect if this node's replica, which leads
    /// the group, is awake.
    pub fn add_follower(&mut self, shard: ShardId, follower: NodeId) {
        if self.role(shard) == Some(HibernatingRole::Leader) {
            self.led.insert(follower, shard);
        }
    }

    /// Removes a replica that is awake, and returns its previous role.
    pub fn remove(&mut self, shard: ShardId) -> Option<HibernatingRole> {
        self.set_active(shard);
        self.led.remove(shard);
        self.followed.remove(shard);
        self.roles.remove(&shard)
    }

    /// Compares the groups that this node leads with `followed`, the groups in which `follower` follows it.
    pub fn compare(&self, follower: NodeId, followed: &[ShardId]) -> HibernationDifferences {
        let led = BTreeSet::from_iter(self.led.shards(follower));
        let followed: BTreeSet<ShardId> = followed.iter().copied().collect();
        HibernationDifferences {
            only_here: led.difference(&followed).copied().collect(),
            only_there: followed.difference(&led).copied().collect(),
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
        let one = NodeId(1);
        let two = NodeId(2);
        let mut leader = HibernationTable::default();
        let mut follower = HibernationTable::default();
        for shard in [A, B] {
            leader.insert(shard, HibernatingRole::Leader);
            leader.add_follower(shard, two);
            follower.insert(shard, HibernatingRole::Follower { leader: one });
        }
        assert_eq!(leader.led.nodes(), [two]);
        assert_eq!(leader.led.digest(two), follower.followed.digest(one));
        assert_eq!(
            leader.compare(two, &follower.followed.shards(one)),
            HibernationDifferences::default()
        );

        follower.remove(A);
        assert_ne!(leader.led.digest(two), follower.followed.digest(one));
        let differences = leader.compare(two, &follower.followed.shards(one));
        assert_eq!(
            differences,
            HibernationDifferences {
                only_here: vec![A],
                only_there: vec![]
            }
        );

        leader.remove(A);
        leader.remove(B);
        assert_eq!(leader.led.nodes(), []);
        let differences = leader.compare(two, &follower.followed.shards(one));
        assert_eq!(
            differences,
            HibernationDifferences {
                only_here: vec![],
                only_there: vec![B]
            }
        );
        assert_eq!(follower.followed.nodes(), [one]);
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
        assert_eq!(table.led.nodes(), []);
    }
}
