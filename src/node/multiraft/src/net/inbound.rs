//! Dispatches the frames that other nodes send: Raft requests go to their Raft group, and all other calls go
//! to the node's call handler.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::raft::{AppendEntriesRequest, AppendError};
use parking_lot::Mutex;

use super::append_stream::encode_response;
use crate::confirmation::vote_queries;
use crate::registry::{GroupRegistry, request, stopped};
use crate::transport::{AppendRequests, FrameHandler, FrameKind, HandlerError, HandlerResult};
use crate::{LogId, TypeConfig, health, hibernation};
use kvorum_types::{Error, NodeId};

impl FrameHandler for GroupRegistry {
    fn answer(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
    ) -> BoxFuture<'static, HandlerResult> {
        let answer = match (kind, self.env.check_quarantine()) {
            (FrameKind::NodeHeartbeat, _) => Ok(health::answer(&self)),
            (_, Err(quarantine)) => Err(quarantine.into()),
            (FrameKind::VoteQuery, _) => {
                vote_queries::answer(&self, &body).map_err(HandlerError::Malformed)
            }
            (FrameKind::Hibernation, _) if self.is_complete() => {
                hibernation::answer(&self, from, &body).map_err(HandlerError::Malformed)
            }
            (FrameKind::Hibernation, _) => Err(Error::unavailable("the node is starting").into()),
            _ => return Box::pin(self.handle(from, kind, group, body)),
        };
        Box::pin(futures::future::ready(answer))
    }

    fn append(&self, group: u64, requests: AppendRequests) -> BoxStream<'static, HandlerResult> {
        let group = match self.find(group) {
            Ok(group) => group,
            Err(failure) => return futures::stream::iter([Err(failure.into())]).boxed(),
        };
        // The error of the first request that can't be decoded or is refused. The input ends at this request. The
        // responses to all earlier requests are sent before the error.
        let failure = Arc::new(Mutex::new(None));
        let input = (requests, Arc::clone(&group), Arc::clone(&failure));
        let decoded = futures::stream::unfold(input, |(mut requests, group, failure)| async {
            let checked =
                request(&requests.recv().await?, "an append request").and_then(|request| {
                    group
                        .check_append(&request)
                        .map(|()| request)
                        .map_err(HandlerError::Refused)
                });
            match checked {
                Ok(request) => Some((request, (requests, group, failure))),
                Err(error) => {
                    *failure.lock() = Some(error);
                    None
                }
            }
        });
        let replica = Arc::clone(&group);
        let probed = Arc::new(OnceLock::new());
        let conflict = Arc::clone(&probed);
        // Only the first request can be a probe. The others follow entries that may not be stored yet.
        let decoded =
            decoded
                .enumerate()
                .map(move |(position, request)| match request.prev_log_id {
                    Some(id) if position == 0 && replica.has_other_entry(id) => {
                        beyond_log(request, *probed.get_or_init(|| id))
                    }
                    _ => request,
                });
        let answers = group
            .core()
            .raft
            .stream_append(decoded)
            .map(move |mut answer| {
                match (&mut answer, conflict.get()) {
                    (Ok(Ok(_)), _) => group.receive_from_leader(),
                    (Ok(Err(AppendError::Conflict { log_id, .. })), Some(probed)) => {
                        *log_id = *probed
                    }
                    _ => {}
                }
                answer
                    .map(|result| Bytes::from(encode_response(result)))
                    .map_err(stopped)
            });
        let end = futures::stream::once(async move { failure.lock().take() })
            .filter_map(|error| futures::future::ready(error.map(Err)));
        answers.chain(end).boxed()
    }
}

/// Replaces a conflicting probe with one that Raft rejects without deleting entries.
///
/// openraft truncates the log at each conflict while a leader searches for the last common entry. If the search then
/// reveals a fork, these entries were the only copies of acknowledged writes. Raft must still see a request, because
/// the leader takes each answer as a sign that this replica follows it.
fn beyond_log(
    request: AppendEntriesRequest<TypeConfig>,
    probed: LogId,
) -> AppendEntriesRequest<TypeConfig> {
    let prev_log_id = Some(LogId::new(probed.leader_id, u64::MAX / 2));
    AppendEntriesRequest {
        vote: request.vote,
        prev_log_id,
        entries: Vec::new(),
        leader_commit: None,
    }
}
