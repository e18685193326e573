//! Whether a replica can serve requests now.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use super::heartbeat::RecentHeartbeats;
use super::progress::LagTracker;
use crate::{Group, Leadership, TypeConfig};
use kvorum_types::{NodeId, ShardId};

/// Why a replica can't serve requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaOutage {
    Stopped,
    /// The replica's rows differ from those of the majority.
    Diverged,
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
    pub(super) fn outage(&self, node_heartbeats: &RecentHeartbeats) -> Option<ReplicaOutage> {
        let outage = match self.leadership() {
            Leadership::Stopped { .. } => Some(ReplicaOutage::Stopped),
            _ if self.replica().has_diverged() => Some(ReplicaOutage::Diverged),
            Leadership::Following { leader: None } => Some(ReplicaOutage::NoLeader),
            Leadership::Following {
                leader: Some(leader),
            } => self.follower_outage(leader, node_heartbeats),
            Leadership::Leading(_) => self.leader_outage(node_heartbeats),
        };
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
            // The group may have continued without this replica.
            *self.progress.lag.lock() = LagTracker::default();
        }
        outage
    }

    /// Whether the replica has been frozen for much longer than a merge usually takes.
    pub(super) fn has_stalled_merge(&self) -> bool {
        let Some(at) = self.state().frozen.as_ref().map(|frozen| frozen.at) else {
            return false;
        };
        let mut observed = self.progress.frozen.lock();
        observed.take_if(|(known, _)| *known != at);
        observed.get_or_insert((at, Instant::now())).1.elapsed() >= self.env.timing.health_limit()
    }

    /// After the crash of a node, the elections of its hibernating groups are spread over many seconds.
    fn is_election_queued(&self, node_heartbeats: &RecentHeartbeats) -> bool {
        let state = self.state();
        let limit = self.env.timing.health_limit();
        let voters = &state.descriptor.replicas;
        let others = voters.iter().filter(|node| {
            node_heartbeats
                .get(node)
                .is_some_and(|heartbeat| heartbeat.stores_entries)
        });
        2 * (others.count() + 1) > voters.len()
            && self.id() != ShardId::SYSTEM
            && !self.is_in_use()
            && self.progress.lag.lock().keeps_up
            && self
                .progress
                .hibernated
                .lock()
                .is_some_and(|observed| observed.elapsed() < limit)
    }

    fn follower_outage(
        &self,
        leader: NodeId,
        node_heartbeats: &RecentHeartbeats,
    ) -> Option<ReplicaOutage> {
        let receives_heartbeats = self.hibernates_under(leader)
            || self.activity.leader_message.elapsed() < self.env.timing.health_limit();
        let Some(heartbeat) = node_heartbeats.get(&leader).filter(|_| receives_heartbeats) else {
            return Some(ReplicaOutage::LeaderSilent(leader));
        };
        let committed_index = self.progress.leader_commit.load(Ordering::Relaxed);
        if !self.keeps_up_with(committed_index) {
            return Some(ReplicaOutage::Behind {
                applied_index: self.applied_index(),
                committed_index,
            });
        }
        heartbeat
            .stuck
            .contains(&self.id())
            .then_some(ReplicaOutage::LeaderStuck(leader))
    }

    fn leader_outage(&self, node_heartbeats: &RecentHeartbeats) -> Option<ReplicaOutage> {
        let (has_quorum, last_index) = {
            let core = self.core();
            let metrics = core.metrics.borrow_watched();
            (
                self.has_quorum(&metrics, node_heartbeats),
                metrics.last_log_index.unwrap_or(0),
            )
        };
        (!self.keeps_up_with(last_index) || !has_quorum)
            .then_some(ReplicaOutage::LeaderStuck(self.node()))
    }

    /// Whether a majority could store the next entry of this leader.
    fn has_quorum(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        node_heartbeats: &RecentHeartbeats,
    ) -> bool {
        let limit = self.env.timing.health_limit();
        let is_majority = |counts: &dyn Fn(&NodeId) -> bool| {
            let mut sets = metrics
                .membership_config
                .membership()
                .get_joint_config()
                .iter();
            sets.all(|set| {
                2 * set
                    .iter()
                    .filter(|node| **node == self.node() || counts(node))
                    .count()
                    > set.len()
            })
        };
        // A follower that needs a snapshot answers heartbeats, but can't store entries.
        let has_log = |node: &NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(node)?);
            matched.is_some() && matched >= metrics.purged
        };
        let answers_heartbeats = |node: &NodeId| {
            let sent = metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(node)?.as_ref());
            // The reply to a heartbeat doesn't wait for the follower's disk.
            sent.is_some_and(|sent| sent.elapsed() < limit)
                && node_heartbeats
                    .get(node)
                    .is_none_or(|heartbeat| heartbeat.stores_entries)
        };
        let expects_no_answers =
            self.is_hibernating() || self.activity.quorum_check_start.elapsed() < limit;
        let is_live = |node: &NodeId| {
            node_heartbeats
                .get(node)
                .is_some_and(|heartbeat| heartbeat.stores_entries)
        };
        is_majority(&|node| {
            has_log(node) && (answers_heartbeats(node) || (expects_no_answers && is_live(node)))
        })
    }

    fn keeps_up_with(&self, index: u64) -> bool {
        let applied = self.applied_index();
        let limit = self.env.timing.health_limit();
        self.progress
            .lag
            .lock()
            .observe(applied, index, Instant::now(), limit)
    }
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
