//! Executes puts, additions and batches on constrained keys as transactions, exactly once (rule R8 in
//! docs/architecture/rules.md).
//!
//! A key is *constrained* if a feature must check its new values, for example for uniqueness. A *command*, which is
//! a write within one shard, can't make this check. So the shard writes nothing, and only records a timestamp as the
//! command's outcome. This module then makes the same writes in a transaction that starts at that timestamp. After a
//! conflict, both steps are repeated:
//!
//! ```text
//! step          id         result
//! command       (5, u)     "constrained at 20"
//! transaction   (20, u)    aborted by a conflict
//! command       (20, !u)   "constrained at 31"
//! transaction   (31, !u)   committed
//! ```
//!
//! An id is a timestamp and a unique number `u`. `!u` is that number with all bits inverted. Each id follows from the
//! previous result, and shards remember the result for each id. So if the client retries, on any node, it gets the same
//! ids and the same results, and nothing is written twice.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use kvorum_member::internal_rows::InternalRows;
use kvorum_pacing::Backoff;
use kvorum_platform::KeyedLocks;
use kvorum_protocol::convert;
use kvorum_replica::lock_waits::halfway_to;
use kvorum_replica::replica::Replica;
use kvorum_transactions::TxnLocks;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::batch::{BatchAsTxn, set_commit_ts};
use kvorum_types::{
    BatchResult, BatchStep, Error, ErrorKind, KeyRange, Operation, Outcome, ReadAt, Record,
    Refusal, RequestId, Result, Timestamp, TxnPart,
};

pub struct ConstrainedWrites {
    rows: InternalRows,
    /// Commands with the same first key wait for each other, because their transactions would conflict.
    queues: KeyedLocks<Vec<u8>>,
}

impl ConstrainedWrites {
    pub fn new(rows: InternalRows) -> Self {
        Self {
            rows,
            queues: KeyedLocks::default(),
        }
    }

    /// Returns whether a command may need [`execute`](Self::execute).
    pub fn applies(replica: &Replica, operation: &Operation) -> bool {
        let state = replica.group().state();
        if state.constraints.is_empty() {
            return false;
        }
        let keys = operation.keys();
        keys.iter().any(|key| state.constraints.has_covered(key))
    }

    /// Like [`Replica::execute`].
    pub async fn execute(
        &self,
        replica: &Replica,
        mut id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Outcome> {
        let _turn = self.wait_for_turn(replica, operation, deadline).await?;

        let mut backoff = Backoff::from_millis(1, 25);
        let mut had_conflict = false;
        while Instant::now() < deadline {
            // Another write of these keys between the command and its transaction aborts the transaction. With a steady
            // stream of such writes, no attempt would commit. So lock the keys after a conflict, or if others use locks.
            let _locks = if had_conflict || replica.unreplicated_locks.is_used() {
                Some(self.lock_keys(id, operation, deadline).await?)
            } else {
                None
            };

            // The command writes nothing if a constraint applies. It only chooses the snapshot and the branch of a batch.
            let outcome = replica.execute(id, operation, deadline).await?;
            let Outcome::Refused(Refusal::Constrained {
                at,
                succeeded: conditions_hold,
            }) = outcome
            else {
                return Ok(outcome);
            };

            // Make the same writes in a transaction that starts at this snapshot.
            id.seen_ts = at;
            match self.commit(id, operation, conditions_hold, deadline).await {
                Err(error) if is_final_conflict(&error) => {}
                result => return result,
            }

            // The transaction was aborted for good, so the next command needs another id.
            had_conflict = true;
            id.unique = !id.unique;
            backoff.wait().await;
        }
        Err(contended())
    }

    /// Waits for the earlier commands with the same first constrained key, if there is such a key.
    async fn wait_for_turn(
        &self,
        replica: &Replica,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<Option<OwnedMutexGuard<()>>> {
        let is_constrained = |key: &&Bytes| replica.group().state().constraints.covers(key);
        let Some(key) = operation.keys().into_iter().find(is_constrained) else {
            return Ok(None);
        };

        let queue = self.queues.of(key.to_vec());
        match timeout_at(deadline, queue.lock_owned()).await {
            Ok(turn) => Ok(Some(turn)),
            Err(_) => Err(contended()),
        }
    }

    /// Locks the keys in the leader's memory, so that nobody writes them between the command and its transaction. Waits
    /// for at most half of the remaining time, and then continues without the missing locks.
    async fn lock_keys(
        &self,
        id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<TxnLocks> {
        let ranges = operation
            .keys()
            .into_iter()
            .cloned()
            .map(KeyRange::single)
            .collect();
        let mut locks = TxnLocks::new(self.rows.router.clone(), id.unique, ranges);
        if let Ok(acquired) = timeout_at(halfway_to(deadline), locks.acquire()).await {
            acquired?;
        }
        Ok(locks)
    }

    /// Executes a command as a transaction on the snapshot at `id.seen_ts`. `succeeded` says whether the conditions of a
    /// batch were true at that snapshot. If so, its branch `then` is executed, and otherwise its branch `otherwise`.
    async fn commit(
        &self,
        id: RequestId,
        operation: &Operation,
        succeeded: bool,
        deadline: Instant,
    ) -> Result<Outcome> {
        let steps = steps(operation, succeeded);
        let records = self.read(&steps, id.seen_ts, deadline).await?;
        let BatchAsTxn {
            mut results,
            writes,
        } = BatchAsTxn::new(&records, &steps)
            .map_err(|refusal| convert::refusal_to_error(&refusal))?;

        // The transaction fails if a key of a step or of a condition has changed since the snapshot.
        let mut part = TxnPart {
            reads: records.into_keys().collect(),
            writes,
            ..TxnPart::default()
        };
        if let Operation::Batch { conditions, .. } = operation {
            part.reads
                .extend(conditions.iter().map(|condition| condition.key.clone()));
        }

        let commit = TxnCommit { id, part };
        let commit_ts =
            kvorum_transactions::commit_command(&self.rows.router, commit, deadline).await?;
        set_commit_ts(&mut results, commit_ts);

        Ok(command_outcome(operation, commit_ts, succeeded, results))
    }

    /// Reads the records of the keys of `steps`. To limit the memory, drops the values that no step reads. The shard has
    /// already checked the size of the others.
    async fn read(
        &self,
        steps: &[BatchStep],
        at: Timestamp,
        deadline: Instant,
    ) -> Result<BTreeMap<Bytes, Option<Record>>> {
        // Only the first step with a key can see its stored value.
        let mut uses_value = BTreeMap::new();
        for step in steps {
            let reads_value = matches!(step, BatchStep::Get { .. } | BatchStep::Add { .. });
            uses_value.entry(step.key().clone()).or_insert(reads_value);
        }

        let keys = uses_value.keys().cloned().collect::<Vec<_>>();
        let mut records = BTreeMap::new();
        while records.len() < keys.len() {
            let unread = &keys[records.len()..];
            let (_, page) = self
                .rows
                .read_first(unread, ReadAt::Snapshot(at), deadline)
                .await?;
            for (key, mut record) in unread.iter().zip(page) {
                if !uses_value[key]
                    && let Some(record) = &mut record
                {
                    record.value = Bytes::new();
                }
                records.insert(key.clone(), record);
            }
        }
        Ok(records)
    }
}

/// Returns the steps of a command whose conditions the shard has evaluated.
fn steps(operation: &Operation, succeeded: bool) -> Vec<BatchStep> {
    match operation.clone() {
        Operation::Put { key, value, expiry } => vec![BatchStep::Put { key, value, expiry }],
        Operation::CompareAndSwap {
            key,
            value: Some(value),
            expiry,
            ..
        } => {
            vec![BatchStep::Put { key, value, expiry }]
        }
        Operation::Add { key, delta, expiry } => vec![BatchStep::Add { key, delta, expiry }],
        Operation::Batch { then, .. } if succeeded => then,
        Operation::Batch { otherwise, .. } => otherwise,
        // The client has reused the id of another command. A transaction without writes is rejected.
        Operation::Delete { .. }
        | Operation::CompareAndSwap { value: None, .. }
        | Operation::Txn(_)
        | Operation::AdvanceSafePoint { .. }
        | Operation::Split { .. }
        | Operation::Freeze { .. }
        | Operation::Unfreeze { .. }
        | Operation::Absorb { .. }
        | Operation::DiscardHistory
        | Operation::SetConstraint(_)
        | Operation::Expire { .. }
        | Operation::Cleanup(_) => Vec::new(),
    }
}

/// Returns the outcome that a command would have had without constraints.
fn command_outcome(
    operation: &Operation,
    commit_ts: Timestamp,
    succeeded: bool,
    results: Vec<BatchResult>,
) -> Outcome {
    let is_batch = matches!(operation, Operation::Batch { .. });
    match results.first() {
        Some(&BatchResult::Put { version, create_ts }) if !is_batch => Outcome::Put {
            commit_ts,
            version,
            create_ts,
        },
        Some(&BatchResult::Add { value }) if !is_batch => Outcome::Added { commit_ts, value },
        _ => Outcome::Batch {
            commit_ts,
            succeeded,
            results,
        },
    }
}

/// Whether a transaction has had a conflict, and no attempt with the same id can commit.
fn is_final_conflict(error: &Error) -> bool {
    let is_final = error
        .conflict
        .as_ref()
        .is_some_and(|conflict| conflict.is_final);
    error.kind == ErrorKind::Conflict && is_final
}

fn contended() -> Error {
    Error::unavailable(
        "other requests kept writing the same keys or unique values until the deadline. Nothing was done: retry",
    )
}
