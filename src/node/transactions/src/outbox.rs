//! The commands that wait for the next *list* to one shard: a call with the commands of many transactions.
//!
//! If no list to the shard is in flight, a command is sent at once. Otherwise, commands are collected until
//! [`BatchPacing`] allows the next list.
//!
//! A transaction is committed once its `prepare` commands have succeeded. No client waits for the rest, its *cleanup*:
//! `decide`, `resolve` and `forget`. So in a busy outbox, cleanup doesn't cause a list, but joins the next one. Here are the
//! lists for the transactions 1 to 4:
//!
//! ```text
//! primary's shard   [prepare 1]   [decide 1, prepare 2]   [decide 2, prepare 3]    [forget 1, decide 3, prepare 4]
//! other shard       [prepare 1]   [prepare 2]             [resolve 1, prepare 3]   [resolve 2, prepare 4]
//! ```
//!
//! Cleanup causes a list after `MAX_CLEANUP_DELAY`, or when its transaction is *expedited* because a request has found one of its
//! locks. The commit protocol allows any delay of any command, so none of this affects correctness.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::tuning;
use kvorum_replica::sequencer::{BatchPacing, Pipeline};

/// Who waits for a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// A client waits for the result of its commit.
    Commit,
    /// Somebody may wait for the transaction's locks.
    Cleanup,
    /// Nobody is known to wait.
    Deferrable,
}

struct WaitingItem<T> {
    item: T,
    size_bytes: usize,
    urgency: Urgency,
}

/// An outbox of items of type `T`. It reads no clock, and sends nothing itself.
pub struct Outbox<T> {
    waiting: VecDeque<WaitingItem<T>>,
    /// The number of waiting items that are not deferred.
    urgent_items: usize,
    /// When the oldest waiting item arrived, or an earlier time.
    waiting_since: Instant,
    /// `None` if the leader is on this node, whose sequencer collects the commands itself.
    pub pacing: Option<BatchPacing>,
    in_flight: Pipeline,
    last_sent: Instant,
    /// When the last lists with commits were sent. Oldest first.
    recent_lists: VecDeque<Instant>,
}

impl<T> Outbox<T> {
    pub fn new(now: Instant) -> Self {
        Self {
            waiting: VecDeque::new(),
            urgent_items: 0,
            waiting_since: now,
            pacing: None,
            in_flight: Pipeline::default(),
            last_sent: now,
            recent_lists: VecDeque::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, item: T, size_bytes: usize, mut urgency: Urgency, now: Instant) {
        // In a quiet outbox, no list would come soon that the item could join.
        if urgency == Urgency::Deferrable && !self.is_busy(now) {
            urgency = Urgency::Cleanup;
        }
        if urgency == Urgency::Deferrable {
            kvorum_platform::reached("cleanup_deferred");
        } else {
            self.urgent_items += 1;
        }
        if self.waiting.is_empty() {
            self.waiting_since = now;
        }
        self.waiting.push_back(WaitingItem {
            item,
            size_bytes,
            urgency,
        });
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.recent_lists.len() == tuning::RECENT_LISTS
            && now <= self.recent_lists[0] + tuning::OUTBOX_BUSY_PERIOD
    }

    /// Ends the delay of the selected items.
    pub fn expedite(&mut self, selects: impl Fn(&T) -> bool) {
        for waiting in &mut self.waiting {
            if waiting.urgency == Urgency::Deferrable && selects(&waiting.item) {
                waiting.urgency = Urgency::Cleanup;
                self.urgent_items += 1;
            }
        }
    }

    /// Returns when the next list is due, or `None` if there is no item or a list in flight must end first.
    pub fn next_list_at(&self, now: Instant) -> Option<Instant> {
        if self.waiting.is_empty() {
            return None;
        }

        // The lists in flight to another node determine when the next one may be sent.
        let allowed_at = match &self.pacing {
            Some(pacing) if self.in_flight.batches > 0 => {
                let previous = Some(self.last_sent);
                pacing.start_time(&self.in_flight, self.urgent_items, previous, now)?
            }
            _ => now,
        };
        if self.urgent_items > 0 || self.waiting.len() >= tuning::MAX_LIST_ITEMS {
            return Some(allowed_at);
        }

        // Only deferred cleanup is waiting.
        Some(allowed_at.max(self.waiting_since + tuning::MAX_CLEANUP_DELAY))
    }

    /// Removes the items of the next list. Call [`list_ended`](Self::list_ended) when it has its reply.
    pub fn take_list(&mut self, now: Instant) -> Vec<T> {
        let mut items = Vec::with_capacity(self.waiting.len().min(tuning::MAX_LIST_ITEMS));
        let mut size_bytes = 0;
        let mut has_commits = false;
        while items.len() < tuning::MAX_LIST_ITEMS
            && size_bytes < tuning::MAX_LIST_BYTES
            && let Some(waiting) = self.waiting.pop_front()
        {
            size_bytes += waiting.size_bytes;
            has_commits |= waiting.urgency == Urgency::Commit;
            if waiting.urgency != Urgency::Deferrable {
                self.urgent_items -= 1;
            }
            items.push(waiting.item);
        }

        // Only lists with commits make the outbox busy.
        if has_commits {
            if self.recent_lists.len() == tuning::RECENT_LISTS {
                self.recent_lists.pop_front();
            }
            self.recent_lists.push_back(now);
        }
        self.in_flight.batches += 1;
        self.last_sent = now;
        items
    }

    /// `duration` is the time until the list was answered, or `None` if it has failed.
    pub fn list_ended(&mut self, duration: Option<Duration>) {
        self.in_flight.batches -= 1;
        if let Some(duration) = duration {
            self.in_flight.last_duration = duration;
        }
    }

    /// Returns whether a new outbox would behave like this one.
    pub fn is_unused(&self, now: Instant) -> bool {
        self.waiting.is_empty()
            && self.in_flight.batches == 0
            && now > self.last_sent + tuning::OUTBOX_BUSY_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remote_outbox(now: Instant) -> Outbox<u32> {
        Outbox {
            pacing: Some(BatchPacing::new(None)),
            ..Outbox::new(now)
        }
    }

    fn busy_outbox(now: Instant) -> Outbox<u32> {
        let mut outbox = remote_outbox(now);
        for _ in 0..tuning::RECENT_LISTS {
            outbox.push(0, 1, Urgency::Commit, now);
            outbox.take_list(now);
            outbox.list_ended(Some(Duration::ZERO));
        }
        outbox
    }

    #[test]
    fn nothing_waits_for_a_timer_in_an_idle_outbox() {
        let now = Instant::now();
        for urgency in [Urgency::Commit, Urgency::Cleanup, Urgency::Deferrable] {
            let later = now + 2 * tuning::OUTBOX_BUSY_PERIOD;
            for mut outbox in [remote_outbox(now), Outbox::new(now), busy_outbox(now)] {
                outbox.push(1, 1, urgency, later);
                assert_eq!(outbox.next_list_at(later), Some(later), "{urgency:?}");
            }
        }
    }

    #[test]
    fn a_commit_waits_only_while_a_list_is_in_flight() {
        let now = Instant::now();
        let mut outbox = busy_outbox(now);
        outbox.push(1, 1, Urgency::Commit, now);
        assert_eq!(outbox.next_list_at(now), Some(now));
        outbox.take_list(now);
        outbox.push(2, 1, Urgency::Commit, now);
        assert!(outbox.next_list_at(now) > Some(now));
        outbox.list_ended(None);
        assert_eq!(outbox.next_list_at(now), Some(now));
    }

    #[test]
    fn deferred_cleanup_leaves_with_a_commit_or_when_it_is_expedited() {
        let now = Instant::now();
        let mut outbox = busy_outbox(now);
        outbox.push(1, 1, Urgency::Deferrable, now);
        outbox.expedite(|item| *item == 9);
        assert_eq!(
            outbox.next_list_at(now),
            Some(now + tuning::MAX_CLEANUP_DELAY)
        );
        outbox.push(2, 1, Urgency::Commit, now);
        assert_eq!(outbox.take_list(now), [1, 2]);
        outbox.list_ended(None);

        outbox.push(3, 1, Urgency::Deferrable, now);
        outbox.expedite(|item| *item == 3);
        assert_eq!(outbox.next_list_at(now), Some(now));
    }

    #[test]
    fn a_list_is_limited_in_items_and_in_bytes() {
        let now = Instant::now();
        for (size_bytes, expected) in [
            (1, tuning::MAX_LIST_ITEMS),
            (
                tuning::MAX_ITEM_BYTES,
                tuning::MAX_LIST_BYTES / tuning::MAX_ITEM_BYTES,
            ),
        ] {
            let mut outbox = Outbox::new(now);
            for item in 0..1000 {
                outbox.push(item, size_bytes, Urgency::Commit, now);
            }
            assert_eq!(outbox.take_list(now).len(), expected);
            assert_eq!(outbox.next_list_at(now), Some(now));
        }
    }
}
