//! Compares the replicas of each node with the members of the Raft groups, and corrects the differences. For example:
//!
//! - A node was down when its replica was replaced. The node asks the shard's leader before it deletes the
//!   replica.
//! - The shard of this replica was merged in the meantime, so no leader knows it.
//! - A node was down during a split, and has then received the old shard in a snapshot. It has to create a
//!   replica of the new shard. The shard may need the vote of this replica to elect a leader.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use crate::placement::calls::{self, NewReplica};
use crate::placement::cluster_report::ClusterReport;
use crate::tuning::DRIVER_COMMAND_TIMEOUT;
use kvorum_member::Member;
use kvorum_multiraft::MultiRaft;
use kvorum_platform::task;
use kvorum_types::{NodeId, Result, ShardId};

pub(super) enum Correction {
    /// The node is a member of the shard's Raft group, but has no replica.
    Create { node: NodeId, replica: NewReplica },
    /// The node has a replica, but is not a member.
    Remove { node: NodeId, shard: ShardId },
}

pub(super) fn find(cluster_report: &ClusterReport) -> Vec<Correction> {
    let shards = &cluster_report.view.shards;
    let existing: HashSet<ShardId> = shards.iter().map(|shard| shard.id).collect();

    let mut corrections = Vec::new();
    for (&node, report) in &cluster_report.reports {
        let replicas: BTreeSet<ShardId> = report.replicas.iter().copied().collect();

        for shard in shards {
            if shard.is_changing {
                continue;
            }
            let is_member = shard.voters.contains(&node) || shard.learners.contains(&node);
            let has_replica = replicas.contains(&shard.id);

            if is_member
                && !has_replica
                && let Some(range) = cluster_report.ranges.get(&shard.id)
            {
                let replica = NewReplica {
                    shard: shard.id,
                    range: range.clone(),
                };
                corrections.push(Correction::Create { node, replica });
            }
            // The members of a shard are certain only if its leader has replied.
            if has_replica && !is_member && shard.leader.is_some() {
                corrections.push(Correction::Remove {
                    node,
                    shard: shard.id,
                });
            }
        }

        // Remove the replicas of shards that no longer exist.
        for shard in replicas {
            if !existing.contains(&shard) {
                corrections.push(Correction::Remove { node, shard });
            }
        }
    }
    corrections
}

/// Sends the corrections in the background.
pub(super) fn send(member: &Arc<Member>, corrections: Vec<Correction>) {
    for correction in corrections {
        let member = member.clone();
        task::spawn(async move {
            // If this fails, the next round tries again.
            let _ = send_one(member.multiraft(), correction).await;
        });
    }
}

async fn send_one(multiraft: &MultiRaft, correction: Correction) -> Result<()> {
    match correction {
        Correction::Create { node, replica } => {
            calls::CREATE_REPLICA
                .send(multiraft, node, &replica, DRIVER_COMMAND_TIMEOUT)
                .await
        }
        Correction::Remove { node, shard } => {
            calls::REMOVED
                .send(multiraft, node, &shard, DRIVER_COMMAND_TIMEOUT)
                .await
        }
    }
}
