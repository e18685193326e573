//! Weighted fair queuing for the tasks of one queue and priority.
//!
//! The algorithm is [self-clocked fair queueing] (Golestani, INFOCOM 1994): the virtual time is the finish
//! tag of the task that is being served. Unlike packets, all tasks count as equally long.
//!
//! A task with a fairness key gets a *finish tag* when it becomes ready: one stride after the previous tag of its key, or
//! after the tag that is being served. The stride is inversely proportional to the weight. The rows are sorted by tag,
//! so the order doesn't depend on which tasks are in memory.
//!
//! ```text
//! a, weight 1, a large backlog    1000  2000        3000        4000  5000 ...
//! b, weight 2, arrives at 2000                2500  3000  3500
//! ```
//!
//! Tasks without a key store no finish tag. Together, they take turns like one key with the weight 1.
//!
//! [self-clocked fair queueing]: https://doi.org/10.1109/INFCOM.1994.337677

use std::collections::HashMap;

use crate::task_index::FinishTag;

const STRIDE: u64 = 1_000_000;

#[derive(Clone, Default)]
pub struct VirtualClock {
    /// The virtual time: the finish tag of the task that is being served.
    current: u64,
    /// The latest finish tag of a task without a key.
    last_unkeyed: u64,
    /// The latest finish tag of each key. A key that is missing continues at `current`.
    last: HashMap<u64, u64>,
}

impl VirtualClock {
    /// Returns the next finish tag of a key. Weights are clamped to the range from 0.001 to 1,000.
    pub fn assign(&mut self, key_hash: u64, weight: f32) -> FinishTag {
        let stride =
            ((STRIDE as f64 / f64::from(weight)) as u64).clamp(STRIDE / 1_000, STRIDE * 1_000);
        let last = self.last.entry(key_hash).or_default();
        *last = self.current.max(*last).saturating_add(stride);
        FinishTag {
            key_hash,
            number: *last,
        }
    }

    /// Adds a finish tag that a previous leader has assigned. The virtual time starts at the lowest of these tags.
    pub fn recover(&mut self, finish_tag: FinishTag) {
        self.current = if self.current == 0 {
            finish_tag.number
        } else {
            self.current.min(finish_tag.number)
        };
        let last = self.last.entry(finish_tag.key_hash).or_default();
        *last = finish_tag.number.max(*last);
    }

    /// Returns the finish tag that the next task without a key competes with.
    pub fn next_unkeyed(&self) -> u64 {
        self.current.max(self.last_unkeyed.saturating_add(STRIDE))
    }

    /// Records that a task was taken from the queue.
    pub fn serve(&mut self, finish_tag: Option<FinishTag>) {
        let served = match finish_tag {
            Some(finish_tag) => finish_tag.number,
            None => {
                self.last_unkeyed = self.next_unkeyed();
                self.last_unkeyed
            }
        };
        self.current = self.current.max(served);
    }

    pub fn key_count(&self) -> usize {
        self.last.len()
    }

    /// Returns how far the latest finish tag of each key is ahead of the one being served.
    pub fn leads(&self) -> impl Iterator<Item = u64> {
        self.last
            .values()
            .map(|last| last.saturating_sub(self.current))
    }

    /// Forgets the keys that are at most `max_lead` ahead.
    pub fn forget(&mut self, max_lead: u64) {
        self.last
            .retain(|_, last| last.saturating_sub(self.current) > max_lead);
        self.last.shrink_to_fit();
    }
}
