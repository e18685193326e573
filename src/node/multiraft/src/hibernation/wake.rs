//! Ends the hibernation of a replica.
//!
//! A hibernating replica usually has a *role* in the node's hibernation table. Without one, it only waits for its turn to
//! campaign, for example after its leader has failed or its node has started.
//!
//! ```text
//! role        woken by
//! leader      a client, a background task, or a request for its vote
//! follower    a Raft message from its leader
//! none        a client, a Raft message from a leader, or the end of its delay (`wake_after`)
//! ```
//!
//! A woken replica runs its timers again. As the leader, it is *waking* until a majority has replied, and openraft rejects
//! writes in that time.

use std::sync::Arc;
use std::time::Duration;

use super::table::HibernatingRole;
use crate::{Group, Leadership};
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result};

impl Group {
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

        // The state, the timer and the role change under one lock, here and when hibernation begins.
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

    /// Wakes the replica after `delay`, or earlier if it is used or receives a message from its group. Until
    /// then, it doesn't campaign, but it may already vote for other candidates.
    pub(crate) fn wake_after(self: Arc<Self>, delay: Duration) {
        self.env.hibernation.table.lock().remove(self.id());
        task::spawn(async move {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.closing.cancelled() => return,
            }
            // If the replica is in the table, it was woken in the meantime and hibernates again.
            if self.is_hibernating() && self.env.hibernation.role(self.id()).is_none() {
                self.wake();
            }
        });
    }

    /// Whether this replica is a leader that was just woken, and is still waiting for the replies of a majority.
    ///
    /// Without recent replies, Raft would let such a leader vote for a candidate, so [`check_vote`](Self::check_vote)
    /// refuses the vote. That ends after `election_max`: the leader may really have lost its majority, and the group may
    /// then need its vote to elect another one.
    fn is_waking_leader(&self) -> bool {
        self.activity.is_waking()
            && self.activity.quorum_check_start.elapsed() < self.env.timing.election_max
            && matches!(self.leadership(), Leadership::Leading(_))
    }

    /// Returns an error if this replica must not vote for `candidate`, because the group hibernates or is waking up, and
    /// its leader is running. If this replica is the hibernating leader, the request also wakes it.
    pub(crate) fn check_vote(&self, candidate: NodeId) -> Result<()> {
        let running_leader = match self.env.hibernation.role(self.id()) {
            Some(HibernatingRole::Leader) => {
                // The candidate doesn't know that the group has a leader. After waking up, this replica sends
                // it heartbeats.
                self.wake();
                self.node()
            }
            Some(HibernatingRole::Follower { leader }) if leader != candidate => leader,
            None if self.is_waking_leader() => self.node(),
            // The candidate is the leader itself, or hibernation gives no reason to refuse. Raft decides as usual.
            Some(HibernatingRole::Follower { .. }) | None => return Ok(()),
        };
        Err(Error::unavailable(format!(
            "shard {} was idle, and its leader, node {running_leader}, is running: node {} does not vote for another \
             leader",
            self.id(),
            self.node()
        )))
    }
}
