//! The completion of a commit, shared by the coordinator and recovery: it records the decision, releases all
//! locks and deletes the transaction record.
//!
//! ```text
//! Deciding  -- committed -------------------->  [LocatingLocks] -> ReleasingLocks -> DeletingRecord -> Done
//! Aborting  -- aborted ---------------------->  ReleasingLocks -> Done
//! Aborting  -- found a STAGING record ------->  Marking
//! Marking   -- all listed keys are locked --->  Deciding
//! Marking   -- a listed key is not locked --->  Aborting
//! ```
//!
//! A STAGING record lists the keys of a transaction, which is committed if all of them are locked (rule R4).
//!
//! `LocatingLocks` is skipped if the ranges of all locks are known. In the stages `Deciding`, `Aborting` and
//! `Marking`, it may turn out that another node has already committed or aborted the transaction. The
//! completion then continues with that result. The ABORTED record of an aborted transaction is not deleted:
//! it is a marker that rejects late commands.
//!
//! The reply from the primary key's shard determines the result of the transaction, and overrides the replies
//! from all other shards (rule R5).
//!
//! - The *primary key* is the key at which the transaction record is stored.
//! - A *span* is a key range in which the transaction may hold locks.
//! - A *rollback marker* is a row at a key which makes a later prepare of this key fail. A listed key that is not locked
//!   might still be locked by a delayed prepare. Only a marker makes it certain that the transaction can't be committed.
//! - A participant's *window* contains the timestamps at which it allows the commit: from its prepare timestamp until the
//!   first expiry of a key that the transaction depends on. The commit timestamp must be in the windows of all participants.
//!
//! The rules are in docs/architecture/rules.md.

use bytes::Bytes;

use super::actions::{CallId, PendingCalls, TxnAction, TxnEvent, TxnResult};
use super::shard_ranges::ShardRanges;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    AbortReason, CommitWindow, Decision, KeyRange, Outcome, Timestamp, TxnCommand, TxnOutcome,
    TxnStatus,
};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum CompletionStage {
    #[default]
    NotStarted,
    /// Writing the COMMITTED record.
    Deciding,
    /// Writing the ABORTED record.
    Aborting,
    /// Writing rollback markers at the keys that the STAGING record lists. A key that is still locked gets no
    /// marker. If all keys are locked, the transaction is committed at the largest prepare timestamp (rule
    /// R5), unless a key has expired by then (rule R18).
    Marking {
        /// The intersection of the windows of the locks found so far. `None` before the first reply.
        window: Option<CommitWindow>,
    },
    /// The transaction is committed. Reading its record to find out where the participants hold locks.
    LocatingLocks {
        commit_ts: Timestamp,
    },
    ReleasingLocks(Decision),
    /// Deleting the record after all locks have been released (rule R7).
    DeletingRecord,
    Done,
}

/// The state machine that completes a commit. The module's documentation shows its stages.
#[derive(Clone, Debug, Default)]
pub(super) struct Completion {
    pub(super) primary: Bytes,
    stage: CompletionStage,
    pub(super) calls: PendingCalls,
    pub(super) shards: ShardRanges,
    /// The ranges in which the transaction may hold locks.
    pub(super) lock_spans: Vec<KeyRange>,
    /// The ranges that a coordinator deletes. They are locked in addition to `lock_spans`.
    pub(super) deletions: Vec<KeyRange>,
    /// Whether `lock_spans` contains all locks of the transaction. If not, its COMMITTED record is kept,
    /// because the nodes that find the other locks need it.
    all_spans_known: bool,
    /// The ranges in which the transaction is known to hold no locks. Only used if the transaction is
    /// aborted.
    pub(super) unlocked: Vec<KeyRange>,
    /// Whether the result has been reported. This happens at most once, and before the locks are released.
    acknowledged: bool,
    /// The result to report to the client if the transaction is aborted. It can be more specific than the
    /// reason in the ABORTED record.
    pub(super) abort_result: Option<TxnResult>,
}

/// Adds the window of one more participant. The first timestamp in the window of all participants is the commit
/// timestamp of a parallel commit.
pub(super) fn narrow(so_far: Option<CommitWindow>, mut window: CommitWindow) -> CommitWindow {
    if bugs::on(Bug::CommitAfterExpiry) {
        window.expires_at = None;
    }
    match so_far {
        None => window,
        Some(so_far) if bugs::on(Bug::CommitAtSmallestPrepareTs) => {
            CommitWindow::since(so_far.prepare_ts.min(window.prepare_ts))
        }
        Some(so_far) => so_far.intersect(window),
    }
}

impl Completion {
    /// Creates a completion that knows no locks yet.
    pub(super) fn new(primary: Bytes, shards: &[KeyRange]) -> Self {
        Self {
            primary,
            shards: ShardRanges::new(shards),
            ..Self::default()
        }
    }

    /// Returns whether the completion has started. After that, the completion handles all events.
    pub(super) fn has_started(&self) -> bool {
        self.stage != CompletionStage::NotStarted
    }

    pub(super) fn is_done(&self) -> bool {
        self.stage == CompletionStage::Done
    }

    pub(super) fn set_lock_spans(&mut self, spans: Vec<KeyRange>) {
        self.lock_spans = KeyRange::merge(spans);
        self.all_spans_known = true;
    }

    pub(super) fn acknowledge(&mut self, result: TxnResult, actions: &mut Vec<TxnAction>) {
        if !self.acknowledged {
            self.acknowledged = true;
            actions.push(TxnAction::Acknowledge(result));
        }
    }

    pub(super) fn finish(&mut self, actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        self.stage = CompletionStage::Done;
        actions.push(TxnAction::Done);
    }

    /// Writes the COMMITTED record of a parallel commit. `commit_ts` is its largest prepare timestamp.
    pub(super) fn decide(&mut self, commit_ts: Timestamp, actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        self.stage = CompletionStage::Deciding;
        let primary = self.primary.clone();
        let spans = self.lock_spans.clone();
        let command = TxnCommand::Decide {
            primary,
            commit_ts,
            spans,
        };
        self.calls.send(&self.primary, command, actions);
        if bugs::on(Bug::ResolveBeforeCommitted) {
            self.resolve_locks(Decision::Committed { commit_ts }, actions);
        }
    }

    /// Writes the ABORTED record. `certain` means that the transaction cannot be committed because a
    /// participant refused its prepare or has a rollback marker, or because its window is empty. Only a certain abort
    /// may replace a STAGING record. Otherwise, the shard replies `StillStaging`, and the stage `Marking` follows.
    pub(super) fn abort(&mut self, certain: bool, actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        self.stage = CompletionStage::Aborting;
        let primary = self.primary.clone();
        let spans = self.lock_spans.clone();
        let command = TxnCommand::Abort {
            primary,
            certain,
            spans,
        };
        self.calls.send(&self.primary, command, actions);
    }

    /// Sends a `WriteRollbackMarker` command for each key that the STAGING record lists. The command writes a rollback
    /// marker, unless the transaction still holds a lock on the key. The replies therefore show whether all
    /// of these keys are locked (rule R5).
    pub(super) fn write_markers(&mut self, listed: &[Bytes], actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        if !self.all_spans_known {
            self.set_lock_spans(self.shards.spans_of_keys(listed));
        }
        self.stage = CompletionStage::Marking { window: None };
        for key in listed {
            let command = TxnCommand::WriteRollbackMarker { key: key.clone() };
            self.calls.send(key, command, actions);
        }
    }

    pub(super) fn on_committed(&mut self, commit_ts: Timestamp, actions: &mut Vec<TxnAction>) {
        self.acknowledge(TxnResult::Committed { commit_ts }, actions);
        if self.all_spans_known {
            self.release_locks(Decision::Committed { commit_ts }, actions);
        } else {
            self.calls.clear();
            self.stage = CompletionStage::LocatingLocks { commit_ts };
            let query = |call| TxnAction::QueryStatus {
                call,
                primary: self.primary.clone(),
                at: None,
            };
            self.calls.start(query, actions);
        }
    }

    pub(super) fn on_aborted(&mut self, reason: AbortReason, actions: &mut Vec<TxnAction>) {
        let result = self
            .abort_result
            .clone()
            .unwrap_or(TxnResult::Aborted { reason });
        self.acknowledge(result, actions);
        self.release_locks(Decision::Aborted, actions);
    }

    pub(super) fn release_locks(&mut self, decision: Decision, actions: &mut Vec<TxnAction>) {
        self.calls.clear();
        self.stage = CompletionStage::ReleasingLocks(decision);
        self.resolve_locks(decision, actions);
        if bugs::on(Bug::ForgetEarly) {
            let call = self.delete_record(actions);
            self.calls.remove(call);
        }
        self.delete_record_if_released(decision, actions);
    }

    fn resolve_locks(&mut self, decision: Decision, actions: &mut Vec<TxnAction>) {
        let split = |spans: &[KeyRange]| -> Vec<KeyRange> {
            spans
                .iter()
                .flat_map(|span| self.shards.split_range(span))
                .collect()
        };
        let spans = if decision == Decision::Aborted {
            let mut spans = split(&self.lock_spans);
            spans.retain(|span| !self.unlocked.iter().any(|unlocked| unlocked.covers(span)));
            // Each `ResolveLocks` leaves a marker at its first key, where a delayed prepare looks for it. Deleted
            // ranges have their own prepares, so they are not merged with the other spans.
            [spans, split(&self.deletions)].concat()
        } else {
            // A delayed prepare recognises the commit by the version at its first written key, so the locks of a
            // prepare must be released in the order of their keys. With overlapping spans, one command could release
            // a later key before another has released the first, so merge them.
            let all = [&self.lock_spans[..], &self.deletions[..]].concat();
            split(&KeyRange::merge(all))
        };
        self.resolve_spans(spans, decision, actions);
    }

    fn resolve_spans(
        &mut self,
        spans: Vec<KeyRange>,
        decision: Decision,
        actions: &mut Vec<TxnAction>,
    ) {
        assert_eq!(
            self.stage,
            CompletionStage::ReleasingLocks(decision),
            "rule R4: the decision is stored first"
        );
        for span in spans {
            let start = span.start.clone();
            let command = TxnCommand::ResolveLocks { span, decision };
            self.calls.send(&start, command, actions);
        }
    }

    fn delete_record_if_released(&mut self, decision: Decision, actions: &mut Vec<TxnAction>) {
        if !self.calls.is_empty() {
            return;
        }
        // An ABORTED record is kept, because it rejects late commands of the transaction. Garbage collection
        // removes it. A COMMITTED record is kept if there may be locks in unknown ranges.
        if decision == Decision::Aborted || !self.all_spans_known {
            return self.finish(actions);
        }
        self.stage = CompletionStage::DeletingRecord;
        self.delete_record(actions);
    }

    fn delete_record(&mut self, actions: &mut Vec<TxnAction>) -> CallId {
        assert!(
            self.all_spans_known && self.calls.is_empty(),
            "rule R7: the record outlives all locks"
        );
        let primary = self.primary.clone();
        self.calls
            .send(&self.primary, TxnCommand::Forget { primary }, actions)
    }

    pub(super) fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) {
        match self.calls.intercept(event, actions) {
            Some(TxnEvent::Outcome {
                call,
                outcome: Outcome::Txn(outcome),
            }) => self.on_outcome(call, outcome, actions),
            // The shard refused the command, because a key is outside its range or because the log entry
            // was rejected. In both cases, the command had no effect and is repeated.
            Some(TxnEvent::Outcome { call, .. }) => self.calls.mark_failed(call),
            Some(TxnEvent::Status { status, .. }) => self.on_status(status, actions),
            // A `ResolveLocks` whose range belongs to several shards is split and sent again immediately.
            Some(TxnEvent::Moved { call, shards }) => {
                self.shards = ShardRanges::new(&shards);
                self.replace_resolution(call, ShardRanges::split_range, actions);
            }
            // Once the completion has started, `GiveUp` cannot cancel it.
            _ => {}
        }
    }

    fn on_outcome(&mut self, call: CallId, outcome: TxnOutcome, actions: &mut Vec<TxnAction>) {
        use CompletionStage::{Aborting, Deciding, DeletingRecord, Marking, ReleasingLocks};
        match (&self.stage, outcome) {
            (Deciding | Aborting | Marking { .. }, TxnOutcome::Committed { commit_ts }) => {
                self.on_committed(commit_ts, actions);
            }
            (
                Deciding,
                TxnOutcome::Decided {
                    commit_ts,
                    mut covered,
                },
            ) => {
                if bugs::on(Bug::DecideCoversOldShard) {
                    covered = self.shards.shard_of(&self.primary);
                }
                // `Decide` has already released the locks in its own shard.
                self.lock_spans = self
                    .lock_spans
                    .iter()
                    .flat_map(|span| span.without([&covered]))
                    .collect();
                self.on_committed(commit_ts, actions);
            }
            (Deciding, TxnOutcome::Aborted { reason }) => self.on_aborted(reason, actions),
            // All listed keys were locked, so the transaction is committed. `NotPrepared` means that another
            // node has already released all locks and deleted the transaction record.
            (Deciding, TxnOutcome::NotPrepared) => self.finish(actions),
            (Aborting, TxnOutcome::Aborted { reason }) => {
                self.primary_shard_released();
                self.on_aborted(reason, actions);
            }
            // The shard has no trace of the transaction, but it is so old that the traces of a commit may have been
            // deleted. So the client can't be told that it was aborted.
            (Aborting, TxnOutcome::AbortedLate) => {
                self.acknowledge(TxnResult::Undetermined, actions);
                self.primary_shard_released();
                self.release_locks(Decision::Aborted, actions);
            }
            (Aborting, TxnOutcome::StillStaging { listed }) => self.write_markers(&listed, actions),
            (Marking { window: so_far }, TxnOutcome::StillLocked(window)) => {
                let window = narrow(*so_far, window);
                self.stage = Marking {
                    window: Some(window),
                };
                self.calls.remove(call);
                if !self.calls.is_empty() {
                    return;
                }

                // All listed keys are locked, so the transaction is committed, unless a key has expired first.
                if window.missed_expiry().is_some() {
                    self.abort(true, actions);
                } else {
                    self.decide(window.prepare_ts, actions);
                }
            }
            (Marking { .. }, TxnOutcome::RollbackMarkerWritten | TxnOutcome::Aborted { .. }) => {
                self.abort(true, actions);
            }
            (&ReleasingLocks(decision), TxnOutcome::LocksResolved { covered }) => {
                // If the shard holds only a part of the span, other shards must finish the rest (rule R10).
                self.replace_resolution(call, |_, span| span.without([&covered]), actions);
                self.delete_record_if_released(decision, actions);
            }
            (DeletingRecord, TxnOutcome::Forgotten) => self.finish(actions),
            // An unexpected outcome. Repeating the command is safe.
            _ => self.calls.mark_failed(call),
        }
    }

    /// Records that the `Abort` command has released the locks in the primary key's shard.
    fn primary_shard_released(&mut self) {
        self.unlocked.push(self.shards.shard_of(&self.primary));
    }

    fn on_status(&mut self, status: TxnStatus, actions: &mut Vec<TxnAction>) {
        if let CompletionStage::LocatingLocks { commit_ts } = self.stage {
            if let TxnStatus::Committed { spans, .. } = status
                && !spans.is_empty()
            {
                self.set_lock_spans(spans);
            }
            self.release_locks(Decision::Committed { commit_ts }, actions);
        }
    }

    /// Replaces a `ResolveLocks` command with one for each range that `parts_of` returns for its span. If the
    /// span stays the same, or if the call is not a `ResolveLocks`, the call waits for the next
    /// [`TxnEvent::Resend`]: if it were sent immediately, a wrong shard map could cause an endless loop.
    fn replace_resolution(
        &mut self,
        call: CallId,
        parts_of: impl FnOnce(&ShardRanges, &KeyRange) -> Vec<KeyRange>,
        actions: &mut Vec<TxnAction>,
    ) {
        let Some(TxnAction::Send {
            command: TxnCommand::ResolveLocks { span, decision },
            ..
        }) = self.calls.get(call)
        else {
            return self.calls.mark_failed(call);
        };
        let parts = parts_of(&self.shards, span);
        let decision = *decision;

        // Without any progress, repeating the call at once could cause an endless loop.
        if parts.first() == Some(span) {
            return self.calls.mark_failed(call);
        }
        self.calls.remove(call);
        self.resolve_spans(parts, decision, actions);
    }
}
