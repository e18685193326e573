//! Makes the calls of the `Snapshot` RPC, and classifies their errors.
//!
//! Each call is a stream of chunks with one reply. The first chunk is the header, which contains the request. Only the
//! call for a range of rows has further chunks.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::net::snapshot_protocol::SnapshotRequest;
use crate::transport::{MAX_MESSAGE_BYTES, PeerChannel};
use crate::tuning::CHUNKS_WAITING;
use kvorum_protocol::internal::v1;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_types::{Error, Result, codec};

type ChunkStream = ReceiverStream<v1::SnapshotChunk>;

/// A dedicated connection to the receiver of a snapshot.
pub(super) struct SnapshotClient {
    channel: PeerChannel,
    /// The header of each call, without its request.
    head: v1::SnapshotHead,
}

impl SnapshotClient {
    pub fn new(channel: PeerChannel, head: v1::SnapshotHead) -> Self {
        Self { channel, head }
    }

    /// Makes a call without rows, and decodes its reply.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        request: SnapshotRequest,
        timeout: Duration,
    ) -> TransferResult<T> {
        let (_, chunks) = self.open_stream(&request);
        let Ok(result) = tokio::time::timeout(timeout, Box::pin(self.call(chunks))).await else {
            return Err(stalled(timeout));
        };
        let reply = result?;
        Ok(codec::decode_message(&reply, "a reply about a snapshot")?)
    }

    /// Returns both ends of the queue for the chunks of a call. The header is already in it. Dropping the sender ends the call.
    pub fn open_stream(
        &self,
        request: &SnapshotRequest,
    ) -> (mpsc::Sender<v1::SnapshotChunk>, ChunkStream) {
        let head = v1::SnapshotHead {
            request: codec::encode_message(request).into(),
            ..self.head.clone()
        };
        let first = v1::SnapshotChunk {
            head: Some(head),
            ..Default::default()
        };
        let (queue, waiting) = mpsc::channel(CHUNKS_WAITING);
        queue.try_send(first).expect("the queue is new");
        (queue, ReceiverStream::new(waiting))
    }

    /// Makes one call of the `Snapshot` RPC, and returns the body of its reply.
    pub async fn call(&self, chunks: ChunkStream) -> TransferResult<Bytes> {
        let mut client = NodeClient::new(self.channel.clone())
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let status = match client.snapshot(chunks).await {
            Ok(reply) => return Ok(reply.into_inner().body),
            Err(status) => status,
        };

        let error = Error::unavailable(format!(
            "the receiver has not accepted the snapshot: {}",
            status.message()
        ));
        Err(match status.code() {
            Code::ResourceExhausted => TransferError::Busy(error),
            Code::DataLoss => TransferError::BaseChanged(error),
            Code::Aborted | Code::PermissionDenied => TransferError::Failed(error),
            _ => TransferError::Interrupted(error),
        })
    }
}

pub(super) enum TransferError {
    /// The receiver is still working on another call for this shard.
    Busy(Error),
    /// The connection has broken or stalled.
    Interrupted(Error),
    /// The receiver could not assemble a range, because the rows that it was to reuse have changed.
    BaseChanged(Error),
    /// The transfer can't continue with the same snapshot.
    Failed(Error),
}

impl From<Error> for TransferError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

pub(super) type TransferResult<T> = Result<T, TransferError>;

pub(super) fn stalled(timeout: Duration) -> TransferError {
    TransferError::Interrupted(Error::unavailable(format!(
        "the snapshot made no progress for {timeout:?}"
    )))
}
