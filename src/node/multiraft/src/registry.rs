//! The groups that are running on a node, and the delivery of requests to them.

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
        let (groups, handler, is_complete) = Default::default();
        Self {
            env: ErasedBox::new(env),
            groups,
            handler,
            is_complete,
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
        let removed = self.groups.write().remove(&shard);
        // Remove the replica from the hibernating ones, so that a later replica of the shard doesn't inherit its role.
        removed.inspect(|group| group.wake())
    }

    pub fn set_complete(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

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

    pub fn find(&self, group: u64) -> Result<Arc<Group>> {
        let shard = ShardId(group);
        let node = self.env.node_id;
        self.group(shard).ok_or_else(|| {
            Error::unavailable(format!("node {node} has no replica of shard {shard}"))
        })
    }

    /// Returns the core that handles a vote request, or an error while this replica must not vote.
    ///
    /// Some replicas without data don't vote; see [`RaftCore::can_vote`].
    ///
    /// A hibernating replica doesn't vote for another leader while its leader is running.
    fn voting_core(
        &self,
        candidate: NodeId,
        group: u64,
        is_transfer: bool,
    ) -> Result<Arc<RaftCore>> {
        let replica = self.find(group)?;
        if !is_transfer {
            replica.check_vote(candidate)?;
            replica.protect_returned_leader(candidate)?;
        }
        let core = replica.core();
        if !core.can_vote() {
            return Err(Error::unavailable(format!(
                "node {} has not received the data of shard {group} yet, so it doesn't vote",
                self.env.node_id
            )));
        }
        Ok(core)
    }

    pub async fn handle(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
    ) -> HandlerResult {
        let answer = match kind {
            FrameKind::Append => {
                let request: AppendEntriesRequest<TypeConfig> =
                    request(&body, "an append request")?;
                let group = self.find(group)?;
                group.check_append(&request)?;
                // A heartbeat names the last entry that this node has acknowledged. A new replica without data may
                // still receive one that was meant for its predecessor.
                let acknowledged = request.prev_log_id.filter(|_| group.has_data());
                let answer = group
                    .core()
                    .raft
                    .append_entries(request)
                    .await
                    .map_err(stopped)?;
                if let (Err(AppendError::Conflict { .. }), Some(acknowledged)) =
                    (&answer, acknowledged)
                {
                    group.report_missing_entry(acknowledged);
                }
                group.env.check_quarantine()?;
                if !matches!(answer, Err(AppendError::HigherVote(_))) {
                    group.receive_from_leader();
                }
                encode_response(answer)
            }
            FrameKind::Vote => {
                let request: VoteRequest<TypeConfig> = request(&body, "a vote request")?;
                let core =
                    self.voting_core(from, group, request.leadership_transfer_from.is_some())?;
                codec::encode_message(&core.raft.vote(request).await.map_err(stopped)?)
            }
            FrameKind::PreVote => {
                let request: VoteRequest<TypeConfig> = request(&body, "a pre-vote request")?;
                let core = self.voting_core(from, group, false)?;
                codec::encode_message(&core.raft.pre_vote(request).await.map_err(stopped)?)
            }
            FrameKind::TransferLeader => {
                let request: TransferLeaderRequest<TypeConfig> =
                    request(&body, "a transfer request")?;
                let group = self.find(group)?;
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
                let call = CallId::decode(group).map_err(HandlerError::Malformed)?;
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

pub(crate) fn request<T: DeserializeOwned>(body: &[u8], what: &str) -> Result<T, HandlerError> {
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
