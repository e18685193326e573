//! Batches that have been evaluated, until their results can be released.
//!
//! A batch is evaluated on top of the rows of earlier batches, which may never be applied. So its results are held back
//! until they are *valid*:
//!
//! ```text
//! a batch with a log entry   when the entry has been applied; a replica ignores it if it was evaluated on another state
//! a batch that only reads    when the batch before it is valid, and the leader has confirmed that it still leads
//! ```
//!
//! The *pipeline* is the set of batches in flight. A batch that ends without becoming valid *breaks* it, because later
//! batches may have read its rows. While a batch waits, *quorum checks* notice if the leader has lost its majority, so
//! that its callers can try another node.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;

use super::queue::{BoxedCommand, CommandCaller, fail_all};
use crate::barrier::{BarrierGuard, BatchOutcome};
use crate::lock_queue::LockQueue;
use crate::timestamps::UnconfirmedTimestamps;
use crate::tuning::{MAX_FAILED_CHECKS, QUORUM_CHECK_INTERVAL};
use kvorum_multiraft::{
    ApplyResponse, EntryReservation, Group, LeaderToken, Leadership, Proposal, ProposeError,
};
use kvorum_shard::CommandResult;
use kvorum_types::{Decision, Error, NodeId, Operation, Outcome, Result, TxnCommand, TxnId};

/// The batches of a shard that are in flight.
#[derive(Clone, Copy, Default)]
pub struct Pipeline {
    pub batches: usize,
    /// The size of their entries.
    pub size_bytes: usize,
    /// Whether a batch has ended without becoming valid. The evaluator may still have its rows, so no new batch starts until
    /// the others have ended, and the sequencer has reset the evaluator.
    pub is_broken: bool,
    /// The time between proposing and applying the last entry.
    pub last_duration: Duration,
}

/// Whether the results of a batch are valid. Not set while it is in flight.
pub type BatchValidity = Arc<SetOnce<bool>>;

/// The place of a batch in the [`Pipeline`]. Unless the batch was marked as valid, dropping it breaks the pipeline.
pub struct PipelineSlot {
    pipeline: watch::Sender<Pipeline>,
    size_bytes: usize,
    pub validity: BatchValidity,
    is_valid: bool,
    /// The time between proposing and applying the batch's entry, once it has been applied.
    duration: Option<Duration>,
}

impl PipelineSlot {
    pub fn new(pipeline: &watch::Sender<Pipeline>, size_bytes: usize) -> Self {
        pipeline.send_modify(|pipeline| {
            pipeline.batches += 1;
            pipeline.size_bytes += size_bytes;
        });
        let pipeline = pipeline.clone();
        let validity = Arc::default();
        Self {
            pipeline,
            size_bytes,
            validity,
            is_valid: false,
            duration: None,
        }
    }
}

impl Drop for PipelineSlot {
    fn drop(&mut self) {
        self.pipeline.send_modify(|pipeline| {
            pipeline.batches -= 1;
            pipeline.size_bytes -= self.size_bytes;
            pipeline.is_broken |= !self.is_valid;
            if let Some(duration) = self.duration {
                pipeline.last_duration = duration;
            }
        });
        self.validity.set(self.is_valid).ok();
    }
}

/// Counts the consecutive checks in which the leader has not reached a majority.
#[derive(Default)]
pub struct QuorumCheck {
    failures: u32,
}

impl QuorumCheck {
    /// Checks whether the leader can reach a majority of the replicas. Returns `true` after
    /// [`MAX_FAILED_CHECKS`] consecutive failed checks. It doesn't wait until entries are applied, because a slow
    /// store says nothing about the other replicas.
    pub async fn has_lost_quorum(&mut self, group: &Group) -> bool {
        group.mark_used();
        match tokio::time::timeout(QUORUM_CHECK_INTERVAL, group.reaches_majority()).await {
            Ok(true) => self.failures = 0,
            Ok(false) | Err(_) => self.failures += 1,
        }
        self.failures >= MAX_FAILED_CHECKS
    }

    async fn wait_until_lost(group: &Group) {
        let mut check = Self::default();
        loop {
            tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
            if check.has_lost_quorum(group).await {
                return;
            }
        }
    }
}

pub fn quorum_error(group: &Group) -> Error {
    Error::unavailable(format!(
        "the leader of shard {} can't reach a majority of its replicas. Nothing was done: retry on another node, \
         which may have become the leader",
        group.id()
    ))
}

pub fn not_leader(group: &Group, leader: Option<NodeId>) -> Error {
    let message = match leader {
        Some(node) => format!(
            "shard {} is led by node {node}: send the request there",
            group.id()
        ),
        None => format!("the leader of shard {} is unknown: retry", group.id()),
    };
    group.moved(message, leader)
}

/// Returns the token if the replica considers itself the leader. `moved` creates the error of a follower.
pub fn leader_token(
    group: &Group,
    moved: impl FnOnce(Option<NodeId>) -> Error,
) -> Result<LeaderToken> {
    match group.leadership() {
        Leadership::Leading(token) => Ok(token),
        Leadership::Following { leader } => Err(moved(leader)),
        Leadership::Stopped { fault } => Err(Error::unavailable(format!(
            "this replica has stopped ({fault}): retry on another node"
        ))),
    }
}

/// A transaction that a batch commits or aborts in its shard. The commands that wait for its locks can then continue.
pub struct EndedTxn {
    pub txn: TxnId,
    pub is_aborted: bool,
}

/// Whether the results of a batch without an entry can be released.
enum ReadCheck {
    Valid,
    /// The batch may have read rows that were never applied.
    PreviousInvalid,
    NotLeader,
    NoQuorum,
}

/// An evaluated batch whose results can't be released yet.
pub struct InFlightBatch {
    pub group: Arc<Group>,
    pub token: LeaderToken,
    pub slot: PipelineSlot,
    pub locks: Arc<LockQueue>,
    pub results: Vec<(CommandCaller, CommandResult)>,
    pub ended_txns: Vec<EndedTxn>,
    /// Set if nothing may rely on the batch's timestamps until their leader has been confirmed. A valid batch is such a
    /// confirmation, so `release` confirms them.
    pub unconfirmed: Option<UnconfirmedTimestamps>,
}

impl InFlightBatch {
    /// Waits until the batch's entry has been applied, and sends the results to the callers.
    ///
    /// `guard` keeps the batch in the *read barrier*, where reads that must see its writes wait for it. The outcome is
    /// `Known` once it is certain whether the entry took effect.
    pub async fn complete_write(
        mut self,
        mut proposal: Proposal,
        guard: BarrierGuard,
        disk_space: EntryReservation,
    ) {
        let proposed = Instant::now();
        let response = tokio::select! {
            response = &mut proposal => response,
            () = QuorumCheck::wait_until_lost(&self.group) => {
                // Return an error now, so that the callers can retry on the next leader. The batch stays
                // registered in the read barrier until its outcome is known.
                self.fail(&unknown_outcome("it can't reach a majority of its replicas"));
                proposal.await
            }
        };
        drop(disk_space);

        match response {
            Ok(ApplyResponse::Applied) => {
                self.slot.duration = Some(proposed.elapsed());
                guard.complete(BatchOutcome::Known);
                self.release();
            }

            // The entry was evaluated on a state that the replica never reached.
            Ok(ApplyResponse::Ignored) => {
                guard.complete(BatchOutcome::Known);
                self.evaluate_again();
            }
            Err(ProposeError::NotLeader { .. }) => {
                guard.complete(BatchOutcome::Known);
                self.fail(&not_leader(&self.group, None));
            }
            Err(ProposeError::Unknown { reason }) => {
                self.fail(&unknown_outcome(&reason));
                // Until the term ends, the entry may still be applied, and reads must not miss its writes (rule R1
                // in docs/architecture/rules.md). An error means that the group has stopped, which also ends the term.
                let has_ended = |now: &Leadership| now.token() != Some(self.token);
                let _ = self.group.watch_leadership().wait_for(has_ended).await;
                guard.complete(BatchOutcome::Unknown);
            }
        }
    }

    /// Sends the results of a batch without an entry to the callers. `previous` is the validity of the batch
    /// before it, whose rows this batch may have read. It is `None` if no batch was in flight.
    pub async fn complete_read(mut self, previous: Option<BatchValidity>) {
        let check = tokio::select! {
            check = self.check_read(previous) => check,
            () = QuorumCheck::wait_until_lost(&self.group) => ReadCheck::NoQuorum,
        };
        match check {
            ReadCheck::Valid => self.release(),
            ReadCheck::PreviousInvalid => self.evaluate_again(),
            ReadCheck::NotLeader => self.fail(&not_leader(&self.group, None)),
            ReadCheck::NoQuorum => self.fail(&quorum_error(&self.group)),
        }
    }

    async fn check_read(&self, previous: Option<BatchValidity>) -> ReadCheck {
        if let Some(previous) = previous {
            let is_valid = *previous.wait().await;
            if !is_valid {
                return ReadCheck::PreviousInvalid;
            }
        }
        match self.group.ensure_leader().await {
            Ok(confirmed) if confirmed.token == self.token => ReadCheck::Valid,
            _ => ReadCheck::NotLeader,
        }
    }

    /// Wakes the commands that have waited for this batch, and sends its results.
    fn release(mut self) {
        self.slot.is_valid = true;
        if let Some(timestamps) = self.unconfirmed {
            timestamps.confirm();
        }

        // After a split or a freeze, the locks for which commands wait may be in another shard.
        if self
            .results
            .iter()
            .any(|(_, result)| has_moved_keys(result))
        {
            self.locks.wake_all();
        }
        for ended in self.ended_txns.iter().filter(|ended| ended.is_aborted) {
            self.locks.wake_aborted(ended.txn);
        }
        for ended in &self.ended_txns {
            self.locks.release(ended.txn);
        }

        drop(self.slot);
        for (caller, result) in self.results {
            caller.reply(Ok(result));
        }
    }

    /// Lets the callers submit their commands again, because the commands had no effect.
    fn evaluate_again(self) {
        drop(self.slot);
        for (caller, _) in self.results {
            caller.reply(Ok(CommandResult::Deferred));
        }
    }

    fn fail(&mut self, error: &Error) {
        fail_all(self.results.drain(..).map(|(caller, _)| caller), error);
    }
}

fn has_moved_keys(result: &CommandResult) -> bool {
    matches!(
        result,
        CommandResult::Outcome(Outcome::Split { .. } | Outcome::Frozen { .. })
    )
}

/// Returns the transactions that a batch ends in its shard.
pub fn ended_txns(commands: &[BoxedCommand], results: &[CommandResult]) -> Vec<EndedTxn> {
    let mut ended = Vec::new();
    for (command, result) in commands.iter().zip(results) {
        match (&command.operation, result) {
            (Operation::Txn(txn_command), CommandResult::Outcome(_)) => {
                ended.extend(ended_by(command.id, txn_command));
            }
            (Operation::Cleanup(items), CommandResult::Outcome(Outcome::Cleanup(outcomes))) => {
                for (item, outcome) in items.iter().zip(outcomes) {
                    if outcome.is_some() {
                        ended.extend(ended_by(item.txn, &item.command));
                    }
                }
            }
            _ => {}
        }
    }
    ended
}

fn ended_by(txn: TxnId, command: &TxnCommand) -> Option<EndedTxn> {
    if !command.ends_txn() {
        return None;
    }
    let is_aborted = match command {
        TxnCommand::Abort { .. } => true,
        TxnCommand::ResolveLocks { decision, .. } => matches!(decision, Decision::Aborted),
        _ => false,
    };
    Some(EndedTxn { txn, is_aborted })
}

fn unknown_outcome(reason: &str) -> Error {
    Error::undetermined(format!(
        "the leader of the shard may have changed before the outcome of the command was known ({reason}): \
         the command may have taken effect. Retry with the same request ID, or read the data before \
         repeating it"
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::{Duration, QuorumCheck};
    use crate::single_replica::SingleReplica;
    use crate::tuning::MAX_FAILED_CHECKS;
    use kvorum_platform::task;
    use kvorum_shard::ShardEntry;

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_slow_store_is_not_reported_as_a_lost_quorum() {
        let single = SingleReplica::start().await;
        let multiraft = single.multiraft.clone();
        let group = single.replica.group().clone();
        let token = group.ensure_leader().await.expect("leads").token;

        let (stalled, is_stalled) = mpsc::channel();
        let (resume, is_resumed) = mpsc::channel::<()>();
        let stall = task::spawn_blocking(move || {
            let wait = || (stalled.send(()).is_ok(), is_resumed.recv().is_err());
            while multiraft.while_rows_are_unchanged(wait).is_none() {}
        });
        is_stalled.recv().expect("stalls");
        let entry = ShardEntry::RaiseCeiling {
            ceiling: group.state().ceiling,
        }
        .encode();
        let proposer = group.clone();
        let proposal =
            task::spawn(async move { proposer.propose_in_background(token, entry).await.await });
        while group
            .read_index(token, None)
            .await
            .and_then(|reply| reply.accept(None))
            .expect("leads")
            <= group.applied_index()
        {
            // Don't use the runtime's timers: the stall blocks one of its threads.
            std::thread::sleep(Duration::from_millis(1));
        }

        let mut check = QuorumCheck::default();
        for _ in 0..MAX_FAILED_CHECKS {
            assert!(!check.has_lost_quorum(&group).await);
        }
        drop(resume);
        stall.await.expect("ends");
        proposal.await.expect("joined").expect("applied");
    }
}
