//! Timers: when each object is next due. If an object waits for a long time, only its timer is kept in
//! memory.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Duration, sleep};

use crate::clock::EngineClock;

/// The next due time of each object, by id.
#[derive(Default)]
pub struct DueTimes {
    inner: Mutex<TimersState>,
    /// Notified when a timer is set that is due before all others.
    earlier: Notify,
}

#[derive(Default)]
struct TimersState {
    order: BTreeSet<(u64, String)>,
    due_ms: HashMap<String, u64>,
}

impl DueTimes {
    /// Sets when an object is next due; `None` removes its timer.
    pub fn set(&self, id: &str, due_ms: Option<u64>) {
        self.set_locked(&mut self.inner.lock(), id, due_ms);
    }

    fn set_locked(&self, inner: &mut TimersState, id: &str, due_ms: Option<u64>) {
        let first = inner.order.first().map(|(at_ms, _)| *at_ms);
        if let Some(before) = inner.due_ms.remove(id) {
            inner.order.remove(&(before, id.to_owned()));
        }
        if let Some(due_ms) = due_ms {
            inner.due_ms.insert(id.to_owned(), due_ms);
            inner.order.insert((due_ms, id.to_owned()));
            if first.is_none_or(|first| due_ms < first) {
                self.earlier.notify_one();
            }
        }
    }

    /// Sets the timer of an object to `due_ms`, unless it is already set to an earlier time. Use this if
    /// `due_ms` may be outdated: processing an object too early does no harm.
    pub fn set_at_most(&self, id: &str, due_ms: u64) {
        let mut inner = self.inner.lock();
        if inner.due_ms.get(id).is_none_or(|known_ms| *known_ms > due_ms) {
            self.set_locked(&mut inner, id, Some(due_ms));
        }
    }

    /// The earliest due time.
    fn first_ms(&self) -> Option<u64> {
        self.inner.lock().order.first().map(|(at_ms, _)| *at_ms)
    }

    /// Removes and returns the object with the earliest due time, if it is due at `now_ms`.
    fn pop_due(&self, now_ms: u64) -> Option<String> {
        let mut inner = self.inner.lock();
        let (due_ms, _) = inner.order.first()?;
        if *due_ms > now_ms {
            return None;
        }
        let (_, id) = inner.order.pop_first()?;
        inner.due_ms.remove(&id);
        Some(id)
    }

    /// Waits until an object is due, removes its timer, and returns its id.
    ///
    /// If the clock skips waiting times, it jumps to the next timer whenever `is_idle` returns true.
    pub async fn next_due(&self, clock: &EngineClock, is_idle: impl Fn() -> bool) -> String {
        const TICK: Duration = Duration::from_millis(1);
        loop {
            if let Some(id) = self.pop_due(clock.now_ms()) {
                return id;
            }
            let wait = async {
                let Some(first_ms) = self.first_ms() else { return std::future::pending().await };
                sleep(if clock.skips() { TICK } else { clock.until(first_ms).max(TICK) }).await;
                if clock.skips() && is_idle() {
                    clock.advance_to(self.first_ms().unwrap_or(0));
                }
            };
            tokio::select! {
                () = wait => {}
                () = self.earlier.notified() => {}
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        self.inner.lock().order.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_object_is_returned_once_in_order_of_its_due_time() {
        let timers = DueTimes::default();
        timers.set("b", Some(20));
        timers.set("a", Some(30));
        timers.set("c", Some(10));
        timers.set("c", Some(25));
        timers.set("b", None);
        assert_eq!((timers.first_ms(), timers.len()), (Some(25), 2));
        assert_eq!(timers.pop_due(24), None);
        assert_eq!(timers.pop_due(40).as_deref(), Some("c"));
        assert_eq!(timers.pop_due(40).as_deref(), Some("a"));
        assert_eq!((timers.pop_due(40), timers.first_ms()), (None, None));
    }
}
