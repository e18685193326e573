//! Decides when a `serializable` read stops waiting for the cluster.
//!
//! Such a read is first tried as a linearizable one, because etcd's clients are used to reading their own writes from
//! the same member. If it takes too long, and this node's replicas receive no updates, it reads what they have.

use tokio::time::{Instant, sleep};
use tonic::Status;

use super::reader::RangeTimes;
use crate::call::EtcdCall;
use crate::errors;
use crate::events::revision::timestamp;
use crate::tuning::{CUT_OFF_TIME, SERIALIZABLE_READ_TIMEOUT};
use kvorum_types::{KeyRange, Timestamp};

/// Calls `read` without timestamps, for a linearizable read of the stored keys. If the node is cut off, calls it again
/// with timestamps that its own replicas have. `revision` is that of the request, and 0 or less asks for the newest one.
pub async fn read_serializable<T, F: Future<Output = Result<T, Status>>>(
    call: &EtcdCall,
    stored: &[KeyRange],
    revision: i64,
    read: impl Fn(Option<RangeTimes>) -> F,
) -> Result<T, Status> {
    let now = tokio::select! {
        biased;
        now = when_cut_off(call, stored, revision) => now,
        result = read(None) => return result,
    };
    if revision > 0 {
        // Read at the requested revision, and report the replicas' newest one in the header.
        return read(Some((timestamp(revision), now))).await;
    }
    read(Some((now, now))).await.map_err(without_compaction)
}

/// Waits until this node must read the stored keys by itself, and has them at `revision`. Returns the newest timestamp
/// at which it can do so. Never returns while the node is up to date.
async fn when_cut_off(call: &EtcdCall, stored: &[KeyRange], revision: i64) -> Timestamp {
    // Directly after a stale read, the first check doesn't wait.
    let mut is_due = call
        .api
        .cut_off_at
        .lock()
        .is_some_and(|at| at.elapsed() < CUT_OFF_TIME);
    loop {
        if is_due
            && let Some(at) = call.api.node.stale_timestamp(stored)
            && at >= timestamp(revision)
        {
            *call.api.cut_off_at.lock() = Some(Instant::now());
            return at;
        }
        sleep(SERIALIZABLE_READ_TIMEOUT).await;
        is_due = true;
    }
}

/// Replaces the error "compacted" for a stale read, if the client has not asked for a revision.
///
/// A stale read needs one timestamp that all of its shards have reached. If one shard has been idle for a long time, that
/// timestamp is old, and another shard may have discarded its versions. The client didn't choose the timestamp, so it is
/// told that the node has no leader.
fn without_compaction(status: Status) -> Status {
    if status.message() != errors::compacted().message() {
        return status;
    }
    errors::with_details(
        errors::no_leader(),
        "the node is cut off, and has no common snapshot of these shards",
    )
}
