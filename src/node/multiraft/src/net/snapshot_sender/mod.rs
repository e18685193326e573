//! Sends snapshots to other nodes, within the limits that all groups of a node share.
//! [`snapshot_protocol`](super::snapshot_protocol) describes the messages.
//!
//! ```text
//! SnapshotSender    one for each node: limits the number and the rate of the transfers
//! Transfer          one for each snapshot: holds a view of the store, and reconnects after interruptions
//! RangeSender       one for each range of rows: compares it with the receiver's rows, and sends those that differ
//! SnapshotClient    one for each connection: makes the calls
//! ```

mod client;
mod range;
mod transfer;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::link_backoff::LinkBackoff;
use super::snapshot_copies::{ReplicaCopies, ReplicaCopy};
use super::snapshot_reader::SnapshotReader;
use crate::log::reader::Log;
use crate::storage::snapshot::{SnapshotData, SnapshotSource};
use crate::storage::state_machine::GroupSnapshot;
use crate::transport::Transport;
use crate::tuning::{COMPARISON_RATE_FACTOR, CONCURRENT_SNAPSHOTS};
use crate::{Timing, TypeConfig, Vote};
use kvorum_pacing::RateLimiter;
use kvorum_protocol::internal::v1;
use kvorum_types::{Error, NodeId, Result, ShardId, codec};
use transfer::Transfer;

/// Sends the snapshots of all groups of a node, within shared limits.
pub(crate) struct SnapshotSender {
    transport: Arc<Transport>,
    permits: Arc<Semaphore>,
    /// Counts the KiB of all transfers, so that they leave disk and network bandwidth for clients.
    throttle: Mutex<RateLimiter>,
    /// Counts the KiB that all transfers read for comparisons. The receivers read in step with the sender.
    comparison_throttle: Mutex<RateLimiter>,
    /// See `Timing::snapshot_stall`.
    stall: Duration,
    /// The transfers in progress. They limit how far the logs are purged.
    pub copies: ReplicaCopies,
    /// The number of failed transfers, for each group and receiver.
    failures: Mutex<HashMap<(ShardId, NodeId), u64>>,
    /// The size of ranges and the timeouts for each receiver.
    links: Mutex<HashMap<NodeId, LinkBackoff>>,
}

impl SnapshotSender {
    pub fn new(transport: Arc<Transport>, timing: &Timing) -> Self {
        let kib_per_s = timing.snapshot_bytes_per_s.max(1) as f64 / 1024.0;
        let compared_kib_per_s = kib_per_s * COMPARISON_RATE_FACTOR;
        Self {
            transport,
            permits: Arc::new(Semaphore::new(CONCURRENT_SNAPSHOTS)),
            throttle: Mutex::new(RateLimiter::new(kib_per_s, 1)),
            comparison_throttle: Mutex::new(RateLimiter::new(compared_kib_per_s, 1)),
            stall: timing.snapshot_stall,
            copies: ReplicaCopies::default(),
            failures: Mutex::default(),
            links: Mutex::default(),
        }
    }

    pub fn failures(&self, group: ShardId, to: NodeId) -> u64 {
        self.failures.lock().get(&(group, to)).copied().unwrap_or(0)
    }

    pub fn count_failure(&self, group: ShardId, to: NodeId) {
        *self.failures.lock().entry((group, to)).or_default() += 1;
    }

    /// Sends a snapshot and waits until the receiver has installed it. Dropping the future cancels the
    /// transfer.
    pub async fn send(
        &self,
        to: NodeId,
        log: &Arc<Log>,
        vote: Vote,
        snapshot: GroupSnapshot,
    ) -> Result<SnapshotResponse<TypeConfig>> {
        let group = log.group;
        let SnapshotData::Source(source) = snapshot.snapshot else {
            return Err(Error::invalid(
                "can't send a received snapshot: it has to be installed",
            ));
        };
        if !self.transport.is_connected(to) {
            return Err(Error::unavailable(format!("node {to} is not connected")));
        }

        // The log after the snapshot is kept while the copy is registered. If it grows too large, the copy is cancelled.
        let last_index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let copy = self.copies.begin(group, to, last_index);
        let sending = Box::pin(self.transfer(to, log, vote, source, &copy));
        let Some(sent) = copy.overtaken.run_until_cancelled(sending).await else {
            return Err(Error::unavailable(
                "the log entries after the snapshot are no longer kept",
            ));
        };
        let reply = sent?;

        // The log is kept a little longer, so that the receiver can catch up.
        copy.state.lock().advanced_at = Some(Instant::now());
        codec::decode_message(&reply, "the response to a snapshot")
    }

    /// Waits for a free slot, and runs the transfer. Returns the encoded response of the receiver.
    async fn transfer(
        &self,
        to: NodeId,
        log: &Arc<Log>,
        vote: Vote,
        source: SnapshotSource,
        copy: &ReplicaCopy,
    ) -> Result<Bytes> {
        let group = log.group;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_| Error::unavailable("the node is shutting down"))?;
        tracing::info!(shard = %group, %to, "sending a snapshot");

        // Open the view. All ranges come from it, even after an interruption.
        let engine = Arc::clone(&source.engine);
        let snapshot = SnapshotReader::open(source, vote.leader_id, to, permit).await?;

        let identity = &self.transport.identity;
        let head = v1::SnapshotHead {
            cluster_id: identity.cluster.to_string(),
            from_node: identity.node.id.0,
            to_node: to.0,
            group: group.0,
            vote: codec::encode_message(&vote).into(),
            meta: codec::encode(&snapshot.applied).into(),
            request: Bytes::new(),
        };
        let transfer = Transfer::new(self, copy, head, engine, log, snapshot);
        transfer.run().await
    }
}
