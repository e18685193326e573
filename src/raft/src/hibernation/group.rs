//! Hibernation of a single replica.

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::LogIdOf;
use openraft::{RaftMetrics, ServerState};
use tokio::time::Duration;

use super::messages::IdleGroup;
use super::table::HibernatingRole;
use crate::core::RaftCore;
use crate::leadership::leading_token;
use crate::{Group, TypeConfig};
use kvorum_types::NodeId;

/// A group hibernates only if it was not used in the background for `hibernate_after / BACKGROUND_SHARE`.
const BACKGROUND_SHARE: u32 = 10;

impl Group {
    /// Whether the replica hibernates: it sends and expects no heartbeats until the group is used again.
    pub fn is_hibernating(&self) -> bool {
        self.activity().is_hibernating()
    }

    /// Whether the replica hibernates, and receives the heartbeats for hibernating groups from `leader`.
    pub(crate) fn hibernates_under(&self, leader: NodeId) -> bool {
        self.env().hibernation.role(self.id()) == Some(HibernatingRole::Follower { leader })
    }

    /// Whether the replica was used recently. For a leader, this includes reads that its followers serve.
    pub fn is_in_use(&self) -> bool {
        self.activity().idle_time() < self.hibernate_after() / 2
    }

    /// The time after which the group hibernates if no client uses it.
    fn hibernate_after(&self) -> Duration {
        self.env().hibernation.hibernate_after(self.env().timing.hibernate_after)
    }

    fn min_background_idle(&self) -> Duration {
        self.hibernate_after() / BACKGROUND_SHARE
    }

    /// Records that a client uses the replica. Wakes the group if this replica leads it. If the leader has failed,
    /// the replica campaigns immediately.
    pub fn mark_used(&self) {
        self.activity().mark_used();
        if !self.is_hibernating() {
            return;
        }
        match self.env().hibernation.role(self.id()) {
            Some(HibernatingRole::Leader) => self.wake(),
            Some(HibernatingRole::Follower { .. }) => self.mark_active(),
            None => self.wake_to_campaign(),
        }
    }

    /// Ends the hibernation of a replica that has no leader.
    pub(super) fn wake_to_campaign(&self) {
        self.wake();
        self.core().set_tick(true);
    }

    /// Records that a background task uses the replica, and wakes the group if this replica leads it. Unlike
    /// [`mark_used`](Self::mark_used), this keeps the group awake only briefly.
    pub(crate) fn mark_used_in_background(&self) {
        self.activity().mark_used_in_background();
        self.wake_leader();
    }

    /// Wakes the group if this replica leads it.
    fn wake_leader(&self) {
        if self.is_hibernating() && self.env().hibernation.role(self.id()) == Some(HibernatingRole::Leader) {
            self.wake();
        }
    }

    /// Ends the hibernation of this replica. If the replica leads its group, it sends heartbeats within a few
    /// milliseconds, which wake the other replicas.
    pub(crate) fn wake(&self) {
        if !self.is_hibernating() {
            return;
        }
        let mut table = self.env().hibernation.table();
        // Another task may have woken the replica in the meantime.
        if !self.is_hibernating() {
            return;
        }
        let role = table.remove(self.id());
        self.activity().set_woken();
        if role == Some(HibernatingRole::Leader) {
            // Even if only a background task has used the group, it must not hibernate again immediately.
            self.activity().mark_used();
            self.core().send_heartbeat();
        }
    }

    /// Confirms the lease if the group was just woken. Without a lease, Raft rejects all writes.
    pub(crate) async fn confirm_lease_after_wake(&self) {
        if self.activity().needs_lease() && self.confirm_leadership().await.is_ok() {
            self.activity().set_lease_confirmed();
        }
    }

    /// Lets the replica hibernate, unless it was used after `idle_time` was measured. Returns whether it
    /// hibernates now.
    fn hibernate(&self, core: &RaftCore, role: HibernatingRole, idle_time: Duration) -> bool {
        let mut table = self.env().hibernation.table();
        // A replica that is not in the table waits until it may campaign; see `wake_after`.
        if self.is_hibernating() && table.role(self.id()).is_some() {
            return false;
        }
        self.activity().set_hibernating();
        let is_used_by_leader = role == HibernatingRole::Leader
            && self.activity().background_idle_time() < self.min_background_idle();
        if self.activity().idle_time() < idle_time || is_used_by_leader {
            self.activity().set_woken();
            return false;
        }
        core.set_tick(false);
        table.insert(self.id(), role);
        true
    }

    /// Lets this replica hibernate if it leads an idle group whose replicas all have the same log. Returns the
    /// state of the group and its other voters, which must hibernate too.
    pub(super) fn hibernate_as_leader(&self) -> Option<(IdleGroup, Vec<NodeId>)> {
        let hibernate_after = self.hibernate_after();
        let idle_time = self.activity().idle_time();
        if self.is_hibernating()
            || idle_time < hibernate_after
            || self.activity().background_idle_time() < self.min_background_idle()
        {
            return None;
        }
        let core = self.core();
        let (idle, others) = self.idle_state()?;
        let is_ready = core.active_transfers.load(std::sync::atomic::Ordering::SeqCst) == 0
            && self.state().counts.locks == 0
            && others.iter().all(|node| self.env().transport.is_connected(*node));
        (is_ready && self.hibernate(&core, HibernatingRole::Leader, idle_time)).then_some((idle, others))
    }

    /// Returns the state of the group and its other voters, if this replica leads the group, all voters have the
    /// complete log, and the members aren't being changed.
    pub(super) fn idle_state(&self) -> Option<(IdleGroup, Vec<NodeId>)> {
        idle_group(self, &self.core().metrics.borrow_watched())
    }

    /// Lets this replica hibernate if it follows the given leader, and has applied the same log.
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
        let role = HibernatingRole::Follower { leader: idle.leader.node_id };
        has_same_state && self.hibernate(&core, role, Duration::ZERO)
    }
}

/// See [`Group::idle_state`].
fn idle_group(group: &Group, metrics: &RaftMetrics<TypeConfig>) -> Option<(IdleGroup, Vec<NodeId>)> {
    metrics.running_state.as_ref().ok()?;
    let leader = leading_token(metrics)?.0;
    let last: LogIdOf<TypeConfig> = metrics.last_applied?;
    let membership = metrics.membership_config.membership();
    let is_stable = membership.get_joint_config().len() == 1 && membership.learner_ids().next().is_none();
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let replication = metrics.replication.as_ref()?;
    let others = voters.iter().copied().filter(|node| *node != group.node());
    let have_complete_log = metrics.last_log_index == Some(last.index)
        && others.clone().all(|node| replication.get(&node) == Some(&Some(last)));
    (is_stable && voters.contains(&group.node()) && have_complete_log)
        .then(|| (IdleGroup { shard: group.id(), leader, last }, others.collect()))
}
