//! Confirms that a replica still leads its group, without relying on any clock.
//!
//! A replica may answer as the leader only if a majority was still in its term after the request began. No other leader
//! can then have been elected before the request. This is the *read index* from section 6.4 of [Ongaro's dissertation].
//! Instead of sending heartbeats, the leader asks for the stored votes. This needs neither the disk nor the Raft core of
//! any node, and one message serves all groups (`vote_queries`).
//!
//! A replica's *vote* is the newest leader or candidate that it has accepted, as a term and a node (a `LeaderId`). A *token*
//! is the same pair, and identifies one leadership. So a replica supports a leader while its vote equals the leader's token.
//!
//! If another replica has sent the request, it is a *witness*. The leader counts it without asking, and the witness checks
//! its own vote when the reply arrives. With three voters, these two are the majority:
//!
//! ```text
//! read at the leader      leader ── your votes? ──▶ a follower, and the other one if the reply is late
//!                         leader ◀── term 7 ─────── the first of them
//!
//! read at a follower      follower ── read index? ───────▶ leader, which checks its own vote
//!                         follower ◀── 81, in term 7 ───── leader
//!                         follower checks that its vote is still for term 7
//! ```
//!
//! A replica stores a vote before it grants it, and its votes never decrease. So a vote that is read at any time after
//! the request began is sufficient, however long a node or a message is delayed.
//!
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

pub(crate) mod vote_queries;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::leadership::leading_token;
use crate::membership::has_majority;
use crate::tuning::{CONFIRMATION_HEDGE_DELAY, READ_APPLY_TIMEOUT};
use crate::{Group, LeaderId, LeaderToken, ReadIndex};
use kvorum_platform::FutureSet;
use kvorum_shard::ShardState;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result};
use vote_queries::{CarriedVotes, VoteReply};

/// An answer of a leader, which may have counted the receiver as a part of its majority.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaderReply<T> {
    value: T,
    /// The leadership that the receiver must confirm, or `None` if there is a majority without the receiver.
    unconfirmed: Option<LeaderId>,
}

impl<T> LeaderReply<T> {
    /// Wraps a value that a majority has already confirmed.
    pub fn confirmed(value: T) -> Self {
        Self {
            value,
            unconfirmed: None,
        }
    }

    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> LeaderReply<U> {
        LeaderReply {
            value: convert(self.value),
            unconfirmed: self.unconfirmed,
        }
    }

    /// Returns the value for the leader's own use. It may be from a leader that has been replaced.
    pub fn unconfirmed_value(&self) -> &T {
        &self.value
    }

    pub fn inspect(self, observe: impl FnOnce(&T)) -> Self {
        observe(&self.value);
        self
    }

    /// Returns the value. `witness` is the receiver's replica of the group, if it has one.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader has counted on this replica, but the replica is not in its term.
    pub fn accept(self, witness: Option<&Group>) -> Result<T> {
        if let Some(leader) = self.unconfirmed {
            let witness_vote = witness.and_then(Group::stored_vote);
            if witness_vote != Some(leader) {
                return Err(Error::unavailable(format!(
                    "node {} has answered as the leader of term {}, but may have been replaced: retry",
                    leader.node_id, leader.term
                )));
            }
        }
        Ok(self.value)
    }
}

/// What a replica that considers itself the leader knows at one moment.
struct LeaderView {
    token: LeaderToken,
    committed_index: u64,
    /// Two sets during a change of the voters, and otherwise one.
    voter_sets: Vec<BTreeSet<NodeId>>,
}

/// Whether `nodes` include a majority of each set of voters.
fn is_majority(voter_sets: &[BTreeSet<NodeId>], nodes: &[NodeId]) -> bool {
    has_majority(voter_sets, |voter| nodes.contains(voter))
}

impl Group {
    /// Confirms with a majority that this replica leads, and waits until it has applied every write that was acknowledged
    /// before the call. After that, a read of the replica's rows is linearizable.
    ///
    /// A follower may already show a committed write that this replica has not applied yet. So the caller must first wait
    /// for its own batches on the same keys (rule R1 in docs/architecture/rules.md).
    ///
    /// # Errors
    ///
    /// `Moved` with a leader hint if another node leads. `Unavailable` if the leadership can't be confirmed in time, or
    /// the replica is not running.
    pub async fn ensure_leader(&self) -> Result<ReadIndex> {
        self.ensure_leader_with(None).await
    }

    /// Like [`ensure_leader`](Self::ensure_leader), with the same errors. Sends no query if `carried` completes the
    /// majority in time.
    pub async fn ensure_leader_with(&self, carried: Option<&CarriedVotes>) -> Result<ReadIndex> {
        self.mark_used();
        let view = self.leader_view()?;
        let token = view.token;
        let index = self.confirm(view, None, carried).await?;

        if self.applied_index() < index {
            self.wait_applied(index, READ_APPLY_TIMEOUT).await?;
        }
        Ok(ReadIndex { token, index })
    }

    /// Whether [`ensure_leader`](Self::ensure_leader) would confirm the leadership `token` without waiting. This requires
    /// a group with a single voter.
    pub fn can_read_now(&self, token: LeaderToken) -> bool {
        let Ok(view) = self.leader_view() else {
            return false;
        };
        view.token == token
            && is_majority(&view.voter_sets, &[self.node()])
            && view.committed_index <= self.applied_index()
    }

    /// Confirms the leadership `token`, and returns a log index that includes all writes that were acknowledged before
    /// the call. `witness` is the node that will receive the reply, if it has a replica. Keeps the group awake only briefly.
    ///
    /// # Errors
    ///
    /// The same as for [`ensure_leader`](Self::ensure_leader).
    pub async fn read_index(
        &self,
        token: LeaderToken,
        witness: Option<NodeId>,
    ) -> Result<LeaderReply<u64>> {
        let view = self.view_of_term(token)?;
        let index = self.confirm(view, witness, None).await?;
        let unconfirmed = if witness.is_some() && !self.has_bug_that_skips_majority() {
            Some(token.0)
        } else {
            None
        };
        Ok(LeaderReply {
            value: index,
            unconfirmed,
        })
    }

    /// Confirms the leadership `token`, without waiting for any entry. Keeps the group awake only briefly.
    ///
    /// # Errors
    ///
    /// The same as for [`ensure_leader`](Self::ensure_leader).
    pub async fn confirm_term(
        &self,
        token: LeaderToken,
        carried: Option<&CarriedVotes>,
    ) -> Result<()> {
        let view = self.view_of_term(token)?;
        self.confirm(view, None, carried).await.map(drop)
    }

    fn view_of_term(&self, token: LeaderToken) -> Result<LeaderView> {
        self.mark_used_in_background();
        let view = self.leader_view()?;
        if view.token != token {
            return Err(Error::unavailable(format!(
                "the leader of shard {} has changed: retry",
                self.id()
            )));
        }
        Ok(view)
    }

    /// Waits until a majority supports the leadership in `view`, and returns the read index.
    async fn confirm(
        &self,
        view: LeaderView,
        witness: Option<NodeId>,
        carried: Option<&CarriedVotes>,
    ) -> Result<u64> {
        // The core publishes its commit index with a short delay, so the latest acknowledged writes may be missing.
        let index = view.committed_index.max(self.applied_index());

        // The witness counts without being asked, because it checks its own vote in `accept`.
        let mut supporters = vec![self.node()];
        supporters.extend(witness);
        if !is_majority(&view.voter_sets, &supporters) && !self.has_bug_that_skips_majority() {
            Box::pin(self.ask_voters(&view, supporters, carried)).await?;
        }
        Ok(index)
    }

    /// Returns the state of a replica that has not heard of a leader after itself. It includes all commands that this or
    /// an earlier leader has acknowledged, and none of a later leader.
    pub fn state_in_own_term(&self) -> Option<Arc<ShardState>> {
        let token = self.leadership().token()?;
        // Read the state before the vote: if the vote is unchanged, no later leader has changed the state.
        let state = self.state();
        if self.stored_vote() != Some(token.0) {
            return None;
        }
        Some(state)
    }

    /// Asks the other voters for their votes, until they form a majority with `supporters`. Begins with as few as
    /// possible, and asks the others after [`CONFIRMATION_HEDGE_DELAY`].
    async fn ask_voters(
        &self,
        view: &LeaderView,
        mut supporters: Vec<NodeId>,
        carried: Option<&CarriedVotes>,
    ) -> Result<()> {
        let mut voters: Vec<NodeId> = Vec::new();
        for voter_set in &view.voter_sets {
            voters.extend(voter_set);
        }
        self.env.vote_queries.sort_by_preference(&mut voters);

        let shard = self.id();
        let vote_in =
            async move |voter, reply: VoteReply| (voter, reply.wait().await.get(&shard).copied());
        let ask = |voter| vote_in(voter, vote_queries::ask(&self.env, voter, shard));

        let mut counted = supporters.clone();
        let mut replies = FutureSet::default();
        let mut spare_voters = Vec::new();

        // The call that carries a vote may fail although its node would answer a query, so that node is also spare.
        if let Some(carried) = carried
            && voters.contains(&carried.node)
        {
            replies.push(vote_in(carried.node, carried.reply.clone()));
            counted.push(carried.node);
            spare_voters.push(carried.node);
        }

        // A voter is spare if those before it can already form a majority.
        for voter in voters {
            if counted.contains(&voter) {
                continue;
            }
            if is_majority(&view.voter_sets, &counted) {
                spare_voters.push(voter);
            } else {
                replies.push(ask(voter));
            }
            counted.push(voter);
        }

        let hedge_at = Instant::now() + CONFIRMATION_HEDGE_DELAY;
        loop {
            let reply = if spare_voters.is_empty() {
                replies.next().await
            } else {
                timeout_at(hedge_at, replies.next()).await.unwrap_or(None)
            };
            match reply {
                Some((voter, vote))
                    if vote == Some(view.token.0)
                        || (carried.is_some() && bugs::on(Bug::CarriedVoteNotCompared)) =>
                {
                    supporters.push(voter);
                    self.env.vote_queries.prefer(voter);
                    if is_majority(&view.voter_sets, &supporters) {
                        return Ok(());
                    }
                }
                Some(_) => {}
                None if spare_voters.is_empty() => break,
                None => {
                    for voter in spare_voters.drain(..) {
                        replies.push(ask(voter));
                    }
                }
            }
        }

        // By now, this replica may know the new leader.
        self.leader_view()?;
        Err(Error::unavailable(format!(
            "shard {} on node {} can't confirm that it leads, because no majority has replied in its term: retry",
            self.id(),
            self.node()
        )))
    }

    /// Fails unless this replica considers itself the leader, and has applied an entry of its own term.
    fn leader_view(&self) -> Result<LeaderView> {
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        // The metrics of a failed core still show its last state.
        if let Err(error) = &metrics.running_state {
            return Err(self.stopped(error));
        }

        let token = leading_token(&metrics);
        let committed_index = metrics.local_committed.map_or(0, |log_id| log_id.index);
        // These may lack the newest change, but the majorities before and after a change always overlap.
        let membership = metrics.membership_config.membership();
        let voter_sets = membership.get_joint_config().clone();
        let known_leader = metrics.current_leader;
        drop(metrics);

        // The replica may have voted for another node since it published its metrics.
        match token {
            Some(token) if self.stored_vote() == Some(token.0) => Ok(LeaderView {
                token,
                committed_index,
                voter_sets,
            }),
            _ => Err(self.not_leader(known_leader)),
        }
    }

    /// Returns the newest leader or candidate that this replica has accepted, or `None` if it can't vouch for this.
    pub(crate) fn stored_vote(&self) -> Option<LeaderId> {
        // A quarantined node may have lost its newest vote.
        self.env.check_quarantine().ok()?;
        let core = self.core();
        let vote = core.log.state.lock().vote?;
        // A group replaces its Raft core when it restarts. If this core has ended, its successor may have stored a newer vote.
        if core.has_ended() {
            return None;
        }
        Some(vote.leader_id)
    }

    /// Whether a test has injected a bug, to check that the resulting stale reads are detected.
    fn has_bug_that_skips_majority(&self) -> bool {
        bugs::on(Bug::LeaderReadWithoutMajority)
            || (bugs::on(Bug::LeaderTrustsClock) && self.has_recent_replies())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_counts_each_voter_once_and_is_needed_in_both_sets() {
        let check = |voter_sets: &[&[u64]], nodes: &[u64]| {
            let voter_sets = Vec::from_iter(
                voter_sets
                    .iter()
                    .map(|set| set.iter().copied().map(NodeId).collect()),
            );
            is_majority(
                &voter_sets,
                &Vec::from_iter(nodes.iter().copied().map(NodeId)),
            )
        };
        assert!(check(&[&[1]], &[1]));
        assert!(!check(&[&[1, 2]], &[1]));
        assert!(check(&[&[1, 2, 3]], &[1, 3]));
        assert!(
            !check(&[&[1, 2, 3]], &[1, 1]),
            "the leader is its own witness"
        );
        assert!(!check(&[&[1, 2, 3]], &[1, 4]), "the witness is a learner");
        assert!(!check(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!check(&[&[1, 2, 3], &[1, 2, 4]], &[1, 3]));
        assert!(!check(&[&[1, 2, 3], &[1, 2, 4]], &[1, 4]));
        assert!(check(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2]));
    }
}
