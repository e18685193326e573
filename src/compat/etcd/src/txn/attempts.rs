//! Executes a request as a transaction of kvorum. After a conflict, it locks its keys, so that other writers wait for
//! its next attempt.
//!
//! An attempt reads at its start timestamp, and then commits its writes. The commit *validates* some of the reads: it
//! fails with a conflict if they have changed. A *scan* is the read of a range that an operation returns or deletes.
//!
//! | Read | How it stays correct |
//! | --- | --- |
//! | a comparison, or a single key | validated |
//! | the scan of a small deleted range, whose keys are deleted one by one | validated |
//! | the scan of a large deleted range, which the commit deletes as a whole | repeated |
//! | the scan of a range that is only returned | repeated |
//!
//! The last two affect only the response, so they need no validation. After the commit, they are *repeated* at the
//! timestamp just before the commit timestamp. This matters for etcd's distributed locks: each contender puts its own key
//! and reads those of all others, so with validation, they would all conflict. These scans also run before the commit,
//! so that a response over the budget is refused before anything is written.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::snapshot::TxnSnapshot;
use crate::EtcdTxnLocks;
use crate::call::EtcdCall;
use crate::errors::{self, OrStatus, to_status};
use crate::keys::{KeyPrefix, is_single};
use crate::pb::{KeyValue, PutRequest, RequestOp, TxnRequest, TxnResponse, request_op};
use crate::range::{RangeTimes, read_serializable};
use crate::semantics::{self, ChosenBranch, RangeScan};
use crate::tuning::TXN_RETRY_TIME;
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::write::Write;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, KeyRange, RequestId, Timestamp, limits};

/// An attempt that has read its keys.
struct EvaluatedEtcdTxn {
    branch: Arc<ChosenBranch>,
    snapshot: TxnSnapshot,
    scans: Vec<RangeScan>,
}

/// The locks that protect a request's later attempts. The first attempt has none. Dropping this value releases them.
struct RetryLocks {
    /// The request ids of all attempts share this number. It ties their commits to the locks.
    unique: u128,
    held: Option<Box<dyn EtcdTxnLocks>>,
    backoff: Backoff,
}

impl RetryLocks {
    fn is_first_attempt(&self) -> bool {
        self.held.is_none()
    }

    /// Acquires or renews the locks on `accessed`, after an attempt has failed with `conflict`. If this isn't done by
    /// `until`, the client gets that conflict.
    async fn acquire(
        &mut self,
        call: &EtcdCall,
        accessed: &[KeyRange],
        until: Instant,
        conflict: Error,
    ) -> Result<(), Status> {
        let mut held = match self.held.take() {
            None => call.api.node.txn_locks(self.unique, accessed).or_status()?,
            // The conflict was with a write that had begun before the keys were locked.
            Some(held) => {
                self.backoff.wait().await;
                held
            }
        };
        timeout_at(until, held.acquire())
            .await
            .unwrap_or(Err(conflict))
            .or_status()?;
        self.held = Some(held);
        Ok(())
    }
}

/// Returns the response and its revision. `accessed` contains the stored keys of all branches. `operations` is the number
/// of comparisons and operations in the request, for estimates of the work.
pub async fn run(
    call: &EtcdCall,
    request: &Arc<TxnRequest>,
    operations: usize,
    accessed: Vec<KeyRange>,
) -> Result<(TxnResponse, Timestamp), Status> {
    let mut locks = RetryLocks {
        unique: kvorum_platform::random(),
        held: None,
        backoff: Backoff::URGENT,
    };
    let until = Instant::now() + TXN_RETRY_TIME;
    loop {
        // Without reads, any recent start timestamp will do. This saves a round trip to the oracle.
        let reuses_timestamp = locks.is_first_attempt() && only_overwrites(request);
        let start = if reuses_timestamp {
            let recent_id = call.client.connection().shared.new_id(until).await;
            recent_id.or_status()?.seen_ts
        } else {
            call.now().await?
        };

        // A branch that only reads needs no commit.
        let snapshot = TxnSnapshot::new(call, operations, start);
        let (evaluated, commit) = evaluate(call, request.clone(), snapshot).await?;
        if commit.writes.is_empty() {
            drop(locks);
            return evaluated.respond(call, start).await;
        }

        // Commit. A conflict, or a reused timestamp that is too old, leads to another attempt.
        let leases = commit.writes.iter().filter_map(lease_of).collect();
        let id = RequestId {
            seen_ts: start,
            unique: locks.unique,
        };
        let connection = call.client.connection();
        let result = connection.forward(Request::Commit(commit), Some(id)).await;
        let conflict = match result {
            Ok(Reply::Commit(reply)) => {
                drop(locks);
                let response = evaluated.respond(call, Timestamp(reply.commit_ts)).await;
                return response.map_err(|status| errors::after_commit(&status));
            }
            Ok(_) => {
                return Err(Status::internal(
                    "a commit has the reply of another request",
                ));
            }
            Err(error) if error.kind == ErrorKind::Conflict && Instant::now() < until => error,
            Err(error) if error.kind == ErrorKind::TooOld && reuses_timestamp => error,
            Err(error) if error.kind == ErrorKind::Invalid => {
                return Err(explain(call, error, leases).await);
            }
            Err(error) => return Err(to_status(error)),
        };

        // Free the values of this attempt before waiting for the locks.
        drop(evaluated);
        locks.acquire(call, &accessed, until, conflict).await?;
    }
}

/// Whether a put has no lease, and doesn't keep the key's old value or lease.
pub fn is_plain(put: &PutRequest) -> bool {
    put.lease == 0 && !put.ignore_value && !put.ignore_lease
}

/// Whether a transaction has at least one put, and reads no key and no lease.
fn only_overwrites(txn: &TxnRequest) -> bool {
    let overwrites = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestPut(put)) => is_plain(put) && !put.prev_kv,
        _ => false,
    };
    txn.compare.is_empty() && !txn.success.is_empty() && txn.success.iter().all(overwrites)
}

/// Like [`run`], for a transaction that only has serializable reads.
pub async fn run_serializable(
    call: &EtcdCall,
    request: &Arc<TxnRequest>,
    operations: usize,
    accessed: &[KeyRange],
) -> Result<(TxnResponse, Timestamp), Status> {
    // `times` is given only if this node is cut off, and must read at a timestamp that its own replicas have.
    let read = |times: Option<RangeTimes>| async move {
        let at = match times {
            Some((at, _)) => at,
            None => call.now().await?,
        };
        let snapshot = TxnSnapshot::new(call, operations, at);
        let (evaluated, _) = evaluate(call, request.clone(), snapshot).await?;
        evaluated.respond(call, at).await
    };
    let newest_revision = 0;
    read_serializable(call, accessed, newest_revision, read).await
}

/// Reads the keys, and returns the commit. If it has no writes, it is not needed.
async fn evaluate(
    call: &EtcdCall,
    request: Arc<TxnRequest>,
    mut snapshot: TxnSnapshot,
) -> Result<(EvaluatedEtcdTxn, v1::CommitRequest), Status> {
    // The comparisons choose a branch.
    snapshot
        .read(call, semantics::compared_ranges(&request))
        .await?;
    let choose = move |snapshot: &mut TxnSnapshot| {
        let branch = semantics::choose(&request, &snapshot.kvs, &mut snapshot.cost)?;
        Ok((
            branch.needed_keys(),
            branch.range_scans(&mut snapshot.cost)?,
            Arc::new(branch),
        ))
    };
    let (mut snapshot, (needed, scans, branch)) = snapshot.work(call, choose).await?;

    // Read the keys of this branch. The scans come after the savepoint, because they may be repeated for the response.
    snapshot.read(call, needed).await?;
    for read in branch.historical_reads() {
        snapshot.read_historical(call, read).await?;
    }
    snapshot.set_savepoint();
    snapshot.read_scans(call, &scans).await?;

    // Execute the branch to find its writes, and the size of its response. The commit timestamp is not known yet, so
    // the timestamp after that of the snapshot takes its place.
    let shared_branch = branch.clone();
    let own_call = call.clone();
    let execute = move |snapshot: &mut TxnSnapshot| {
        let (effects, response_bytes) = snapshot.execute(&shared_branch, snapshot.at.plus(1))?;
        own_call.reserve_response(response_bytes)?;
        commit_request(own_call.prefix(), snapshot, effects.writes)
    };
    let (snapshot, commit) = snapshot.work(call, execute).await?;
    let evaluated = EvaluatedEtcdTxn {
        branch,
        snapshot,
        scans,
    };
    Ok((evaluated, commit))
}

impl EvaluatedEtcdTxn {
    /// Executes the operations again, because their responses contain the revision `at`.
    async fn respond(
        self,
        call: &EtcdCall,
        at: Timestamp,
    ) -> Result<(TxnResponse, Timestamp), Status> {
        let Self {
            branch,
            mut snapshot,
            scans,
        } = self;

        // The scans were read at the start timestamp. The commit has checked that small deleted ranges were unchanged.
        // But the ranges that were only read, and those that were deleted as a whole, may have changed in between. So
        // discard the scans, and repeat them just before the commit. Without a commit, `at` is the start timestamp.
        let is_validated =
            snapshot.large_deletions.is_empty() && scans.iter().all(|scan| scan.deletes);
        if at != snapshot.at && !is_validated {
            let roll_back = move |snapshot: &mut TxnSnapshot| {
                snapshot.roll_back_and_move(at.prev());
                Ok(())
            };
            (snapshot, ()) = snapshot.work(call, roll_back).await?;
            snapshot.read_scans(call, &scans).await?;
        }

        snapshot.count_omitted(call).await?;
        let execute = move |snapshot: &mut TxnSnapshot| snapshot.execute(&branch, at);
        let (_snapshot, (effects, response_bytes)) = snapshot.work(call, execute).await?;
        call.overdraw_response(response_bytes)?;
        Ok((effects.response, at))
    }
}

/// Builds the commit: the writes, the ranges to delete as a whole, and the reads to validate.
fn commit_request(
    prefix: &KeyPrefix,
    snapshot: &TxnSnapshot,
    mut writes: Vec<(Bytes, Option<KeyValue>)>,
) -> Result<v1::CommitRequest, Status> {
    let mut deleted = KeyRange::merge(snapshot.large_deletions.clone());
    if !deleted.is_empty() {
        // A range that is deleted as a whole needs no writes for its single keys. But a commit needs at least one written
        // key, which stores its outcome. So cut the first written key out of the ranges, and keep its write.
        let kept = writes.first().map(|(key, _)| KeyRange::single(key.clone()));
        deleted = deleted
            .iter()
            .flat_map(|range| range.without(&kept))
            .collect();
        writes.retain(|(key, _)| {
            KeyRange::single(key.clone())
                .overlapping(&deleted)
                .is_empty()
        });
    }

    let budget = "single keys that a transaction changes";
    let advice = "split it into several transactions";
    semantics::check_budget(budget, writes.len(), limits::MAX_TXN_KEYS, advice)?;
    let write = |(key, kv): (Bytes, Option<KeyValue>)| {
        let key = prefix.stored(&key);
        let write = match kv {
            None => Write::Delete(key),
            Some(kv) if kv.lease == 0 => Write::Put(v1::PutStep {
                key,
                value: kv.value,
                expiry: None,
            }),
            Some(kv) => Write::LeasedPut(v1::LeasedPut {
                key,
                value: kv.value,
                lease: kv.lease.cast_unsigned(),
                // The lease must exist at the start timestamp.
                lease_ts: 0,
            }),
        };
        v1::Write { write: Some(write) }
    };

    let stored = |range: &KeyRange| convert::range_to_proto(prefix.stored_range(range));
    let (keys, ranges): (Vec<_>, Vec<_>) = KeyRange::merge(snapshot.validated.clone())
        .into_iter()
        .partition(is_single);
    Ok(v1::CommitRequest {
        start_ts: snapshot.at.0,
        read_keys: keys.iter().map(|key| prefix.stored(&key.start)).collect(),
        read_ranges: ranges.iter().map(stored).collect(),
        writes: writes.into_iter().map(write).collect(),
        delete_ranges: deleted.iter().map(stored).collect(),
        ..v1::CommitRequest::default()
    })
}

fn lease_of(write: &v1::Write) -> Option<u64> {
    if let Some(Write::LeasedPut(put)) = &write.write {
        Some(put.lease)
    } else {
        None
    }
}

/// Returns etcd's error if a commit was rejected because one of its leases doesn't exist.
async fn explain(call: &EtcdCall, error: Error, leases: BTreeSet<u64>) -> Status {
    for lease in leases {
        let exists = async {
            let now = call.client.timestamp().await?;
            call.client
                .connection()
                .lease_request(lease, What::ExistsAtTs(now.0))
                .await
        };
        if exists.await.is_ok_and(|reply| reply.leases.is_empty()) {
            return errors::lease_not_found();
        }
    }
    to_status(error)
}
