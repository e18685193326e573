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
use openraft::async_runtime::watch::WatchReceiver;

use crate::Group;
use crate::core::Env;
use crate::membership::has_majority;
use crate::registry::GroupRegistry;
use crate::tuning::{MAX_WOKEN_GROUPS, TRANSFER_LAG_ENTRIES};
use kvorum_disk_policy::DiskPressure;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{NodeId, ShardId};

/// The groups whose leaders on this node are giving way.
#[derive(Default)]
pub(crate) struct GiveWay(BTreeMap<ShardId, Arc<Group>>);

impl GiveWay {
    /// Decides again in which groups this node gives way. `passed` is the time since the last call.
    ///
    /// The task that sends the heartbeats must call this. If the check hangs, the heartbeats then stop, too.
    pub fn check(&mut self, registry: &GroupRegistry, passed: Duration) {
        let env = &registry.env;
        env.update_stall_time(passed);

        // Give way in each group that has a healthier successor.
        let mut last_round = std::mem::take(&mut self.0);
        let healthier = env.healthier_nodes();
        let may_give_way = !healthier.is_empty() && !bugs::on(Bug::StalledLeaderStays);
        let groups = if may_give_way {
            registry.groups()
        } else {
            Vec::new()
        };
        let mut hibernating_count = 0;
        for group in groups {
            let Some(successor) = group.successor(&healthier) else {
                continue;
            };

            // Giving way wakes a hibernating group. Those beyond the limit are left for a later round.
            if group.is_hibernating() {
                hibernating_count += 1;
                if hibernating_count > MAX_WOKEN_GROUPS {
                    continue;
                }
            }

            // Take the group out of `last_round`, so that only the groups that stop giving way remain there.
            let gave_way_before = last_round.remove(&group.id()).is_some();
            if !gave_way_before {
                tracing::warn!(shard = %group.id(), to = %successor, "giving up the leadership, because the disk is slow or full");
                metrics::counter!("kvorum_leaderships_given_up_total").increment(1);
            }
            group.give_way(successor);
            self.0.insert(group.id(), group);
        }

        // The remaining groups of the last round no longer have a reason to give way.
        for group in last_round.into_values() {
            group.set_gives_way(false);
        }
    }
}

impl Env {
    /// Updates the measure of how much this node is held up by its disk; see `disk_stall`.
    fn update_stall_time(&self, passed: Duration) {
        let pending = &self.writer.segments.pending;
        pending.advance_clock(passed);
        let overdue = pending.overdue().max_by_key(|operation| operation.delay);
        self.disk_stall
            .lock()
            .observe(passed, overdue, self.timing.election_max);
    }

    /// Returns the nodes that should lead instead of this one. There are none unless this node is impaired.
    pub fn healthier_nodes(&self) -> BTreeSet<NodeId> {
        let stall = *self.disk_stall.lock();
        let is_stalled = stall.time >= self.timing.election_max;
        if !is_stalled && self.disk_budget.pressure() == DiskPressure::Normal {
            return BTreeSet::new();
        }

        let mut heartbeats = self.recent_heartbeats();
        heartbeats.retain(|node, heartbeat| {
            // If this node is stalled, the other one must be much faster. If it is only full, any unimpaired node will do.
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
    /// Whether the voters among `nodes` are a majority: during a change of the voters, of both the old and the new set.
    pub(crate) fn has_majority_among(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let core = self.core();
        let metrics = core.metrics.borrow_watched();
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        has_majority(voter_sets, |voter| nodes.contains(voter))
    }

    /// Returns the most up-to-date voter among `healthier`. Returns `None` if this replica doesn't lead in Raft, if the
    /// healthier nodes are not a majority without it, or if all of them lag too far for a transfer.
    fn successor(&self, healthier: &BTreeSet<NodeId>) -> Option<NodeId> {
        // A leader that is already giving way no longer publishes its leadership, so this only rules out another leader.
        // If this replica doesn't lead in Raft either, `lag_of` returns `None` below, and there are no candidates.
        if self.leadership().other_leader().is_some() || !self.has_majority_among(healthier) {
            return None;
        }

        let mut candidates = Vec::new();
        for voter in self.members().voters {
            if healthier.contains(&voter)
                && let Some(lag_entries) = self.lag_of(voter)
            {
                candidates.push((lag_entries, voter));
            }
        }
        let (lag_entries, successor) = candidates.into_iter().min()?;
        if lag_entries > TRANSFER_LAG_ENTRIES {
            return None;
        }
        Some(successor)
    }

    fn give_way(&self, successor: NodeId) {
        self.set_gives_way(true);
        self.mark_used_in_background();
        let core = self.core();
        core.replicate_without_delay();

        // Poll the request only once, because the core may be stuck on the disk. If its queue is full, or it has stopped,
        // the request is lost. The followers then miss the heartbeats, and hold an ordinary election.
        let trigger = core.raft.trigger();
        drop(trigger.transfer_leader(successor).now_or_never());
    }
}
