//! Receives the snapshots that other nodes send. [`snapshot_protocol`](super::snapshot_protocol) describes the messages.
//!
//! A snapshot arrives in *ranges* of rows, which are *staged*: stored next to the store until the installation. Each
//! message is a call of its own, and a shard handles one at a time. This file decodes a call, and passes it on:
//!
//! ```text
//! Offer, Compare    compare.rs    tells the sender which rows this node already has
//! Range             stage.rs      stages a range
//! Install           install.rs    checks that all ranges are there, and hands the snapshot to Raft
//! ```
//!
//! Between the calls, the staged ranges are on disk, and [`incoming_copy`](super::incoming_copy) has the remaining state.

mod compare;
mod install;
mod stage;

use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;
use tonic::{Status, Streaming};

use super::snapshot_protocol::{CompareReply, SnapshotRequest};
use crate::storage::snapshot::check_group;
use crate::storage::staged_ranges;
use crate::transport::{LocalIdentity, refusal};
use crate::tuning::MAX_COPY_TIMEOUT;
use crate::{AppliedRecord, Group, Vote};
use kvorum_platform::task;
use kvorum_protocol::internal::v1;
use kvorum_rows::mvcc;
use kvorum_types::{ClusterId, Error, Timestamp, codec};

/// Verifies the cluster and the destination node in the header.
pub fn check(identity: &LocalIdentity, head: &v1::SnapshotHead) -> Result<(), Status> {
    let cluster: ClusterId = head
        .cluster_id
        .parse()
        .map_err(|error: Error| refusal(&error))?;
    if cluster != identity.cluster {
        let own = identity.cluster;
        return Err(Status::permission_denied(format!(
            "the snapshot belongs to cluster {cluster}, but this node to cluster {own}"
        )));
    }
    if head.to_node != identity.node.id.0 {
        return Err(Status::failed_precondition(format!(
            "the snapshot is for node {}, but this is node {}",
            head.to_node, identity.node.id
        )));
    }
    Ok(())
}

/// Answers one call. `chunks` are those after the header.
pub async fn receive(
    group: Arc<Group>,
    head: v1::SnapshotHead,
    mut chunks: Streaming<v1::SnapshotChunk>,
    is_disk_full: bool,
) -> Result<v1::SnapshotReply, Status> {
    let vote: Vote =
        codec::decode_message(&head.vote, "the vote of a snapshot").map_err(aborted)?;
    let snapshot: AppliedRecord =
        codec::decode(&head.meta, "the header of a snapshot").map_err(aborted)?;
    let request: SnapshotRequest =
        codec::decode_message(&head.request, "the request of a snapshot").map_err(aborted)?;
    let shard = group.id();
    check_group(shard, &snapshot).map_err(aborted)?;

    let has_rows = matches!(request, SnapshotRequest::Range { .. });
    if !has_rows && next_chunk(&group, &mut chunks).await?.is_some() {
        return Err(Status::aborted(
            "only a range of a snapshot can have several chunks",
        ));
    }

    // A shard handles one call at a time.
    let Some(lock) = group.env.rows.receiving.try_lock(shard) else {
        return Err(Status::resource_exhausted(format!(
            "shard {shard} is already receiving a snapshot"
        )));
    };
    group
        .incoming_copy
        .lock()
        .record_call(group.applied_index());

    let call = SnapshotCall {
        group,
        snapshot,
        lock,
    };
    let body = match request {
        SnapshotRequest::Offer {
            start,
            remaining_bytes,
        } => {
            let offer = move || call.offer(&start, remaining_bytes, is_disk_full);
            let reply = task::run_blocking("listing staged ranges", offer).await;
            codec::encode_message(&reply.map_err(aborted)?)
        }
        SnapshotRequest::Compare(range) => {
            let compare = move || call.compare(&range);
            let reply = match task::run_blocking("comparing a range", compare).await {
                Ok(reply) => reply,
                Err(error) => {
                    tracing::warn!(%shard, %error, "can't compare a range of a snapshot; requesting all of its rows");
                    // The sender omits only the blocks whose hashes are listed, so an empty list requests all rows.
                    CompareReply::BlockHashes(Vec::new())
                }
            };
            codec::encode_message(&reply)
        }
        SnapshotRequest::Range {
            remaining_bytes,
            reused,
        } => {
            call.receive_range(chunks, remaining_bytes, reused).await?;
            Vec::new()
        }
        SnapshotRequest::Install { digest } => call.install(vote, digest).await?,
    };
    Ok(v1::SnapshotReply { body: body.into() })
}

/// One call of a sender.
struct SnapshotCall {
    group: Arc<Group>,
    /// The position in the log, and the state of the shard, at which the snapshot was taken.
    snapshot: AppliedRecord,
    /// Excludes other calls for the shard.
    lock: OwnedMutexGuard<()>,
}

impl SnapshotCall {
    /// Estimates the disk space of the outdated replica, including its history.
    fn replica_bytes(&self) -> u64 {
        let engine = &**self.group.engine();
        let state = self.group.state();
        mvcc::approximate_bytes(engine, state.stored_range())
            + state.spans().history_bytes(engine, Timestamp::ZERO)
    }

    /// Frees the space of a snapshot that doesn't fit. Returns the error for the sender: `reason`, unless freeing fails.
    fn refuse(&self, reason: Error) -> Error {
        tracing::warn!(shard = %self.group.id(), error = %reason, "refusing a snapshot");
        match staged_ranges::discard(&**self.group.engine(), self.group.id(), |_| true) {
            Ok(()) => reason,
            Err(error) => error,
        }
    }
}

async fn next_chunk(
    group: &Group,
    chunks: &mut Streaming<v1::SnapshotChunk>,
) -> Result<Option<v1::SnapshotChunk>, Status> {
    // A chunk can take long on a slow link. Pings detect a dead sender.
    let received = tokio::time::timeout(MAX_COPY_TIMEOUT, chunks.message());
    match group.closing.run_until_cancelled(received).await {
        Some(Ok(chunk)) => chunk,
        Some(Err(_)) => Err(Status::deadline_exceeded(format!(
            "no chunk received for {MAX_COPY_TIMEOUT:?}"
        ))),
        None => Err(Status::unavailable("the replica is stopping")),
    }
}

/// Tells the sender that repeating the call won't help.
fn aborted(error: Error) -> Status {
    Status::aborted(error.message)
}
