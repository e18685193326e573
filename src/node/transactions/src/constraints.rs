//! Lets features check the new values in constrained ranges, for example for uniqueness.
//!
//! A *rule* is the key of a feature's record that describes such a check. Each shard knows the rules for its keys
//! ([`WriteConstraints`]). Before a commit begins, the feature of each rule adds reads and writes to it, or rejects it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use crate::tuning::ROUTER_ATTEMPT_TIMEOUT;
use kvorum_pacing::Backoff;
use kvorum_protocol::convert;
use kvorum_shard::{ShardState, WriteConstraints};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    AbortReason, Error, KeyRange, Outcome, Result, ShardId, Timestamp, TxnId, TxnPart, TxnWrite,
    WriteConstraint,
};

/// Checks the new values in the ranges that a feature has constrained.
pub trait WriteCheck: Send + Sync {
    /// Returns the reads and writes that `commit` needs to satisfy the rule at the key `rule`, or rejects it. The
    /// result must depend only on the snapshot at the start timestamp, in which the rule may not exist.
    fn check<'a>(
        &'a self,
        rule: &'a Bytes,
        commit: &'a TxnCommit,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<TxnPart>>;
}

/// The keyspace and the check of each feature that has one.
#[derive(Default)]
pub struct WriteChecks(OnceLock<Vec<(KeyRange, Weak<dyn WriteCheck>)>>);

impl WriteChecks {
    /// Registers the checks of the node's features. Only the first call has an effect.
    pub fn set(&self, checks: Vec<(KeyRange, Weak<dyn WriteCheck>)>) {
        self.0.get_or_init(|| checks);
    }

    /// Returns the check of the feature whose keyspace contains `rule`.
    fn of(&self, rule: &Bytes) -> Option<Arc<dyn WriteCheck>> {
        let checks = self.0.get()?;
        let (_, check) = checks
            .iter()
            .find(|(keyspace, _)| keyspace.contains(rule))?;
        check.upgrade()
    }
}

/// Returns the rules that may apply to a commit.
pub(super) async fn rules_for(
    router: &TxnRouter,
    commit: &TxnCommit,
    deadline: Instant,
) -> Result<Vec<Bytes>> {
    let writes = &commit.part.writes;

    // The shard of the first new value of a user key knows all constraints that affect the commit.
    let is_user_value =
        |write: &&TxnWrite| !write.is_delete() && write.key().first() == Some(&keyspace::USER);
    let Some(key) = writes.iter().find(is_user_value).map(TxnWrite::key) else {
        return Ok(Vec::new());
    };

    // Only the rules that existed at the start timestamp matter. So this node's replica suffices if it has caught up to
    // that timestamp, or is about to.
    let start_ts = commit.start_ts();
    let mut state = state_including(router, key, start_ts);
    if state.is_none() {
        state = Box::pin(next_state_including(router, key, start_ts, deadline)).await;
    }
    if let Some(state) = state {
        return Ok(state.constraints.rules_for(start_ts, writes));
    }

    // Otherwise, ask the leader of the shard.
    match timeout_at(deadline, Box::pin(ask_leader(router, commit.id, key))).await {
        Ok(constraints) => Ok(constraints.rules_for(start_ts, writes)),
        Err(_) => Err(Error::unavailable(format!(
            "the shard of the key {} had no leader with a majority before the deadline. Nothing was written: retry",
            convert::printable_internal(key)
        ))),
    }
}

/// Returns the state of this node's replica of a key's shard, if it has caught up to `ts`: it must include all
/// commands that were acknowledged before `ts` was issued. Asks no other node.
fn state_including(router: &TxnRouter, key: &Bytes, ts: Timestamp) -> Option<Arc<ShardState>> {
    let replica = router.local_replica(key)?;
    let group = replica.group();
    let state = if replica.is_current_as_of(ts) {
        group.state()
    } else if group.id() == ShardId::SYSTEM {
        // The leader of the system shard runs the oracle, which issues timestamps up to its *ceiling*. Later leaders
        // only issue larger ones. So if `ts` is within the ceiling, no later leader existed when it was issued.
        group
            .state_in_own_term()
            .filter(|state| ts <= state.ceiling)?
    } else {
        return None;
    };
    // A frozen shard waits to be merged, and its neighbour may already have taken over its keys.
    let owns_key = state.descriptor.range.contains(key) && state.frozen.is_none();
    if owns_key { Some(state) } else { None }
}

/// Like [`state_including`], but first waits for the oldest batch of writes in flight whose
/// timestamps are at or above `ts`, if there is one. Applying that batch closes `ts`. The batch is being replicated
/// anyway, so waiting for it needs no additional message.
async fn next_state_including(
    router: &TxnRouter,
    key: &Bytes,
    ts: Timestamp,
    deadline: Instant,
) -> Option<Arc<ShardState>> {
    let batch = router.local_replica(key)?.barrier().closing(ts);
    let deadline = deadline.min(Instant::now() + ROUTER_ATTEMPT_TIMEOUT);
    // After a failure, the timestamp is not closed, and the caller asks the leader.
    batch.wait(deadline).await.ok()?;
    state_including(router, key, ts)
}

async fn ask_leader(router: &TxnRouter, id: TxnId, key: &Bytes) -> WriteConstraints {
    let mut backoff = Backoff::REQUEST;
    loop {
        let reply = router.attempt(id, key, TxnRequest::Constraints).await;
        if let Ok(TxnReply::Constraints(constraints)) = reply {
            return constraints;
        }
        backoff.wait().await;
    }
}

/// Adds the reads and writes that `rules` require, or rejects the commit. The result is the same for all attempts.
pub(super) async fn check(
    router: &TxnRouter,
    mut commit: TxnCommit,
    rules: &[Bytes],
    deadline: Instant,
) -> Result<TxnCommit> {
    for rule in rules {
        let Some(feature) = router.host()?.write_checks.of(rule) else {
            return Err(Error::unavailable(
                "this node doesn't run the feature that checks these keys. Nothing was written: retry",
            ));
        };
        let added = feature.check(rule, &commit, deadline).await?;

        // An added deletion replaces the transaction's own write of that key.
        let deletions = added.writes.iter().filter(|write| write.is_delete());
        let deleted: BTreeSet<&Bytes> = deletions.map(TxnWrite::key).collect();
        commit
            .part
            .writes
            .retain(|write| !deleted.contains(write.key()));

        commit.part.reads.extend(added.reads);
        commit.part.conditions.extend(added.conditions);
        commit.part.writes.extend(added.writes);
    }
    commit.part.reads.sort_unstable();
    commit.part.reads.dedup();
    commit.normalise_internal().map_err(|error| {
        Error::invalid(format!(
            "together with the rows for its unique indexes, {error}. Nothing was written"
        ))
    })
}

/// Like [`check`], but verifies a rejection at a new timestamp. The start timestamp can be older than the client's
/// request, so a duplicate value may have been deleted since. The commit then fails with an ordinary conflict instead.
pub(super) async fn check_and_confirm(
    router: &TxnRouter,
    mut commit: TxnCommit,
    rules: &[Bytes],
    deadline: Instant,
) -> Result<TxnCommit> {
    // The error of a violated constraint has `conflict` set. Any other result needs no confirmation.
    let at_start = check(router, commit.clone(), rules, deadline).await;
    let is_violation = at_start
        .as_ref()
        .is_err_and(|error| error.conflict.is_some());
    if !is_violation {
        return at_start;
    }

    // Check again at a new timestamp, which may find another violation. The reads of a transaction may be outdated
    // by then, so it gets the violation in its own snapshot (rule R19).
    let has_reads = commit.part.has_reads();
    commit.id.seen_ts = router.host()?.context.timestamps.take(1).await?;
    match check(router, commit, rules, deadline).await {
        Err(error) if has_reads && error.conflict.is_some() => return at_start,
        at_present => drop(at_present?),
    }

    // The violation is gone. The transaction still can't commit, because it is invalid in its own snapshot.
    Err(convert::abort_to_error(&AbortReason::ConstraintChanged))
}

/// Stores a constraint with its new stage (announced, enforced or ended) in all shards that need it, and waits until they
/// have no earlier write locks. Retries until it succeeds.
pub async fn set_constraint(router: &TxnRouter, constraint: &WriteConstraint) {
    let end = constraint.range.end.as_ref();
    let mut next_key = Some(keyspace::user_key(b""));
    let mut backoff = Backoff::BACKGROUND;

    // Go from shard to shard, from the first user key to the end of the constraint.
    while let Some(key) = next_key.clone()
        && end.is_none_or(|end| key < end)
    {
        // The command is idempotent, so its id is irrelevant.
        let id = TxnId {
            seen_ts: Timestamp::ZERO,
            unique: kvorum_platform::random(),
        };
        let request = TxnRequest::SetConstraint(Box::new(constraint.clone()));
        let reply = router.attempt(id, &key, request).await;

        // Repeat the command until the shard of `key` has applied it, and has no earlier locks.
        if let Ok(TxnReply::Outcome(Outcome::ConstraintSet {
            range,
            has_earlier_locks,
        })) = reply
            && !has_earlier_locks
            && range.contains(&key)
        {
            next_key = range.end;
            backoff.reset();
        } else {
            backoff.wait().await;
        }
    }
}
