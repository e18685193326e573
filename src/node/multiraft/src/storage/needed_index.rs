//! The *needed index*: the last log entry for which a reader on a follower may be waiting.
//!
//! A leader sends the entries up to this index to all followers at once. It may delay later entries for the followers
//! that it doesn't need for a majority. This affects only latency, because every read checks that its replica has the
//! entries that it needs.
//!
//! ```text
//! the entry changes                                 is it needed?
//! the range or members of the shard                 yes
//! system keys                                       yes
//! nothing, because Raft itself has written it       yes
//! locks, or the keys of users                       only if a follower has recently asked for a read index
//! derived or partitioned rows                       no: they have no changelog, and therefore no subscribers
//! ```
//!
//! A *read index* is the position up to which a follower must apply the log before it serves a read. A follower with
//! subscribers of the changelog asks for one regularly, so that its entries remain needed. This is an *announcement*.
//!
//! The *awaited index* of a follower is the read index that it has last got for a client. That client is certainly waiting, so the
//! leader also sends the commit of this entry at once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::records::AppliedRecord;
use crate::tuning::READER_ENTRIES;
use kvorum_types::NodeId;

/// The last time that a follower told its leader about its subscribers.
#[derive(Clone, Copy)]
struct Announcement {
    leader: NodeId,
    applied_index: u64,
}

/// The awaited index of each follower that has served a read.
pub(crate) type AwaitedIndexes = BTreeMap<NodeId, u64>;

#[derive(Default)]
pub struct NeededIndex {
    index: watch::Sender<u64>,
    awaited: watch::Sender<AwaitedIndexes>,
    /// On a leader: all changes up to this index are needed.
    readers_until: AtomicU64,
    /// Used only on a follower.
    announced: Mutex<Option<Announcement>>,
}

impl NeededIndex {
    /// Notes that a follower will wait until it has applied the entry at `index`.
    pub fn raise(&self, index: u64) {
        self.index.send_if_modified(|needed| {
            let is_higher = index > *needed;
            if is_higher {
                *needed = index;
            }
            is_higher
        });
    }

    /// Notes that a client waits until a follower has applied the entry at `index`.
    pub fn note_client(&self, follower: NodeId, index: u64) {
        self.awaited.send_if_modified(|all| {
            let awaited = all.entry(follower).or_default();
            let is_higher = index > *awaited;
            *awaited = index.max(*awaited);
            is_higher
        });
    }

    /// Like [`note_client`](Self::note_client), for a follower that will probably read again. So the changes in the next
    /// `READER_ENTRIES` entries count as needed.
    pub fn note_reader(&self, follower: NodeId, index: u64) {
        self.note_client(follower, index);
        self.readers_until
            .fetch_max(index + READER_ENTRIES, Ordering::Relaxed);
    }

    /// Returns whether a follower with subscribers must now ask its leader for a read index. If so, records
    /// that it has asked.
    pub fn begin_announcement(&self, leader: NodeId, applied_index: u64) -> bool {
        let mut announced = self.announced.lock();
        // Renew an announcement halfway through the entries that it covers.
        if let Some(last) = *announced
            && last.leader == leader
            && applied_index < last.applied_index + READER_ENTRIES / 2
        {
            return false;
        }
        *announced = Some(Announcement {
            leader,
            applied_index,
        });
        true
    }

    /// Raises the index if the entries between two applied states are needed; see the table at the top of this file.
    /// `has_system_keys` tells whether these entries write system keys.
    pub(super) fn note_applied(
        &self,
        before: &AppliedRecord,
        after: &AppliedRecord,
        has_system_keys: bool,
    ) {
        let old = &before.state;
        let new = &after.state;
        // A change of keys is needed only if a follower may be reading. Nodes read system keys from their own replicas,
        // so these always have readers. For other keys, a follower must recently have asked for a read index. `changes`
        // counts the rows of the changelog, so it ignores the keys that have no changelog.
        let has_readers =
            has_system_keys || after.index() <= self.readers_until.load(Ordering::Relaxed);
        let has_changes = old.changes != new.changes || old.counts.locks != new.counts.locks;
        let has_changes_for_readers = has_readers && has_changes;

        let changes_shard =
            old.descriptor != new.descriptor || before.membership != after.membership;

        // Each command advances the closed timestamp. If that is unchanged, Raft has written the entries itself, for
        // example as the first entry of a new leader.
        let is_from_raft = old.closed == new.closed;

        if has_changes_for_readers || changes_shard || is_from_raft {
            self.raise(after.index());
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    pub(crate) fn watch_awaited(&self) -> watch::Receiver<AwaitedIndexes> {
        self.awaited.subscribe()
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
        state.closed = Timestamp(index);
        state.changes.entries = changes;
        needed.note_applied(&before, &after, false);
        *needed.watch().borrow() == index
    }

    #[test]
    fn changes_are_needed_only_soon_after_a_follower_has_read() {
        let needed = NeededIndex::default();
        assert!(!is_needed(&needed, 2, 1));
        needed.note_reader(NodeId(2), 2);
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
