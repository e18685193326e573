//! The groups that are running on a node, and the delivery of requests to them.
//!
//! A request arrives in a *frame*, which has a kind, a body, and a number in a field named `group`. The meaning of this
//! number depends on the kind:
//!
//! ```text
//! kind of request                          the `group` field holds   the request goes to
//! Append, Vote, PreVote, TransferLeader    the id of a shard         the Raft core of that shard
//! Call                                     an encoded `CallId`       the node's `CallHandler`
//! ```
//!
//! `Append` carries only heartbeats. Log entries arrive in streams (`AppendOpen`, `AppendItem`), which `handle` doesn't
//! serve.
//!
//! A *call* is a request of a higher layer, for example for timestamps. It belongs to no group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use parking_lot::RwLock;
use serde::de::DeserializeOwned;

use crate::core::{Env, RaftCore};
use crate::net::append_stream::encode_response;
use crate::transport::{CallId, FrameKind, HandlerError, HandlerResult};
use crate::{Group, TypeConfig};
use kvorum_platform::ErasedBox;
use kvorum_types::{Error, NodeId, Result, ShardId, codec};

kvorum_types::messages!(
    append: (AppendEntriesRequest<TypeConfig>, openraft::raft::StreamAppendResult<TypeConfig>),
    vote: (VoteRequest<TypeConfig>, openraft::raft::VoteResponse<TypeConfig>),
    transfer_leader: (TransferLeaderRequest<TypeConfig>, openraft::raft::TransferLeaderResponse<TypeConfig>),
);

/// The groups of a node and the handler for calls from other nodes.
pub(crate) struct GroupRegistry {
    pub env: ErasedBox<Arc<Env>>,
    groups: RwLock<BTreeMap<ShardId, Arc<Group>>>,
    pub handler: RwLock<Option<CallHandler>>,
    /// Whether all groups that were on disk when the node started have been opened.
    is_complete: AtomicBool,
}

impl GroupRegistry {
    pub fn new(env: Arc<Env>) -> Self {
        Self {
            env: ErasedBox::new(env),
            groups: RwLock::default(),
            handler: RwLock::default(),
            is_complete: AtomicBool::new(false),
        }
    }

    pub fn group(&self, shard: ShardId) -> Option<Arc<Group>> {
        self.groups.read().get(&shard).cloned()
    }

    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.groups.read().values().cloned().collect()
    }

    pub fn add(&self, group: Arc<Group>) {
        self.groups.write().insert(group.id(), Arc::clone(&group));
        group.mark_active();
    }

    pub fn remove(&self, shard: ShardId) -> Option<Arc<Group>> {
        let group = self.groups.write().remove(&shard)?;
        // Remove the replica from the hibernating ones, so that a later replica of the shard doesn't inherit its role.
        group.wake();
        Some(group)
    }

    pub fn set_complete(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Passes a call to the node's [`CallHandler`]. `kind` is the [`CallId::number`] of the call.
    pub fn call(&self, from: NodeId, kind: u32, body: Bytes) -> BoxFuture<'static, Result<Bytes>> {
        match self.handler.read().as_ref() {
            Some(handler) => handler(from, kind, body),
            None => {
                let error = Error::unavailable(format!(
                    "node {} is starting and does not answer calls yet",
                    self.env.node_id
                ));
                Box::pin(futures::future::ready(Err(error)))
            }
        }
    }

    /// Like [`group`](Self::group), for the id of a shard in a frame. Returns `Unavailable` if this node has no replica.
    pub fn find(&self, shard_id: u64) -> Result<Arc<Group>> {
        let shard = ShardId(shard_id);
        let node = self.env.node_id;
        self.group(shard).ok_or_else(|| {
            Error::unavailable(format!("node {node} has no replica of shard {shard}"))
        })
    }

    /// Returns the core that handles a vote request, or an error while this replica must not vote.
    ///
    /// A replica refuses to vote against a leader that it knows to be running. That doesn't apply if the leader itself has
    /// asked the candidate to take over (`is_transfer`). Some replicas without data never vote; see
    /// [`RaftCore::can_vote`].
    fn voting_core(
        &self,
        candidate: NodeId,
        shard_id: u64,
        is_transfer: bool,
    ) -> Result<Arc<RaftCore>> {
        let replica = self.find(shard_id)?;
        if !is_transfer {
            replica.check_vote(candidate)?;
            replica.protect_returned_leader(candidate)?;
        }
        let core = replica.core();
        if !core.can_vote() {
            return Err(Error::unavailable(format!(
                "node {} has not received the data of shard {shard_id} yet, so it doesn't vote",
                self.env.node_id
            )));
        }
        Ok(core)
    }

    /// Passes the heartbeat of a leader to its group, and returns the encoded response.
    async fn handle_heartbeat(&self, shard_id: u64, body: &[u8]) -> HandlerResult {
        let request: AppendEntriesRequest<TypeConfig> = decode_request(body, "an append request")?;
        let group = self.find(shard_id)?;
        group.check_append(&request)?;

        // The `prev_log_id` of a heartbeat is the last entry that this node has acknowledged to the leader. That proves
        // nothing about a new replica without data: an earlier replica on this node may have acknowledged the entry.
        let acknowledged = if group.has_data() {
            request.prev_log_id
        } else {
            None
        };
        let answer = group
            .core()
            .raft
            .append_entries(request)
            .await
            .map_err(stopped)?;

        // A conflict means that the log lacks `prev_log_id`. If this replica has acknowledged it, the node has lost data.
        if let Err(AppendError::Conflict { .. }) = &answer
            && let Some(acknowledged) = acknowledged
        {
            group.report_missing_entry(acknowledged);
        }

        // That report quarantines the node. A quarantined node must not take part in Raft, so withhold the reply.
        group.env.check_quarantine()?;

        let is_from_former_leader = matches!(answer, Err(AppendError::HigherVote(_)));
        if !is_from_former_leader {
            group.receive_from_leader();
        }
        Ok(encode_response(answer).into())
    }

    /// Answers a request that may have to wait: a message of Raft for one group, or a call. `group_field` is the id of
    /// a shard or an encoded [`CallId`], depending on `kind`.
    pub async fn handle(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        group_field: u64,
        body: Bytes,
    ) -> HandlerResult {
        let answer = match kind {
            FrameKind::Append => return self.handle_heartbeat(group_field, &body).await,
            FrameKind::Vote => {
                let request: VoteRequest<TypeConfig> = decode_request(&body, "a vote request")?;
                let is_transfer = request.leadership_transfer_from.is_some();
                let core = self.voting_core(from, group_field, is_transfer)?;
                let answer = core.raft.vote(request).await.map_err(stopped)?;
                codec::encode_message(&answer)
            }
            FrameKind::PreVote => {
                let request: VoteRequest<TypeConfig> = decode_request(&body, "a pre-vote request")?;
                let is_transfer = false;
                let core = self.voting_core(from, group_field, is_transfer)?;
                let answer = core.raft.pre_vote(request).await.map_err(stopped)?;
                codec::encode_message(&answer)
            }
            FrameKind::CommonEntry => {
                let query = decode_request(&body, "a query for a common entry")?;
                let group = self.find(group_field)?;
                codec::encode_message(&group.common_entry(query).await?)
            }
            FrameKind::TransferLeader => {
                let request: TransferLeaderRequest<TypeConfig> =
                    decode_request(&body, "a transfer request")?;
                let group = self.find(group_field)?;
                let answer = group
                    .core()
                    .raft
                    .handle_transfer_leader(request)
                    .await
                    .map_err(stopped)?;
                group.wake();
                codec::encode_message(&answer)
            }
            FrameKind::Call => {
                let call = CallId::decode(group_field).map_err(HandlerError::Malformed)?;
                return Ok(self.call(from, call.number, body).await?);
            }
            FrameKind::Hibernation
            | FrameKind::NodeHeartbeat
            | FrameKind::VoteQuery
            | FrameKind::Piece
            | FrameKind::Receipt
            | FrameKind::Reply
            | FrameKind::AppendOpen
            | FrameKind::AppendItem
            | FrameKind::AppendReply
            | FrameKind::AppendClose => {
                return Err(HandlerError::Malformed(Error::invalid(format!(
                    "a frame of kind {kind:?} is not a request"
                ))));
            }
        };
        Ok(answer.into())
    }
}

/// Decodes the body of a request. A failure closes the connection.
pub(crate) fn decode_request<T: DeserializeOwned>(
    body: &[u8],
    what: &str,
) -> Result<T, HandlerError> {
    codec::decode_message(body, what).map_err(HandlerError::Malformed)
}

pub(crate) fn stopped(error: impl std::fmt::Display) -> HandlerError {
    HandlerError::Refused(Error::unavailable(format!(
        "the replica is not running: {error}"
    )))
}

/// Handles calls from other nodes, and calls that this node sends to itself. Arguments: the calling node, the
/// kind of call and its body.
pub type CallHandler =
    Arc<dyn Fn(NodeId, u32, Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;
