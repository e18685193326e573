//! Notices the replicas that deletions on full disks have left behind.
//!
//! A follower stores entries in order, and can free the space of a deletion only after a later entry has discarded its old
//! versions. If the deletions in between don't fit, it *stalls* forever, and keeps its leader from purging the log. It then
//! needs a snapshot. If that fits only in place of its replica, the replica is removed first. The new one may fit only
//! without the old versions of the deletions.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::{Duration, Instant};

use kvorum_member::member::Member;
use kvorum_multiraft::Group;
use kvorum_types::{NodeId, ShardId};

/// A follower that is freeing space advances once in each of its rounds. A round waits for up to 15 s.
const STALL_TIME: Duration = Duration::from_secs(20);

/// The last entry that a follower has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FollowerPosition {
    shard: ShardId,
    node: NodeId,
    index: u64,
}

#[derive(Default)]
pub(super) struct LaggingReplicas {
    /// When each position of a lagging follower with a full disk was first observed.
    observed_at: BTreeMap<FollowerPosition, Instant>,
    /// The highest number of replicas that each shard has had.
    replica_counts: BTreeMap<ShardId, usize>,
}

impl LaggingReplicas {
    /// Observes the replicas, and purges the next entry of each stalled follower, so that it is offered a snapshot.
    pub async fn check(&mut self, member: &Member, groups: &[Arc<Group>]) {
        let full_disks = member.disk.full_disks();
        let earlier = std::mem::take(&mut self.observed_at);
        for group in groups {
            let shard = group.id();
            let members = group.members();
            self.record_voters(shard, members.voters.len(), members.is_joint);

            for &(node, _) in &full_disks {
                let Some(index) = group.position_in_log(node) else {
                    continue;
                };
                let position = FollowerPosition { shard, node, index };
                let since = earlier.get(&position).copied().unwrap_or_else(Instant::now);
                if since.elapsed() < STALL_TIME {
                    self.observed_at.insert(position, since);
                    continue;
                }
                tracing::warn!(%shard, %node, "a follower has no space for the entries that it lacks, so it needs a snapshot");
                member.multiraft().purge_log(group.clone(), index + 1).await;
            }
        }
    }

    /// During a move, the old and the new replica both vote. The end of a move is not a loss.
    fn record_voters(&mut self, shard: ShardId, voters: usize, is_joint: bool) {
        if !is_joint {
            let count = self.replica_counts.entry(shard).or_default();
            *count = voters.max(*count);
        }
    }

    pub fn forget_counts(&mut self) {
        self.replica_counts.clear();
    }

    /// Whether a shard has fewer replicas than at an earlier check.
    pub fn has_lost_replica(&self, group: &Group) -> bool {
        self.had_more_than(group.id(), group.members().voters.len())
    }

    fn had_more_than(&self, shard: ShardId, voters: usize) -> bool {
        let earlier = self.replica_counts.get(&shard);
        earlier.is_some_and(|earlier| voters < *earlier)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_is_a_loss_but_a_move_is_not() {
        let shard = ShardId(1);
        let mut lagging = LaggingReplicas::default();
        lagging.record_voters(shard, 3, false);
        lagging.record_voters(shard, 4, true);
        assert!(!lagging.had_more_than(shard, 3));
        lagging.record_voters(shard, 2, false);
        assert!(lagging.had_more_than(shard, 2));
    }
}
