//! Decides how long a leader can keep entries and commits from a follower, so that they share a message.
//!
//! A message costs both nodes much more CPU time than a small entry. A follower is *spare* if its last entry was applied
//! without its response. While no reader needs the entries, it gets them in batches:
//!
//! ```text
//! entries          1   2   3   4   5   6 ─ not applied in time ─╮
//! follower         1   2   3   4   5   6                        │
//! spare follower   1           2-4                             5-6
//! ```
//!
//! Raft tolerates any delay of a message, so these times affect only latency. All functions are cancel-safe. A closed
//! channel means that the group has stopped, and ends the wait.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::ApplyProgress;

/// How long to hold a request that only advances the commit index, so that the next request with entries can
/// replace it. This delays only follower reads that need the newly committed entry.
const COMMIT_HOLD: Duration = Duration::from_millis(2);
/// How long to hold entries and commits that nobody needs. The entries of a shard with busy workers are several
/// milliseconds apart.
const UNNEEDED_HOLD: Duration = Duration::from_millis(40);
/// If the other replicas need longer than this for an entry, a spare follower gets it, too.
const HEDGE_DELAY: Duration = Duration::from_millis(5);
/// A follower that lacks this many entries gets them immediately.
const MAX_HELD_ENTRIES: u64 = 16;

/// Positions in the leader's log.
#[derive(Clone)]
pub(crate) struct LogPositions {
    /// The last entry that was appended.
    pub last_index: watch::Receiver<u64>,
    pub applied: watch::Receiver<ApplyProgress>,
    /// The last entry for which readers on followers may be waiting.
    pub needed_index: watch::Receiver<u64>,
}

/// What a follower knows once it has received all requests.
#[derive(Clone, Copy, Default)]
pub(super) struct SentPosition {
    pub last_index: u64,
    pub commit_index: u64,
}

impl LogPositions {
    /// Call this when a follower has just answered all requests. If it is spare, returns when its next batch is due.
    pub(super) fn next_batch_at(&self, sent: SentPosition) -> Option<Instant> {
        let is_applied = self.applied.borrow().index >= sent.last_index;
        // With an index, readers need every other entry.
        let is_needed = *self.needed_index.borrow() >= sent.last_index.saturating_sub(1);
        (is_applied && !is_needed).then(|| Instant::now() + UNNEEDED_HOLD)
    }

    /// Waits until a spare follower must get its next request.
    pub(super) async fn end_of_batch(&self, due: Instant, sent: SentPosition) {
        let Self { mut last_index, mut applied, mut needed_index } = self.clone();
        let late_entry = async {
            for index in sent.last_index + 1..=sent.last_index + MAX_HELD_ENTRIES {
                if last_index.wait_for(|last| *last >= index).await.is_err()
                    || timeout(HEDGE_DELAY, applied.wait_for(|applied| applied.index >= index)).await.is_err()
                {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            _ = needed_index.wait_for(|needed| *needed > sent.commit_index) => {}
            () = late_entry => {}
            () = sleep_until(due) => {}
        }
    }

    /// Waits until a commit-only request must be sent.
    pub(super) async fn end_of_hold(&self, held_since: Instant, sent: SentPosition) {
        let mut needed_index = self.needed_index.clone();
        let needed = needed_index.wait_for(|needed| *needed > sent.commit_index);
        if timeout_at(held_since + UNNEEDED_HOLD, needed).await.is_ok() {
            sleep_until(held_since + COMMIT_HOLD).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENT: SentPosition = SentPosition { last_index: 10, commit_index: 9 };

    /// Also returns the senders, which keep the channels open.
    fn positions(last: u64, applied: u64, needed: u64) -> (LogPositions, impl Sized) {
        let applied = watch::channel(ApplyProgress { index: applied, ..ApplyProgress::default() });
        let (last, needed) = (watch::channel(last), watch::channel(needed));
        (
            LogPositions { last_index: last.1, applied: applied.1, needed_index: needed.1 },
            (last.0, applied.0, needed.0),
        )
    }

    #[test]
    fn a_follower_is_spare_only_if_neither_the_commit_nor_a_reader_needed_it() {
        let is_spare = |(applied, needed)| positions(10, applied, needed).0.next_batch_at(SENT).is_some();
        assert_eq!([(10, 8), (9, 8), (10, 9)].map(is_spare), [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_ends_early_for_a_late_entry_a_reader_or_a_backlog() {
        for (last, applied, needed, expected) in [
            (10, 10, 9, UNNEEDED_HOLD),
            (13, 13, 9, UNNEEDED_HOLD),
            (13, 12, 9, HEDGE_DELAY),
            (13, 13, 10, Duration::ZERO),
            (99, 99, 9, Duration::ZERO),
        ] {
            let ((positions, _senders), began) = (positions(last, applied, needed), Instant::now());
            positions.end_of_batch(began + UNNEEDED_HOLD, SENT).await;
            assert_eq!(began.elapsed(), expected, "last {last}, applied {applied}, needed {needed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_held_longer_unless_a_reader_needs_it() {
        for (needed, expected) in [(9, UNNEEDED_HOLD), (10, COMMIT_HOLD)] {
            let ((positions, _senders), began) = (positions(10, 10, needed), Instant::now());
            positions.end_of_hold(began, SENT).await;
            assert_eq!(began.elapsed(), expected);
        }
    }
}
