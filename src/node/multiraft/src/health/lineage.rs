//! Which leader wrote each part of a log. A replica can therefore notice a fork even if the other replicas have
//! deleted the entries at which the logs differ. Kafka's leader epochs (KIP-101) serve the same purpose.
//!
//! ```text
//! log       index   1  2  3  4  5  6
//!           leader  A  A  A  B  B  C
//! lineage           A1       B4    C6      so this log can never contain an entry 5 from A
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::guard::contradict;
use crate::LogId;

/// The lineage is stored with each applied batch, so it must stay small.
const MAX_LEADERS: usize = 64;

/// The first entry of each recent leader, in the order of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Lineage(Arc<VecDeque<LogId>>);

impl Lineage {
    /// Records the next entry of the log.
    pub(crate) fn push(&mut self, entry: LogId) {
        if let Some(newest) = self.0.back()
            && newest.leader_id == entry.leader_id
        {
            return;
        }

        let first_entries = Arc::make_mut(&mut self.0);
        if first_entries.len() == MAX_LEADERS {
            first_entries.pop_front();
        }
        first_entries.push_back(entry);
    }

    /// Returns whether the log, which is known up to `last`, can never contain `entry`. `false` means only that there is
    /// no such proof.
    ///
    /// The ids of leaders never decrease along a log. This allows conclusions even for indexes outside the lineage.
    pub(crate) fn excludes(&self, entry: LogId, last: LogId) -> bool {
        // The log has not reached this index. It can't continue with an entry of an older leader than that of `last`.
        if entry.index > last.index {
            return contradict(&entry, &last);
        }

        // Find the leader that wrote this index in this log.
        if let Some(first) = self.0.iter().rfind(|first| first.index <= entry.index) {
            return first.leader_id != entry.leader_id;
        }

        // The index is before the first entry of the oldest listed leader. So in this log, a still older leader wrote it.
        // That excludes an entry from the oldest listed leader, or from any later one.
        let oldest = self.0.front();
        oldest.is_some_and(|oldest| oldest.leader_id <= entry.leader_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LeaderId;
    use kvorum_types::NodeId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(
            LeaderId {
                term,
                node_id: NodeId(1),
            },
            index,
        )
    }

    #[test]
    fn exactly_the_entries_of_other_leaders_are_excluded() {
        let log = [id(1, 1), id(1, 2), id(3, 3), id(4, 4), id(4, 5)];
        let mut lineage = Lineage::default();
        for entry in log {
            lineage.push(entry);
        }
        for term in 1..=5 {
            for entry in (1..=5).map(|index| id(term, index)) {
                assert_eq!(
                    lineage.excludes(entry, log[4]),
                    !log.contains(&entry),
                    "{entry}"
                );
            }
            assert_eq!(lineage.excludes(id(term, 6), log[4]), term < 4);
        }
    }

    #[test]
    fn the_entries_of_forgotten_leaders_are_not_excluded() {
        let mut lineage = Lineage::default();
        (1..=100).for_each(|term| lineage.push(id(term, term)));
        assert_eq!(lineage.0.len(), MAX_LEADERS);
        assert!((1..=100).all(|term| !lineage.excludes(id(term, term), id(100, 100))));
    }
}
