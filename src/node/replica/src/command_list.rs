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
//! The numbers are transactions. The items that only carry out a commit or an abort are combined into one *cleanup* command.
//! Each other item becomes a separate command. A `ListPlan` remembers their positions in the list, so that the outcomes can
//! be put back in order.
//!
//! Three things can make an item wait:
//!
//! - The lock of a prepared transaction, or an earlier command that already waits for such a lock on the same keys.
//! - An *unreplicated lock*, which exists only in the leader's memory. A command that has passed these locks holds a
//!   *permit* until its outcome is known.
//! - Memory. A command's *budget* limits the rows that it may write, and a large budget must first be reserved.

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
    /// Whether the shard has unreplicated locks. Requests that wait for them don't ask any coordinator to hurry, so the
    /// coordinator should release the locks of its transactions without delay.
    pub has_waiters: bool,
}

/// The commands that execute a list. Items that must be sent alone are left out.
#[derive(Default)]
struct ListPlan<'a> {
    /// The cleanup command if it has items, and then one command for each of `separate_items`.
    commands: Vec<ShardCommand>,
    cleanup_items: Vec<CleanupItem>,
    separate_items: Vec<SeparateItem<'a>>,
}

/// An item of the cleanup command.
struct CleanupItem {
    position: usize,
    /// The transaction, if the item stores its writes in this shard.
    committed: Option<TxnId>,
}

/// An item that is a command of its own.
struct SeparateItem<'a> {
    position: usize,
    /// Only needed while the shard has unreplicated locks.
    admission: Option<Box<Admission<'a>>>,
}

/// The permit with which a command has passed the unreplicated locks. It is ended with the command's outcome.
struct Admission<'a> {
    permit: WritePermit<'a>,
    operation: Operation,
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
        let _running = self.running_commands.enter();
        let has_unreplicated_locks = self.has_unreplicated_locks();
        let mut replies = vec![ItemReply::SendAlone { blocked_by: None }; items.len()];

        let plan = self.plan_list(items, has_unreplicated_locks).await;
        let outcomes = self.sequencer.execute_list(plan.commands, deadline).await?;
        let mut outcomes = outcomes.into_iter();

        // There is one entry in `outcomes` for each command: first for the cleanup command, if there is one, and then
        // for the separate items. Put each outcome at the position of its item in the list. An item that was left out
        // of the plan, or has no outcome, keeps the reply `SendAlone`.
        let mut cleanup_outcome = None;
        if !plan.cleanup_items.is_empty() {
            cleanup_outcome = outcomes.next().flatten();
        }
        if let Some(Outcome::Cleanup(item_outcomes)) = cleanup_outcome {
            for (item, outcome) in plan.cleanup_items.into_iter().zip(item_outcomes) {
                if let Some(outcome) = outcome {
                    replies[item.position] = self.end_cleanup(item.committed, outcome);
                }
            }
        }
        for (item, outcome) in plan.separate_items.into_iter().zip(outcomes) {
            if let Some(outcome) = outcome {
                replies[item.position] = self.end_command(item.admission, outcome);
            }
        }
        Ok(ListReply {
            items: replies,
            has_waiters: has_unreplicated_locks,
        })
    }

    /// Sorts the items into the cleanup command and separate commands.
    async fn plan_list(
        &self,
        items: Vec<TxnListItem>,
        has_unreplicated_locks: bool,
    ) -> ListPlan<'_> {
        let has_range_deletions = self.group.state().counts.deletion_locks > 0;
        let mut plan = ListPlan::default();
        let mut cleanup = Vec::new();
        for (position, item) in items.into_iter().enumerate() {
            if item.command.is_cleanup() {
                let mut committed = None;
                if stores_commit(&item.command) {
                    // The tombstones of a deleted range need a check of the disk space, so the item is sent alone.
                    if has_range_deletions {
                        continue;
                    }
                    committed = Some(item.txn);
                }
                plan.cleanup_items.push(CleanupItem {
                    position,
                    committed,
                });
                cleanup.push(item);
            } else {
                let command = command_of(item.txn, Operation::Txn(item.command));
                if let Some(separate) = self.admit(&command, position, has_unreplicated_locks).await
                {
                    plan.commands.push(command);
                    plan.separate_items.push(separate);
                }
            }
        }

        // The cleanup comes first, because the other commands may need its keys.
        if let Some(first) = cleanup.first() {
            let command = command_of(first.txn, Operation::Cleanup(cleanup));
            plan.commands.insert(0, command);
        }
        plan
    }

    /// Checks that a separate command can run at once. Returns `None` if it must be sent alone.
    async fn admit(
        &self,
        command: &ShardCommand,
        position: usize,
        has_unreplicated_locks: bool,
    ) -> Option<SeparateItem<'_>> {
        let operation = &command.operation;

        // A large command would have to wait for memory.
        if !command.budget.is_small() {
            return None;
        }

        // The command must not overtake one that waits for the lock of a transaction (rule R9). If such a command
        // conflicts with it, `join_others` returns a place in their queue. The item must not wait, so that place is
        // dropped at once.
        let has_conflicting_waiter = self
            .sequencer
            .locks
            .join_others(command.id, operation)
            .is_some();
        if has_conflicting_waiter {
            return None;
        }

        // It must also pass the unreplicated locks, which exist only in the memory of the leader. With the current time
        // as its deadline, `admit` returns `None` instead of waiting.
        let mut admission = None;
        if has_unreplicated_locks {
            let admit = self
                .unreplicated_locks
                .admit(command.id, operation, Instant::now());
            let permit = Box::pin(admit).await?;
            admission = Some(Box::new(Admission {
                permit,
                operation: operation.clone(),
            }));
        }
        self.recent_writes.record_write(operation);
        Some(SeparateItem {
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

    /// Returns the reply to a separate command, and ends its permit.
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

/// Returns whether a command stores the writes of a transaction that was committed earlier.
fn stores_commit(command: &TxnCommand) -> bool {
    match command {
        TxnCommand::Decide { .. } => true,
        TxnCommand::ResolveLocks { decision, .. } => matches!(decision, Decision::Committed { .. }),
        _ => false,
    }
}

/// Creates the command for an operation. The sequencer sets its timestamp.
fn command_of(txn: TxnId, operation: Operation) -> ShardCommand {
    ShardCommand {
        budget: initial_budget(&operation),
        may_wait_for_younger: holds_locks_elsewhere(&operation),
        ..ShardCommand::new(txn, Timestamp::ZERO, operation)
    }
}
