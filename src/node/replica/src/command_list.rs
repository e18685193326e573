//! Executes a list with the commands of many transactions.
//!
//! No item of a list ever waits for another transaction, so one reply can answer them all. An item that would have to
//! wait is returned to its coordinator, which sends it again in a call of its own:
//!
//! ```text
//! list        decide 1   forget 2   prepare 3   prepare 4
//! commands    cleanup [decide 1, forget 2]   prepare 3   prepare 4
//! reply       decided    forgotten  prepared    send alone: a key is locked by transaction 5
//! ```
//!
//! The items that only carry out a decision are combined into one *cleanup* command.
//! A *place* remembers the position of an item in the list, and what must be done when its outcome is known.

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::lock_waits::holds_locks_elsewhere;
use crate::replica::Replica;
use crate::sequencer::{WritePermit, initial_budget};
use kvorum_shard::ShardCommand;
use kvorum_types::{
    Decision, Lock, Operation, Outcome, Refusal, Result, Timestamp, TxnCommand, TxnId, TxnListItem,
    TxnOutcome,
};

/// The result of one item.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum ItemReply {
    Outcome(TxnOutcome),
    /// The command needs a call of its own, because it must wait, needs a larger budget, or has failed. It may have
    /// taken effect.
    SendAlone {
        blocked_by: Option<Box<Lock>>,
    },
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ListReply {
    /// One reply for each item.
    pub items: Vec<ItemReply>,
    /// Whether the shard has unreplicated locks. Their waiters don't report the locks of transactions, so the
    /// coordinator should not delay the release of these.
    pub has_waiters: bool,
}

/// An item of the cleanup command.
struct CleanupPlace {
    position: usize,
    /// The transaction, if the item stores its writes in this shard.
    committed: Option<TxnId>,
}

/// An item that is a command of its own.
struct CommandPlace<'a> {
    position: usize,
    /// Only needed while the shard has unreplicated locks.
    admission: Option<Box<Admission<'a>>>,
}

/// The permit with which a command has passed the unreplicated locks. It is ended with the command's outcome.
struct Admission<'a> {
    permit: WritePermit<'a>,
    operation: Operation,
}

/// Returns whether a command stores the writes of a transaction that was committed earlier.
fn stores_commit(command: &TxnCommand) -> bool {
    use TxnCommand::{Decide, ResolveLocks};
    matches!(
        command,
        Decide { .. }
            | ResolveLocks {
                decision: Decision::Committed { .. },
                ..
            }
    )
}

/// Creates the command for an operation. The sequencer sets its timestamp.
fn command_of(txn: TxnId, operation: Operation) -> ShardCommand {
    ShardCommand {
        budget: initial_budget(&operation),
        may_wait_for_younger: holds_locks_elsewhere(&operation),
        ..ShardCommand::new(txn, Timestamp::ZERO, operation)
    }
}

impl Replica {
    /// Makes one attempt to execute each item, without waiting for locks.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the shard. `Unavailable` at the deadline, after which any item may take effect.
    pub async fn execute_list(
        &self,
        items: Vec<TxnListItem>,
        deadline: Instant,
    ) -> Result<ListReply> {
        // If the leader failed while the shard was hibernating, this starts the election of a new leader.
        self.group.mark_used();
        self.check_leads()?;
        let has_waiters = self.has_unreplicated_locks();
        // The tombstones of a deleted range need a check of the disk space.
        let has_deletions = self.group.state().counts.deletion_locks > 0;
        let mut replies = vec![ItemReply::SendAlone { blocked_by: None }; items.len()];

        // Sort the items into the cleanup and commands of their own. Items that are skipped keep the reply `SendAlone`.
        let mut cleanup = Vec::new();
        let mut cleanup_places = Vec::new();
        let mut commands = Vec::new();
        let mut command_places = Vec::new();
        for (position, item) in items.into_iter().enumerate() {
            if !item.command.is_cleanup() {
                let command = command_of(item.txn, Operation::Txn(item.command));
                if let Some(place) = self.admit(&command, position, has_waiters).await {
                    commands.push(command);
                    command_places.push(place);
                }
                continue;
            }

            let stores_commit = stores_commit(&item.command);
            if stores_commit && has_deletions {
                continue;
            }
            let committed = stores_commit.then_some(item.txn);
            cleanup_places.push(CleanupPlace {
                position,
                committed,
            });
            cleanup.push(item);
        }

        // The cleanup comes first, because the other commands may need its keys.
        if let Some(first) = cleanup.first() {
            commands.insert(0, command_of(first.txn, Operation::Cleanup(cleanup)));
        }

        let outcomes = self.sequencer.execute_list(commands, deadline).await?;

        // Put each outcome at the position of its item.
        let mut outcomes = outcomes.into_iter();
        if !cleanup_places.is_empty()
            && let Some(Outcome::Cleanup(of_items)) = outcomes.next().flatten()
        {
            for (place, outcome) in cleanup_places.into_iter().zip(of_items) {
                if let Some(outcome) = outcome {
                    replies[place.position] = self.end_cleanup(place.committed, outcome);
                }
            }
        }
        for (place, outcome) in command_places.into_iter().zip(outcomes) {
            if let Some(outcome) = outcome {
                replies[place.position] = self.end_command(place.admission, outcome);
            }
        }
        Ok(ListReply {
            items: replies,
            has_waiters,
        })
    }

    /// Returns `None` if the command would have to wait for memory, or would overtake a waiter (rule R9).
    async fn admit(
        &self,
        command: &ShardCommand,
        position: usize,
        has_waiters: bool,
    ) -> Option<CommandPlace<'_>> {
        let ShardCommand {
            id,
            operation,
            budget,
            ..
        } = command;
        if !budget.is_small() || self.sequencer.locks.join_others(*id, operation).is_some() {
            return None;
        }
        let mut admission = None;
        if has_waiters {
            let without_waiting = Instant::now();
            let locks = &self.unreplicated_locks;
            let permit = Box::pin(locks.admit(*id, operation, without_waiting)).await?;
            admission = Some(Box::new(Admission {
                permit,
                operation: operation.clone(),
            }));
        }
        self.recent_writes.record_write(operation);
        Some(CommandPlace {
            position,
            admission,
        })
    }

    /// Returns the reply to an item of the cleanup. A `committed` transaction no longer needs its unreplicated locks.
    fn end_cleanup(&self, committed: Option<TxnId>, outcome: TxnOutcome) -> ItemReply {
        if let Some(txn) = committed
            && self.unreplicated_locks.is_used()
        {
            self.unreplicated_locks.release(txn.unique);
        }
        ItemReply::Outcome(outcome)
    }

    fn end_command(&self, admission: Option<Box<Admission<'_>>>, outcome: Outcome) -> ItemReply {
        if let Some(admission) = admission {
            admission.permit.end(&admission.operation, &outcome);
        }
        self.report_aborting_lock(&outcome);
        match outcome {
            Outcome::Txn(outcome) => ItemReply::Outcome(outcome),
            Outcome::Refused(Refusal::Locked(lock)) => ItemReply::SendAlone {
                blocked_by: Some(Box::new(lock)),
            },
            _ => ItemReply::SendAlone { blocked_by: None },
        }
    }
}
