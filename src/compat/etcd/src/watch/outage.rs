//! Keeps a watch stream open while its node can't reach a majority.
//!
//! In etcd, a watch needs nothing from other members, so no outage ends it. Some clients rely on this, and never notice
//! that a stream has ended. Here, a stream needs the cluster for timestamps, permissions and old events, so it waits.

use tonic::{Code, Status};

use crate::call::EtcdCall;
use kvorum_pacing::Backoff;

/// Repeats a read for as long as it fails with `UNAVAILABLE`, unless the client requires a leader, or the node stops.
pub async fn outlast<T, F>(call: &EtcdCall, read: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let may_retry = |status: &Status| {
        status.code() == Code::Unavailable
            && !call.requires_leader()
            && !call.admitted.node.stopping().is_cancelled()
    };
    Backoff::REQUEST.retry(read, may_retry).await
}
