//! Changes of a group's members.
//!
//! This is Raft's *joint consensus* with learners, as in sections 4.2 and 4.3 of [Ongaro's dissertation].
//! Unlike the dissertation's single-server changes, it can replace a voter in one change.
//!
//! ```text
//! add node 4 as a learner     it receives the data, but has no vote
//! wait until it has caught up
//! change the voters           from {1, 2, 3} to {1, 2, 4}, through joint consensus: until the change is
//!                             committed, each decision needs a majority of each set
//! ```
//!
//! If a change is interrupted, the group keeps the learner or both sets of voters. The group remains safe,
//! and another change completes or reverts the interrupted one.
//!
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::EmptyNode;

use super::health::{CommonEntry, CommonEntryQuery};
use super::{CopyProgress, Group, LogId, TypeConfig, Vote};
use kvorum_types::{Error, ErrorKind, NodeId, Result};

/// The members of a group, as known to one of its replicas. The last change may not be committed yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GroupMembers {
    /// The voters in ascending order. During a change, these are the old and the new voters.
    pub voters: Vec<NodeId>,
    /// The replicas that receive the log but have no vote.
    pub learners: Vec<NodeId>,
    /// Whether a change of the voters is in progress or was interrupted.
    pub is_joint: bool,
    /// The voters after the change in progress. The same as `voters` if there is none.
    pub next_voters: Vec<NodeId>,
}

impl GroupMembers {
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

/// Whether the voters for which `is_included` holds are a majority of each set. There are two sets during a change of the
/// voters, and otherwise one.
pub(crate) fn has_majority(
    voter_sets: &[BTreeSet<NodeId>],
    is_included: impl Fn(&NodeId) -> bool,
) -> bool {
    voter_sets.iter().all(|voters| {
        let included = voters.iter().filter(|voter| is_included(voter)).count();
        included > voters.len() / 2
    })
}

/// A leader's confirmation that a node is not a member of its group.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct RemovalVote {
    pub(crate) vote: Vote,
    /// With `lineage`, this shows the removed node whether the group has all of its writes.
    pub(crate) last_applied: Option<LogId>,
    /// The first entry of each recent leader in the group's log, which shows who wrote each index.
    pub(crate) lineage: crate::Lineage,
    pub(crate) common_entry: CommonEntry,
}

impl Group {
    pub fn members(&self) -> GroupMembers {
        let metrics = self.core().metrics();
        let membership = metrics.membership_config.membership();
        let voter_sets = membership.get_joint_config();
        let next_voters = match voter_sets.last() {
            Some(voters) => voters.iter().copied().collect(),
            None => Vec::new(),
        };
        GroupMembers {
            voters: membership.voter_ids().collect(),
            learners: membership.non_write_voter_ids().collect(),
            is_joint: voter_sets.len() > 1,
            next_voters,
        }
    }

    /// Returns the id of the last entry in this replica's log.
    pub fn last_entry(&self) -> Option<LogId> {
        self.core().log.state.lock().last
    }

    /// Returns this leader's vote, which contains its term, if `node` is not a member of the group. Returns
    /// `None` if the node is a member, if its removal is not committed yet, or if it is being added.
    /// `last_entry` is the last entry of the node's replica.
    ///
    /// A removed node must store this vote, so that it no longer follows leaders of earlier terms. These
    /// leaders may still count the node as a member.
    ///
    /// # Errors
    ///
    /// The errors of [`ensure_leader`](Self::ensure_leader), because only the leader knows the current
    /// members.
    pub async fn removal_vote(
        &self,
        node: NodeId,
        last_entry: Option<LogId>,
    ) -> Result<Option<RemovalVote>> {
        self.ensure_leader().await?;
        let applied = self.replica().applied();
        let is_applied_member = applied.membership.membership().get_node(&node).is_some();

        // Ask the core, because its metrics may not include the last change yet.
        let core = self.core();
        let state = core.raft.with_raft_state(move |state| {
            let newest = state.membership_state.effective().membership();
            (newest.get_node(&node).is_some(), *state.vote_ref())
        });
        let (is_newest_member, vote) = state.await.map_err(|error| self.stopped(error))?;
        if is_newest_member || is_applied_member {
            return Ok(None);
        }

        let common_entry = match last_entry {
            Some(last_entry) => {
                let leader = vote.leader_id;
                self.common_entry(CommonEntryQuery { leader, last_entry })
                    .await?
            }
            None => CommonEntry::Unknown,
        };
        Ok(Some(RemovalVote {
            common_entry,
            vote,
            last_applied: applied.last_log_id,
            lineage: applied.lineage.clone(),
        }))
    }

    /// Returns how many log entries a node still lacks. Returns `u64::MAX` if the node has not confirmed any
    /// entry, because it may have no data at all. Returns `None` if this replica doesn't lead, or if the node
    /// is not a member of the group.
    pub fn lag_of(&self, node: NodeId) -> Option<u64> {
        let metrics = self.core().metrics();
        let replication = metrics.replication.as_ref()?;
        let Some(replicated) = replication.get(&node)? else {
            return Some(u64::MAX);
        };
        let last_index = metrics.last_log_index.unwrap_or(0);
        Some(last_index.saturating_sub(replicated.index))
    }

    /// Returns how many snapshot transfers to a node have failed since this node was started.
    pub fn failed_snapshots(&self, node: NodeId) -> u64 {
        self.env.snapshot_sender.failures(self.id(), node)
    }

    /// Returns the progress of the snapshots that this replica is sending.
    pub fn copies(&self) -> Vec<CopyProgress> {
        self.env.snapshot_sender.copies.progress(self.id())
    }

    /// Whether this replica needs a snapshot that fits on the disk only without the replica's rows. The replica must then
    /// be removed from the group, and added again.
    pub fn is_crowded(&self) -> bool {
        // `crowded_at` is the applied index at which such a snapshot was refused. If the replica has applied more since
        // then, it is making progress again, and the refusal no longer counts.
        let refused_at = *self.crowded_at.lock();
        refused_at.is_some_and(|index| index == self.applied_index())
    }

    /// Adds a node as a learner. The node must have an empty replica, or be a learner already.
    ///
    /// # Errors
    ///
    /// `Moved` if another node leads. `Conflict` if another change is in progress. `Unavailable` if no leader
    /// is known, or if the replica is not running.
    pub fn add_learner(&self, node: NodeId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.mark_used();
            self.reach_majority_after_wake().await;

            // `false`: don't wait until the learner has caught up. `lag_of` shows its progress.
            let added = self
                .core()
                .raft
                .add_learner(node, EmptyNode::new(), false)
                .await;
            added.map(drop).map_err(|error| self.change_error(error))
        })
    }

    /// Removes a learner.
    ///
    /// # Errors
    ///
    /// The same as for [`add_learner`](Self::add_learner).
    pub fn remove_learner(&self, node: NodeId) -> BoxFuture<'_, Result<()>> {
        self.change_members(ChangeMembers::RemoveNodes(BTreeSet::from([node])))
    }

    /// Replaces the voters. New voters must be learners that have caught up. Old voters that are not in the
    /// new set are removed from the group. Also completes an interrupted change.
    ///
    /// The new voters must include this node. To remove this node's replica, first transfer the leadership.
    ///
    /// # Errors
    ///
    /// `Invalid` if the new voters don't include this node. Otherwise, the same as for
    /// [`add_learner`](Self::add_learner). After `Moved` or `Unavailable`, the change may be incomplete, or
    /// may still be completed by the next leader.
    pub async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Result<()> {
        if !voters.contains(&self.node()) {
            return Err(Error::invalid(format!(
                "node {} leads shard {} and can't remove its own replica: transfer the leadership first",
                self.node(),
                self.id()
            )));
        }
        self.change_members(ChangeMembers::ReplaceAllVoters(voters))
            .await
    }

    fn change_members(
        &self,
        change: ChangeMembers<NodeId, EmptyNode>,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.mark_used();
            self.reach_majority_after_wake().await;

            // `false`: removed voters leave the group, instead of becoming learners.
            let changed = self.core().raft.change_membership(change, false).await;
            changed.map(drop).map_err(|error| self.change_error(error))
        })
    }

    fn change_error(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Error {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                self.not_leader(forward.leader_id)
            }
            RaftError::APIError(error) => Error::new(
                ErrorKind::Conflict,
                format!(
                    "can't change the replicas of shard {} now: {error}. Retry later",
                    self.id()
                ),
            ),
            RaftError::Fatal(error) => self.stopped(error),
        }
    }
}
