//! Lets the tasks that are ready add to a message before it is sent, as long as that pays.
//!
//! A message costs much more than one of its items. But waiting for the other tasks makes the runtime poll its sockets,
//! and a lone client would pay for this system call with each message.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::tuning::{GATHERING_PROBE_INTERVAL, MAX_LONE_MESSAGES};

/// The recent experience of one sender.
#[derive(Default)]
pub struct Gathering {
    lone_messages: AtomicU32,
}

impl Gathering {
    /// Call this before filling a message.
    pub async fn wait(&self) {
        if self.is_worth_waiting() {
            tokio::task::yield_now().await;
        }
    }

    /// Records the number of items in a message.
    pub fn record(&self, items: usize) {
        if items == 1 {
            self.lone_messages.fetch_add(1, Ordering::Relaxed);
        } else {
            self.lone_messages.store(0, Ordering::Relaxed);
        }
    }

    fn is_worth_waiting(&self) -> bool {
        let lone_messages = self.lone_messages.load(Ordering::Relaxed);
        lone_messages < MAX_LONE_MESSAGES || lone_messages.is_multiple_of(GATHERING_PROBE_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sender_of_single_items_rarely_waits_until_items_meet_again() {
        let gathering = Gathering::default();
        let count_waits = |messages: u32| {
            let sent = (0..messages).filter(|_| {
                let waits = gathering.is_worth_waiting();
                gathering.record(1);
                waits
            });
            sent.count() as u32
        };
        assert_eq!(count_waits(MAX_LONE_MESSAGES), MAX_LONE_MESSAGES);
        assert_eq!(count_waits(10 * GATHERING_PROBE_INTERVAL), 10);
        gathering.record(2);
        assert_eq!(count_waits(MAX_LONE_MESSAGES), MAX_LONE_MESSAGES);
    }
}
