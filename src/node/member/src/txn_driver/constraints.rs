//! Lets features check the new values in constrained ranges. [`WriteConstraints`] is the state of a shard's constraints.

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
    let is_user_value =
        |write: &&TxnWrite| !write.is_delete() && write.key().first() == Some(&keyspace::USER);
    let Some(key) = writes.iter().find(is_user_value).map(TxnWrite::key) else {
        return Ok(Vec::new());
    };
    // A constraint that is announced after the start has no rule at the start timestamp.
    if let Some(state) = router.state_including(key, commit.start_ts()) {
        return Ok(state.constraints.rules_for(commit.start_ts(), writes));
    }
    if let Some(state) =
        Box::pin(router.next_state_including(key, commit.start_ts(), deadline)).await
    {
        return Ok(state.constraints.rules_for(commit.start_ts(), writes));
    }
    match timeout_at(deadline, Box::pin(ask_leader(router, commit.id, key))).await {
        Ok(constraints) => Ok(constraints.rules_for(commit.start_ts(), writes)),
        Err(_) => Err(Error::unavailable(format!(
            "the shard of the key {} had no leader with a majority before the deadline. Nothing was written: retry",
            convert::printable_internal(key)
        ))),
    }
}

async fn ask_leader(router: &TxnRouter, id: TxnId, key: &Bytes) -> WriteConstraints {
    let mut backoff = Backoff::REQUEST;
    loop {
        if let Ok(TxnReply::Constraints(constraints)) =
            router.attempt(id, key, TxnRequest::Constraints).await
        {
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
        let added = router
            .write_check(rule)?
            .check(rule, &commit, deadline)
            .await?;
        commit.part.reads.extend(added.reads);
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

/// Like [`check`], for a transaction whose start timestamp may be from before its request, because it reads nothing
/// or was cached. If a rejection is outdated, the transaction only has a conflict.
pub(super) async fn check_and_confirm(
    router: &TxnRouter,
    mut commit: TxnCommit,
    rules: &[Bytes],
    deadline: Instant,
) -> Result<TxnCommit> {
    match check(router, commit.clone(), rules, deadline).await {
        Err(error) if error.conflict.is_some() => {
            commit.id.seen_ts = router.member()?.timestamps.take(1).await?;
            check(router, commit, rules, deadline).await?;
            Err(convert::abort_to_error(&AbortReason::ConstraintChanged))
        }
        checked => checked,
    }
}

/// Advances a constraint to its stage in all shards that need it, and waits until they have no earlier write locks.
/// Retries until it succeeds.
pub async fn set_constraint(router: &TxnRouter, constraint: &WriteConstraint) {
    let mut next = Some(keyspace::user_key(b""));
    let mut backoff = Backoff::BACKGROUND;
    while let Some(key) = next
        .clone()
        .filter(|key| constraint.range.end.as_ref().is_none_or(|end| key < end))
    {
        // The command is idempotent, so its id is irrelevant.
        let id = TxnId {
            seen_ts: Timestamp::ZERO,
            unique: rand::random(),
        };
        match router
            .attempt(
                id,
                &key,
                TxnRequest::SetConstraint(Box::new(constraint.clone())),
            )
            .await
        {
            Ok(TxnReply::Outcome(Outcome::ConstraintSet {
                range,
                has_earlier_locks: false,
            })) if range.contains(&key) => {
                next = range.end;
                backoff.reset();
            }
            _ => backoff.wait().await,
        }
    }
}
