//! Workers that wait for tasks of a queue.
//!
//! A poll is a worker's request for tasks. If no task is ready, the poll waits until its timeout, or until
//! the first task has been dispatched to it. It then accepts no new tasks, but its reply also contains the
//! tasks that are already being dispatched to it at that time:
//!
//! ```text
//! poll      waits ───────────────────────> accepts no new tasks ───────> reply [a, b]
//! task a       take ────────── dispatched
//! task b          take ──────────────────────────────────── dispatched
//! ```

use std::collections::VecDeque;

use tokio::sync::mpsc;

use kvorum_memory::CallMemory;
use kvorum_types::{Result, limits};

/// The maximum total size of the tasks that one poll returns. The size is limited because all of these tasks
/// are sent in one message. A task that exceeds the limit is returned alone.
pub const MAX_BATCH_BYTES: u64 = limits::PORTABLE_REPLY_BYTES as u64;

/// Reserves the memory for tasks in the reply to a poll. Each byte counts twice, because encoding copies it.
pub fn charge_tasks(call: &CallMemory, size_bytes: u64) -> Result<()> {
    call.charge(2 * size_bytes as usize)
}

/// The id of a poll in its queue.
type PollId = u64;

/// The id for a worker that doesn't wait in its queue. The ids of waiting polls begin at 1, so this matches none of them.
const NOT_WAITING: PollId = 0;

/// A worker that can receive one task, as a message of the type `M`.
pub struct Poller<M> {
    pub queue: String,
    /// The worker's name, for display.
    pub worker: String,
    poll: PollId,
    size_bytes: u64,
    /// Sends the task to the worker's pending request.
    pub send: mpsc::UnboundedSender<M>,
}

impl<M> Poller<M> {
    /// Creates a poller for a worker that doesn't wait in its queue.
    pub fn direct(queue: &str, worker: &str, send: &mpsc::UnboundedSender<M>) -> Self {
        Self {
            queue: queue.to_owned(),
            worker: worker.to_owned(),
            poll: NOT_WAITING,
            size_bytes: 0,
            send: send.clone(),
        }
    }
}

/// The tasks that a waiting poll receives.
pub struct PolledTasks<M> {
    id: PollId,
    /// Closed when the engine stops. After the poll has ended, also closed when all dispatches to this poll
    /// have ended.
    pub tasks: mpsc::UnboundedReceiver<M>,
}

impl<M> PolledTasks<M> {
    /// Creates the channel for [`Poller::direct`].
    pub fn direct() -> (mpsc::UnboundedSender<M>, Self) {
        let (send, tasks) = mpsc::unbounded_channel();
        (
            send,
            Self {
                id: NOT_WAITING,
                tasks,
            },
        )
    }
}

struct WaitingPoll<M> {
    id: PollId,
    worker: String,
    send: mpsc::UnboundedSender<M>,
    max_tasks: usize,
    /// The number of tasks that are being dispatched to this poll.
    taken: usize,
    /// The total size of the tasks that are being dispatched to this poll.
    taken_bytes: u64,
    call: CallMemory,
    /// The memory that has been charged to `call`: the highest value of `taken_bytes` so far.
    charged_bytes: u64,
}

impl<M> WaitingPoll<M> {
    /// Counts a task that is being dispatched to this poll. Fails if the call has no memory for it.
    fn take(&mut self, size_bytes: u64) -> Result<()> {
        let total_bytes = self.taken_bytes + size_bytes;
        charge_tasks(&self.call, total_bytes.saturating_sub(self.charged_bytes))?;
        self.taken += 1;
        self.taken_bytes = total_bytes;
        self.charged_bytes = self.charged_bytes.max(total_bytes);
        Ok(())
    }

    /// Whether another task fits into the reply. The first task always fits, whatever its size.
    fn has_capacity(&self, size_bytes: u64) -> bool {
        self.taken == 0
            || (self.taken < self.max_tasks && self.taken_bytes + size_bytes <= MAX_BATCH_BYTES)
    }
}

/// The waiting polls of a queue.
pub struct Pollers<M> {
    polls: VecDeque<WaitingPoll<M>>,
    last_id: PollId,
}

impl<M> Default for Pollers<M> {
    fn default() -> Self {
        Self {
            polls: VecDeque::new(),
            last_id: 0,
        }
    }
}

impl<M> Pollers<M> {
    /// Adds a poll that can receive up to `max_tasks` tasks. Their memory counts towards the current call.
    pub fn wait(&mut self, worker: &str, max_tasks: usize) -> PolledTasks<M> {
        let (send, tasks) = mpsc::unbounded_channel();
        self.last_id += 1;
        let id = self.last_id;
        let worker = worker.to_owned();
        let call = CallMemory::current();
        self.polls.push_back(WaitingPoll {
            id,
            worker,
            send,
            max_tasks,
            taken: 0,
            taken_bytes: 0,
            call,
            charged_bytes: 0,
        });
        PolledTasks { id, tasks }
    }

    /// Returns a worker for a task of the given size. Workers take turns. A poll ends if it has no memory for the task.
    pub fn take(&mut self, queue: &str, size_bytes: u64) -> Option<Poller<M>> {
        loop {
            let position = self
                .polls
                .iter()
                .position(|poll| poll.has_capacity(size_bytes))?;
            let mut poll = self.polls.remove(position)?;
            // A poll that isn't put back has ended. This happens if its worker has gone, or if it has no memory.
            if poll.send.is_closed() {
                continue;
            }
            let Ok(()) = poll.take(size_bytes) else {
                continue;
            };
            let queue = queue.to_owned();
            let worker = poll.worker.clone();
            let send = poll.send.clone();
            let poller = Poller {
                queue,
                worker,
                poll: poll.id,
                size_bytes,
                send,
            };
            self.polls.push_back(poll);
            return Some(poller);
        }
    }

    /// Call this if a task was not dispatched to the worker after all. Its poll can then receive another
    /// task, unless the poll has ended.
    pub fn give_back(&mut self, poller: &Poller<M>) {
        if let Some(poll) = self.polls.iter_mut().find(|poll| poll.id == poller.poll) {
            poll.taken = poll.taken.saturating_sub(1);
            poll.taken_bytes = poll.taken_bytes.saturating_sub(poller.size_bytes);
        }
    }

    /// Ends a poll, so that no more tasks are dispatched to it.
    pub fn end(&mut self, polled: &PolledTasks<M>) {
        self.polls.retain(|poll| poll.id != polled.id);
    }

    pub fn remove_worker(&mut self, worker: &str) {
        self.polls.retain(|poll| poll.worker != worker);
    }

    pub fn remove_closed(&mut self) {
        self.polls.retain(|poll| !poll.send.is_closed());
    }

    pub fn clear(&mut self) {
        self.polls.clear();
    }

    pub fn len(&self) -> usize {
        self.polls.len()
    }

    pub fn is_empty(&self) -> bool {
        self.polls.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workers(pollers: &mut Pollers<()>, count: usize) -> Vec<String> {
        (0..count)
            .filter_map(|_| pollers.take("q", 1))
            .map(|poller| poller.worker)
            .collect()
    }

    #[test]
    fn workers_take_turns_until_their_polls_are_full() {
        let mut pollers = Pollers::default();
        let _polls = [
            pollers.wait("a", 3),
            pollers.wait("b", 1),
            pollers.wait("c", 2),
        ];
        assert_eq!(workers(&mut pollers, 9), ["a", "b", "c", "a", "c", "a"]);
    }

    #[test]
    fn a_large_task_is_sent_alone() {
        let mut pollers = Pollers::default();
        let _poll = pollers.wait("a", 9);
        let large = pollers
            .take("q", 2 * MAX_BATCH_BYTES)
            .expect("no other task");
        assert!(pollers.take("q", 1).is_none());
        pollers.give_back(&large);
        assert_eq!(workers(&mut pollers, 2), ["a", "a"]);
    }

    #[tokio::test]
    async fn an_ended_poll_receives_only_the_tasks_that_are_being_dispatched() {
        let mut pollers = Pollers::default();
        let mut polled = pollers.wait("a", 9);
        let [first, second, third] =
            [1, 1, 1].map(|size| pollers.take("q", size).expect("there is room"));
        first.send.send(()).expect("the poll waits");
        pollers.end(&polled);
        assert!(pollers.take("q", 1).is_none());
        second.send.send(()).expect("the poll still waits");
        // The third task was not dispatched after all.
        pollers.give_back(&third);
        assert!(pollers.is_empty());
        drop((first, second, third));
        let mut received = 0;
        while polled.tasks.recv().await.is_some() {
            received += 1;
        }
        assert_eq!(received, 2);
    }
}
