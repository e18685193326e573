//! The task index: the rows that list timers and ready tasks in order.
//!
//! A *process* is a saga or a workflow, and its *head* is its main row. A *fairness key* names a group of tasks, such
//! as those of one tenant. Within a priority, these groups take turns: when a task with such a key becomes ready, it
//! gets a *finish tag*, a number above the previous tag of its key. The task with the lowest tag is dispatched first.
//!
//! ```text
//! 03 PARTITION HEAD  NAME                                            the head of a process
//! 03 PARTITION TIMER | TIME NAME                                     its next timer
//! 03 PARTITION TASK  LENGTH QUEUE | !PRIORITY TIME NAME NUMBER       a ready task; the value is its size
//! 03 PARTITION TASK  LENGTH+2^15 QUEUE | !PRIORITY TAG TIME KEY NAME NUMBER       the same with a fairness key
//! ```
//!
//! `03` is the keyspace, and `HEAD`, `TIMER` and `TASK` are one byte for the kind of the row. `NAME` is the name of the
//! process, `LENGTH` the length of the queue's name, and `NUMBER` the number of the task within its process. `!PRIORITY`
//! is inverted, so that the highest one sorts first. `TAG` is the [`FinishTag`], and `KEY` the hash of the fairness key.
//!
//! The part after the bar is the row's *position*. The rows are in the partition of their process, so they stay with it
//! in splits and merges. They depend only on its stored state: each writer computes the index entries before and after its
//! transition, and adds their difference to its transaction.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};

use kvorum_types::codec::keyspace::PARTITIONED;
use kvorum_types::{KeyRange, TxnWrite};

/// The stored time of a timeout is rounded down to a multiple of this. Each step of a process sets a new timeout, and
/// the time is part of the row's key. With rounding, steps in quick succession have the same key, and need no write.
const TIMEOUT_PRECISION_MS: u64 = 8_192;
/// Added to the length of a queue's name in the rows of tasks with a fairness key.
const KEYED_FLAG: u16 = 1 << 15;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessTimer {
    /// When the process must run.
    pub due_ms: u64,
    /// The time in the row, which can be earlier than `due_ms`. The process is loaded at this time, and a timer in memory
    /// covers the rest of the wait.
    pub(crate) stored_ms: u64,
}

impl ProcessTimer {
    /// For a process with undelivered messages. Its row has the time 0, so a new leader loads the process at once.
    /// `due_ms` is `None` if nothing else is due.
    pub fn urgent(due_ms: Option<u64>) -> Self {
        Self {
            due_ms: due_ms.unwrap_or(u64::MAX),
            stored_ms: 0,
        }
    }

    /// Returns a timer for `due_ms`. `is_timeout` is true if it limits a task that a worker is running. Such a timer
    /// rarely fires, because the task's result usually replaces it. So its stored time is rounded down.
    pub fn at(due_ms: u64, is_timeout: bool) -> Self {
        let early_ms = if is_timeout {
            due_ms % TIMEOUT_PRECISION_MS
        } else {
            0
        };
        Self {
            due_ms,
            stored_ms: due_ms - early_ms,
        }
    }
}

/// The finish tag of a task, with the hash of its fairness key. Both are part of the key of the task's row, so the
/// process must store them to delete this row later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FinishTag {
    pub key_hash: u64,
    pub number: u64,
}

/// A task that can be dispatched to a worker.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReadyTask {
    pub queue: String,
    /// The queue to use instead while it has a worker. This is not stored.
    pub preferred_queue: Option<String>,
    /// Tasks with a higher priority are dispatched first.
    pub priority: u8,
    /// Among tasks with the same priority, the one with the earliest time is dispatched first.
    pub ready_ms: u64,
    /// Orders the tasks that have a fairness key. It takes precedence over the time.
    pub finish_tag: Option<FinishTag>,
    /// The estimated size of the message that the worker receives.
    pub size_bytes: u64,
}

impl ReadyTask {
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        self.preferred_queue
            .as_deref()
            .into_iter()
            .chain([&*self.queue])
    }

    pub(crate) fn subqueue(&self) -> Subqueue {
        if self.finish_tag.is_some() {
            Subqueue::Keyed
        } else {
            Subqueue::Unkeyed
        }
    }

    pub(crate) fn position(&self, process: &[u8], number: u64) -> Bytes {
        let encode = |order: &[u8]| -> Bytes {
            let priority = [!self.priority];
            [&priority[..], order, name(process), &number.to_be_bytes()]
                .concat()
                .into()
        };
        match self.finish_tag {
            Some(tag) => {
                let order = [tag.number, self.ready_ms, tag.key_hash].map(u64::to_be_bytes);
                encode(order.as_flattened())
            }
            None => encode(&self.ready_ms.to_be_bytes()),
        }
    }
}

/// Each queue has separate subqueues for the tasks with and without a fairness key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Subqueue {
    Unkeyed,
    Keyed,
}

/// The decoded position of a task.
pub struct TaskPosition<'p> {
    pub priority: u8,
    pub finish_tag: Option<FinishTag>,
    pub ready_ms: u64,
    /// The name of the process.
    pub name: &'p [u8],
    pub number: u64,
}

impl Subqueue {
    pub const ALL: [Self; 2] = [Self::Unkeyed, Self::Keyed];

    pub fn parse(self, position: &[u8]) -> Option<TaskPosition<'_>> {
        let (priority, mut rest) = position.split_first()?;
        let mut next_field = || rest.try_get_u64().ok();
        let (ready_ms, finish_tag) = match self {
            Self::Unkeyed => (next_field()?, None),
            Self::Keyed => {
                let number = next_field()?;
                let ready_ms = next_field()?;
                let key_hash = next_field()?;
                (ready_ms, Some(FinishTag { key_hash, number }))
            }
        };
        let (name, number) = rest.split_last_chunk()?;
        Some(TaskPosition {
            priority: !priority,
            finish_tag,
            ready_ms,
            name,
            number: u64::from_be_bytes(*number),
        })
    }

    /// Narrows the range of all tasks of a partition to those with a fairness key.
    pub fn keyed_part(tasks: KeyRange) -> KeyRange {
        KeyRange::new(
            [&tasks.start[..], &KEYED_FLAG.to_be_bytes()].concat(),
            tasks.end,
        )
    }
}

/// Returns the queue and the position in the key of a task's row.
pub fn parse_task_key(key: &[u8]) -> Option<(&str, TaskPosition<'_>)> {
    let mut rest = key.get(3..)?;
    let length = rest.try_get_u16().ok()?;
    let subqueue = if length < KEYED_FLAG {
        Subqueue::Unkeyed
    } else {
        Subqueue::Keyed
    };
    let (queue, position) = rest.split_at_checked(usize::from(length & !KEYED_FLAG))?;
    Some((str::from_utf8(queue).ok()?, subqueue.parse(position)?))
}

pub fn timer_position(process: &[u8], at_ms: u64) -> Bytes {
    [&at_ms.to_be_bytes(), name(process)].concat().into()
}

/// Returns the time and the name of the process at a position. The empty position has the time 0.
pub fn parse_timer(position: &[u8]) -> (u64, &[u8]) {
    position
        .split_first_chunk()
        .map_or((0, &[]), |(at_ms, name)| (u64::from_be_bytes(*at_ms), name))
}

/// Returns the partition in the key of a head. In this file, `process` is always such a key.
pub fn partition(process: &[u8]) -> u8 {
    process[1]
}

/// Returns the part of a head's key after the keyspace, the partition and the kind.
fn name(process: &[u8]) -> &[u8] {
    &process[3..]
}

/// Returns the key of a row. `list` is the part between the partition and the position: the kind of the row, and for a
/// task also `LENGTH QUEUE`.
pub fn row_key(partition: u8, list: &[u8], position: &[u8]) -> Bytes {
    [&[PARTITIONED, partition], list, position].concat().into()
}

/// The kinds of the rows that store one type of process.
#[derive(Clone, Copy)]
pub struct ProcessRows {
    /// The head of a process that is running or has undelivered messages. This key identifies the process.
    pub open: u8,
    /// The head of any other process.
    pub closed: u8,
    pub timer: u8,
    pub task: u8,
}

impl ProcessRows {
    /// Returns both possible keys of a head. At most one of the rows exists.
    pub fn head_keys(self, process: &Bytes) -> Vec<Bytes> {
        vec![
            process.clone(),
            row_key(partition(process), &[self.closed], name(process)),
        ]
    }

    pub fn is_head(self, key: &[u8]) -> bool {
        matches!(key, [PARTITIONED, _, kind, ..] if [self.open, self.closed].contains(kind))
    }

    pub(crate) fn timer_key(self, process: &[u8], at_ms: u64) -> Bytes {
        row_key(
            partition(process),
            &[self.timer],
            &timer_position(process, at_ms),
        )
    }

    pub(crate) fn queue_list(self, queue: &str, subqueue: Subqueue) -> Vec<u8> {
        // Requests with names of more than 1,000 bytes are rejected.
        let mut length = queue.len() as u16;
        if subqueue == Subqueue::Keyed {
            length |= KEYED_FLAG;
        }
        [&[self.task][..], &length.to_be_bytes(), queue.as_bytes()].concat()
    }

    /// Adds the writes that replace the rows of `old` with those of `new`.
    pub fn write_index_entries(
        self,
        process: &[u8],
        old: &IndexEntries,
        new: &IndexEntries,
        writes: &mut Vec<TxnWrite>,
    ) {
        let old_rows = self.differing_rows(process, old, new);
        let new_rows = self.differing_rows(process, new, old);
        for key in old_rows.into_keys() {
            // A row that is overwritten needs no deletion.
            if !new_rows.contains_key(&key) {
                writes.push(TxnWrite::Delete { key });
            }
        }
        for (key, value) in new_rows {
            writes.push(TxnWrite::put(key, value));
        }
    }

    /// Returns the rows for the entries of `own` that `other` doesn't have.
    fn differing_rows(
        self,
        process: &[u8],
        own: &IndexEntries,
        other: &IndexEntries,
    ) -> BTreeMap<Bytes, Bytes> {
        let mut rows = BTreeMap::new();
        if let Some(at_ms) = own.timer_ms
            && own.timer_ms != other.timer_ms
        {
            rows.insert(self.timer_key(process, at_ms), Bytes::new());
        }
        for (number, task) in &own.tasks {
            if other.tasks.get(number) == Some(task) {
                continue;
            }
            let key = row_key(
                partition(process),
                &self.queue_list(&task.queue, task.subqueue()),
                &task.position(process, *number),
            );
            rows.insert(key, Bytes::copy_from_slice(&task.size_bytes.to_be_bytes()));
        }
        rows
    }
}

/// The stored timer of a process, and its ready tasks by their numbers.
#[derive(Default)]
pub struct IndexEntries {
    pub(crate) timer_ms: Option<u64>,
    pub(crate) tasks: BTreeMap<u64, ReadyTask>,
}

impl IndexEntries {
    pub fn new(
        timer: Option<ProcessTimer>,
        tasks: impl IntoIterator<Item = (u64, ReadyTask)>,
    ) -> Self {
        Self {
            timer_ms: timer.map(|timer| timer.stored_ms),
            tasks: tasks.into_iter().collect(),
        }
    }

    /// Removes and returns the timer and the given tasks. `None` stands for all tasks.
    pub(crate) fn take(&mut self, numbers: Option<&[u64]>) -> Self {
        let Some(numbers) = numbers else {
            return std::mem::take(self);
        };
        let tasks = numbers
            .iter()
            .filter_map(|number| self.tasks.remove_entry(number))
            .collect();
        Self {
            timer_ms: self.timer_ms.take(),
            tasks,
        }
    }

    /// The inverse of [`take`](Self::take).
    pub(crate) fn put(&mut self, part: Self) {
        self.timer_ms = part.timer_ms;
        self.tasks.extend(part.tasks);
    }
}
