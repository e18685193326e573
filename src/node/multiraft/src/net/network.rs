//! Implements openraft's network traits, through which a replica calls the other replicas of its group.
//!
//! Votes, heartbeats and transfers of the leadership are single calls. Entries go through an
//! [append stream](super::append_stream), and snapshots through the node's [`SnapshotSender`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::impls::EmptyNode;
use openraft::network::{
    Backoff, NetAppend, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote,
    RPCOption, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{RPCTypes, RaftNetworkFactory};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::append_start::{LogProber, SlowStart};
use super::append_stream::{AppendResult, send_before, stream_appends, unreachable};
use super::send_times::LogPositions;
use super::snapshot_sender::SnapshotSender;
use crate::log::reader::Log;
use crate::transport::{CallError, FrameKind, PeerLink, Transport};
use crate::tuning::APPEND_STALL_FACTOR;
use crate::{LogId, SnapshotData, TypeConfig};
use kvorum_types::codec;
use kvorum_types::{NodeId, ShardId};

/// Creates the clients of one replica.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    pub transport: Arc<Transport>,
    pub snapshot_sender: Arc<SnapshotSender>,
    pub group: ShardId,
    pub log: Arc<Log>,
    pub positions: LogPositions,
}

impl NetworkFactory {
    fn peer_network(&self, target: NodeId, sends_only_heartbeats: bool) -> PeerNetwork {
        let link = self.transport.link(target);
        PeerNetwork {
            local: self.clone(),
            link,
            target,
            sends_only_heartbeats,
            last_conflict: None,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: NodeId, _node: &EmptyNode) -> PeerNetwork {
        self.peer_network(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _node: &EmptyNode) -> PeerNetwork {
        self.peer_network(target, true)
    }
}

/// The client for one other replica.
pub(crate) struct PeerNetwork {
    local: NetworkFactory,
    link: Arc<PeerLink>,
    target: NodeId,
    /// Whether this client only sends heartbeats. Such a client sends one request at a time, so it makes
    /// single calls, which are cheaper than a stream.
    sends_only_heartbeats: bool,
    /// The entry that the follower lacked, if its last response was a conflict.
    last_conflict: Option<LogId>,
}

impl PeerNetwork {
    /// Makes a single call, and decodes its response.
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: FrameKind,
        request: &Q,
        option: &RPCOption,
        action: RPCTypes,
    ) -> Result<A, RPCError<TypeConfig>> {
        // On a busy link, the reply to a heartbeat can take longer than its interval. It still shows that the node is alive.
        let timeout = if self.sends_only_heartbeats {
            self.local.transport.timing.election_min
        } else {
            option.soft_ttl()
        };
        let body = Bytes::from(codec::encode_message(request));
        let transport = &self.local.transport;
        let answer = transport
            .call(self.target, kind, self.local.group.0, body, timeout)
            .await;

        // The handshake of the connection for this call may have revealed that this node has lost data. The node is
        // then quarantined, and must not be elected. So discard the response, which could be a vote.
        let damage = &transport.identity.rollback_detector.damage;
        match answer {
            Ok(_) if damage.is_quarantined() => Err(unreachable("this node has damaged data")),
            Ok(answer) => {
                codec::decode_message(&answer, "a response from another node").map_err(unreachable)
            }
            Err(CallError::Timeout { timeout, .. }) => {
                let id = transport.identity.node.id;
                Err(RPCError::Timeout(Timeout {
                    action,
                    id,
                    target: self.target,
                    timeout,
                }))
            }
            Err(error) => Err(unreachable(error)),
        }
    }
}

impl NetAppend<TypeConfig> for PeerNetwork {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> AppendResult {
        let response: StreamAppendResult<TypeConfig> = self
            .call(
                FrameKind::Append,
                &request,
                &option,
                RPCTypes::AppendEntries,
            )
            .await?;
        Ok(response.map_err(Into::into))
    }
}

impl NetStreamAppend<TypeConfig> for PeerNetwork {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.sends_only_heartbeats {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let answers: BoxStream<'s, AppendResult> =
                Box::pin(self.connect_and_append(input, option));
            Ok(answers)
        })
    }
}

impl PeerNetwork {
    /// Waits for the first request, then opens an append stream and sends all requests through it.
    ///
    /// openraft also starts a stream if it has nothing to send. If this stream failed because the other node is down,
    /// even a hibernating group would keep retrying.
    fn connect_and_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> impl Stream<Item = AppendResult> + Send + 's
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        async_stream::try_stream! {
            let Some(mut first) = input.next().await else { return };
            let connection = self.link.connection(option.soft_ttl()).await.map_err(unreachable)?;
            let stall = option.soft_ttl() * APPEND_STALL_FACTOR;
            let log = Arc::clone(&self.local.log);

            // Remove the entries that the follower has from the first request. If it would reject the request, give this
            // rejection to openraft as the only response.
            let prober = LogProber { connection: &connection, group: self.local.group, log: &log, stall };
            if let Some(rejection) = Box::pin(prober.trim(&mut first)).await? {
                let answer = Ok(Err(rejection));
                self.delay_repeated_conflict(&answer, stall).await;
                let answer = answer?;
                yield answer;
                return;
            }

            // Open the stream, and begin it with small requests.
            let timeout = tokio::time::sleep(option.soft_ttl());
            let call = send_before(timeout, connection.open_append(self.local.group.0)).await?;
            let mut slow_start = SlowStart::new(Arc::clone(&log));
            let requests = futures::stream::iter([first]).chain(input);
            let pieces = requests.flat_map(move |request| futures::stream::iter(slow_start.split(request)));

            let positions = self.local.positions.clone();
            let large_appends = self.link.large_appends.clone();
            let answers = stream_appends(self.target, call, pieces, log, positions, large_appends, stall);
            let mut answers = std::pin::pin!(answers);
            while let Some(answer) = answers.next().await {
                self.delay_repeated_conflict(&answer, stall).await;
                let answer = answer?;
                yield answer;
            }
        }
    }

    /// Waits for `delay` if `answer` reports the same conflict as the previous one.
    ///
    /// If a follower has lost an acknowledged entry, openraft repeats the same request without a pause. It also sends
    /// no heartbeat while it gets responses. But only a heartbeat tells the follower about its loss, because it names
    /// the last entry that the follower has acknowledged. The delay gives openraft time to send one.
    async fn delay_repeated_conflict(&mut self, answer: &AppendResult, delay: Duration) {
        let Ok(Err(AppendError::Conflict {
            log_id: missing, ..
        })) = answer
        else {
            self.last_conflict = None;
            return;
        };

        let is_repeated = self.last_conflict == Some(*missing);
        self.last_conflict = Some(*missing);
        if is_repeated {
            tokio::time::sleep(delay).await;
        }
    }
}

impl NetVote<TypeConfig> for PeerNetwork {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(FrameKind::Vote, &request, &option, RPCTypes::Vote)
            .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(FrameKind::PreVote, &request, &option, RPCTypes::Vote)
            .await
    }
}

impl NetTransferLeader<TypeConfig> for PeerNetwork {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            FrameKind::TransferLeader,
            &request,
            &option,
            RPCTypes::TransferLeader,
        )
        .await
    }
}

impl NetSnapshot<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sender = &self.local.snapshot_sender;
        let group = self.local.group;
        tokio::select! {
            sent = sender.send(self.target, &self.local.log, vote, snapshot) => sent.map_err(|error| {
                sender.count_failure(group, self.target);
                StreamingError::Unreachable(Unreachable::from_string(error))
            }),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}

impl NetBackoff<TypeConfig> for PeerNetwork {
    fn backoff(&self) -> Option<Backoff> {
        // The transport already waits before it reconnects to a node. This backoff only prevents a replica
        // from sending requests to an unreachable node in a busy loop.
        let mut backoff = kvorum_pacing::Backoff::from_millis(50, 400);
        Some(Backoff::new(std::iter::repeat_with(move || {
            backoff.next_delay()
        })))
    }
}
