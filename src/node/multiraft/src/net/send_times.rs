//! Decides how long a leader can keep entries and commits from a follower, so that they share a message.
//!
//! A message costs both nodes much more CPU time than a small entry. A follower is [*spare*](super::active_followers) if
//! the leader and the faster followers form a majority without it. While no reader on a follower waits for the entries, a
//! spare follower gets them in batches. If the others are slow to commit an entry, the batch ends early (*hedging*):
//!
//! ```text
//! entries          1   2   3   4   5   6 ─ not applied in time ─╮
//! follower         1   2   3   4   5   6                        │
//! spare follower   1           2-4                             5-6
//! ```
//!
//! Raft tolerates any delay of a message, so these times affect only latency. All functions are cancel-safe. A closed
//! channel means that the group has stopped, and ends the wait.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::active_followers::ActiveFollowers;
use crate::ApplyProgress;
use crate::storage::needed_index::AwaitedIndexes;
use crate::tuning;
use kvorum_raft_log::entry::LogId;
use kvorum_types::NodeId;

/// Positions in the leader's log.
#[derive(Clone)]
pub(crate) struct LogPositions {
    /// The last entry that was appended.
    pub last_index: watch::Receiver<u64>,
    pub applied: watch::Receiver<ApplyProgress>,
    /// The last entry for which readers on followers may be waiting.
    pub needed_index: watch::Receiver<u64>,
    pub awaited: watch::Receiver<AwaitedIndexes>,
    pub followers: Arc<ActiveFollowers>,
}

/// What a follower knows once it has received all requests.
#[derive(Clone, Copy, Default)]
pub(super) struct SentPosition {
    pub last_index: u64,
    pub commit_index: u64,
}

/// The entries of an append request.
#[derive(Clone, Copy)]
pub(super) struct SentEntries {
    pub last: LogId,
    pub mean_bytes: usize,
}

/// When the next batch of a spare follower ends.
#[derive(Clone, Copy)]
pub(super) struct SpareLimits {
    /// The latest end of the batch.
    due: Instant,
    /// The maximum number of entries in the batch.
    entries: usize,
    /// The batch ends early if the other replicas need longer than this for an entry.
    hedge_delay: Duration,
}

impl SpareLimits {
    /// Returns the limits for entries of this size.
    fn new(entry_bytes: usize) -> Self {
        let entry_kib = (entry_bytes.min(tuning::APPEND_BATCH_BYTES) / 1024) as u32;
        Self {
            due: Instant::now() + tuning::UNNEEDED_HOLD,
            entries: tuning::MAX_HELD_ENTRIES.min(tuning::APPEND_BATCH_BYTES / entry_bytes.max(1)),
            hedge_delay: tuning::MAX_ENTRY_HEDGE_DELAY
                .min(tuning::ENTRY_HEDGE_DELAY + tuning::ENTRY_HEDGE_DELAY_PER_KIB * entry_kib),
        }
    }
}

impl LogPositions {
    /// Records that a follower has acknowledged entries. If it is now spare, returns the limits of its next batch. Don't
    /// call this again until that batch has ended.
    pub(super) fn next_batch(
        &self,
        follower: NodeId,
        acknowledged: SentEntries,
    ) -> Option<SpareLimits> {
        let limits = SpareLimits::new(acknowledged.mean_bytes);
        let applied_index = self.applied.borrow().index;
        // Don't hold entries back if readers on followers have just needed one, because they will probably need the next
        // ones, too. While a feature derives rows from the changelog, only every second entry is needed. So "just" means
        // either of the last two applied entries.
        let is_needed = *self.needed_index.borrow() >= applied_index.saturating_sub(1);

        // If the entries are so large that a batch has room for at most one, waiting saves no message.
        let may_wait = !is_needed && limits.entries > 1;
        let is_spare = self
            .followers
            .acknowledge(follower, acknowledged.last, may_wait);
        if is_spare { Some(limits) } else { None }
    }

    /// Waits until a request that only has a new commit index must be sent, because no entries have replaced it.
    pub(super) async fn end_of_hold(
        &self,
        follower: NodeId,
        held_since: Instant,
        sent: SentPosition,
    ) {
        let mut awaited = self.awaited.clone();
        let is_awaited = awaited.wait_for(|all| {
            all.get(&follower)
                .is_some_and(|index| *index > sent.commit_index)
        });
        // The hold ends with the timeout, too.
        timeout_at(held_since + tuning::COMMIT_HOLD, is_awaited)
            .await
            .ok();
    }

    /// Waits until a spare follower must get its next request.
    pub(super) async fn end_of_batch(&self, limits: SpareLimits, sent: SentPosition) {
        let Self {
            mut last_index,
            mut applied,
            mut needed_index,
            followers,
            ..
        } = self.clone();
        // Follows the new entries until the batch is full, or until one of them is not applied in time.
        let full_or_late = async {
            for index in (sent.last_index + 1..).take(limits.entries) {
                if last_index.wait_for(|last| *last >= index).await.is_err() {
                    return;
                }
                let is_applied = applied.wait_for(|applied| applied.index >= index);
                if timeout(limits.hedge_delay, is_applied).await.is_err() {
                    // The cause may last, so let no follower be spare for the next entries.
                    followers.pause(index);
                    return;
                }
            }
        };

        tokio::select! {
            biased;
            // A reader needs an entry that the follower doesn't know to be committed.
            _ = needed_index.wait_for(|needed| *needed > sent.commit_index) => {}
            () = full_or_late => {}
            () = sleep_until(limits.due) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::needed_index::NeededIndex;
    use kvorum_raft_log::entry::LeaderId;

    const SENT: SentPosition = SentPosition {
        last_index: 10,
        commit_index: 9,
    };

    /// Also returns the senders, which keep the channels open.
    fn positions(last: u64, applied: u64, needed: u64) -> (LogPositions, impl Sized) {
        let applied = watch::channel(ApplyProgress {
            index: applied,
            ..ApplyProgress::default()
        });
        let last = watch::channel(last);
        let needed = watch::channel(needed);
        let awaited = watch::Sender::default();
        let followers = Arc::new(ActiveFollowers::new(|| [1, 2, 3].map(NodeId).to_vec()));
        (
            LogPositions {
                last_index: last.1,
                applied: applied.1,
                needed_index: needed.1,
                awaited: awaited.subscribe(),
                followers,
            },
            (last.0, applied.0, needed.0, awaited),
        )
    }

    /// Lets both followers acknowledge an entry. Returns whether the second one is then spare.
    fn is_second_spare(positions: &LogPositions, index: u64, mean_bytes: usize) -> bool {
        let last = LogId::new(
            LeaderId {
                term: 1,
                node_id: NodeId(1),
            },
            index,
        );
        let [first, second] =
            [2, 3].map(|node| positions.next_batch(NodeId(node), SentEntries { last, mean_bytes }));
        assert!(first.is_none());
        second.is_some()
    }

    #[test]
    fn a_follower_is_spare_before_the_commit_unless_entries_are_needed_or_too_large_for_a_batch() {
        let is_spare = |(needed, kib): (u64, usize)| {
            is_second_spare(&positions(10, 9, needed).0, 10, kib * 1024)
        };
        assert_eq!(
            [(7, 0), (7, 256), (7, 257), (8, 0)].map(is_spare),
            [true, true, false, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_held_unless_a_read_on_its_follower_waits_for_it() {
        for (reader, index, expected_ms) in [(2, 10, 1), (2, 9, 2), (3, 10, 2)] {
            let needed = NeededIndex::default();
            let (mut positions, _senders) = positions(10, 10, 10);
            positions.awaited = needed.watch_awaited();
            let began = Instant::now();
            let read = async {
                sleep_until(began + Duration::from_millis(1)).await;
                needed.note_reader(NodeId(reader), index);
            };
            tokio::join!(positions.end_of_hold(NodeId(2), began, SENT), read);
            assert_eq!(
                began.elapsed().as_millis(),
                expected_ms,
                "{reader}, {index}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_ends_early_for_a_late_entry_a_reader_or_a_backlog() {
        for (last, applied, needed, entry_kib, expected_ms, stays_active) in [
            (10, 10, 8, 0, 40, false),
            (15, 15, 9, 0, 40, false),
            (15, 15, 9, 100, 0, false),
            (13, 12, 9, 0, 5, true),
            (13, 12, 9, 100, 15, true),
            (12, 11, 9, 256, 20, true),
            (13, 13, 10, 0, 0, false),
            (99, 99, 9, 0, 0, false),
        ] {
            let (positions, _senders) = positions(last, applied, needed);
            let began = Instant::now();
            positions
                .end_of_batch(SpareLimits::new(entry_kib * 1024), SENT)
                .await;
            let actual = (
                began.elapsed().as_millis(),
                !is_second_spare(&positions, last, 0),
            );
            assert_eq!(
                actual,
                (expected_ms, stays_active),
                "{last}, {applied}, {needed}, {entry_kib} KiB"
            );
        }
    }
}
