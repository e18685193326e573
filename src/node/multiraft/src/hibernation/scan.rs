//! Lets periodic tasks skip the replicas that hibernate. With thousands of replicas, checking all of them several
//! times a second would take most of the CPU time of an idle node.

use std::sync::Arc;

use tokio::time::Instant;

use super::table::HibernationTable;
use crate::Group;
use crate::registry::GroupRegistry;
use crate::tuning::{FULL_SCAN_INTERVAL, STAYS_ACTIVE};

/// Selects the replicas that a periodic task checks. Usually, these are the active replicas: those that are awake,
/// serve reads, lack a leader, have diverged, or are disputed or frozen.
///
/// The first scan and one scan every ten seconds return all replicas,
/// because a slow task can miss the whole time in which a replica is active.
#[derive(Default)]
pub struct GroupScan {
    last_full_scan: Option<Instant>,
}

impl GroupScan {
    /// Returns the replicas to check now, including new ones that have no data yet.
    pub(crate) fn next_in(&mut self, registry: &GroupRegistry) -> Vec<Arc<Group>> {
        if let Some(last) = self.last_full_scan
            && last.elapsed() < FULL_SCAN_INTERVAL
        {
            return registry.active_groups();
        }
        self.last_full_scan = Some(Instant::now());
        registry.groups()
    }
}

impl GroupRegistry {
    /// Returns the active replicas. The result may include replicas that have just become inactive.
    pub fn active_groups(&self) -> Vec<Arc<Group>> {
        let shards = self.env.hibernation.table.lock().active();
        shards
            .into_iter()
            .filter_map(|shard| self.group(shard))
            .collect()
    }

    /// Removes the replicas that are no longer active from the table.
    pub fn remove_inactive(&self) {
        let shards = self.env.hibernation.table.lock().active();
        for shard in shards {
            // Check under the lock. A task first makes a replica active, and then takes the lock to record this.
            let mut table = self.env.hibernation.table.lock();
            let is_active = self
                .group(shard)
                .is_some_and(|group| group.is_active(&table));
            if !is_active {
                table.set_inactive(shard, STAYS_ACTIVE);
            }
        }
    }
}

impl Group {
    /// Includes this replica in the next scans. Call this after the change that has made it active.
    pub fn mark_active(&self) {
        self.env.hibernation.table.lock().set_active(self.id());
    }

    fn is_active(&self, table: &HibernationTable) -> bool {
        !self.is_hibernating()
            || table.role(self.id()).is_none()
            || self.is_in_use()
            || self.lacks_leader()
            || self.replica().has_diverged()
            || self.replica().is_disputed()
            || self.state().frozen.is_some()
    }
}
