//! The coordinator of two-phase commit, which executes the commit of one transaction.
//!
//! One written key is the *primary key*, at which the transaction's record is stored. A `Prepare` locks the keys in one
//! shard. As in CockroachDB's [parallel commits], the prepare of the primary key also writes a STAGING record that
//! lists the keys. The transaction is committed once all of them are locked, so the client waits for only one round of
//! consensus. `Decide` then records the result, `ResolveLocks` releases the locks, and `Forget` deletes the record.
//!
//! Unlike in CockroachDB, the list also has the keys that were read, and the commit timestamp is not chosen in advance:
//! it is the largest prepare timestamp.
//!
//! ```text
//! one shard        Commit -> acknowledge
//! parallel commit  Prepare to each shard -> acknowledge -> Decide -> ResolveLocks to each shard -> Forget
//! primary last     Prepare to the others -> CommitPrimary -> acknowledge -> ResolveLocks to the others -> Forget
//! ```
//!
//! With "primary last", "the others" are all shards except the shard of the primary key. [`CommitPath`]
//! describes when each path is used. If a shard refuses its command permanently, the transaction is aborted.
//! Once the transaction is committed or must be aborted, all further steps are shared with recovery (see
//! [`completion`](super::completion)).
//!
//! A conflict aborts the transaction at once. A counter's refusal is final for the client, so the coordinator first
//! makes sure that it doesn't rest on an outdated read in another shard (rule R19):
//!
//! ```text
//! Prepare to the others -> one refuses a counter -> wait for all -> Prepare to the primary's shard -> Abort -> ack
//! ```
//!
//! If no shard has a conflict, all reads were valid at the time of the first refusal. A shard that has answered later has
//! validated its reads up to then. One that has answered earlier still held its locks. They are released only after an abort
//! at the primary key, and one of these prepares would have found that abort, or the rollback marker that has led to it.
//!
//! A *part* is the reads and writes of the transaction in one shard. A prepared shard replies with a *window*: the
//! commit timestamps that it allows, from its prepare timestamp until the first expiry of a key that was read.
//! A *rollback marker* is a row that makes a later prepare of its key fail. The numbered rules, such as R7, are in
//! docs/architecture/rules.md.
//!
//! [parallel commits]: https://www.cockroachlabs.com/blog/parallel-commits/

use std::collections::BTreeMap;

use bytes::Bytes;

use super::actions::{CallId, FailedAddition, TxnAction, TxnEvent, TxnResult};
use super::commit::{CommitPath, TxnCommit};
use super::completion::{self, Completion};
use super::shard_ranges::ShardRanges;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    AbortReason, CommitWindow, KeyRange, Lock, Outcome, PreparedShards, Refusal, Timestamp,
    TxnCommand, TxnOutcome, TxnPart,
};

/// What the coordinator waits for, until the transaction is committed or must be aborted. The [`Completion`] handles
/// all later steps.
///
/// ```text
/// OneShard --- the shard has split ---+
///                                     v
/// LockingDeletions ------------> Preparing ---- only "primary last" ---> CommittingPrimary
///                                     ^                                         |
///                                     +---------- the shard has split ----------+
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The transaction touches only one shard, and this call is its `Commit` command. Nothing is prepared.
    OneShard(CallId),
    /// The deleted ranges are being prepared. They are always locked before the reads and writes, also in the shard of
    /// the primary key (rule R12).
    LockingDeletions,
    /// The reads and writes are being prepared.
    Preparing,
    /// All participants are prepared, and this call commits [`Participants::last`].
    CommittingPrimary(CallId),
}

/// The parts of a transaction that needs two-phase commit.
#[derive(Clone, Debug, Default)]
struct Participants {
    /// The participants to which a prepare was sent, including those that have not replied yet.
    prepared: BTreeMap<CallId, ParticipantState>,
    /// With "primary last", the part in the shard of the primary key. It is prepared only after a counter's refusal.
    last: Option<TxnPart>,
}

#[derive(Clone, Debug)]
struct ParticipantState {
    part: TxnPart,
    vote: Option<Vote>,
}

/// The answer to a prepare that has found no conflict.
#[derive(Clone, Debug)]
enum Vote {
    Prepared(CommitWindow),
    /// The reads of the part were valid, but a counter has refused its addition. The part holds no locks.
    CounterRefused(Box<Refusal>),
}

impl ParticipantState {
    fn window(&self) -> Option<CommitWindow> {
        match self.vote {
            Some(Vote::Prepared(window)) => Some(window),
            Some(Vote::CounterRefused(_)) | None => None,
        }
    }
}

/// What the coordinator knows when it aborts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommitChance {
    /// A shard has rejected its prepare, or the windows have no timestamp in common. The abort may replace a STAGING
    /// record.
    Impossible,
    /// All prepares may have been applied without this coordinator's knowledge, which would have committed the
    /// transaction. The abort must check this first.
    Possible,
}

/// The state machine that executes the commit of one transaction.
///
/// Late and duplicate events are harmless. If the coordinator's node stops, a node that finds the
/// transaction's locks commits the transaction or rolls it back (see [`Recovery`](super::Recovery)). If the
/// client retries the commit, a new coordinator continues it.
#[derive(Clone, Debug)]
pub struct Coordinator {
    /// The transaction without its deleted ranges, which `start` moves to `completion`.
    commit: TxnCommit,
    path: CommitPath,
    phase: Phase,
    participants: Participants,
    /// The last lock that blocked the commit.
    blocked_by: Option<Lock>,
    completion: Completion,
}

impl Coordinator {
    /// Starts a commit, which must have been normalised with [`TxnCommit::normalise`]. `shards` are the known
    /// ranges of the shards, which may be out of date.
    pub fn start(mut commit: TxnCommit, shards: &[KeyRange]) -> (Self, Vec<TxnAction>) {
        let primary = commit
            .primary()
            .expect("a normalised transaction writes a key")
            .clone();
        let path = commit.path();
        let deleted = commit.part.take_deletions();

        let mut completion = Completion::new(primary.clone(), shards);
        completion.deletions = deleted.deletions.clone();
        let mut coordinator = Self {
            commit,
            path,
            phase: Phase::Preparing,
            participants: Participants::default(),
            blocked_by: None,
            completion,
        };
        let mut actions = Vec::new();

        // Deleted ranges are locked before all other keys (rule R12).
        if !deleted.deletions.is_empty() {
            coordinator.phase = Phase::LockingDeletions;
            let parts = coordinator.completion.shards.split_part(&deleted);
            coordinator.send_prepares(parts, &mut actions);
            return (coordinator, actions);
        }

        // A transaction in one shard needs only one command, and no locks.
        let parts = coordinator
            .completion
            .shards
            .split_part(&coordinator.commit.part);
        if parts.len() == 1 {
            let command = TxnCommand::Commit {
                primary: primary.clone(),
                part: coordinator.commit.part.clone(),
            };
            let call = coordinator
                .completion
                .calls
                .send(&primary, command, &mut actions);
            coordinator.phase = Phase::OneShard(call);
        } else {
            coordinator.send_prepares(parts, &mut actions);
        }
        (coordinator, actions)
    }

    /// Returns whether the commit and its cleanup have finished.
    pub fn is_done(&self) -> bool {
        self.completion.is_done()
    }

    /// Returns whether the driver must send [`TxnEvent::Resend`] to repeat failed calls. Check this after
    /// every event: a call also counts as failed if a shard refused it temporarily, for example because a
    /// lock blocked the commit.
    pub fn needs_resend(&self) -> bool {
        self.completion.calls.any_failed()
    }

    /// Returns the action of a call whose result is still needed.
    pub fn pending_call(&self, call: CallId) -> Option<&TxnAction> {
        self.completion.calls.get(call)
    }

    /// Handles an event, and appends the resulting actions to `actions`.
    pub fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) {
        if self.completion.has_started() {
            return self.completion.handle(event, actions);
        }

        match self.completion.calls.intercept(event, actions) {
            // The command has reached its time limit while it waited for a lock. It is sent again, and continues to wait.
            Some(TxnEvent::Outcome {
                call,
                outcome: Outcome::Refused(Refusal::Locked(lock)),
            }) => {
                self.blocked_by = Some(lock);
                self.completion.calls.mark_failed(call);
            }
            Some(TxnEvent::Outcome { call, outcome }) => match self.phase {
                Phase::OneShard(_) => self.on_commit_outcome(call, outcome, actions),
                Phase::LockingDeletions | Phase::Preparing | Phase::CommittingPrimary(_) => {
                    self.on_prepare_outcome(call, outcome, actions)
                }
            },
            Some(TxnEvent::Moved { call, shards }) => self.on_moved(call, &shards, actions),
            Some(TxnEvent::GiveUp) => self.give_up(actions),
            _ => {}
        }
    }

    fn on_commit_outcome(&mut self, call: CallId, outcome: Outcome, actions: &mut Vec<TxnAction>) {
        let result = match outcome {
            Outcome::Txn(TxnOutcome::Committed { commit_ts }) => TxnResult::Committed { commit_ts },
            Outcome::Txn(TxnOutcome::Aborted { reason }) => TxnResult::Aborted { reason },
            // An earlier attempt of the same commit may have succeeded.
            Outcome::Refused(Refusal::TooOld { .. }) => TxnResult::Undetermined,
            Outcome::Refused(refusal @ Refusal::FutureId { .. }) => TxnResult::Refused(refusal),
            // Other refusals are temporary, and a shard never returns any other outcome for `Commit`.
            _ => return self.completion.calls.mark_failed(call),
        };
        self.completion.acknowledge(result, actions);
        self.completion.finish(actions);
    }

    /// Handles the outcome of a `Prepare` or `CommitPrimary` command.
    fn on_prepare_outcome(&mut self, call: CallId, outcome: Outcome, actions: &mut Vec<TxnAction>) {
        match outcome {
            Outcome::Txn(TxnOutcome::Prepared(window)) => {
                self.on_vote(call, Vote::Prepared(window), actions)
            }
            // The transaction was committed by `CommitPrimary`, by another coordinator or by a recovery.
            Outcome::Txn(TxnOutcome::Committed { commit_ts }) => {
                let mut spans = self.lock_spans();
                if self.phase != Phase::CommittingPrimary(call) {
                    // Our `CommitPrimary` has not made this commit. We never lock the part in `last`, but another
                    // coordinator may have seen it divided by a split, and prepared some of its keys. These locks must
                    // be released too (rule R7).
                    spans.extend(self.participants.last.as_ref().and_then(TxnPart::span));
                }
                self.completion.set_lock_spans(spans);
                self.completion.on_committed(commit_ts, actions);
            }
            Outcome::Txn(TxnOutcome::Aborted { reason }) => {
                if self.phase == Phase::CommittingPrimary(call) {
                    // The shard of the primary key has written the ABORTED record.
                    self.completion.set_lock_spans(self.lock_spans());
                    return self.completion.on_aborted(reason, actions);
                }
                // The shard that refused the prepare holds no locks to release, because it locks either all
                // keys of its part or none.
                let span = self
                    .participants
                    .prepared
                    .get(&call)
                    .and_then(|participant| participant.part.span());
                self.completion.unlocked.extend(span);
                match reason {
                    AbortReason::Counter(refusal) => {
                        self.on_vote(call, Vote::CounterRefused(refusal), actions)
                    }
                    reason => self.abort(
                        CommitChance::Impossible,
                        TxnResult::Aborted { reason },
                        actions,
                    ),
                }
            }
            // An earlier attempt of this prepare may have succeeded, so the transaction may be committed in
            // spite of this refusal.
            Outcome::Refused(Refusal::TooOld { .. }) => {
                let reason = AbortReason::RolledBack;
                self.abort(
                    CommitChance::Possible,
                    TxnResult::Aborted { reason },
                    actions,
                );
            }
            Outcome::Refused(refusal @ Refusal::FutureId { .. }) => {
                self.abort(CommitChance::Possible, TxnResult::Refused(refusal), actions);
            }
            _ => self.completion.calls.mark_failed(call),
        }
    }

    fn on_vote(&mut self, call: CallId, vote: Vote, actions: &mut Vec<TxnAction>) {
        if let Some(participant) = self.participants.prepared.get_mut(&call) {
            participant.vote = Some(vote);
        }
        self.completion.calls.remove(call);
        self.continue_if_all_voted(actions);
    }

    /// Takes the next step of the commit, once all participants have voted.
    fn continue_if_all_voted(&mut self, actions: &mut Vec<TxnAction>) {
        let mut windows = Vec::with_capacity(self.participants.prepared.len());
        let mut refusals = Vec::new();
        for participant in self.participants.prepared.values() {
            match &participant.vote {
                Some(Vote::Prepared(window)) => windows.push(*window),
                Some(Vote::CounterRefused(refusal)) => refusals.push(refusal),
                None => return,
            }
        }
        // A single shard reports the smallest key, too.
        refusals.sort_by(|a, b| a.counter_key().cmp(&b.counter_key()));
        let refusal = refusals.first().copied().cloned();

        // So far, only the deleted ranges are locked. Prepare the reads and writes.
        if self.phase == Phase::LockingDeletions {
            self.phase = Phase::Preparing;
            let parts = self.completion.shards.split_part(&self.commit.part);
            self.send_prepares(parts, actions);
            return self.continue_if_all_voted(actions);
        }

        // The commit timestamp must lie in the windows of all participants.
        let mut window = None;
        for other in &windows {
            window = Some(completion::narrow(window, *other));
        }

        let expires_at = window.and_then(|window| window.expires_at);
        if let Some(refusal) = refusal {
            return self.confirm_refusal(refusal, expires_at, actions);
        }

        // With "primary last", the shard of the primary key decides.
        if let Some(last) = self.participants.last.clone() {
            return self.commit_primary(last, expires_at, actions);
        }

        let Some(window) = window else { return };
        if let Some(at) = window.missed_expiry() {
            let reason = AbortReason::Expired { at };
            return self.abort(
                CommitChance::Impossible,
                TxnResult::Aborted { reason },
                actions,
            );
        }

        // A parallel commit has happened with its last prepare, so the client doesn't wait for the record.
        let commit_ts = window.prepare_ts;
        assert!(
            windows.iter().all(|window| window.prepare_ts <= commit_ts),
            "rule R4: a commit follows all its prepares"
        );
        self.completion.set_lock_spans(self.lock_spans());
        self.completion
            .acknowledge(TxnResult::Committed { commit_ts }, actions);
        self.completion.decide(commit_ts, actions);
    }

    /// Aborts the transaction because of a counter's refusal, once the shard of the primary key has validated its part too.
    fn confirm_refusal(
        &mut self,
        refusal: Box<Refusal>,
        expires_at: Option<Timestamp>,
        actions: &mut Vec<TxnAction>,
    ) {
        if let Some(last) = self.participants.last.take() {
            // Without a STAGING record, these locks can't commit the transaction.
            return self.send_prepare(last, None, actions);
        }
        let result = match expires_at {
            Some(expires_at) => TxnResult::AdditionFailed(FailedAddition {
                refusal,
                expires_at,
            }),
            None => TxnResult::Aborted {
                reason: AbortReason::Counter(refusal),
            },
        };
        self.abort(CommitChance::Impossible, result, actions);
    }

    /// Commits the transaction in the shard of the primary key, after all other shards have been prepared.
    fn commit_primary(
        &mut self,
        part: TxnPart,
        expires_at: Option<Timestamp>,
        actions: &mut Vec<TxnAction>,
    ) {
        // The shard of the primary key checks whether an earlier attempt has already committed the
        // transaction. For this, it searches the versions that are newer than `after`: the latest prepare
        // timestamp of the participants with writes. If the commit were older than one of these prepares, the
        // prepare would have found the version that the transaction wrote.
        //
        // Participants that only read are ignored, because their prepares can be newer than the commit. This
        // happens if their keys were in the primary key's shard at the time of the commit, and were split off
        // later. The commit wrote nothing at these keys, so the prepare in the new shard can't find it.
        let writers = self
            .participants
            .prepared
            .values()
            .filter(|participant| !participant.part.writes.is_empty());
        let after = writers
            .filter_map(|participant| Some(participant.window()?.prepare_ts))
            .max();
        let after = after.unwrap_or(self.commit.start_ts());
        let prepared = PreparedShards {
            after,
            expires_at,
            spans: [self.lock_spans(), self.completion.deletions.clone()].concat(),
        };
        let command = TxnCommand::CommitPrimary {
            primary: self.completion.primary.clone(),
            part,
            prepared,
        };
        let call = self
            .completion
            .calls
            .send(&self.completion.primary, command, actions);
        self.phase = Phase::CommittingPrimary(call);
    }

    /// Aborts the transaction and reports `result`, unless the transaction turns out to be committed already.
    fn abort(&mut self, chance: CommitChance, result: TxnResult, actions: &mut Vec<TxnAction>) {
        let certain = chance == CommitChance::Impossible;
        self.completion.set_lock_spans(self.lock_spans());
        self.completion.abort_result = Some(result);
        self.completion.abort(certain, actions);
    }

    /// Returns the ranges in which the transaction may hold locks. A part that is committed last is never
    /// locked.
    fn lock_spans(&self) -> Vec<KeyRange> {
        if matches!(self.phase, Phase::OneShard(_)) {
            return self.commit.part.span().into_iter().collect();
        }

        let mut spans = Vec::new();
        for participant in self.participants.prepared.values() {
            spans.extend(participant.part.span());
        }

        // An earlier attempt may have locked the parts that this one has not sent yet (rule R7).
        if self.phase == Phase::LockingDeletions {
            for part in self.completion.shards.split_part(&self.commit.part) {
                spans.extend(part.span());
            }
        }
        spans
    }

    /// Sends a prepare for each part, except for one that is committed last.
    fn send_prepares(&mut self, parts: Vec<TxnPart>, actions: &mut Vec<TxnAction>) {
        for part in parts {
            let has_primary = part
                .writes
                .iter()
                .any(|write| *write.key() == self.completion.primary);
            if has_primary && self.path == CommitPath::PrimaryLast {
                self.participants.last = Some(part);
                continue;
            }

            // The shard of the primary key stores all keys in the STAGING record.
            let listed = has_primary.then(|| self.commit.part.keys());
            self.send_prepare(part, listed, actions);
        }
    }

    fn send_prepare(
        &mut self,
        part: TxnPart,
        listed: Option<Vec<Bytes>>,
        actions: &mut Vec<TxnAction>,
    ) {
        let first_range_start = part.all_ranges().next().map(|range| &range.start);
        let to = part.first_key().or(first_range_start);
        let to = to.expect("each part has a key or a range").clone();
        let command = TxnCommand::Prepare {
            primary: self.completion.primary.clone(),
            part: part.clone(),
            listed,
        };
        let call = self.completion.calls.send(&to, command, actions);
        self.participants
            .prepared
            .insert(call, ParticipantState { part, vote: None });
    }

    /// Handles a call that was sent to the wrong shard: splits its part of the transaction at the current
    /// shard boundaries, and sends a prepare for each new part.
    ///
    /// The shard may have applied an earlier attempt before it was split. Each new shard recognises the
    /// retry, because locks, versions and markers are stored by key.
    ///
    /// If the whole part still belongs to one shard, the call waits for the next [`TxnEvent::Resend`]. If it
    /// were sent immediately, a wrong shard map could cause an endless loop.
    fn on_moved(&mut self, call: CallId, shards: &[KeyRange], actions: &mut Vec<TxnAction>) {
        let Some(part) = self.unanswered_part(call) else {
            return;
        };
        let shards = ShardRanges::new(shards);
        let parts = shards.split_part(part);
        self.completion.shards = shards;
        if parts.len() <= 1 {
            return self.completion.calls.mark_failed(call);
        }

        self.completion.calls.remove(call);
        self.participants.prepared.remove(&call);
        // A command that would have committed the transaction now spans several shards, so these need prepares.
        if self.phase == Phase::OneShard(call) || self.phase == Phase::CommittingPrimary(call) {
            self.phase = Phase::Preparing;
        }
        self.send_prepares(parts, actions);
    }

    /// Returns the part that a call commits or prepares, or `None` if the coordinator no longer waits for this call.
    fn unanswered_part(&self, call: CallId) -> Option<&TxnPart> {
        if self.phase == Phase::OneShard(call) {
            return Some(&self.commit.part);
        }
        if self.phase == Phase::CommittingPrimary(call) {
            return self.participants.last.as_ref();
        }
        match self.participants.prepared.get(&call) {
            Some(ParticipantState { part, vote: None }) => Some(part),
            _ => None,
        }
    }

    /// Aborts the undecided transaction because the client's deadline is near. The ABORTED record at the
    /// primary key ensures that commands still in transit have no effect.
    fn give_up(&mut self, actions: &mut Vec<TxnAction>) {
        let reason = self
            .blocked_by
            .clone()
            .map_or(AbortReason::RolledBack, AbortReason::Locked);
        if bugs::on(Bug::GiveUpWithoutMarker) && matches!(self.phase, Phase::OneShard(_)) {
            self.completion
                .acknowledge(TxnResult::Aborted { reason }, actions);
            return self.completion.finish(actions);
        }
        self.abort(
            CommitChance::Possible,
            TxnResult::Aborted { reason },
            actions,
        );
    }
}
