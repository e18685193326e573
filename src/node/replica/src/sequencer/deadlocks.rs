//! Finds deadlocks between unreplicated locks. All shards report their waits to one leader, so exactly one wait
//! closes a cycle:
//!
//! ```text
//! A waits for B    recorded
//! B waits for C    recorded
//! C waits for A    refused: C must give up
//! ```
//!
//! This is centralised deadlock detection with a *wait-for graph*, like TiKV's [deadlock detector]. Unlike in
//! TiKV, a transaction waits for at most one other, and an edge is not removed when its wait ends: it expires
//! or is replaced.
//!
//! Waits are reported again while they last, so a new leader needs no state from the old one.
//!
//! [deadlock detector]: https://github.com/tikv/tikv/blob/master/src/server/lock_manager/deadlock.rs

use std::collections::HashMap;

use tokio::time::Instant;

use crate::tuning::{DEADLOCK_PERIOD, MAX_WAITS_PER_PERIOD};

/// For each waiting transaction, the transaction that it waits for.
#[derive(Default)]
pub struct WaitForGraph {
    current: HashMap<u128, u128>,
    previous: HashMap<u128, u128>,
    period_start: Option<Instant>,
}

impl WaitForGraph {
    /// Replaces the wait of `waiter`. Returns false, and only removes its old wait, if the new one closes a cycle.
    pub fn try_wait(&mut self, waiter: u128, holder: u128, now: Instant) -> bool {
        self.forget_old_waits(now);
        self.current.remove(&waiter);
        self.previous.remove(&waiter);

        // Follow the waits from the holder. The graph has no cycles, so this path ends.
        let mut next = Some(holder);
        while let Some(txn) = next {
            if txn == waiter {
                return false;
            }
            next = self.holder_awaited_by(txn);
        }
        self.current.insert(waiter, holder);
        true
    }

    fn holder_awaited_by(&self, waiter: u128) -> Option<u128> {
        let holder = self
            .current
            .get(&waiter)
            .or_else(|| self.previous.get(&waiter));
        holder.copied()
    }

    /// Begins a new period if the current one is over. Only the waits of the period before it are kept.
    fn forget_old_waits(&mut self, now: Instant) {
        let age = now - *self.period_start.get_or_insert(now);
        if age < DEADLOCK_PERIOD && self.current.len() < MAX_WAITS_PER_PERIOD {
            return;
        }

        self.previous = std::mem::take(&mut self.current);
        if age >= 2 * DEADLOCK_PERIOD {
            self.previous = HashMap::new();
        }
        self.period_start = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_that_closes_a_cycle_is_refused_and_old_waits_expire() {
        let mut graph = WaitForGraph::default();
        let start = Instant::now();
        for now in [start, start + DEADLOCK_PERIOD] {
            let waits = [(1, 2), (2, 3), (4, 1), (3, 1)];
            assert_eq!(
                waits.map(|(waiter, holder)| graph.try_wait(waiter, holder, now)),
                [true, true, true, false]
            );
        }
        assert!(!graph.try_wait(3, 1, start + 2 * DEADLOCK_PERIOD));
        assert!(graph.try_wait(3, 1, start + 3 * DEADLOCK_PERIOD));
    }
}
