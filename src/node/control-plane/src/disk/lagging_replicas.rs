//! Notices the replicas that deletions on full disks have left behind.
//!
//! A follower stores entries in order, and can free the space of a deletion only after a later entry has discarded its old
//! versions. If the deletions in between don't fit, it *stalls* forever, and keeps its leader from purging the log. It then
//! needs a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use kvorum_disk_policy::reclaim::ReplicaCounts;
use kvorum_disk_policy::tuning::STALL_TIME;
use kvorum_member::Member;
use kvorum_multiraft::Group;
use kvorum_types::{NodeId, ShardId};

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
    replica_counts: ReplicaCounts,
}

impl LaggingReplicas {
    /// Observes the replicas, and purges the next entry of each stalled follower, so that it is offered a snapshot.
    pub async fn check(&mut self, member: &Member, groups: &[Arc<Group>]) {
        let full_disks = member.disk.full_disks();
        let earlier = std::mem::take(&mut self.observed_at);
        for group in groups {
            let shard = group.id();
            let members = group.members();
            self.replica_counts
                .record_voters(shard, members.voters.len(), members.is_joint);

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

    pub fn forget_counts(&mut self) {
        self.replica_counts = ReplicaCounts::default();
    }

    /// Whether a shard has fewer replicas than at an earlier check.
    pub fn has_lost_replica(&self, group: &Group) -> bool {
        self.replica_counts
            .had_more_than(group.id(), group.members().voters.len())
    }
}
