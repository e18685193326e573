//! Keeps the log for replicas that are down or behind, while it is cheaper than a *copy*, which is a snapshot.
//!
//! Every replica does this, because any of them may lead when the absent one returns. A leader knows which entries each
//! member has. The others only know from node heartbeats when a member was last up to date:
//!
//! ```text
//! log      1 2 3 4 5 6 7 8 9
//!              ▲   ▲
//!              │   node 3 is up to date for the last time
//!              applied a little earlier: the later entries are the backlog of node 3
//! ```
//!
//! The *backlog* of a member is the entries that this replica has applied, and that the member is thought to lack.
//!
//! A wrong estimate is safe. It only causes a copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::RaftMetrics;
use tokio::time::{Duration, Instant};

use crate::core::Env;
use crate::health::RecentHeartbeats;
use crate::registry::GroupRegistry;
use crate::tuning::LAG_FACTOR;
use crate::{Group, TypeConfig};
use kvorum_raft_log::INDEX_BYTES_PER_ENTRY;
use kvorum_rows::mvcc;
use kvorum_types::{NodeId, ShardId};

/// The backlogs of all groups of a node.
#[derive(Default)]
pub(super) struct CatchUpLogs {
    groups: BTreeMap<ShardId, BTreeMap<NodeId, MemberPosition>>,
    /// The total size of the backlogs that are being kept.
    kept_bytes: u64,
    /// The number of their entries.
    pub kept_entries: u64,
}

impl CatchUpLogs {
    /// Sets [`Group::catch_up_after`] for `groups`, which must include all groups whose logs grow.
    pub fn update(&mut self, registry: &GroupRegistry, groups: &[Arc<Group>]) {
        let env = &registry.env;
        let heartbeats = env.node_heartbeats.recent(env.timing.health_limit());
        self.groups
            .retain(|shard, _| registry.group(*shard).is_some());
        for group in groups {
            self.observe(group, &heartbeats);
        }

        // The backlogs of all groups compete for one budget.
        let mut backlogs = Vec::new();
        for (shard, members) in &self.groups {
            for backlog in members.values().filter_map(|member| member.backlog) {
                backlogs.push((*shard, backlog));
            }
        }
        let admitted = self.budget(env).admit(backlogs);
        for group in groups {
            *group.catch_up_after.lock() = admitted.get(&group.id()).map(|backlog| backlog.after);
        }
        self.kept_bytes = admitted.values().map(|backlog| backlog.size_bytes).sum();
        self.kept_entries = admitted.values().map(|backlog| backlog.entries).sum();
        metrics::gauge!("kvorum_log_backlog_bytes").set(self.kept_bytes as f64);
    }

    fn budget(&self, env: &Env) -> BacklogBudget {
        let disk_limit_bytes = env.disk_budget.max_catch_up_bytes(self.kept_bytes);
        BacklogBudget {
            entries: env.timing.log_index_bytes / INDEX_BYTES_PER_ENTRY,
            size_bytes: env.timing.log_backlog_bytes.min(disk_limit_bytes),
        }
    }

    /// Updates the position and the backlog of each other member of a group.
    fn observe(&mut self, group: &Group, heartbeats: &RecentHeartbeats) {
        let core = group.core();
        let metrics = core.metrics();
        let applied_index = group.applied_index();
        let purged_index = match core.log.bounds() {
            Some((first, _)) => first.saturating_sub(1),
            None => applied_index,
        };
        let max_lag = group.env.timing.health_limit() * LAG_FACTOR;

        let membership = metrics.membership_config.membership();
        let members = self.groups.entry(group.id()).or_default();
        members.retain(|node, _| membership.get_node(node).is_some());
        for (node, _) in membership.nodes() {
            if *node == group.node() {
                continue;
            }
            let member = members
                .entry(*node)
                .or_insert_with(|| MemberPosition::new(purged_index, applied_index));

            let status = MemberStatus::of(*node, group, &metrics, heartbeats);
            member.update(&status, purged_index, applied_index, max_lag);

            // A backlog is useful only if it is not empty, and the log still has all of it.
            member.backlog = None;
            let after = member.has_through;
            let is_in_log = (purged_index..applied_index).contains(&after);
            if !status.may_have_backlog() || !is_in_log {
                continue;
            }
            let size_bytes = core.log.bytes_after(after);
            if is_cheaper_than_copy(group, size_bytes) {
                member.backlog = Some(Backlog {
                    after,
                    entries: applied_index - after,
                    size_bytes,
                });
            }
        }
    }
}

/// What this replica currently knows about another member of its group.
struct MemberStatus {
    evidence: PositionEvidence,
    /// Whether the member's node is connected, and has sent a recent heartbeat.
    is_running: bool,
    is_disk_full: bool,
}

/// The best available evidence of how much of the log a member has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PositionEvidence {
    /// This replica leads, and the member has confirmed the entries up to this index. The position is exact.
    Confirmed(u64),
    /// The member runs, and its heartbeat says that it is up to date.
    UpToDate,
    /// The member is down or behind. Its position stays about where it was last up to date.
    Behind,
}

impl MemberStatus {
    fn of(
        node: NodeId,
        group: &Group,
        metrics: &RaftMetrics<TypeConfig>,
        heartbeats: &RecentHeartbeats,
    ) -> Self {
        let heartbeat = heartbeats.get(&node);
        let is_running = heartbeat.is_some() && group.env.transport.is_connected(node);
        let is_up_to_date = heartbeat.is_some_and(|heartbeat| heartbeat.is_up_to_date(group.id()));
        let evidence = if let Some(replication) = &metrics.replication
            && let Some(Some(matched)) = replication.get(&node)
        {
            PositionEvidence::Confirmed(matched.index)
        } else if is_running && is_up_to_date {
            PositionEvidence::UpToDate
        } else {
            PositionEvidence::Behind
        };
        Self {
            evidence,
            is_running,
            is_disk_full: heartbeat.is_some_and(|heartbeat| heartbeat.is_disk_full),
        }
    }

    /// Whether entries may be kept for the member.
    ///
    /// A member that is up to date needs none. One with a full disk can't use them: entries are stored in order, and it
    /// refuses the writes in its backlog. So the later deletions that would free its disk can reach it only in a copy.
    fn may_have_backlog(&self) -> bool {
        self.evidence != PositionEvidence::UpToDate && !self.is_disk_full
    }
}

fn is_cheaper_than_copy(group: &Group, backlog_bytes: u64) -> bool {
    // A copy is about as large as the shard. But the estimate of this size omits the newest rows, so it can be far too
    // low. Therefore always keep a backlog that is no larger than what a purge usually leaves: a third of the limit.
    backlog_bytes <= group.env.timing.log_keep_bytes / 3
        || backlog_bytes <= mvcc::approximate_bytes(&**group.engine(), group.state().stored_range())
}

/// The entries of a group after an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Backlog {
    after: u64,
    entries: u64,
    size_bytes: u64,
}

/// The limits for all backlogs of a node.
struct BacklogBudget {
    entries: u64,
    size_bytes: u64,
}

impl BacklogBudget {
    /// Returns the largest backlog of each group that fits. Small backlogs are admitted first.
    fn admit(mut self, mut backlogs: Vec<(ShardId, Backlog)>) -> BTreeMap<ShardId, Backlog> {
        backlogs.sort_by_key(|(_, backlog)| backlog.size_bytes);
        let mut admitted: BTreeMap<ShardId, Backlog> = BTreeMap::new();
        for (shard, backlog) in backlogs {
            // A smaller backlog of the same group is a part of this one, and has already been paid for.
            let mut added_entries = backlog.entries;
            let mut added_bytes = backlog.size_bytes;
            if let Some(smaller) = admitted.get(&shard) {
                added_entries = added_entries.saturating_sub(smaller.entries);
                added_bytes -= smaller.size_bytes;
            }
            if added_entries <= self.entries && added_bytes <= self.size_bytes {
                self.entries -= added_entries;
                self.size_bytes -= added_bytes;
                admitted.insert(shard, backlog);
            }
        }
        admitted
    }
}

/// An estimate of how much of the log another member has.
struct MemberPosition {
    /// The member has the entries up to this index.
    has_through: u64,
    /// The index that this replica had applied at `sampled_at`.
    sampled_index: u64,
    sampled_at: Instant,
    /// Whether the member was up to date when it was last observed.
    was_up_to_date: bool,
    /// `None` if the member is up to date, or is better served with a copy.
    backlog: Option<Backlog>,
}

impl MemberPosition {
    fn new(purged_index: u64, applied_index: u64) -> Self {
        Self {
            has_through: purged_index,
            sampled_index: applied_index,
            sampled_at: Instant::now(),
            was_up_to_date: false,
            backlog: None,
        }
    }

    /// Updates the estimate. This replica has purged its log up to `purged_index`, and applied it up to `applied_index`.
    fn update(
        &mut self,
        status: &MemberStatus,
        purged_index: u64,
        applied_index: u64,
        max_lag: Duration,
    ) {
        match status.evidence {
            PositionEvidence::Confirmed(index) => {
                self.has_through = index;
                self.was_up_to_date = false;
            }
            PositionEvidence::UpToDate => {
                self.record_up_to_date(purged_index, applied_index, max_lag)
            }
            PositionEvidence::Behind => self.record_behind(purged_index),
        }

        // If a running member lacks entries that are already purged, it is receiving a copy. Keep the rest of the log
        // for it anyway: if this replica has to continue the copy, these entries show which ranges have changed.
        if status.is_running && status.may_have_backlog() {
            self.has_through = self.has_through.max(purged_index);
        }
    }

    /// Notes that the member is down or behind.
    ///
    /// If it was up to date at the last observation, it is assumed to have all entries that were purged until now. A purge
    /// removes only the oldest entries, and an up-to-date member lacks only the newest. This doesn't hold for later purges,
    /// so the position then stays where it is.
    fn record_behind(&mut self, purged_index: u64) {
        if self.was_up_to_date {
            self.has_through = self.has_through.max(purged_index);
        }
        self.was_up_to_date = false;
    }

    /// Notes that the member says it is up to date. It then lags by less than `max_lag`, so it has the entries that this
    /// replica had applied that long ago.
    fn record_up_to_date(&mut self, purged_index: u64, applied_index: u64, max_lag: Duration) {
        self.was_up_to_date = true;
        self.has_through = self.has_through.max(purged_index);
        if self.sampled_at.elapsed() >= max_lag {
            self.has_through = self.has_through.max(self.sampled_index);
            self.sampled_index = applied_index;
            self.sampled_at = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_fails_just_after_a_purge_is_still_within_the_log() {
        let mut member = MemberPosition::new(0, 100);
        member.record_up_to_date(0, 20_000, Duration::from_secs(6));
        member.record_behind(10_000);
        assert_eq!(member.has_through, 10_000);

        // It doesn't have what is purged during its absence.
        member.record_behind(30_000);
        assert_eq!(member.has_through, 10_000);
    }

    #[test]
    fn the_largest_backlogs_are_given_up_first_and_those_of_one_group_count_once() {
        let backlog = |shard, entries| {
            (
                ShardId(shard),
                Backlog {
                    after: 100 - entries,
                    entries,
                    size_bytes: 10 * entries,
                },
            )
        };
        let admitted = |entries, size_bytes| {
            let all = vec![backlog(1, 50), backlog(1, 10), backlog(2, 20)];
            Vec::from_iter(
                BacklogBudget {
                    entries,
                    size_bytes,
                }
                .admit(all),
            )
        };
        assert_eq!(admitted(70, 700), [backlog(1, 50), backlog(2, 20)]);
        assert_eq!(admitted(69, 700), [backlog(1, 10), backlog(2, 20)]);
        assert_eq!(admitted(70, 299), [backlog(1, 10)]);
    }
}
