//! The leadership of a group as seen from one replica.

use openraft::RaftMetrics;

use super::{LeaderId, TypeConfig};
use kvorum_types::NodeId;

/// A fencing token for one leadership. A proposal with this token is rejected after another leadership has
/// begun, even on the same node. The token contains the term and the node, because the term alone is not
/// unique: unlike standard Raft, openraft's `leader_id_adv` allows several leaders in one term, one after the
/// other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderToken(pub(super) LeaderId);

impl LeaderToken {
    pub fn term(&self) -> u64 {
        self.0.term
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Leadership {
    /// This replica leads and has applied an entry of its own term, so it has every write that earlier
    /// leaders acknowledged. It may already have been replaced: call
    /// [`Group::ensure_leader`](super::Group::ensure_leader) before serving a read.
    Leading(LeaderToken),
    /// Another replica leads, no leader is known, or this replica was elected but is not ready yet.
    Following {
        /// The leader, if it is known and on another node.
        leader: Option<NodeId>,
    },
    /// The replica is not running. It is restarted after a delay, unless the replica was removed or the node
    /// is shutting down.
    Stopped { fault: String },
}

impl Leadership {
    pub fn token(&self) -> Option<LeaderToken> {
        match self {
            Self::Leading(token) => Some(*token),
            Self::Following { .. } | Self::Stopped { .. } => None,
        }
    }

    pub fn other_leader(&self) -> Option<NodeId> {
        match self {
            Self::Following { leader } => *leader,
            Self::Leading(_) | Self::Stopped { .. } => None,
        }
    }

    /// Derives the leadership from openraft's metrics.
    ///
    /// The vote alone is not sufficient. The stored vote of a restarted leader still names that replica as
    /// leader, so the server state must be checked as well. A new leader must also have applied an entry of
    /// its own leadership.
    pub(super) fn of(metrics: &RaftMetrics<TypeConfig>) -> Self {
        if let Err(fatal) = &metrics.running_state {
            return Self::Stopped {
                fault: fatal.to_string(),
            };
        }
        match leading_token(metrics) {
            Some(token) => Self::Leading(token),
            None => Self::Following {
                leader: metrics
                    .current_leader
                    .filter(|leader| *leader != metrics.id),
            },
        }
    }
}

/// Returns the token if this replica leads and has applied an entry of its own leadership.
pub(super) fn leading_token(metrics: &RaftMetrics<TypeConfig>) -> Option<LeaderToken> {
    if !metrics.state.is_leader() || !metrics.vote.is_committed() {
        return None;
    }
    let leader_id = metrics.vote.leader_id;
    let applied = metrics.last_applied.as_ref()?;
    let is_own_vote = leader_id.node_id == metrics.id;
    let has_applied_own_entry = applied.leader_id == leader_id;
    if is_own_vote && has_applied_own_entry {
        Some(LeaderToken(leader_id))
    } else {
        None
    }
}

/// A log position from which a linearizable read can be served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndex {
    /// The leadership under which the position was confirmed.
    pub token: LeaderToken,
    /// The log index up to which a replica must have applied its log before it serves the read. This includes
    /// every write that was acknowledged before the read index was requested.
    pub index: u64,
}
