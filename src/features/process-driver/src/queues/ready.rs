//! The first ready tasks of a queue, in the order in which they are dispatched.
//!
//! A *fairness key* names a group of tasks, such as those of one tenant. Within a priority, the groups take turns: a task
//! with a fairness key gets a number, its *finish tag*, and the lowest one goes first. Each priority has a *virtual
//! clock*, which remembers the tag that was dispatched last, and the latest tag of each key. `fairness` has an example.
//!
//! A queue is stored as two *subqueues*, which this file merges: the tasks with a fairness key (*keyed*), and those
//! without. A *position* is the key of a task's row within its subqueue. A *window* holds the first tasks of a subqueue
//! in memory, and must be refilled from the store when it runs out.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::fairness::VirtualClock;
use super::stats::QueueStats;
use crate::task_index::{ProcessRows, Subqueue, row_key};
use crate::window::{PrefetchWindow, WindowEntry};

/// The key of a process, and the number of its task.
pub type QueuedTask = (Bytes, u64);

#[derive(Clone)]
pub struct ReadyQueue {
    windows: [PrefetchWindow; 2],
    /// By priority. Empty if no task has had a fairness key.
    pub virtual_clocks: BTreeMap<u8, VirtualClock>,
}

impl ReadyQueue {
    pub fn new(window: PrefetchWindow) -> Self {
        Self {
            windows: [window.clone(), window],
            virtual_clocks: BTreeMap::new(),
        }
    }

    pub fn subqueue(&mut self, subqueue: Subqueue) -> &mut PrefetchWindow {
        &mut self.windows[subqueue as usize]
    }

    /// Returns a subqueue that must be read before the first task is known.
    pub fn unread_subqueue(&self) -> Option<Subqueue> {
        Subqueue::ALL
            .into_iter()
            .find(|subqueue| self.windows[*subqueue as usize].must_read())
    }

    /// Returns the task to dispatch next. `None` if there is none, or if a subqueue must be read.
    pub fn first(&self) -> Option<(Subqueue, WindowEntry)> {
        if self.unread_subqueue().is_some() {
            return None;
        }

        // Compare the first tasks of the two subqueues.
        let heads = Subqueue::ALL.into_iter().filter_map(|subqueue| {
            let (position, entry) = self.windows[subqueue as usize].first()?;
            Some((subqueue, position, entry))
        });
        let (subqueue, _, entry) =
            heads.min_by_key(|(subqueue, position, _)| self.dispatch_order(*subqueue, position))?;
        Some((subqueue, entry))
    }

    /// Returns a key by which higher priorities come first, and then lower finish tags.
    fn dispatch_order(&self, subqueue: Subqueue, position: &[u8]) -> Option<(Reverse<u8>, u64)> {
        let task = subqueue.parse(position)?;
        // A task without a fairness key stores no tag. All such tasks take turns like one group, whose next tag is in the
        // clock. Without a clock, no task of this priority has had a key, so the tag doesn't matter.
        let finish_tag = match (task.finish_tag, self.virtual_clocks.get(&task.priority)) {
            (Some(own_tag), _) => own_tag.number,
            (None, Some(clock)) => clock.next_unkeyed(),
            (None, None) => 0,
        };
        Some((Reverse(task.priority), finish_tag))
    }

    /// Takes the [`first`](Self::first) task, and advances the virtual clock of its priority.
    pub fn pop(&mut self, rows: ProcessRows) -> Option<QueuedTask> {
        let (subqueue, _) = self.first()?;
        let (position, entry) = self.subqueue(subqueue).pop()?;
        let task = subqueue.parse(&position)?;
        if let Some(clock) = self.virtual_clocks.get_mut(&task.priority) {
            clock.serve(task.finish_tag);
        }
        Some((
            row_key(entry.partition, &[rows.open], task.name),
            task.number,
        ))
    }

    /// Removes a task without dispatching it, for example because it was cancelled.
    pub fn remove(&mut self, subqueue: Subqueue, position: &[u8]) {
        let had_tasks = self.has_keyed_tasks();
        self.subqueue(subqueue).remove(position);
        if had_tasks && !self.has_keyed_tasks() {
            // A key's next finish tag follows its latest one, even if that task was removed and never served. No task
            // with a key is left, so forget the tags of all keys, however far ahead they are. Otherwise, new tasks
            // would wait for the turns of the removed ones.
            for clock in self.virtual_clocks.values_mut() {
                clock.forget(u64::MAX);
            }
        }
    }

    /// Returns false only if the subqueue of the tasks with a fairness key is known to be empty.
    fn has_keyed_tasks(&self) -> bool {
        self.windows[Subqueue::Keyed as usize]
            .lower_bound()
            .is_some()
    }

    /// Returns false only if both subqueues are known to be empty, in memory and in the store.
    pub fn may_have_tasks(&self) -> bool {
        self.windows
            .iter()
            .any(|window| window.lower_bound().is_some())
    }

    /// Whether there are tasks in memory, or finish tags that have not been served. The *lead* of a fairness key is the
    /// distance by which its latest tag is ahead of the tag that is being served.
    pub fn is_used(&self) -> bool {
        self.count() > 0
            || self
                .virtual_clocks
                .values()
                .flat_map(VirtualClock::leads)
                .any(|lead| lead > 0)
    }

    /// Whether all tasks are in memory.
    pub fn is_complete(&self) -> bool {
        self.windows.iter().all(PrefetchWindow::is_complete)
    }

    pub fn count(&self) -> usize {
        self.windows.iter().map(PrefetchWindow::count).sum()
    }

    pub fn size_bytes(&self) -> usize {
        self.windows.iter().map(PrefetchWindow::size_bytes).sum()
    }

    /// Counts the stored tasks, provided that all of them are in memory.
    pub fn backlog(&self) -> Option<QueueStats> {
        if !self.is_complete() {
            return None;
        }
        let mut stats = QueueStats::default();
        for subqueue in Subqueue::ALL {
            let positions = self.windows[subqueue as usize].stored_positions();
            for task in positions.filter_map(|position| subqueue.parse(position)) {
                stats.count(&task);
            }
        }
        Some(stats)
    }
}
