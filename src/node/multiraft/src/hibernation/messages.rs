//! The messages about hibernation between two nodes. Each message is about many groups.

use serde::{Deserialize, Serialize};

use super::table::ShardSetDigest;
use kvorum_raft_log::entry::{LeaderId, LogId};
use kvorum_types::ShardId;

kvorum_types::messages!(hibernation: (HibernationRequest, HibernationReply));

/// A message from a node that leads groups to a node with followers of these groups. Each message also shows
/// that the sender is running.
#[derive(Serialize, Deserialize, Debug)]
pub enum HibernationRequest {
    /// Asks the receiver to let its replicas of these groups hibernate.
    Hibernate(Vec<IdleGroup>),
    /// Sent regularly while groups hibernate. Contains a summary of the groups that hibernate on the receiver,
    /// according to the sender.
    Heartbeat(ShardSetDigest),
    /// The replicas of these groups must not hibernate any more, because the sender's replicas are awake, or
    /// don't lead the groups.
    Wake(Vec<ShardId>),
}

/// A group that may hibernate if all of its replicas have the same state.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct IdleGroup {
    pub shard: ShardId,
    pub leader: LeaderId,
    /// The last entry of the log. The leader has applied it.
    pub last: LogId,
}

#[derive(Serialize, Deserialize, Debug)]
pub enum HibernationReply {
    /// The reply to `Hibernate`: the groups whose replicas hibernate now.
    Hibernating(Vec<ShardId>),
    /// The reply to `Heartbeat` if the summaries differ. Contains all groups that hibernate on the replying
    /// node, and are led by the node that has sent the heartbeat.
    Different(Vec<ShardId>),
    /// The reply to all other messages.
    Ok,
}
