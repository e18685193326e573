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
//! before it reads (rule R9 in docs/architecture/rules.md). A first attempt doesn't, because most of them use other keys.

use std::collections::BTreeSet;

use tokio::sync::watch;

#[derive(Default)]
pub struct RunningCommands {
    tickets: watch::Sender<Tickets>,
}

/// Each command gets the next number.
#[derive(Default)]
struct Tickets {
    next: u64,
    running: BTreeSet<u64>,
}

impl RunningCommands {
    /// Counts a command, or a list of commands, as running until the result is dropped.
    pub(crate) fn enter(&self) -> RunningCommand<'_> {
        let mut ticket = 0;
        self.tickets.send_if_modified(|tickets| {
            ticket = tickets.next;
            tickets.next += 1;
            tickets.running.insert(ticket);
            // A new command ends no wait.
            false
        });
        RunningCommand {
            tickets: &self.tickets,
            ticket,
        }
    }

    /// Waits for the commands that are running now, but not for later ones. The caller must limit the time.
    pub async fn wait_for_earlier(&self) {
        let mut receiver = self.tickets.subscribe();
        let first_later = receiver.borrow().next;
        let have_ended = |tickets: &Tickets| tickets.running.range(..first_later).next().is_none();
        let waited = receiver.wait_for(have_ended).await;
        assert!(waited.is_ok(), "the sender outlives this call");
    }
}

pub(crate) struct RunningCommand<'a> {
    tickets: &'a watch::Sender<Tickets>,
    ticket: u64,
}

impl Drop for RunningCommand<'_> {
    fn drop(&mut self) {
        self.tickets.send_if_modified(|tickets| {
            let was_oldest = tickets.running.first() == Some(&self.ticket);
            tickets.running.remove(&self.ticket);
            was_oldest && self.tickets.receiver_count() > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_wait_ends_with_the_earlier_commands_in_any_order() {
        for is_reversed in [false, true] {
            let commands = RunningCommands::default();
            let mut earlier = vec![commands.enter(), commands.enter()];
            if is_reversed {
                earlier.reverse();
            }

            let mut wait = pin!(commands.wait_for_earlier());
            assert!(poll!(&mut wait).is_pending());
            let _later = commands.enter();
            earlier.pop();
            assert!(poll!(&mut wait).is_pending());
            earlier.pop();
            assert!(poll!(&mut wait).is_ready());
        }
    }
}
