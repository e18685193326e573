//! The commands that have passed the [unreplicated locks](crate::sequencer::UnreplicatedLocks), and have no outcome yet.
//!
//! A new lock stops only later commands. An earlier one can still write the key after the lock's owner has read it:
//!
//! ```text
//! put k   passes the locks ── waits for a batch ─────────── written at 12
//! T                            locks k ── reads k at 11 ─────────────────── conflict
//! ```
//!
//! In a steady stream of writes, this could happen to every attempt of a transaction. So a retry waits for the earlier commands
//! before it reads (rule R9 in docs/architecture/rules.md). A first attempt doesn't wait, because most commands use other keys.
//! The wait is like a grace period of [read-copy-update](https://www.kernel.org/doc/html/latest/RCU/whatisRCU.html).
//!
//! A command with several keys may still be waiting for the unreplicated lock on another key. It isn't counted yet, so it can
//! cause a further conflict.

use std::collections::BTreeMap;

use tokio::sync::watch;

use kvorum_types::{KeyRange, Operation};

#[derive(Default)]
pub struct RunningCommands {
    tickets: watch::Sender<Tickets>,
}

/// Each command gets the next number.
#[derive(Default)]
struct Tickets {
    next: u64,
    running: BTreeMap<u64, CommandScope>,
}

/// The keys whose locks wait for a command.
enum CommandScope {
    /// The command is expected to end with its batch, so its keys are not recorded.
    AllKeys,
    /// The command has met the lock of a prepared transaction, so it may take seconds. The ranges are sorted and merged.
    Ranges(Vec<KeyRange>),
}

impl CommandScope {
    fn overlaps(&self, locked: &[KeyRange]) -> bool {
        let Self::Ranges(ranges) = self else {
            return true;
        };
        locked
            .iter()
            .any(|range| !range.overlapping(ranges).is_empty())
    }
}

impl RunningCommands {
    /// Counts a command, or a list of commands, as running until the result is dropped.
    pub(crate) fn enter(&self) -> RunningCommand<'_> {
        let mut ticket = 0;
        self.tickets.send_if_modified(|tickets| {
            ticket = tickets.next;
            tickets.next += 1;
            tickets.running.insert(ticket, CommandScope::AllKeys);
            // A new command ends no wait.
            false
        });
        RunningCommand {
            tickets: &self.tickets,
            ticket,
        }
    }

    /// Waits for the commands that are running now and may write in `locked`, but not for later ones. The caller must limit
    /// the time.
    pub async fn wait_for_earlier(&self, locked: &[KeyRange]) {
        let mut receiver = self.tickets.subscribe();
        let first_later = receiver.borrow().next;
        let have_ended = |tickets: &Tickets| {
            let mut earlier = tickets.running.range(..first_later);
            !earlier.any(|(_, scope)| scope.overlaps(locked))
        };
        let waited = receiver.wait_for(have_ended).await;
        assert!(waited.is_ok(), "the sender outlives this call");
    }
}

pub(crate) struct RunningCommand<'a> {
    tickets: &'a watch::Sender<Tickets>,
    ticket: u64,
}

impl RunningCommand<'_> {
    /// Stops delaying the locks on keys that `operation` doesn't use. Call this before a long wait.
    pub(crate) fn limit_to(&self, operation: &Operation) {
        let keys = operation.keys().into_iter().cloned();
        let ranges = keys.map(KeyRange::single).chain(operation.spans());
        let scope = CommandScope::Ranges(KeyRange::merge(ranges.collect()));
        self.change(|tickets| drop(tickets.running.insert(self.ticket, scope)));
    }

    /// Makes a change that can end a wait.
    fn change(&self, change: impl FnOnce(&mut Tickets)) {
        self.tickets.send_if_modified(|tickets| {
            change(tickets);
            self.tickets.receiver_count() > 0
        });
    }
}

impl Drop for RunningCommand<'_> {
    fn drop(&mut self) {
        self.change(|tickets| drop(tickets.running.remove(&self.ticket)));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    fn lock(key: &'static str) -> [KeyRange; 1] {
        [KeyRange::single(key.into())]
    }

    #[tokio::test]
    async fn a_wait_ends_with_the_earlier_commands_in_any_order() {
        for is_reversed in [false, true] {
            let commands = RunningCommands::default();
            let mut earlier = vec![commands.enter(), commands.enter()];
            if is_reversed {
                earlier.reverse();
            }

            let locked = lock("k");
            let mut wait = pin!(commands.wait_for_earlier(&locked));
            assert!(poll!(&mut wait).is_pending());
            let _later = commands.enter();
            earlier.pop();
            assert!(poll!(&mut wait).is_pending());
            earlier.pop();
            assert!(poll!(&mut wait).is_ready());
        }
    }

    #[tokio::test]
    async fn a_blocked_command_delays_only_the_locks_on_its_keys() {
        let commands = RunningCommands::default();
        let blocked = commands.enter();
        let own_key = lock("k");
        let other_key = lock("x");
        let mut own_wait = pin!(commands.wait_for_earlier(&own_key));
        let mut other_wait = pin!(commands.wait_for_earlier(&other_key));
        assert!(poll!(&mut other_wait).is_pending());

        blocked.limit_to(&Operation::Delete { key: "k".into() });
        assert!(poll!(&mut other_wait).is_ready());
        assert!(poll!(&mut own_wait).is_pending());
        drop(blocked);
        assert!(poll!(&mut own_wait).is_ready());
    }
}
