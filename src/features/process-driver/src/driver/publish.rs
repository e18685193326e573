//! *Publishes* a process after a transition: passes its timer and its ready tasks, the *index entries*, to the timers and
//! queues in memory, and starts to deliver the messages in its outbox.

use std::sync::Arc;

use bytes::Bytes;

use super::cache::CachedProcess;
use super::state::Driver;
use crate::engine::ProcessEngine;
use crate::queues::QueueEvent;
use crate::task_index::{IndexEntries, ReadyTask};
use crate::tuning::MAX_NEW_TASK_AGE_MS;

/// A due time that has always passed.
const AT_ONCE_MS: u64 = 0;

/// The timers that wake a process. At most one of them is set.
///
/// The time in the timer's row can be earlier than the time at which the process is due: a timeout is rounded down, and a
/// process with undelivered messages stores 0. While the row's time is in the future, the row wakes the process. After
/// that, the row would fire again and again, so a timer in memory with the exact time takes its place.
struct WakeUp {
    by_row_ms: Option<u64>,
    in_memory_ms: Option<u64>,
}

impl WakeUp {
    /// `row_ms` is the time in the timer's row, if the process has one.
    fn of<E: ProcessEngine>(state: &E::State, row_ms: Option<u64>, now_ms: u64) -> Self {
        let row_has_passed = row_ms.is_some_and(|row_ms| row_ms <= now_ms);
        if row_has_passed {
            Self {
                by_row_ms: None,
                in_memory_ms: E::timer(state).map(|timer| timer.due_ms),
            }
        } else {
            Self {
                by_row_ms: row_ms,
                in_memory_ms: None,
            }
        }
    }
}

impl<E: ProcessEngine> Driver<E> {
    /// Returns the queue in which a task waits now.
    pub fn queue_of<'t>(&self, task: &'t ReadyTask) -> &'t str {
        if let Some(preferred) = &task.preferred_queue
            && self
                .engine()
                .is_ok_and(|engine| engine.has_worker(preferred))
        {
            return preferred;
        }
        &task.queue
    }

    /// Removes the tasks from their queues that are in `old`, but are missing or different in `new`.
    pub(super) fn withdraw_tasks(&self, key: &Bytes, old: &IndexEntries, new: &IndexEntries) {
        for (number, task) in &old.tasks {
            if new.tasks.get(number) != Some(task) {
                self.queues.remove(key, *number, task);
            }
        }
    }

    /// Sets the timer of a process, queues its tasks, and delivers its outbox.
    ///
    /// `old_timer_ms` is the time in the timer's row before the transition. `changed_tasks` lists the numbers of the tasks
    /// that the transition may have changed. If it is `None`, any task may have changed.
    pub(super) fn publish(
        self: &Arc<Self>,
        key: &Bytes,
        process: &mut CachedProcess<E::State>,
        old_timer_ms: Option<u64>,
        changed_tasks: Option<&[u64]>,
    ) {
        let was_published = std::mem::replace(&mut process.is_published, true);
        let state = &process.state;
        let index_entries = &process.index_entries;
        let now_ms = self.clock.now_ms();

        // The queues know none of the tasks of a process that was just read.
        if was_published && let Some(numbers) = changed_tasks {
            for number in numbers {
                if let Some(task) = index_entries.tasks.get(number) {
                    self.queue_task(key, *number, task, now_ms);
                }
            }
        } else {
            for (number, task) in &index_entries.tasks {
                self.queue_task(key, *number, task, now_ms);
            }
        }

        // Likewise, the timers must learn of the row if the process was just read, or if the row has changed.
        let row_ms = index_entries.timer_ms;
        let wake_up = WakeUp::of::<E>(state, row_ms, now_ms);
        if !was_published || old_timer_ms != row_ms {
            self.timers
                .move_stored(key, old_timer_ms, wake_up.by_row_ms);
        }
        self.timers.set(key, wake_up.in_memory_ms);

        // In tests, the clock jumps to the next timer, but only while no process has work to do.
        if self.clock.skips() {
            let mut busy = self.busy.lock();
            busy.remove(key);
            if E::is_busy(state) {
                busy.insert(key.clone());
            }
        }

        // A delivery that ends sets the timer in memory, so that the remaining messages are sent. `timers.set` above may
        // have overwritten this timer. So the outbox must be checked after that call, or these messages could be stuck.
        self.deliver_outbox(key, state);
    }

    fn queue_task(&self, key: &Bytes, number: u64, task: &ReadyTask, now_ms: u64) {
        let queue = self.queue_of(task);
        // A task has no row in its preferred queue.
        let is_stored = queue == task.queue;
        let is_new = self.queues.push(queue, key, number, task, is_stored);
        if is_new && now_ms < task.ready_ms.saturating_add(MAX_NEW_TASK_AGE_MS) {
            self.queues.record_event(task, QueueEvent::Added, now_ms);
        }
    }

    /// Delivers the next messages in the background, unless a delivery is in progress. A message stays in the stored
    /// outbox until its delivery has been recorded, so it may be sent several times.
    fn deliver_outbox(self: &Arc<Self>, key: &Bytes, state: &E::State) {
        if self.delivering.lock().contains(key) || self.stopping.is_cancelled() {
            return;
        }
        let Some(delivery) = self.engine().ok().and_then(|engine| engine.delivery(state)) else {
            return;
        };
        let driver = self.clone();
        let key = key.clone();
        self.delivering.lock().insert(key.clone());
        self.tasks.spawn(async move {
            let delivered = delivery.await;
            driver.delivering.lock().remove(&key);
            match delivered {
                // More messages may be waiting.
                Ok(()) => driver.timers.set_at_most(&key, AT_ONCE_MS),
                Err(error) => driver.retry_later(&driver.timers, &key, &error),
            }
        });
    }
}
