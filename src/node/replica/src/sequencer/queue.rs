//! The commands that wait for the next batch.
//!
//! A small command must not wait behind many large ones, whose *budgets* let them write more rows. So each kind has its own
//! queue, and a batch usually takes commands from both. If the large commands are enough for a *full* batch, which takes long
//! to evaluate, the waiting small ones first get a batch of their own. So a small command waits for about one large command,
//! however many of them are queued:
//!
//! ```text
//! batches   [L1]   [a b]   [L2 c]   [d]   [L3]      a and b have arrived during L1
//! ```
//!
//! A caller can give up while its command is queued. The caller and the sequencer then race to *claim* the command:
//!
//! ```text
//! the caller is first      the command never runs      "nothing was done"
//! the sequencer is first   the command is evaluated    its result, or "undetermined" at the deadline
//! ```
//!
//! A *list* is several commands with one reply. Its commands can't be withdrawn by a claim.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio::time::error::Elapsed;

use crate::tuning;
use kvorum_disk_policy::budget::max_batch_bytes;
use kvorum_shard::{CommandResult, ShardCommand};
use kvorum_types::{Error, Outcome, Result};

/// Boxed, because the struct is large, and is moved through three queues.
pub type BoxedCommand = Box<ShardCommand>;

pub struct QueuedCommand {
    pub command: BoxedCommand,
    pub caller: CommandCaller,
}

impl QueuedCommand {
    /// Returns the sequencer's side and the caller's side of a command. `rows` is held until the command has a result.
    pub fn new(
        command: ShardCommand,
        deadline: Instant,
        rows: Option<OwnedSemaphorePermit>,
    ) -> (Self, PendingResult) {
        let (result, receiver) = oneshot::channel();
        let claimed = Arc::<AtomicBool>::default();
        let reply_to = ReplyTarget::Single {
            result,
            claimed: claimed.clone(),
            _rows: rows,
        };
        let caller = CommandCaller { deadline, reply_to };
        let queued = Self {
            command: Box::new(command),
            caller,
        };
        (queued, PendingResult { receiver, claimed })
    }

    /// Returns commands that share one reply. It is sent when each of them has a result, or was dropped.
    pub fn list(
        commands: Vec<ShardCommand>,
        deadline: Instant,
    ) -> (Vec<Self>, oneshot::Receiver<ListResults>) {
        let (sender, receiver) = oneshot::channel();
        let list = Arc::new(ListReply {
            results: Mutex::new(vec![None; commands.len()]),
            sender: Some(sender),
        });
        let queued = commands.into_iter().enumerate().map(|(position, command)| {
            let reply_to = ReplyTarget::List {
                list: list.clone(),
                position,
            };
            Self {
                command: Box::new(command),
                caller: CommandCaller { deadline, reply_to },
            }
        });
        (queued.collect(), receiver)
    }
}

/// A message in the sequencer's channel.
pub enum Submitted {
    Single(QueuedCommand),
    List(Vec<QueuedCommand>),
}

/// The outcome of each command of a list. A command without one may still have taken effect.
pub type ListResults = Vec<Option<Outcome>>;

/// Collects the outcomes of a list, and sends them when it is dropped.
struct ListReply {
    results: Mutex<ListResults>,
    sender: Option<oneshot::Sender<ListResults>>,
}

impl Drop for ListReply {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // An error means that the caller has already given up.
            let _ = sender.send(std::mem::take(self.results.get_mut()));
        }
    }
}

/// The caller's side of a queued command.
pub struct PendingResult {
    pub receiver: oneshot::Receiver<Result<CommandResult>>,
    claimed: Arc<AtomicBool>,
}

impl PendingResult {
    /// Converts the end of the wait for `receiver`: a result, a closed channel, or a timeout. Without a result, withdraws
    /// the command unless a batch has claimed it.
    pub fn result(
        self,
        received: Result<Result<Result<CommandResult>, RecvError>, Elapsed>,
    ) -> Result<CommandResult> {
        if let Ok(Ok(result)) = received {
            return result;
        }

        // If this side claims the command first, no batch will execute it.
        let was_claimed = self.claimed.swap(true, Ordering::AcqRel);
        if !was_claimed {
            return Err(not_proposed());
        }

        let has_timed_out = received.is_err();
        if has_timed_out {
            return Err(Error::undetermined(
                "the outcome of the command was not known before the deadline: it may still take effect. \
                 Retry with the same request ID, or read the data before repeating the command",
            ));
        }
        Err(Error::undetermined(
            "the node stopped before the outcome of the command was known: the command may have taken effect",
        ))
    }
}

pub fn not_proposed() -> Error {
    Error::unavailable("the command was not started before the deadline. Nothing was done: retry")
}

/// The caller that waits for the result of a command.
pub struct CommandCaller {
    deadline: Instant,
    reply_to: ReplyTarget,
}

enum ReplyTarget {
    Single {
        result: oneshot::Sender<Result<CommandResult>>,
        /// Set by the sequencer just before it evaluates the command, or by the caller when it gives up. The
        /// command is executed only if the sequencer sets the flag first.
        claimed: Arc<AtomicBool>,
        /// For a large command: its part of the node's limit on the rows that are being written.
        _rows: Option<OwnedSemaphorePermit>,
    },
    /// The caller of a list never reports that nothing was done, so it needs no flag.
    List {
        list: Arc<ListReply>,
        position: usize,
    },
}

impl CommandCaller {
    /// Whether the caller no longer waits.
    fn is_gone(&self, now: Instant) -> bool {
        let is_closed = match &self.reply_to {
            ReplyTarget::Single { result, .. } => result.is_closed(),
            ReplyTarget::List { list, .. } => {
                list.sender.as_ref().is_none_or(oneshot::Sender::is_closed)
            }
        };
        is_closed || self.deadline <= now
    }

    /// Claims the command for the sequencer, so that its caller can no longer withdraw it. Returns false if the caller
    /// has withdrawn it already. The command must then not be executed.
    fn try_claim(&self) -> bool {
        match &self.reply_to {
            ReplyTarget::Single { claimed, .. } => !claimed.swap(true, Ordering::AcqRel),
            ReplyTarget::List { .. } => true,
        }
    }

    /// Lets the caller withdraw the command again, because it returns to the queue without having had an effect.
    fn unclaim(&self) {
        if let ReplyTarget::Single { claimed, .. } = &self.reply_to {
            claimed.store(false, Ordering::Release);
        }
    }

    pub fn reply(self, reply: Result<CommandResult>) {
        match self.reply_to {
            // An error means that the caller has already given up.
            ReplyTarget::Single { result, .. } => drop(result.send(reply)),
            // A list carries no errors. The caller sends such a command again on its own, and then learns the reason.
            ReplyTarget::List { list, position } => {
                if let Ok(CommandResult::Outcome(outcome)) = reply {
                    list.results.lock()[position] = Some(outcome);
                }
            }
        }
    }
}

/// The commands of one batch. Each has its caller at the same position.
pub struct CommandBatch {
    pub commands: Vec<BoxedCommand>,
    pub callers: Vec<CommandCaller>,
}

impl CommandBatch {
    fn push(&mut self, queued: QueuedCommand) {
        self.commands.push(queued.command);
        self.callers.push(queued.caller);
    }

    /// Claims the commands, and removes those whose callers have given up. Until then, a caller can still tell its client that
    /// nothing was done.
    pub fn claim(&mut self) {
        let mut position = 0;
        while position < self.callers.len() {
            let is_claimed = self.callers[position].try_claim();
            if is_claimed {
                position += 1;
            } else {
                self.commands.remove(position);
                self.callers.remove(position);
            }
        }
    }
}

pub fn fail_all(callers: impl IntoIterator<Item = CommandCaller>, error: &Error) {
    for caller in callers {
        caller.reply(Err(error.clone()));
    }
}

/// A large command, with the amounts that are too expensive to compute repeatedly.
struct LargeCommand {
    queued: QueuedCommand,
    keys: usize,
    request_bytes: usize,
}

impl LargeCommand {
    fn new(queued: QueuedCommand) -> Self {
        Self {
            keys: queued.command.operation.key_count(),
            request_bytes: queued.command.operation.size_bytes(),
            queued,
        }
    }
}

#[derive(Default)]
pub struct WaitingCommands {
    small: VecDeque<QueuedCommand>,
    large: VecDeque<LargeCommand>,
    /// Whether the previous batch has left large commands waiting without taking any.
    has_skipped_large: bool,
}

impl WaitingCommands {
    pub fn len(&self) -> usize {
        self.small.len() + self.large.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the large commands are enough for a full batch.
    pub fn has_full_batch(&self) -> bool {
        let (mut keys, mut request_bytes) = (0, 0);
        self.large.iter().any(|large| {
            keys += large.keys;
            request_bytes += large.request_bytes;
            keys >= tuning::MAX_LARGE_KEYS || request_bytes >= tuning::MAX_LARGE_BYTES
        })
    }

    fn push(&mut self, queued: QueuedCommand) {
        if queued.command.budget.is_small() {
            self.small.push_back(queued);
        } else {
            self.large.push_back(LargeCommand::new(queued));
        }
    }

    pub fn receive(&mut self, submitted: Submitted) {
        match submitted {
            Submitted::Single(queued) => self.push(queued),
            Submitted::List(list) => {
                for queued in list {
                    self.push(queued);
                }
            }
        }
    }

    /// Puts commands back that didn't fit into their batch. They come first in the next one.
    pub fn put_back(&mut self, deferred: Vec<QueuedCommand>) {
        for queued in &deferred {
            queued.caller.unclaim();
        }
        for queued in deferred.into_iter().rev() {
            if queued.command.budget.is_small() {
                self.small.push_front(queued);
            } else {
                self.large.push_front(LargeCommand::new(queued));
            }
        }
    }

    /// Drops the commands whose callers have given up. The callers return the error themselves.
    pub fn drop_abandoned(&mut self, now: Instant) {
        self.small.retain(|queued| !queued.caller.is_gone(now));
        self.large.retain(|large| !large.queued.caller.is_gone(now));
    }

    pub fn fail_all(&mut self, error: &Error) {
        let all = self
            .small
            .drain(..)
            .chain(self.large.drain(..).map(|large| large.queued));
        fail_all(all.map(|queued| queued.caller), error);
    }

    /// Removes the commands for the next batch. `disk_room_bytes` is called only if a large command waits.
    pub fn take_batch(
        &mut self,
        now: Instant,
        disk_room_bytes: impl FnOnce() -> u64,
    ) -> CommandBatch {
        let capacity = self.len().min(tuning::MAX_BATCH_COMMANDS);
        let mut batch = CommandBatch {
            commands: Vec::with_capacity(capacity),
            callers: Vec::with_capacity(capacity),
        };
        self.take_small(&mut batch, now);

        self.has_skipped_large =
            !self.has_skipped_large && !batch.commands.is_empty() && self.has_full_batch();
        if !self.has_skipped_large && !self.large.is_empty() {
            let part_bytes = max_batch_bytes(disk_room_bytes());
            let max_budgets_bytes = part_bytes.clamp(1, tuning::MAX_BUDGETS_BYTES as u64) as usize;
            self.take_large(&mut batch, now, max_budgets_bytes);
        }
        batch
    }

    fn take_small(&mut self, batch: &mut CommandBatch, now: Instant) {
        let mut requests_bytes = 0;
        while batch.commands.len() < tuning::MAX_BATCH_COMMANDS
            && requests_bytes < tuning::MAX_REQUESTS_BYTES
            && let Some(queued) = self.small.pop_front()
        {
            if !queued.caller.is_gone(now) {
                requests_bytes += queued.command.operation.size_bytes();
                batch.push(queued);
            }
        }
    }

    fn take_large(&mut self, batch: &mut CommandBatch, now: Instant, max_budgets_bytes: usize) {
        let (mut keys, mut requests_bytes, mut budgets_bytes) = (0, 0, 0);
        while keys < tuning::MAX_LARGE_KEYS
            && requests_bytes < tuning::MAX_LARGE_BYTES
            && budgets_bytes < max_budgets_bytes
            && let Some(large) = self.large.pop_front()
        {
            if !large.queued.caller.is_gone(now) {
                keys += large.keys;
                requests_bytes += large.request_bytes;
                budgets_bytes += large.queued.command.budget.written_bytes;
                batch.push(large.queued);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use kvorum_shard::CommandBudget;
    use kvorum_types::{Operation, RequestId, Timestamp};

    #[test]
    fn a_small_command_does_not_wait_for_all_earlier_large_ones() {
        let mut waiting = WaitingCommands::default();
        let mut receivers = Vec::new();
        let now = Instant::now();
        let budgets =
            std::iter::repeat_n(CommandBudget::LARGEST, 100).chain([CommandBudget::SMALL]);
        for (budget, unique) in budgets.zip(0..) {
            let id = RequestId {
                seen_ts: Timestamp::ZERO,
                unique,
            };
            let command =
                ShardCommand::new(id, Timestamp::ZERO, Operation::Delete { key: "a".into() });
            let (queued, receiver) = QueuedCommand::new(
                ShardCommand { budget, ..command },
                now + Duration::from_secs(1),
                None,
            );
            waiting.push(queued);
            receivers.push(receiver);
        }
        drop(receivers.remove(0));
        let commands = waiting.take_batch(now, || u64::MAX).commands;
        assert_eq!(
            commands
                .iter()
                .map(|command| command.id.unique)
                .collect::<Vec<_>>(),
            [100, 1]
        );
    }

    #[test]
    fn small_commands_pass_a_full_batch_but_never_starve_it() {
        let mut waiting = WaitingCommands::default();
        let now = Instant::now();
        let mut receivers = Vec::new();
        let mut submit = |waiting: &mut WaitingCommands, keys: usize| {
            let id = RequestId {
                seen_ts: Timestamp::ZERO,
                unique: 0,
            };
            let operation = Operation::Expire {
                keys: vec!["a".into(); keys],
                now_unix_ms: 0,
            };
            let command = ShardCommand {
                budget: CommandBudget::initial(&operation),
                ..ShardCommand::new(id, Timestamp::ZERO, operation)
            };
            let (queued, receiver) =
                QueuedCommand::new(command, now + Duration::from_secs(1), None);
            waiting.push(queued);
            receivers.push(receiver);
        };
        for keys in [1000, 600, 600, 50, 50] {
            submit(&mut waiting, keys);
        }
        let mut batches = Vec::new();
        while !waiting.is_empty() {
            submit(&mut waiting, 1);
            let commands = waiting.take_batch(now, || u64::MAX).commands;
            let keys = commands.iter().map(|command| command.operation.key_count());
            batches.push(keys.collect::<Vec<_>>());
        }
        let expected: [&[usize]; 5] = [&[1], &[1, 1000], &[1], &[1, 600, 600], &[1, 50, 50]];
        assert_eq!(batches, expected);
    }

    #[test]
    fn large_commands_share_an_entry_only_if_the_disk_has_plenty_of_room() {
        let mut waiting = WaitingCommands::default();
        let now = Instant::now();
        let mut receivers = Vec::new();
        for unique in 0..100 {
            let id = RequestId {
                seen_ts: Timestamp::ZERO,
                unique,
            };
            let command =
                ShardCommand::new(id, Timestamp::ZERO, Operation::Delete { key: "a".into() });
            let budget = CommandBudget::SMALL.larger();
            let deadline = now + Duration::from_secs(1);
            let (queued, receiver) =
                QueuedCommand::new(ShardCommand { budget, ..command }, deadline, None);
            waiting.push(queued);
            receivers.push(receiver);
        }
        let taken = |room_mib: u64| waiting.take_batch(now, || room_mib << 20).commands.len();
        assert_eq!([0, 30, 128, 100_000].map(taken), [1, 1, 4, 16]);
    }
}
