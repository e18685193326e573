//! An async lock for each key, node or shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Default)]
pub struct KeyedLocks<K>(parking_lot::Mutex<LockTable<K>>);

#[derive(Default)]
struct LockTable<K> {
    locks: BTreeMap<K, Arc<Mutex<()>>>,
    /// Unused locks are removed when the table has this length.
    sweep_at: usize,
}

impl<K: Ord> KeyedLocks<K> {
    pub fn of(&self, key: K) -> Arc<Mutex<()>> {
        let mut table = self.0.lock();
        // Sweep only when the table has doubled, so that a call costs little even if many locks are in use.
        if table.locks.len() >= table.sweep_at {
            table.locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            table.sweep_at = 2 * table.locks.len();
        }
        Arc::clone(table.locks.entry(key).or_default())
    }

    pub fn try_lock(&self, key: K) -> Option<OwnedMutexGuard<()>> {
        self.of(key).try_lock_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_callers_are_refused_until_the_first_one_ends() {
        let locks = KeyedLocks::default();
        let first = locks.try_lock(1).expect("the first caller");
        for _ in 0..2 {
            assert!(locks.try_lock(1).is_none());
            assert!(locks.try_lock(2).is_some());
        }
        drop(first);
        assert!(locks.try_lock(1).is_some());
    }

    #[test]
    fn unused_locks_are_removed() {
        let locks = KeyedLocks::default();
        let held: Vec<_> = (0..10).map(|key| locks.try_lock(key)).collect();
        for key in 10..1000 {
            assert!(locks.try_lock(key).is_some());
            assert!(locks.0.lock().locks.len() <= 2 * held.len());
        }
        assert!((0..10).all(|key| locks.try_lock(key).is_none()));
    }
}
