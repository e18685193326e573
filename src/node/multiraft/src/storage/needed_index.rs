//! The last log entry for which readers on followers may be waiting.
//!
//! A leader may delay its messages about later entries. These contain, for example, the rows of sagas, workflows and
//! indexes, which have no changelog and therefore no subscribers. They also contain changes to the keys of users, unless a
//! follower has recently asked for a read index. A follower with subscribers asks regularly. All this affects only latency:
//! every read checks that its replica has the entries that it needs.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::records::AppliedRecord;
use kvorum_types::NodeId;

/// After a follower has asked for a read index, the changes in this many further entries are needed.
const READER_ENTRIES: u64 = 256;

#[derive(Default)]
pub struct NeededIndex {
    index: watch::Sender<u64>,
    /// On a leader: all changes up to this index are needed.
    readers_until: AtomicU64,
    /// On a follower: the leader that it last told about its subscribers, and its applied index at that time.
    announced: Mutex<Option<(NodeId, u64)>>,
}

impl NeededIndex {
    /// Notes that a follower will wait until it has applied the entry at `index`.
    pub fn raise(&self, index: u64) {
        self.index
            .send_if_modified(|needed| std::mem::replace(needed, index.max(*needed)) < index);
    }

    /// Notes that a follower has asked for the read index, which was `index`.
    pub fn note_reader(&self, index: u64) {
        self.readers_until
            .fetch_max(index + READER_ENTRIES, Ordering::Relaxed);
    }

    /// Returns whether a follower with subscribers must now ask its leader for a read index. If so, records
    /// that it has asked.
    pub fn begin_announcement(&self, leader: NodeId, applied_index: u64) -> bool {
        let mut announced = self.announced.lock();
        let is_due = announced
            .is_none_or(|(told, at)| told != leader || applied_index >= at + READER_ENTRIES / 2);
        if is_due {
            *announced = Some((leader, applied_index));
        }
        is_due
    }

    /// Raises the index if subscribers or the cluster map can see the difference between two states.
    pub(super) fn note_applied(
        &self,
        before: &AppliedRecord,
        after: &AppliedRecord,
        has_system_keys: bool,
    ) {
        let old = &before.state;
        let new = &after.state;
        // Nodes read system keys from their own replicas.
        let has_readers =
            has_system_keys || after.index() <= self.readers_until.load(Ordering::Relaxed);
        let is_visible = (old.changes != new.changes && has_readers)
            || old.counts.locks != new.counts.locks
            || old.descriptor != new.descriptor
            || before.membership != after.membership;
        // Raft's own entries close no timestamp.
        if is_visible || old.closed == new.closed {
            self.raise(after.index());
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::LogId;
    use kvorum_raft_log::entry::LeaderId;
    use kvorum_types::{ShardId, Timestamp};

    fn is_needed(needed: &NeededIndex, index: u64, changes: u64) -> bool {
        let before = AppliedRecord::empty(ShardId(1));
        let mut after = before.clone();
        after.last_log_id = Some(LogId::new(
            LeaderId {
                term: 1,
                node_id: NodeId(1),
            },
            index,
        ));
        let state = Arc::make_mut(&mut after.state);
        (state.closed, state.changes.entries) = (Timestamp(index), changes);
        needed.note_applied(&before, &after, false);
        *needed.watch().borrow() == index
    }

    #[test]
    fn changes_are_needed_only_soon_after_a_follower_has_read() {
        let needed = NeededIndex::default();
        assert!(!is_needed(&needed, 2, 1));
        needed.note_reader(2);
        assert!(!is_needed(&needed, 3, 0));
        assert_eq!(
            [4, 258, 259].map(|index| is_needed(&needed, index, 1)),
            [true, true, false]
        );
    }

    #[test]
    fn a_follower_announces_its_subscribers_to_each_leader_and_before_they_are_forgotten() {
        let needed = NeededIndex::default();
        let announces = |(leader, index)| needed.begin_announcement(NodeId(leader), index);
        let steps = [(1, 10), (1, 137), (1, 138), (2, 139), (2, 140)];
        assert_eq!(steps.map(announces), [true, false, true, true, false]);
    }
}
