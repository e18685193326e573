//! Whether a replica can serve requests now. If it can't, it has an *outage*.
//!
//! A leader needs a majority that could store its next entry. A follower needs messages from its leader, and a node
//! heartbeat which doesn't report that leader as stuck. Both must keep up with applying the log.
//!
//! There are two kinds of heartbeats. A *Raft heartbeat* goes from the leader of a group to its followers. An idle group
//! *hibernates*, and sends none. A *node heartbeat* is a report that each node requests from every other one, even while
//! all groups hibernate. It says whether the node can store log entries, and which of its leaders are *stuck*: unable to
//! commit and apply writes. `node_heartbeats` has only recent ones, so a node that is missing there counts as silent.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use super::heartbeat::RecentHeartbeats;
use super::progress::{LagTracker, ObservedFreeze};
use crate::membership::has_majority;
use crate::{Group, Leadership, TypeConfig};
use kvorum_types::{NodeId, ShardId};

/// Why a replica can't serve requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaOutage {
    Stopped,
    /// The replica's rows differ from those of the majority.
    Diverged,
    /// The replicas differ, and no majority has the same rows.
    Disputed,
    NoLeader,
    /// An unused group waits for its turn to elect a leader. A request would start the election at once.
    ElectionQueued,
    /// The leader, which is the given node, doesn't reply.
    LeaderSilent(NodeId),
    /// The leader, which is the given node, can't commit and apply writes.
    LeaderStuck(NodeId),
    Behind {
        applied_index: u64,
        committed_index: u64,
    },
}

impl Group {
    /// Whether the replica is a voter according to its applied state. Clients use only such replicas.
    pub(super) fn is_voter(&self) -> bool {
        self.state().descriptor.replicas.contains(&self.node())
    }

    /// Returns why the replica can't serve requests, or `None` if it can. Doesn't wake the group.
    ///
    /// Each call is also an observation on which later calls depend: it records the replica's lag, and whether it
    /// hibernates.
    pub(super) fn outage(&self, node_heartbeats: &RecentHeartbeats) -> Option<ReplicaOutage> {
        let outage = self.outage_in_role(node_heartbeats);

        // The failure of a leader wakes its hibernating followers. `is_election_queued` must then still know that they
        // were hibernating.
        if self.is_hibernating() {
            *self.progress.hibernated.lock() = Some(Instant::now());
        }

        let lacks_leader = matches!(
            outage,
            Some(ReplicaOutage::NoLeader | ReplicaOutage::LeaderSilent(_))
        );
        if lacks_leader && self.is_election_queued(node_heartbeats) {
            return Some(ReplicaOutage::ElectionQueued);
        }
        if lacks_leader || outage == Some(ReplicaOutage::Stopped) {
            // The group may have continued without this replica. Forget that it has kept up, so that it must prove this
            // again.
            *self.progress.lag.lock() = LagTracker::default();
        }
        outage
    }

    /// Applies the checks for the replica's role: leader or follower. Doesn't recognize a queued election.
    fn outage_in_role(&self, node_heartbeats: &RecentHeartbeats) -> Option<ReplicaOutage> {
        match self.leadership() {
            Leadership::Stopped { .. } => Some(ReplicaOutage::Stopped),
            _ if self.replica().is_disputed() => Some(ReplicaOutage::Disputed),
            _ if self.replica().has_diverged() => Some(ReplicaOutage::Diverged),
            Leadership::Following { leader: None } => Some(ReplicaOutage::NoLeader),
            Leadership::Following {
                leader: Some(leader),
            } => self.follower_outage(leader, node_heartbeats),
            Leadership::Leading(_) => self.leader_outage(node_heartbeats),
        }
    }

    /// Whether the replica has been frozen for much longer than a merge usually takes. A merge *freezes* the right shard,
    /// which then serves no keys until the merge ends. The first call that sees a freeze starts the clock.
    pub(super) fn has_stalled_merge(&self) -> bool {
        let Some(frozen_at) = self.state().frozen.as_ref().map(|frozen| frozen.at) else {
            return false;
        };

        // Measure the time since this freeze was first seen. An earlier freeze doesn't count.
        let mut observed = self.progress.frozen.lock();
        observed.take_if(|freeze| freeze.timestamp != frozen_at);
        let freeze = observed.get_or_insert_with(|| ObservedFreeze {
            timestamp: frozen_at,
            first_observed: Instant::now(),
        });
        freeze.first_observed.elapsed() >= self.env.timing.health_limit()
    }

    /// Whether the group only waits for its turn to elect a leader. After the crash of a node, the elections of its
    /// hibernating groups are spread over many seconds.
    fn is_election_queued(&self, node_heartbeats: &RecentHeartbeats) -> bool {
        // A group that is needed doesn't wait.
        if self.id() == ShardId::SYSTEM || self.is_in_use() {
            return false;
        }

        // The election must be able to succeed.
        let state = self.state();
        let voters = &state.descriptor.replicas;
        let live_others = voters
            .iter()
            .filter(|node| is_live(node, node_heartbeats))
            .count();
        let has_live_majority = 2 * (live_others + 1) > voters.len();

        // The replica must have been healthy and idle until recently. Once it has been awake for longer than `limit`,
        // the missing leader counts as an ordinary outage.
        let kept_up = self.progress.lag.lock().keeps_up;
        let last_hibernated = *self.progress.hibernated.lock();
        let limit = self.env.timing.health_limit();
        let hibernated_recently =
            last_hibernated.is_some_and(|observed| observed.elapsed() < limit);
        has_live_majority && kept_up && hibernated_recently
    }

    fn follower_outage(
        &self,
        leader: NodeId,
        node_heartbeats: &RecentHeartbeats,
    ) -> Option<ReplicaOutage> {
        // Both the leader of the group and its node must be heard.
        let hears_leader = self.hibernates_under(leader)
            || self.activity.leader_message.elapsed() < self.env.timing.health_limit();
        if !hears_leader {
            return Some(ReplicaOutage::LeaderSilent(leader));
        }
        let Some(heartbeat) = node_heartbeats.get(&leader) else {
            return Some(ReplicaOutage::LeaderSilent(leader));
        };

        let committed_index = self.progress.leader_commit.load(Ordering::Relaxed);
        let keeps_up = self.observe_lag(committed_index);
        if !keeps_up {
            return Some(ReplicaOutage::Behind {
                applied_index: self.applied_index(),
                committed_index,
            });
        }
        if heartbeat.stuck.contains(&self.id()) {
            return Some(ReplicaOutage::LeaderStuck(leader));
        }
        None
    }

    fn leader_outage(&self, node_heartbeats: &RecentHeartbeats) -> Option<ReplicaOutage> {
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        let has_quorum = self.has_quorum(&metrics, node_heartbeats);
        let last_index = metrics.last_log_index.unwrap_or(0);
        drop(metrics);

        let applies_entries = self.observe_lag(last_index);
        if applies_entries && has_quorum {
            return None;
        }
        Some(ReplicaOutage::LeaderStuck(self.node()))
    }

    /// Whether a majority could store the next entry of this leader.
    fn has_quorum(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        node_heartbeats: &RecentHeartbeats,
    ) -> bool {
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        has_majority(voter_sets, |voter| {
            *voter == self.node() || self.could_store_entry(voter, metrics, node_heartbeats)
        })
    }

    /// Whether a follower could store the next entry of this leader.
    fn could_store_entry(
        &self,
        follower: &NodeId,
        metrics: &RaftMetrics<TypeConfig>,
        node_heartbeats: &RecentHeartbeats,
    ) -> bool {
        // `matched` is the last entry that the follower is known to have. If the leader has purged the following ones, the
        // follower needs a snapshot. It then answers heartbeats, but can't store entries.
        let Some(replication) = &metrics.replication else {
            return false;
        };
        let Some(Some(matched)) = replication.get(follower) else {
            return false;
        };
        if metrics.purged.is_some_and(|purged| *matched < purged) {
            return false;
        }

        // Only the node heartbeat shows a failed disk, because the reply to a Raft heartbeat doesn't wait for the disk.
        let node_heartbeat = node_heartbeats.get(follower);
        if node_heartbeat.is_some_and(|heartbeat| !heartbeat.stores_entries) {
            return false;
        }

        let limit = self.env.timing.health_limit();
        if let Some(last_answered) = &metrics.heartbeat
            && let Some(Some(sent)) = last_answered.get(follower)
            && sent.elapsed() < limit
        {
            return true;
        }

        // A hibernating leader sends no Raft heartbeats, and a leader that has only just begun to wait for answers may
        // not have any yet. In these cases, the node heartbeat is sufficient.
        let expects_no_answers =
            self.is_hibernating() || self.activity.quorum_check_start.elapsed() < limit;
        expects_no_answers && node_heartbeat.is_some()
    }

    /// Records how far the replica has applied the log, which it should apply up to `index`. Returns whether it keeps
    /// up, according to this observation and the earlier ones; see [`LagTracker`].
    fn observe_lag(&self, index: u64) -> bool {
        let applied = self.applied_index();
        let limit = self.env.timing.health_limit();
        let mut lag = self.progress.lag.lock();
        lag.observe(applied, index, Instant::now(), limit)
    }
}

/// Whether another node has recently said that it can store log entries.
fn is_live(node: &NodeId, node_heartbeats: &RecentHeartbeats) -> bool {
    node_heartbeats
        .get(node)
        .is_some_and(|heartbeat| heartbeat.stores_entries)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the verdicts for one observation of (applied, newest) per second, with a limit of two seconds.
    fn verdicts<const N: usize>(observations: [(u64, u64); N]) -> [bool; N] {
        let mut watch = LagTracker::default();
        let mut now = Instant::now();
        observations.map(|(applied, newest)| {
            now += Duration::from_secs(1);
            watch.observe(applied, newest, now, Duration::from_secs(2))
        })
    }

    #[test]
    fn a_busy_replica_keeps_up_although_it_is_never_at_the_end() {
        assert_eq!(
            verdicts([(0, 900), (1000, 1900), (2000, 2900)]),
            [false, true, true]
        );
    }

    #[test]
    fn one_entry_that_is_never_applied_is_lag() {
        assert_eq!(
            verdicts([(5, 5), (5, 6), (5, 6), (5, 6), (6, 6)]),
            [true, true, true, false, true]
        );
    }

    #[test]
    fn reaching_a_goal_too_late_is_not_enough() {
        assert_eq!(verdicts([(0, 10), (5, 20), (10, 30), (15, 40)]), [false; 4]);
    }
}
