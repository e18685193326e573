//! Commits clients' transactions. The coordinator of a transaction runs on the node that leads the shard of
//! the smallest written key.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::Instrument;

use super::constraints;
use super::router::TxnRouter;
use super::running_txn::{TxnJob, TxnMachine};
use crate::member::Member;
use kvorum_health::disk_space::{SpaceNeed, needs_of_writes};
use kvorum_memory::CallMemory;
use kvorum_protocol::convert;
use kvorum_protocol::trace::{self, TRACE_TARGET};
use kvorum_replica::wait_times::WaitTimes;
use kvorum_two_phase_commit::{Coordinator, TxnCommit, TxnResult};
use kvorum_types::{Error, KeyRange, Outcome, Result, Timestamp, TxnId, TxnOutcome, limits};

/// How long a coordinator continues to release locks after its client's deadline. If any locks remain after
/// this time, the recovery of the transaction releases them.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(15);

/// If a transaction is still undecided this long before the client's deadline, it is rolled back, so that the
/// client receives an answer in time. If the client allows less than four seconds for the commit, the
/// transaction is rolled back when a quarter of the allowed time is left.
const ROLLBACK_MARGIN: Duration = Duration::from_secs(1);

/// Commits a transaction, which must have been normalised with [`TxnCommit::normalise`]. If it needs locks or
/// retries, a coordinator runs in the background, and completes it even if the caller disconnects.
///
/// # Errors
///
/// `Conflict` if the transaction was aborted. `Invalid` if the commit is invalid. `Unavailable` if the commit
/// was not started. `Undetermined` if the transaction may have been committed.
pub async fn commit(
    router: &TxnRouter,
    mut commit: TxnCommit,
    deadline: Instant,
) -> Result<Timestamp> {
    let give_up = give_up_time(deadline);
    let rules = constraints::rules_for(router, &commit, give_up).await?;
    if !rules.is_empty() {
        commit = Box::pin(constraints::check_and_confirm(
            router, commit, &rules, give_up,
        ))
        .await?;
    }
    commit_checked(router, commit, (give_up, deadline)).await
}

/// Like [`commit`], for the transaction that replaces a command on constrained keys. Only its writes must be sorted. All
/// attempts agree on whether it has a conflict or a duplicate.
pub async fn commit_command(
    router: &TxnRouter,
    commit: TxnCommit,
    deadline: Instant,
) -> Result<Timestamp> {
    let give_up = give_up_time(deadline);
    let rules = constraints::rules_for(router, &commit, give_up).await?;
    commit_checked(
        router,
        constraints::check(router, commit, &rules, give_up).await?,
        (give_up, deadline),
    )
    .await
}

fn give_up_time(deadline: Instant) -> Instant {
    deadline - ROLLBACK_MARGIN.min(deadline.saturating_duration_since(Instant::now()) / 4)
}

async fn commit_checked(
    router: &TxnRouter,
    commit: TxnCommit,
    (give_up, deadline): (Instant, Instant),
) -> Result<Timestamp> {
    router
        .check_space(|| needs_of_writes(&commit.part.writes))
        .await?;
    if !commit.part.deletions.is_empty() {
        let shards = router.shard_ranges(&commit.part.deletions).await?;
        let first_key = |shard: &KeyRange| {
            Some(
                shard
                    .overlapping(&commit.part.deletions)
                    .first()?
                    .intersect(shard)?
                    .start,
            )
        };
        let keys: Vec<_> = shards.iter().filter_map(first_key).collect();
        router
            .check_space(|| keys.iter().map(|key| (key, SpaceNeed::Temporary)).collect())
            .await?;
    }
    let txn = commit.id;
    // The memory of the request stays reserved until the coordinator has ended. Work outside of calls has none.
    let call = CallMemory::current();
    let permit = call
        .account()
        .is_none()
        .then(|| router.reserve_memory(commit.part.size_bytes()))
        .transpose()?;
    let span = trace::child(|| tracing::info_span!(target: TRACE_TARGET, "coordinator", %txn));
    // A single command leaves nothing to clean up, so it needs no coordinator.
    let attempt = router
        .commit_here(&commit, give_up)
        .instrument(span.clone())
        .await;
    let was_sent = match attempt {
        Some(Ok(Outcome::Txn(TxnOutcome::Committed { commit_ts }))) => return Ok(commit_ts),
        Some(Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))) => {
            return to_reply(TxnResult::Aborted { reason });
        }
        // The coordinator sends the command again, and the shard recognises the retry.
        Some(_) => true,
        None => false,
    };
    let shards = router.shard_ranges(&spans(&commit)).await.map_err(|error| if was_sent {
        Error::undetermined(format!(
            "the transaction may have been committed, and a retry has failed ({error}); send the same commit again"
        ))
    } else {
        error
    })?;

    let member = router.member().map_err(|_| unknown_outcome())?;
    let is_large = !super::router::transfer_time(&commit.part).is_zero();
    // A large commit should free its memory soon.
    let defers_cleanup = commit.may_defer_cleanup() && !is_large && leads_primary(&member, &commit);
    let resources = CoordinatorResources {
        _call: call,
        _permit: permit,
        _running: router.coordinators.token(),
        _large_commit: if is_large {
            LargeCommit::register(&member, txn)
        } else {
            None
        },
    };
    let (coordinator, actions) = Coordinator::start(commit, &shards);
    let (sender, receiver) = oneshot::channel();
    let job = TxnJob {
        txn,
        machine: TxnMachine::Coordinator(coordinator),
        give_up,
        end: deadline + COMPLETION_TIMEOUT,
        defers_cleanup,
        result: Some(sender),
        span,
        wait_times: WaitTimes::current(),
        _resources: Box::new(resources),
    };
    member.txn_driver.start(job, actions);
    drop(member);

    match tokio::time::timeout_at(deadline, receiver).await {
        Ok(Ok(result)) => to_reply(result),
        Ok(Err(_)) | Err(_) => Err(unknown_outcome()),
    }
}

fn unknown_outcome() -> Error {
    Error::undetermined(
        "the transaction's outcome was not known at the deadline: it may have been committed, or may \
         still be committed later; send the same commit again, or read the data before you repeat the \
         transaction",
    )
}

/// Requests that find a lock expedite its transaction at the leader of the primary key.
fn leads_primary(member: &Member, commit: &TxnCommit) -> bool {
    let replica = commit
        .primary()
        .and_then(|primary| member.replicas().containing(primary));
    replica.is_some_and(|replica| replica.group().leadership().token().is_some())
}

/// What a coordinator holds until it has ended.
struct CoordinatorResources {
    _call: CallMemory,
    _permit: Option<OwnedSemaphorePermit>,
    _running: TaskTrackerToken,
    _large_commit: Option<LargeCommit>,
}

/// An entry in [`Member::large_commits`], which is removed when this value is dropped.
struct LargeCommit {
    member: Weak<Member>,
    txn: TxnId,
}

impl LargeCommit {
    /// Returns `None` if another coordinator of the transaction has the entry.
    fn register(member: &Arc<Member>, txn: TxnId) -> Option<Self> {
        let is_new = member.large_commits.lock().insert(txn);
        is_new.then(|| Self {
            member: Arc::downgrade(member),
            txn,
        })
    }
}

impl Drop for LargeCommit {
    fn drop(&mut self) {
        if let Some(member) = self.member.upgrade() {
            member.large_commits.lock().remove(&self.txn);
        }
    }
}

fn spans(commit: &TxnCommit) -> Vec<KeyRange> {
    commit
        .part
        .keys()
        .into_iter()
        .map(KeyRange::single)
        .chain(commit.part.all_ranges().cloned())
        .collect()
}

fn to_reply(result: TxnResult) -> Result<Timestamp> {
    let outcome = match result {
        TxnResult::Committed { commit_ts } => return Ok(commit_ts),
        TxnResult::Aborted { reason } => Outcome::Txn(TxnOutcome::Aborted { reason }),
        TxnResult::Refused(refusal) => Outcome::Refused(refusal),
        TxnResult::Undetermined => {
            return Err(Error::undetermined(format!(
                "the transaction started more than {} ms ago, or its old versions were discarded to free a full disk, \
                 so it can't be determined any more whether an \
                 earlier attempt was committed; read the data before you repeat the transaction",
                limits::MAX_COMMAND_AGE_MS
            )));
        }
    };
    convert::commit_reply(outcome).map(|reply| Timestamp(reply.commit_ts))
}
