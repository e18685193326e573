//! Keeps a burst of tasks from delaying all other tasks.
//!
//! Tokio runs tasks in the order in which they were woken. If one client has 1,000 calls ready, each step of another
//! client's request waits for all of them. A [`TaskGroup`] lets only a few of its tasks into Tokio's queue at a time:
//!
//! ```text
//! Idle ── woken ──> Waiting ── another task of the group begins to run ──> Scheduled ── polled ──> Idle
//!   └──── woken, and the group has a free turn ──────────────────────────────^
//! ```
//!
//! A task gives up its turn when it begins to run. So a group can use all threads, and a task that blocks holds no turn.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::tuning::TASK_GROUP_TURNS;

/// Tasks that take turns with all other tasks. Clones refer to the same group, whose tasks must share one runtime.
#[derive(Clone, Default)]
pub struct TaskGroup(Arc<Mutex<Turns>>);

#[derive(Default)]
struct Turns {
    taken: usize,
    waiting: VecDeque<Arc<GroupTask>>,
}

struct GroupTask {
    group: TaskGroup,
    /// Locked only while the group is locked.
    state: Mutex<TaskState>,
}

#[derive(Default)]
struct TaskState {
    phase: Phase,
    /// Tokio's waker. `None` until the first poll, which needs no wake-up.
    waker: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Idle,
    Waiting,
    Scheduled,
    Ended,
}

impl TaskGroup {
    /// Like [`tokio::spawn`].
    #[track_caller]
    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = Arc::new(GroupTask {
            group: self.clone(),
            state: Mutex::default(),
        });
        let waker = Waker::from(task.clone());
        waker.wake_by_ref();

        let task = EndOnDrop(task);
        let mut future = Box::pin(future);
        crate::task::spawn(std::future::poll_fn(move |context| {
            if task.begin_poll(context.waker()) {
                future.as_mut().poll(&mut Context::from_waker(&waker))
            } else {
                Poll::Pending
            }
        }))
    }
}

impl Turns {
    /// Gives a turn to the next waiting task, if there is one, and returns its waker.
    fn pass_on(&mut self) -> Option<Waker> {
        while let Some(next) = self.waiting.pop_front() {
            let mut state = next.state.lock();
            if state.phase == Phase::Waiting {
                state.phase = Phase::Scheduled;
                return state.waker.clone();
            }
        }
        self.taken -= 1;
        None
    }
}

impl GroupTask {
    /// Runs `change`, and passes the task's turn on if it had one. Returns the previous phase.
    fn leave_turn(&self, change: impl FnOnce(&mut TaskState)) -> Phase {
        let mut turns = self.group.0.lock();
        let mut state = self.state.lock();
        let previous = state.phase;
        change(&mut state);
        drop(state);

        if previous == Phase::Scheduled
            && let Some(next) = turns.pass_on()
        {
            drop(turns);
            next.wake();
        }
        previous
    }
}

impl Wake for GroupTask {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut turns = self.group.0.lock();
        let mut state = self.state.lock();
        if state.phase != Phase::Idle {
            return;
        }
        if turns.taken == TASK_GROUP_TURNS {
            state.phase = Phase::Waiting;
            turns.waiting.push_back(self.clone());
            return;
        }

        turns.taken += 1;
        state.phase = Phase::Scheduled;
        let waker = state.waker.clone();
        drop((state, turns));
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Passes the turn on if a task ends or is aborted while it has one.
struct EndOnDrop(Arc<GroupTask>);

impl EndOnDrop {
    /// Returns whether the task may run now.
    fn begin_poll(&self, waker: &Waker) -> bool {
        let previous = self.0.leave_turn(|state| {
            state
                .waker
                .get_or_insert_with(|| waker.clone())
                .clone_from(waker);
            if state.phase == Phase::Scheduled {
                state.phase = Phase::Idle;
            }
        });
        previous != Phase::Waiting
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.leave_turn(|state| {
            state.phase = Phase::Ended;
            state.waker = None;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::sync::watch;

    use super::*;

    #[tokio::test]
    async fn another_task_waits_for_only_a_few_of_a_thousand_that_were_woken_before_it() {
        let group = TaskGroup::default();
        let (begin, begun) = watch::channel(false);
        let ran = Arc::new(AtomicUsize::new(0));
        let tasks = Vec::from_iter((0..1000).map(|_| {
            let (mut begun, ran) = (begun.clone(), ran.clone());
            group.spawn(async move {
                begun.changed().await.expect("the sender exists");
                ran.fetch_add(1, Relaxed);
            })
        }));
        // The tasks run in order, so the others are waiting for the signal when this one ends.
        group.spawn(async {}).await.expect("runs");

        begin.send_replace(true);
        let counter = ran.clone();
        let other = tokio::spawn(async move { counter.load(Relaxed) });
        assert_eq!(other.await.expect("runs"), TASK_GROUP_TURNS);

        futures::future::try_join_all(tasks).await.expect("all end");
        assert_eq!(ran.load(Relaxed), 1000);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn aborted_tasks_return_their_turns() {
        let group = TaskGroup::default();
        let mut kept = Vec::new();
        for number in 0..10_000 {
            let task = group.spawn(async {
                for _ in 0..3 {
                    tokio::task::yield_now().await;
                }
            });
            if number % 2 == 0 {
                task.abort();
            }
            kept.push(task);
        }
        let ended = futures::future::join_all(kept).await;
        assert!(ended.iter().skip(1).step_by(2).all(Result::is_ok));

        let turns = group.0.lock();
        assert_eq!((turns.taken, turns.waiting.len()), (0, 0));
    }
}
