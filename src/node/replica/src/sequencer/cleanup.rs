//! The cleanup commands of committed transactions, which are piggybacked on the log entries of other commands.
//!
//! No client waits for `Decide`, `ResolveLocks` or `Forget`. So in a busy shard, they don't start a batch, but join
//! the next one:
//!
//! ```text
//! primary's shard   [prepare 1]   [decide 1, prepare 2]   [decide 2, prepare 3]    [forget 1, decide 3, prepare 4]
//! other shard       [prepare 1]   [prepare 2]             [resolve 1, prepare 3]   [resolve 2, prepare 4]
//! ```
//!
//! A command starts a batch after [`MAX_DELAY`], or when its transaction is *expedited* because another request has found
//! one of its locks. The commit protocol allows any delay of any command, so none of this affects correctness.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::{MAX_BATCH_COMMANDS, QueuedCommand};
use kvorum_types::TxnId;

/// How long a command waits for another one. A lock waits for two commands in a row, and must not expire meanwhile.
pub const MAX_DELAY: Duration = Duration::from_millis(250);
/// A shard is busy if its last batches, this many, began at an average interval of at most half of [`MAX_DELAY`].
const RECENT_BATCHES: usize = 8;
/// A transaction can be expedited before its command arrives. A shard remembers this many.
const MAX_EXPEDITED: usize = 64;

#[derive(Default)]
pub struct CleanupQueue {
    commands: Vec<QueuedCommand>,
    expedited: VecDeque<TxnId>,
    /// When the last batches began, except those that had only cleanup commands. Oldest first.
    batches: VecDeque<Instant>,
}

impl CleanupQueue {
    /// Keeps a command for the next batch, or returns it if it should start a batch itself.
    pub fn defer(&mut self, queued: QueuedCommand, now: Instant) -> Option<QueuedCommand> {
        let is_urgent = queued.command.operation.ends_txn()
            && (!self.is_busy(now) || self.expedited.contains(&queued.command.id));
        if is_urgent || self.commands.len() >= MAX_BATCH_COMMANDS {
            return Some(queued);
        }
        self.commands.push(queued);
        None
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.batches.len() == RECENT_BATCHES && now <= self.batches[0] + MAX_DELAY / 2 * RECENT_BATCHES as u32
    }

    /// Ensures that the next command that releases a transaction's locks is not deferred. Returns `false` if this was
    /// already the case.
    pub fn expedite(&mut self, txn: TxnId) -> bool {
        let is_new = !self.expedited.contains(&txn);
        if is_new {
            push_bounded(&mut self.expedited, txn, MAX_EXPEDITED);
        }
        is_new
    }

    /// Removes a command of a transaction, so that it can start a batch.
    pub fn take(&mut self, txn: TxnId) -> Option<QueuedCommand> {
        let at = self.commands.iter().position(|queued| queued.command.id == txn)?;
        Some(self.commands.remove(at))
    }

    pub fn take_all(&mut self) -> Vec<QueuedCommand> {
        std::mem::take(&mut self.commands)
    }

    /// Records the start of a batch that has other commands than cleanup commands.
    pub fn record_batch(&mut self, now: Instant) {
        push_bounded(&mut self.batches, now, RECENT_BATCHES);
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max_length: usize) {
    if queue.len() == max_length {
        queue.pop_front();
    }
    queue.push_back(item);
}
