//! The methods with which a node maintains its groups: it scans them, and limits their disk space.

use std::sync::Arc;

use tokio::time::Instant;

use crate::log::purge::last_unneeded;
use crate::log::purge_steps::{change_files, purge};
use crate::tuning::PURGE_TIMEOUT;
use crate::{Group, GroupScan, MultiRaft};
use kvorum_disk_policy::DiskPressure;
use kvorum_disk_policy::budget::BudgetLimits;
use kvorum_types::{NodeId, Result};

impl MultiRaft {
    /// Sets the disk space that entries and snapshots may use from now on.
    pub fn set_disk_budget(&self, limits: BudgetLimits) {
        self.env.disk_budget.set_limits(limits);
    }

    /// Sets the part of the disk budget that the entries of this node's leaders must leave.
    pub fn set_kept_disk_space(&self, kept_bytes: u64) {
        self.env.disk_budget.set_kept(kept_bytes);
    }

    pub fn set_disk_pressure(&self, pressure: DiskPressure) {
        self.env.disk_budget.set_pressure(pressure);
    }

    /// Returns what the engine is doing now. Can block.
    pub fn store_activity(&self) -> Option<kvorum_rows::engine::EngineActivity> {
        self.env.engine.activity()
    }

    /// The disk space that was missing for entries that were refused in the last seconds. 0 if there were none.
    pub fn missing_disk_bytes(&self) -> u64 {
        self.env.disk_budget.missing_bytes()
    }

    /// The number of snapshots that this node has installed, or has tried to install, since it started.
    pub fn snapshot_installations(&self) -> u64 {
        self.env.disk_budget.installations()
    }

    /// The size of the entries that are in the log, but have yet to be written to the store.
    pub fn unapplied_bytes(&self) -> u64 {
        self.active_groups()
            .iter()
            .map(|group| group.core().log.bytes_after(group.applied_index()))
            .sum()
    }

    /// Gives up the copies of replicas that keep more than `max_bytes` of a log, so that [`shrink_log`](Self::shrink_log)
    /// can free it. They start again, and skip the ranges that are unchanged.
    pub fn release_log_of_copies(&self, max_bytes: u64) {
        let copies = &self.env.snapshot_sender.copies;
        for group in self.groups() {
            copies.release_log(&group, max_bytes);
        }
    }

    /// Purges the log of a group up to an applied index, even if a follower lacks these entries.
    pub async fn purge_log(&self, group: Arc<Group>, index: u64) {
        let for_copies = self.env.snapshot_sender.copies.purge_limit(&group);
        let index = index.min(for_copies.unwrap_or(index));
        purge(&self.env, vec![(group, index)]).await;
    }

    /// Purges the logs of `groups`, and frees their space. A leader keeps the entries that connected followers lack.
    /// `max_copied_bytes` limits the space that this needs; see [`crate::SegmentLog::shrink`].
    ///
    /// # Errors
    ///
    /// `Unavailable` if the disk fails. The node must then shut down.
    pub async fn shrink_log(&self, groups: Vec<Arc<Group>>, max_copied_bytes: u64) -> Result<()> {
        let mut due = Vec::new();
        for group in groups {
            if let Some(index) = last_unneeded(&group, &self.env) {
                due.push((group, index));
            }
        }
        purge(&self.env, due.clone()).await;

        // openraft purges in the background. The files can shrink only after that.
        let segments = &self.env.writer.segments;
        let deadline = Instant::now() + PURGE_TIMEOUT;
        for (group, index) in due {
            while segments.entry(group.id(), index).is_some() && Instant::now() < deadline {
                tokio::time::sleep(PURGE_TIMEOUT / 100).await;
            }
        }

        change_files(&self.env, move |log| log.shrink(max_copied_bytes)).await
    }
}

impl Group {
    /// Returns the last index of a follower that lacks applied entries. Returns `None` unless this replica leads, and its log
    /// still has these entries.
    pub fn position_in_log(&self, node: NodeId) -> Option<u64> {
        let core = self.core();
        let matched = (*core.metrics().replication?.get(&node)?)?.index;
        let (first, _) = core.log.bounds()?;
        let lacks_entries = (first..=self.applied_index()).contains(&(matched + 1));
        lacks_entries.then_some(matched)
    }
}

impl GroupScan {
    /// Returns the replicas to check now, in order of their IDs. Omits new replicas that have no data yet.
    pub fn next(&mut self, multiraft: &MultiRaft) -> Vec<Arc<Group>> {
        self.next_in(&multiraft.registry)
            .into_iter()
            .filter(|group| group.has_data())
            .collect()
    }
}
