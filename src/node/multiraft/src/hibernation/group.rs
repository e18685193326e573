//! Hibernation of a single replica: when it may begin, and what ends it.
//!
//! ```text
//! awake ── leader: the group is idle, and all voters have the whole log ──▶ hibernating
//!       ── follower: its leader asks, and it has applied the same log ────▶ hibernating
//! hibernating ── `wake` ──▶ woken ── leader: a majority replies ──▶ awake
//! ```
//!
//! A *woken* replica runs its timers like one that is awake, and can hibernate again. But as the leader, it must hear
//! from a majority before openraft accepts writes.
//!
//! A hibernating replica usually has a *role*, leader or follower, in the node's hibernation table. Without a role, it
//! only waits for its turn to campaign (`wake_after`), for example after its leader has failed or its node has started.
//!
//! A *use* by a client keeps the leader awake for `hibernate_after`, and one by a background task for a tenth of that
//! time. Uses don't wake a follower that has a role.

use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Duration;

use super::messages::IdleGroup;
use super::table::HibernatingRole;
use crate::Group;
use crate::core::RaftCore;
use crate::leadership::leading_token;
use kvorum_types::NodeId;

/// A group hibernates only if it was not used in the background for `hibernate_after / BACKGROUND_SHARE`.
const BACKGROUND_SHARE: u32 = 10;
/// If more replicas than this are awake on a node, they hibernate sooner.
const MANY_AWAKE: usize = 50;

/// The state of a group that could hibernate, as its leader sees it.
pub struct IdleState {
    /// The leader and the last log entry, which each follower compares with its own.
    pub idle: IdleGroup,
    /// The voters on other nodes, which must hibernate too.
    pub followers: Vec<NodeId>,
}

impl Group {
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
        let factor = MANY_AWAKE as f64 / awake.max(MANY_AWAKE) as f64;
        self.env.timing.hibernate_after.mul_f64(factor)
    }

    fn min_background_idle(&self) -> Duration {
        self.hibernate_after() / BACKGROUND_SHARE
    }

    /// Records that a client uses the replica. Wakes the group if this replica leads it. If the leader has failed,
    /// the replica campaigns immediately.
    pub fn mark_used(&self) {
        self.activity.used.set_now();
        if !self.is_hibernating() {
            return;
        }
        match self.env.hibernation.role(self.id()) {
            // Without a role, the replica was waiting for its turn to campaign.
            Some(HibernatingRole::Leader) | None => self.wake(),
            // The follower keeps hibernating, but periodic tasks must check it again.
            Some(HibernatingRole::Follower { .. }) => self.mark_active(),
        }
    }

    /// Records that a background task uses the replica, and wakes the group if this replica leads it. Unlike
    /// [`mark_used`](Self::mark_used), this keeps the group awake only briefly.
    pub(crate) fn mark_used_in_background(&self) {
        self.activity.used_in_background.set_now();
        if self.is_hibernating()
            && self.env.hibernation.role(self.id()) == Some(HibernatingRole::Leader)
        {
            self.wake();
        }
    }

    /// Ends the hibernation of this replica. If the replica leads its group, it sends heartbeats within a few
    /// milliseconds, which wake the other replicas. A follower campaigns unless it has just heard from its leader.
    pub(crate) fn wake(&self) {
        if !self.is_hibernating() {
            return;
        }
        let mut table = self.env.hibernation.table.lock();
        // Another task may have woken the replica in the meantime.
        if !self.is_hibernating() {
            return;
        }

        // The state, the timer and the role change under one lock, here and in `hibernate`.
        let role = table.remove(self.id());
        self.activity.set_woken();
        self.core().set_election_timer(true);
        if role == Some(HibernatingRole::Leader) {
            // Even if only a background task has used the group, it must not hibernate again immediately.
            self.activity.used.set_now();
            self.core().send_heartbeat();
        }
    }

    /// Waits for the replies of a majority if the group was just woken. Until then, openraft rejects all writes.
    pub(crate) async fn reach_majority_after_wake(&self) {
        if self.activity.is_waking() && self.reaches_majority().await {
            self.activity.set_awake();
        }
    }

    /// Lets the replica hibernate in `role`. Returns `false` if it already hibernates with a role, or was just used.
    ///
    /// `idle_time` is the time since the last use, as the caller has measured it. A shorter time now shows a new use.
    /// Followers pass zero, so their own uses never keep them awake.
    fn hibernate(&self, core: &RaftCore, role: HibernatingRole, idle_time: Duration) -> bool {
        let mut table = self.env.hibernation.table.lock();
        // A replica without a role only waits for its turn to campaign, and may still be given a role.
        if self.is_hibernating() && table.role(self.id()).is_some() {
            return false;
        }

        // Set the state first, and then check for a use. `mark_used` does the opposite: it records the use, and then
        // checks the state. So either it wakes the replica, or this check sees the use.
        self.activity.set_hibernating();
        let is_used_by_leader = role == HibernatingRole::Leader
            && self.activity.used_in_background.elapsed() < self.min_background_idle();
        if self.activity.used.elapsed() < idle_time || is_used_by_leader {
            self.activity.set_woken();
            core.set_election_timer(true);
            return false;
        }

        core.set_election_timer(false);
        table.insert(self.id(), role);
        true
    }

    /// Lets this replica hibernate if it leads an idle group whose replicas all have the same log. Returns `None` if it
    /// stays awake.
    pub(super) fn hibernate_as_leader(&self) -> Option<IdleState> {
        let hibernate_after = self.hibernate_after();
        let idle_time = self.activity.used.elapsed();
        if self.is_hibernating()
            || idle_time < hibernate_after
            || self.activity.used_in_background.elapsed() < self.min_background_idle()
        {
            return None;
        }

        // Leadership transfers, locks of transactions and disconnected followers keep the group awake.
        let core = self.core();
        let state = self.idle_state()?;
        let is_connected = |node: &NodeId| self.env.transport.is_connected(*node);
        let is_ready = core.active_transfers.load(Ordering::SeqCst) == 0
            && self.state().counts.locks == 0
            && state.followers.iter().all(is_connected);
        if !is_ready {
            return None;
        }

        let hibernates = self.hibernate(&core, HibernatingRole::Leader, idle_time);
        if hibernates { Some(state) } else { None }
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

        let role = HibernatingRole::Follower {
            leader: idle.leader.node_id,
        };
        // The leader decides whether the group is idle, so recent reads of this follower don't count.
        self.hibernate(&core, role, Duration::ZERO)
    }
}
