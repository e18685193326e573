//! The methods with which a node calls other nodes, and serves the connections that they open.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tonic::{Status, Streaming};

use crate::net::snapshot_server;
use crate::registry::CallHandler;
use crate::transport::{CallId, Faults, FrameKind, FrameStream, accept};
use crate::{AddressBook, MultiRaft};
use kvorum_protocol::internal::v1::{Frames, SnapshotChunk, SnapshotReply};
use kvorum_types::{Error, NodeId, NodeRecord, Result, ShardId};

impl MultiRaft {
    pub fn peers(&self) -> &Arc<AddressBook> {
        &self.env.transport.peers
    }

    /// Adds a node to the address book, and connects to it. Does nothing if the node is known, because only the node
    /// itself can change its record. Blocks while a new record is synced.
    ///
    /// # Errors
    ///
    /// The errors of [`AddressBook::learn`].
    pub fn add_peer(&self, record: &NodeRecord) -> Result<()> {
        if record.id != self.env.node_id && self.peers().get(record.id).is_none() {
            self.peers().learn(record)?;
            self.env.transport.link(record.id).wake();
        }
        Ok(())
    }

    /// Sends a small request to another node, or to this one, over the connection used for Raft messages.
    /// `call` and `body` are defined by the caller.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node can't be reached or does not answer within `timeout`; it may still have
    /// received the call. Otherwise the handler's error.
    pub fn call(
        &self,
        to: NodeId,
        call: CallId,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            if to == self.env.node_id {
                let call = self.registry.call(to, call.number, body);
                return match tokio::time::timeout(timeout, call).await {
                    Ok(answer) => answer,
                    Err(_) => Err(Error::unavailable(format!(
                        "node {to} has not answered its own call within {timeout:?}"
                    ))),
                };
            }

            kvorum_platform::count_work("calls", 1);
            // A call belongs to no group, so the group field of the frame contains the kind of call.
            let transport = &self.env.transport;
            let answer = transport
                .call(to, FrameKind::Call, call.encode(), body, timeout)
                .await?;
            Ok(answer)
        })
    }

    pub fn on_call(&self, handler: CallHandler) {
        *self.registry.handler.write() = Some(handler);
    }

    pub fn faults(&self) -> &Arc<Faults> {
        &self.env.transport.faults
    }

    /// Serves the `Channel` RPC of the node service: waits for the peer's Hello, answers it, then handles its
    /// frames until the connection ends.
    ///
    /// Requirements on the gRPC server:
    ///
    /// - It must accept messages of [`MAX_MESSAGE_BYTES`](super::MAX_MESSAGE_BYTES).
    /// - It must set `TCP_NODELAY` on accepted connections. Otherwise each response waits for a TCP
    ///   acknowledgement, which adds 10 ms or more per write.
    /// - It should use a stream window of [`STREAM_WINDOW_BYTES`](crate::tuning::STREAM_WINDOW_BYTES).
    /// - It should ping idle connections, so that connections to crashed nodes are closed.
    ///
    /// # Errors
    ///
    /// `PERMISSION_DENIED` if the peer belongs to another cluster, or has lost its data.
    /// `FAILED_PRECONDITION` if the peer expected another node, or uses another election timeout.
    /// After a malformed frame, the returned stream ends with `INVALID_ARGUMENT`.
    pub fn accept_channel(
        &self,
        frames: Streaming<Frames>,
    ) -> BoxFuture<'_, Result<FrameStream, Status>> {
        Box::pin(accept(
            Arc::clone(&self.env.transport),
            self.registry.clone(),
            frames,
        ))
    }

    /// Serves the `Snapshot` RPC of the node service: one step of the transfer of a snapshot. With `is_disk_full`, only
    /// transfers that have already begun, or that shrink a replica, are accepted.
    ///
    /// # Errors
    ///
    /// The same as for [`accept_channel`](Self::accept_channel). `NOT_FOUND` if this node has no replica of
    /// the group, `RESOURCE_EXHAUSTED` if the group is already receiving a snapshot, `ABORTED` if the sender
    /// must begin again with a new snapshot.
    pub fn accept_snapshot(
        &self,
        mut chunks: Streaming<SnapshotChunk>,
        is_disk_full: bool,
    ) -> BoxFuture<'_, Result<SnapshotReply, Status>> {
        Box::pin(async move {
            let timeout = self.env.timing.snapshot_stall;
            let Ok(first) = tokio::time::timeout(timeout, chunks.message()).await else {
                return Err(Status::deadline_exceeded(
                    "the first chunk did not arrive in time",
                ));
            };
            let first = first?;
            let head = first.and_then(|chunk| chunk.head).ok_or_else(|| {
                Status::invalid_argument("the first chunk of a snapshot must contain its header")
            })?;

            snapshot_server::check(&self.env.transport.identity, &head)?;
            if self.faults().is_blocked(NodeId(head.from_node)) {
                return Err(Status::unavailable("blocked by an injected network fault"));
            }

            let shard = ShardId(head.group);
            let group = self.registry.group(shard).ok_or_else(|| {
                Status::not_found(format!("this node has no replica of shard {shard}"))
            })?;
            snapshot_server::receive(group, head, chunks, is_disk_full).await
        })
    }
}
