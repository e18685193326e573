//! A leader whose disk hangs, crawls or is full hands over to its followers, if a majority of them is healthier. If all
//! nodes are equally slow, nobody gives way. See [Gray Failure] (Huang et al., HotOS 2017).
//!
//! Nothing here waits for the disk or for Raft. The leader refuses requests, asks for a transfer, and stops its
//! heartbeats. If the transfer is stuck, too, the followers hold an ordinary election.
//!
//! [Gray Failure]: https://doi.org/10.1145/3102980.3103005

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use crate::core::Env;
use crate::group::TRANSFER_LAG_ENTRIES;
use crate::registry::GroupRegistry;
use crate::{DiskPressure, Group};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{NodeId, ShardId};

/// The maximum number of hibernating groups that are woken for a transfer in each round.
const MAX_WOKEN_GROUPS: usize = 25;

/// The groups whose leaders on this node are giving way.
#[derive(Default)]
pub(crate) struct GiveWay(BTreeMap<ShardId, Arc<Group>>);

impl GiveWay {
    /// Must be called by the task that sends the heartbeats, so that a leader without this check sends none.
    pub fn check(&mut self, registry: &GroupRegistry, passed: Duration) {
        let env = &registry.env;
        let pending = &env.writer.segments.pending;
        pending.advance_clock(passed);
        let overdue = pending.overdue().max_by_key(|operation| operation.delay);
        env.disk_stall
            .lock()
            .observe(passed, overdue, env.timing.election_max);

        let mut previous = std::mem::take(&mut self.0);
        let healthier = env.healthier_nodes();
        let groups = if healthier.is_empty() || bugs::on(Bug::StalledLeaderStays) {
            Vec::new()
        } else {
            registry.groups()
        };
        let mut woken = 0;
        for group in groups {
            let Some(successor) = group.successor(&healthier) else {
                continue;
            };
            woken += usize::from(group.is_hibernating());
            if group.is_hibernating() && woken > MAX_WOKEN_GROUPS {
                continue;
            }
            if previous.remove(&group.id()).is_none() {
                tracing::warn!(shard = %group.id(), to = %successor, "giving up the leadership, because the disk is slow or full");
                metrics::counter!("kvorum_leaderships_given_up_total").increment(1);
            }
            group.give_way(successor);
            self.0.insert(group.id(), group);
        }
        for group in previous.into_values() {
            group.set_gives_way(false);
        }
    }
}

impl Env {
    /// Returns the nodes that should lead instead of this one. There are none unless this node is impaired.
    pub fn healthier_nodes(&self) -> BTreeSet<NodeId> {
        let stall = *self.disk_stall.lock();
        let is_stalled = stall.time >= self.timing.election_max;
        if !is_stalled && self.disk_budget.pressure() == DiskPressure::Normal {
            return BTreeSet::new();
        }
        let mut heartbeats = self.node_heartbeats.recent(self.timing.health_limit());
        heartbeats.retain(|node, heartbeat| {
            let is_better = if is_stalled {
                stall.is_much_longer_than(heartbeat.stall_time())
            } else {
                heartbeat.can_lead(&self.timing)
            };
            is_better
                && heartbeat.stores_entries
                && !heartbeat.is_damaged
                && !self.is_suspected(*node)
        });
        heartbeats.into_keys().collect()
    }
}

impl Group {
    /// Whether the voters among `nodes` are a majority. During a change of the members, they must be in both sets.
    pub(crate) fn has_majority_among(&self, nodes: &BTreeSet<NodeId>) -> bool {
        use openraft::async_runtime::watch::WatchReceiver;
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        let mut voter_sets = metrics
            .membership_config
            .membership()
            .get_joint_config()
            .iter();
        voter_sets.all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
    }

    /// Returns the most up-to-date voter among `healthier`, if this replica leads and they don't need it for a majority.
    fn successor(&self, healthier: &BTreeSet<NodeId>) -> Option<NodeId> {
        if self.leadership().other_leader().is_some() || !self.has_majority_among(healthier) {
            return None;
        }
        let voters = self
            .members()
            .voters
            .into_iter()
            .filter(|voter| healthier.contains(voter));
        let (lag, successor) = voters
            .filter_map(|voter| Some((self.lag_of(voter)?, voter)))
            .min()?;
        (lag <= TRANSFER_LAG_ENTRIES).then_some(successor)
    }

    fn give_way(&self, successor: NodeId) {
        self.set_gives_way(true);
        self.mark_used_in_background();
        let core = self.core();
        core.replica
            .needed_index
            .raise(core.log.bounds().map_or(0, |(_, last)| last));
        // If the queue of the core is full, or the core has stopped, the followers hold an election.
        drop(
            core.raft
                .trigger()
                .transfer_leader(successor)
                .now_or_never(),
        );
    }
}
