//! Decides when a replica begins to hibernate, which turns off its timers.
//!
//! The leader decides first, and then asks its followers:
//!
//! ```text
//! the leader hibernates if    no client has used the group for `hibernate_after`
//!                             no background task has used it for a tenth of that time
//!                             all voters have the whole log, and the members aren't being changed
//!                             the shard has no locks, the leadership isn't being transferred, all followers are connected
//! a follower hibernates if    its own leader asks, and it has applied the same log
//! ```
//!
//! The replica then has a *role*, leader or follower, in the node's hibernation table, until it [wakes](super::wake).

use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Duration;

use super::messages::IdleGroup;
use super::table::{HibernatingRole, HibernationTable};
use crate::Group;
use crate::core::RaftCore;
use crate::leadership::leading_token;
use crate::tuning::{BACKGROUND_SHARE, MANY_AWAKE};
use kvorum_types::NodeId;

/// The state of a group that could hibernate, as its leader sees it.
pub struct IdleState {
    /// The leader and the last log entry, which each follower compares with its own.
    pub idle: IdleGroup,
    /// The voters on other nodes, which must hibernate too.
    pub followers: Vec<NodeId>,
}

impl Group {
    /// Lets this replica hibernate if it leads an idle group whose replicas all have the same log. Returns `None` if it
    /// stays awake.
    pub(super) fn hibernate_as_leader(&self) -> Option<IdleState> {
        let min_idle_time = self.hibernate_after();
        let idle_time = self.activity.used.elapsed();
        if self.is_hibernating() || idle_time < min_idle_time || self.is_used_in_background() {
            return None;
        }

        let core = self.core();
        let state = self.idle_state()?;
        if self.must_stay_awake(&core, &state.followers) {
            return None;
        }

        // The state, the timer and the role change under one lock, here and in `wake`.
        let mut table = self.env.hibernation.table.lock();
        if self.hibernates_with_role(&table) {
            return None;
        }

        // A request may arrive right now. It first records its use, and then checks whether the replica hibernates. This
        // code first sets that flag, and then checks for a use. So either the request wakes the replica, or its use is seen
        // here: as an idle time that is shorter than the one measured above.
        self.activity.set_hibernating();
        let was_just_used =
            self.is_used_in_background() || self.activity.used.elapsed() < idle_time;
        if was_just_used {
            self.activity.set_woken();
            core.set_election_timer(true);
            return None;
        }

        core.set_election_timer(false);
        table.insert(self.id(), HibernatingRole::Leader);
        Some(state)
    }

    fn must_stay_awake(&self, core: &RaftCore, followers: &[NodeId]) -> bool {
        let is_disconnected = |node: &NodeId| !self.env.transport.is_connected(*node);
        core.active_transfers.load(Ordering::SeqCst) > 0
            || self.state().counts.locks != 0
            || followers.iter().any(is_disconnected)
    }

    /// Returns `None` unless this replica leads the group, all voters have the complete log, and the members aren't
    /// being changed.
    pub(super) fn idle_state(&self) -> Option<IdleState> {
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        if metrics.running_state.is_err() {
            return None;
        }
        let leader = leading_token(&metrics)?.0;
        let last = metrics.last_applied?;

        // The members must be stable: one set of voters that includes this node, and no learners.
        let membership = metrics.membership_config.membership();
        let is_joint = membership.get_joint_config().len() != 1;
        let has_learners = membership.non_write_voter_ids().next().is_some();
        let is_voter = membership.voter_ids().any(|voter| voter == self.node());
        if is_joint || has_learners || !is_voter {
            return None;
        }

        // No entry may be waiting to be applied here, or to be replicated.
        let mut followers: Vec<NodeId> = membership.voter_ids().collect();
        followers.retain(|node| *node != self.node());
        let replication = metrics.replication.as_ref()?;
        let has_last_entry = |node: &NodeId| replication.get(node) == Some(&Some(last));
        let has_applied_all = metrics.last_log_index == Some(last.index);
        if !has_applied_all || !followers.iter().all(has_last_entry) {
            return None;
        }

        let idle = IdleGroup {
            shard: self.id(),
            leader,
            last,
        };
        Some(IdleState { idle, followers })
    }

    /// Lets this replica hibernate if it follows the given leader, and has applied the same log. Returns whether it has
    /// begun to hibernate.
    pub(super) fn hibernate_as_follower(&self, idle: &IdleGroup) -> bool {
        let core = self.core();
        let has_same_state = {
            let metrics = core.metrics.borrow_watched();
            metrics.running_state.is_ok()
                && metrics.state == ServerState::Follower
                && metrics.vote.is_committed()
                && metrics.vote.leader_id == idle.leader
                && metrics.last_log_index == Some(idle.last.index)
                && metrics.last_applied == Some(idle.last)
        };
        if !has_same_state {
            return false;
        }

        // The leader decides whether the group is idle, so the uses of this follower aren't checked.
        let mut table = self.env.hibernation.table.lock();
        if self.hibernates_with_role(&table) {
            return false;
        }
        self.activity.set_hibernating();
        core.set_election_timer(false);
        let leader = idle.leader.node_id;
        table.insert(self.id(), HibernatingRole::Follower { leader });
        true
    }

    /// Whether the replica already hibernates as a leader or as a follower.
    ///
    /// [`is_hibernating`](Self::is_hibernating) is also true in a second case: a replica that has just been opened, and must
    /// not campaign yet, spends this delay hibernating. It has no role in the table, and may still be given one.
    fn hibernates_with_role(&self, table: &HibernationTable) -> bool {
        self.is_hibernating() && table.role(self.id()).is_some()
    }

    /// Whether the replica hibernates: it sends and expects no heartbeats until the group is used again.
    pub fn is_hibernating(&self) -> bool {
        self.activity.is_hibernating()
    }

    /// Whether the replica hibernates, and receives the heartbeats for hibernating groups from `leader`.
    pub(crate) fn hibernates_under(&self, leader: NodeId) -> bool {
        self.env.hibernation.role(self.id()) == Some(HibernatingRole::Follower { leader })
    }

    /// Whether the replica was used recently. For a leader, this includes reads that its followers serve.
    pub fn is_in_use(&self) -> bool {
        self.activity.used.elapsed() < self.hibernate_after() / 2
    }

    /// The time after which the group hibernates if no client uses it. It is shorter if many replicas are awake,
    /// for example after a client has scanned all shards. This limits the CPU time for heartbeats.
    fn hibernate_after(&self) -> Duration {
        let awake = self.env.hibernation.awake.load(Ordering::Relaxed);
        // 1 for up to `MANY_AWAKE` replicas, and 0.5 for twice as many.
        let factor = MANY_AWAKE as f64 / awake.max(MANY_AWAKE) as f64;
        self.env.timing.hibernate_after.mul_f64(factor)
    }

    fn is_used_in_background(&self) -> bool {
        self.activity.used_in_background.elapsed() < self.hibernate_after() / BACKGROUND_SHARE
    }
}
