//! Limits how many projectors of a node do one kind of work that needs much memory. The others wait in order.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// A fixed number of turns. Clones share them.
#[derive(Clone)]
pub struct Turns {
    free: Arc<Semaphore>,
    waiters: watch::Sender<usize>,
}

/// The right to do the work. It ends when this value is dropped.
pub struct Turn {
    _permit: OwnedSemaphorePermit,
    waiters: watch::Sender<usize>,
}

/// Counts a caller as waiting, until it is dropped.
struct Waiter<'a>(&'a watch::Sender<usize>);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|waiters| *waiters -= 1);
    }
}

impl Turns {
    pub fn new(count: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(count)),
            waiters: watch::Sender::new(0),
        }
    }

    /// Returns `None` if all turns are taken.
    pub fn try_take(&self) -> Option<Turn> {
        let permit = self.free.clone().try_acquire_owned().ok()?;
        Some(self.turn(permit))
    }

    /// Waits for a turn. A caller that drops the future loses its place.
    pub async fn take(&self) -> Turn {
        if let Some(turn) = self.try_take() {
            return turn;
        }
        self.waiters.send_modify(|waiters| *waiters += 1);
        let _waiter = Waiter(&self.waiters);
        let permit = self.free.clone().acquire_owned().await;
        self.turn(permit.expect("the semaphore is never closed"))
    }

    fn turn(&self, permit: OwnedSemaphorePermit) -> Turn {
        Turn {
            _permit: permit,
            waiters: self.waiters.clone(),
        }
    }
}

impl Turn {
    /// Whether another projector waits for a turn.
    pub fn is_wanted(&self) -> bool {
        *self.waiters.borrow() > 0
    }

    /// Returns when another projector waits for a turn.
    pub async fn wanted(&self) {
        let mut waiters = self.waiters.subscribe();
        let waited = waiters.wait_for(|waiters| *waiters > 0).await;
        waited.expect("the turn has a sender");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_turn_is_wanted_only_while_another_caller_waits() {
        let turns = Turns::new(1);
        let first = turns.try_take().expect("free");
        assert!(turns.take().now_or_never().is_none());
        assert!(!first.is_wanted() && first.wanted().now_or_never().is_none());

        let mut second = Box::pin(turns.take());
        assert!((&mut second).now_or_never().is_none());
        assert!(first.is_wanted() && first.wanted().now_or_never().is_some());
        drop(first);
        assert!(turns.try_take().is_none(), "the waiter comes first");
        assert!(!second.now_or_never().expect("its turn").is_wanted());
    }
}
