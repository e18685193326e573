//! Dispatches the frames that other nodes send: Raft requests go to their Raft group, and all other calls go
//! to the node's call handler.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::raft::{AppendEntriesRequest, StreamAppendError};
use parking_lot::Mutex;

use crate::core::Env;
use crate::registry::{GroupRegistry, request, stopped};
use crate::transport::{AppendRequests, FrameHandler, FrameKind, HandlerError};
use crate::{LogId, TypeConfig, health, hibernation};
use kvorum_types::codec;
use kvorum_types::{Error, NodeId, Result};

pub(crate) struct RaftService {
    pub registry: Arc<GroupRegistry>,
    pub env: Arc<Env>,
}

impl FrameHandler for RaftService {
    fn answer(
        &self,
        from: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        let registry = Arc::clone(&self.registry);
        if kind == FrameKind::Pulse {
            return Box::pin(futures::future::ready(Ok(health::answer(&registry, &self.env))));
        }
        if let Err(error) = self.env.check_quarantine() {
            return Box::pin(futures::future::ready(Err(HandlerError::Refused(error))));
        }
        if kind == FrameKind::Hibernation {
            if !registry.is_complete() {
                let starting = Error::unavailable("the node is starting");
                return Box::pin(futures::future::ready(Err(HandlerError::Refused(starting))));
            }
            let answer = hibernation::answer(&registry, &self.env, from, &body);
            return Box::pin(futures::future::ready(answer.map_err(HandlerError::Malformed)));
        }
        Box::pin(async move {
            if kind != FrameKind::Call {
                return registry.handle_raft(from, kind, group, body).await;
            }
            let Ok(call_kind) = u32::try_from(group) else {
                return Err(HandlerError::Malformed(Error::invalid(format!(
                    "{group} is not a valid kind of call"
                ))));
            };
            registry.call(from, call_kind, body).await.map_err(HandlerError::Refused)
        })
    }

    fn append(
        &self,
        _from: NodeId,
        group: u64,
        requests: AppendRequests,
    ) -> BoxStream<'static, Result<Bytes, HandlerError>> {
        let group = match self.registry.find(group) {
            Ok(group) => group,
            Err(failure) => return futures::stream::once(futures::future::ready(Err(failure))).boxed(),
        };
        // The error of the first request that can't be decoded or is refused. The input ends at this request. The
        // responses to all earlier requests are sent before the error.
        let failure = Arc::new(Mutex::new(None));
        let input = (requests, Arc::clone(&group), Arc::clone(&failure));
        let decoded = futures::stream::unfold(input, |(mut requests, group, failure)| async {
            let checked = request(&requests.next().await?, "an append request").and_then(|request| {
                group.check_append(&request).map(|()| request).map_err(HandlerError::Refused)
            });
            match checked {
                Ok(request) => Some((request, (requests, group, failure))),
                Err(error) => {
                    *failure.lock() = Some(error);
                    None
                }
            }
        });
        let (replica, probed) = (Arc::clone(&group), Arc::new(OnceLock::new()));
        let conflict = Arc::clone(&probed);
        // Only the first request can be a probe. The others follow entries that may not be stored yet.
        let decoded = decoded.enumerate().map(move |(position, request)| match request.prev_log_id {
            Some(id) if position == 0 && replica.has_other_entry(id) => {
                beyond_log(request, *probed.get_or_init(|| id))
            }
            _ => request,
        });
        let answers = group.core().raft.stream_append(decoded).map(move |mut answer| {
            match (&mut answer, conflict.get()) {
                (Ok(Ok(_)), _) => group.receive_from_leader(),
                (Ok(Err(StreamAppendError::Conflict(id))), Some(probed)) => *id = *probed,
                _ => {}
            }
            match answer {
                Ok(result) => Ok(Bytes::from(codec::encode_message(&result))),
                Err(fatal) => Err(stopped(fatal)),
            }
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
/// the leader counts each answer for its lease.
fn beyond_log(request: AppendEntriesRequest<TypeConfig>, probed: LogId) -> AppendEntriesRequest<TypeConfig> {
    let prev_log_id = Some(LogId::new(probed.leader_id, u64::MAX / 2));
    AppendEntriesRequest { vote: request.vote, prev_log_id, entries: Vec::new(), leader_commit: None }
}
