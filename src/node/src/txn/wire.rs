//! Messages of the commit protocol between nodes. They are sent over the internal connections, and never by
//! clients.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_rpc::trace::{self, TRACE_TARGET};
use kvorum_types::codec;
use kvorum_types::{
    Error, ErrorKind, Moved, Outcome, Result, Timestamp, TxnCommand, TxnId, TxnStatus, limits,
};

/// The ID of calls that send a [`TxnMessage`]. It must differ from the call IDs in the modules `calls`,
/// `read_index` and `reads`.
pub const CALL: u32 = 4;

/// The ID of calls that send a [`TxnMessage`] with a command that may wait for a lock. The number of
/// concurrent calls has a separate limit for each ID, so these calls can't block the calls that release
/// locks.
pub const WAITING_CALL: u32 = 7;

/// Like [`CALL`], but the message is preceded by the `traceparent` of a trace.
pub const TRACED_CALL: u32 = traced(CALL);
/// Like [`WAITING_CALL`], but the message is preceded by the `traceparent` of a trace.
pub const TRACED_WAITING_CALL: u32 = traced(WAITING_CALL);

/// Returns the ID of the traced variant of a call. IDs that differ by a multiple of 16 share their limit.
pub const fn traced(call: u32) -> u32 {
    call + 32
}

/// A request to a shard's leader.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum TxnRequest {
    /// Apply a command in the shard.
    Command(TxnCommand),
    /// Read the transaction's status from the record at its primary key.
    Status {
        primary: Bytes,
        /// If set, the leader first waits for all concurrent commands that may get a timestamp at or below
        /// `at`.
        at: Option<Timestamp>,
    },
    /// Check whether the transaction holds a lock on a key.
    LockStatus {
        key: Bytes,
        /// If set, the leader first waits for all concurrent commands that may get a timestamp at or below
        /// `at`.
        at: Option<Timestamp>,
    },
}

/// A request about a transaction, with a key that determines the shard.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct TxnMessage {
    pub txn: TxnId,
    /// A key in the shard that the request is for.
    pub to: Bytes,
    /// The maximum time that the receiver may take to process the request.
    pub timeout_ms: u64,
    pub request: TxnRequest,
}

/// The reply to a [`TxnRequest`].
#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum TxnReply {
    Outcome(Outcome),
    Status(TxnStatus),
    /// The prepare timestamp of the lock. `None` if the transaction has not locked the key.
    LockStatus(Option<Timestamp>),
}

impl TxnRequest {
    /// Returns the ID of the call that sends this request.
    pub const fn call_id(&self) -> u32 {
        match self {
            Self::Command(
                TxnCommand::Commit { .. } | TxnCommand::Prepare { .. } | TxnCommand::CommitPrimary { .. },
            ) => WAITING_CALL,
            Self::Command(_) | Self::Status { .. } | Self::LockStatus { .. } => CALL,
        }
    }
}

/// The encoded reply to a request. After `Failed`, the request may or may not have taken effect.
#[derive(Serialize, Deserialize)]
enum ReplyEnvelope {
    TxnReply(TxnReply),
    Failed { kind: ErrorKind, message: String, moved: Option<Box<Moved>> },
}

pub fn encode_reply(result: Result<TxnReply>) -> Bytes {
    let reply = match result {
        Ok(answer) => ReplyEnvelope::TxnReply(answer),
        Err(error) => ReplyEnvelope::Failed { kind: error.kind, message: error.message, moved: error.moved },
    };
    codec::encode(&reply).into()
}

pub fn decode_reply(body: &[u8]) -> Result<TxnReply> {
    match codec::decode(body, "the reply to a transaction request")? {
        ReplyEnvelope::TxnReply(answer) => Ok(answer),
        ReplyEnvelope::Failed { kind, message, moved } => Err(Error { moved, ..Error::new(kind, message) }),
    }
}

/// Answers a request from another node.
///
/// # Errors
///
/// `Corrupt` if the request can't be decoded. All other errors are part of the reply.
pub async fn answer(replicas: &LocalReplicas, body: &[u8]) -> Result<Bytes> {
    answer_message(replicas, codec::decode(body, "a transaction request")?).await
}

/// Like [`answer`], for a request that is part of a trace.
pub async fn answer_traced(replicas: &LocalReplicas, body: &[u8]) -> Result<Bytes> {
    let (trace_parent, call): (String, TxnMessage) = codec::decode(body, "a traced transaction request")?;
    let span = span(replicas, &call);
    trace::set_parent(&span, &trace_parent);
    answer_message(replicas, call).instrument(span).await
}

/// Returns the span in which a shard executes a request.
pub fn span(replicas: &LocalReplicas, call: &TxnMessage) -> Span {
    let name = match &call.request {
        TxnRequest::Command(command) => command_name(command),
        TxnRequest::Status { .. } | TxnRequest::LockStatus { .. } => "shard status",
    };
    let shard = replicas.containing(&call.to).map(|replica| replica.group().id().to_string());
    tracing::info_span!(target: TRACE_TARGET, "shard", otel.name = name, shard)
}

fn command_name(command: &TxnCommand) -> &'static str {
    match command {
        TxnCommand::Commit { .. } => "shard commit",
        TxnCommand::Prepare { .. } => "shard prepare",
        TxnCommand::Decide { .. } => "shard decide",
        TxnCommand::Abort { .. } => "shard abort",
        TxnCommand::Mark { .. } => "shard mark",
        TxnCommand::Finish { .. } => "shard finish",
        TxnCommand::Forget { .. } => "shard forget",
        TxnCommand::CommitPrimary { .. } => "shard commit primary",
    }
}

async fn answer_message(replicas: &LocalReplicas, call: TxnMessage) -> Result<Bytes> {
    let timeout = Duration::from_millis(call.timeout_ms.min(limits::MAX_DEADLINE_MS));
    Ok(encode_reply(serve(replicas, call, Instant::now() + timeout).await))
}

/// Executes a request at this node's replica of the shard.
pub async fn serve(replicas: &LocalReplicas, call: TxnMessage, deadline: Instant) -> Result<TxnReply> {
    let replica = replicas.containing(&call.to).ok_or_else(|| {
        Error::moved("this node has no replica of the key's shard; refresh the shard map", Moved::default())
    })?;
    match call.request {
        TxnRequest::Command(command) => {
            replica.execute_txn(call.txn, command, deadline).await.map(TxnReply::Outcome)
        }
        TxnRequest::Status { primary, at } => {
            replica.txn_status(&primary, call.txn, at, deadline).await.map(TxnReply::Status)
        }
        TxnRequest::LockStatus { key, at } => {
            replica.locked_at(&key, call.txn, at, deadline).await.map(TxnReply::LockStatus)
        }
    }
}
