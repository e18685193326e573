//! Chooses the followers that get each entry at once.
//!
//! A message costs much more CPU time than a small entry, and a commit needs only a majority. So only the *active*
//! followers get each entry at once. The others are *spare*, and get the entries later, in [batches](super::send_times).
//!
//! A follower can become spare if enough active voters have acknowledged an entry before it. So the leader and the
//! active followers are always a majority:
//!
//! ```text
//! voters 1 (leader), 2, 3    acknowledgement    afterwards
//!                            entry 7 by 2       2 is active
//!                            entry 7 by 3       3 is spare
//!                            entry 8 by 2       2 is active
//! ```
//!
//! It would not work to call a follower spare if the entry is already committed when its acknowledgement arrives. A busy
//! leader often reads all acknowledgements before it commits, so no follower would ever become spare.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::tuning::SPARE_PAUSE_ENTRIES;
use kvorum_raft_log::entry::LogId;
use kvorum_types::NodeId;

/// The followers of one group. Its append streams share this value.
pub(crate) struct ActiveFollowers {
    /// Returns the voters of the group, including the leader.
    voters: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    state: Mutex<FollowerState>,
}

#[derive(Default)]
struct FollowerState {
    /// The last entry that each active follower has acknowledged.
    acknowledged: BTreeMap<NodeId, LogId>,
    paused_until_index: u64,
}

impl ActiveFollowers {
    pub fn new(voters: impl Fn() -> Vec<NodeId> + Send + Sync + 'static) -> Self {
        Self {
            voters: Box::new(voters),
            state: Mutex::default(),
        }
    }

    /// Records an acknowledgement, and returns whether its follower is now spare. `may_wait` says whether the next entries
    /// may be delayed at all: it is false if a reader needs them soon, or if they are too large to share a message.
    pub(super) fn acknowledge(&self, follower: NodeId, entry: LogId, may_wait: bool) -> bool {
        let voters = (self.voters)();
        let mut state = self.state.lock();

        // Only the other active voters count. This follower is added again below if it stays active.
        state
            .acknowledged
            .retain(|node, _| *node != follower && voters.contains(node));

        // The leader is part of the majority, so half of the voters are enough among the followers.
        let faster = state
            .acknowledged
            .values()
            .filter(|other| **other >= entry)
            .count();
        let others_suffice = faster >= voters.len() / 2;
        let is_paused = entry.index < state.paused_until_index;
        let is_spare = may_wait && others_suffice && !is_paused;
        if !is_spare {
            state.acknowledged.insert(follower, entry);
        }
        is_spare
    }

    /// Keeps all followers active for the next entries, because the entry at `late_index` was not applied in time.
    ///
    /// Spare followers get such an entry only after a timeout. The cause may last, as with a slow disk on the leader.
    /// Without a pause, each further entry would then wait for that timeout, too.
    pub(super) fn pause(&self, late_index: u64) {
        self.state.lock().paused_until_index = late_index + SPARE_PAUSE_ENTRIES;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kvorum_raft_log::entry::LeaderId;

    fn followers(voters: u64) -> ActiveFollowers {
        ActiveFollowers::new(move || (1..=voters).map(NodeId).collect())
    }

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(
            LeaderId {
                term,
                node_id: NodeId(1),
            },
            index,
        )
    }

    /// Returns the followers that become spare. Each acknowledgement consists of a follower and an index.
    fn spare(followers: &ActiveFollowers, acknowledgements: &[(u64, u64)]) -> Vec<u64> {
        let is_spare = |(node, index): &&(u64, u64)| {
            followers.acknowledge(NodeId(*node), entry(1, *index), true)
        };
        acknowledgements
            .iter()
            .filter(is_spare)
            .map(|(node, _)| *node)
            .collect()
    }

    #[test]
    fn only_followers_behind_a_majority_become_spare() {
        assert_eq!(spare(&followers(3), &[(2, 7), (3, 7), (2, 8)]), [3]);
        assert_eq!(
            spare(&followers(5), &[(5, 7), (4, 7), (3, 7), (2, 7)]),
            [3, 2]
        );
        assert_eq!(spare(&followers(2), &[(2, 7), (2, 7)]), [0; 0]);
    }

    #[test]
    fn spare_followers_and_learners_are_not_part_of_the_majority() {
        assert_eq!(
            spare(&followers(3), &[(2, 8), (3, 7), (3, 9), (2, 9), (3, 9)]),
            [3, 2]
        );
        assert_eq!(spare(&followers(3), &[(9, 7), (2, 7), (9, 7)]), [9]);
    }

    #[test]
    fn an_acknowledgement_from_an_earlier_term_does_not_count() {
        let followers = followers(3);
        assert!(!followers.acknowledge(NodeId(2), entry(1, 100), true));
        assert!(!followers.acknowledge(NodeId(3), entry(2, 7), true));
    }

    #[test]
    fn all_followers_stay_active_after_a_late_entry() {
        let followers = followers(3);
        followers.pause(7);
        assert_eq!(
            spare(&followers, &[(2, 22), (3, 22), (2, 23), (3, 23)]),
            [3]
        );
    }

    proptest! {
        #[test]
        fn a_majority_stays_active(
            voters in 1..8_u64,
            steps in prop::collection::vec((2..10_u64, 0..3_u64, any::<bool>()), 0..64),
        ) {
            let followers = followers(voters);
            let mut indexes = [0; 10];
            let mut is_spare = [false; 10];
            for (node, entries, may_wait) in steps {
                indexes[node as usize] += entries;
                is_spare[node as usize] =
                    followers.acknowledge(NodeId(node), entry(1, indexes[node as usize]), may_wait);
                let active = (1..=voters).filter(|node| !is_spare[*node as usize]).count();
                prop_assert!(active as u64 > voters / 2);
            }
        }
    }
}
