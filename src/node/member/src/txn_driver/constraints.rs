//! Lets features check the new values in constrained ranges, for example for uniqueness.
//!
//! A *rule* is the key of a feature's record that describes such a check. Each shard knows the rules for its keys
//! ([`WriteConstraints`]). Before a commit begins, the feature of each rule adds reads and writes to it, or rejects it.

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::router::TxnRouter;
use super::wire::{TxnReply, TxnRequest};
use kvorum_pacing::Backoff;
use kvorum_protocol::convert;
use kvorum_shard::WriteConstraints;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    AbortReason, Error, Outcome, Result, Timestamp, TxnId, TxnWrite, WriteConstraint,
};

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
    let mut state = router.state_including(key, start_ts);
    if state.is_none() {
        state = Box::pin(router.next_state_including(key, start_ts, deadline)).await;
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
        let feature = router.write_check(rule)?;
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

    // Check again at a new timestamp. If the violation still exists, `?` returns it.
    commit.id.seen_ts = router.host()?.context.timestamps.take(1).await?;
    check(router, commit, rules, deadline).await?;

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
            unique: rand::random(),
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
