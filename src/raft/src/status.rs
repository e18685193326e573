//! The status of a replica.

use openraft::{RaftMetrics, ServerState};

use super::TypeConfig;
use kvorum_types::{NodeId, ShardId};

kvorum_types::named_enum! {
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum Role {
        Leader = "leader",
        Follower = "follower",
        Candidate = "candidate",
        /// A replica that receives the log but has no vote.
        Learner = "learner",
        Stopped = "stopped",
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupStatus {
    pub shard: ShardId,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The last log index on this node, or 0 if the log is empty.
    pub last_log_index: u64,
    /// The last log index known to be committed, or 0.
    pub committed_index: u64,
    /// The last log index applied on this node, or 0.
    pub applied_index: u64,
    /// The first log index retained on this node.
    pub first_log_index: u64,
    pub log_bytes: u64,
    /// The voters in the latest membership.
    pub voters: Vec<NodeId>,
    /// Whether the replica hibernates, because no client uses the shard.
    pub is_hibernating: bool,
    /// Why the replica last stopped. Empty if it has not stopped since the node was started.
    pub fault: String,
    /// How often the replica was restarted since the node was started.
    pub restarts: u64,
}

impl GroupStatus {
    pub(super) fn of(
        shard: ShardId,
        metrics: &RaftMetrics<TypeConfig>,
        log_bytes: u64,
        is_hibernating: bool,
        fault: String,
        restarts: u64,
    ) -> Self {
        let index = |log_id: &Option<openraft::type_config::alias::LogIdOf<TypeConfig>>| {
            log_id.as_ref().map_or(0, |log_id| log_id.index)
        };
        let role = match metrics.state {
            _ if metrics.running_state.is_err() => Role::Stopped,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        };
        Self {
            shard,
            role,
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(&metrics.local_committed),
            applied_index: index(&metrics.last_applied),
            first_log_index: metrics.purged.as_ref().map_or(0, |purged| purged.index + 1),
            log_bytes,
            voters: metrics.membership_config.membership().voter_ids().collect(),
            is_hibernating,
            fault,
            restarts,
        }
    }
}
