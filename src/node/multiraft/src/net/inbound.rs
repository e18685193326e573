//! Dispatches the frames that other nodes send: Raft requests go to their Raft group, and all other calls go
//! to the node's call handler.
//!
//! A *probe* is the first request of an append stream. With it, the leader checks whether the follower has an entry. A
//! *quarantined* node has stopped its replicas, because its data is damaged.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError};
use parking_lot::Mutex;

use super::append_stream::encode_response;
use crate::confirmation::vote_queries;
use crate::registry::{GroupRegistry, decode_request, stopped};
use crate::transport::{AppendRequests, FrameHandler, FrameKind, HandlerError, HandlerResult};
use crate::{Group, LogId, TypeConfig, health, hibernation};
use kvorum_types::{Error, NodeId};

impl FrameHandler for GroupRegistry {
    fn answer(
        self: Arc<Self>,
        from: NodeId,
        kind: FrameKind,
        group: u64,
        body: Bytes,
    ) -> BoxFuture<'static, HandlerResult> {
        // A quarantined node still reports its health, but answers nothing else.
        if let Err(error) = self.env.check_quarantine()
            && kind != FrameKind::NodeHeartbeat
        {
            let refused: HandlerResult = Err(HandlerError::Refused(error));
            return Box::pin(futures::future::ready(refused));
        }

        // Some requests can be answered at once. All others may have to wait.
        let answer: HandlerResult = match kind {
            FrameKind::NodeHeartbeat => Ok(health::answer(&self)),
            FrameKind::VoteQuery => {
                vote_queries::answer(&self, &body).map_err(HandlerError::Malformed)
            }
            FrameKind::Hibernation if self.is_complete() => {
                hibernation::answer(&self, from, &body).map_err(HandlerError::Malformed)
            }
            FrameKind::Hibernation => Err(Error::unavailable("the node is starting").into()),
            _ => return Box::pin(self.handle(from, kind, group, body)),
        };
        Box::pin(futures::future::ready(answer))
    }

    fn append(&self, group: u64, requests: AppendRequests) -> BoxStream<'static, HandlerResult> {
        let group = match self.find(group) {
            Ok(group) => group,
            Err(failure) => return futures::stream::iter([Err(failure.into())]).boxed(),
        };

        // The requests are checked, Raft answers them, and the responses are encoded.
        let notes = Arc::new(StreamNotes::default());
        let checked = checked_requests(Arc::clone(&group), requests, Arc::clone(&notes));
        let responses = group.core().raft.stream_append(checked);

        let response_notes = Arc::clone(&notes);
        let encoded = responses.map(move |response| {
            let mut response = response.map_err(stopped)?;
            match &mut response {
                Ok(_) => group.receive_from_leader(),
                // If the probe was replaced, Raft reports a conflict at the made-up index of `beyond_log`. The leader must
                // instead see the entry for which it has asked.
                Err(AppendError::Conflict { log_id, .. }) => {
                    if let Some(probed) = response_notes.replaced_probe.get() {
                        *log_id = *probed;
                    }
                }
                Err(_) => {}
            }
            Ok(Bytes::from(encode_response(response)))
        });

        // If a request was refused, its error follows the responses to all earlier requests.
        let failure = futures::stream::once(async move { notes.failure.lock().take() });
        let last = failure.filter_map(|error| futures::future::ready(error.map(Err)));
        encoded.chain(last).boxed()
    }
}

/// What the requests of an append stream leave for its responses.
#[derive(Default)]
struct StreamNotes {
    /// The entry for which the leader has probed, if Raft got a [replacement](beyond_log) of that request.
    replaced_probe: OnceLock<LogId>,
    /// The error of the request at which the stream has ended.
    failure: Mutex<Option<HandlerError>>,
}

/// Decodes and checks the requests for Raft. Ends at the first one that is malformed or refused.
fn checked_requests(
    group: Arc<Group>,
    mut requests: AppendRequests,
    notes: Arc<StreamNotes>,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    async_stream::stream! {
        let mut is_first = true;
        while let Some(body) = requests.recv().await {
            let mut request = match check_request(&group, body) {
                Ok(request) => request,
                Err(error) => {
                    *notes.failure.lock() = Some(error);
                    return;
                }
            };

            // Only the first request can be a probe. The others follow entries that may not be stored yet.
            if is_first {
                if let Err(error) = Box::pin(group.verify_log(request.vote)).await {
                    *notes.failure.lock() = Some(HandlerError::Refused(error));
                    return;
                }
                request = replace_conflicting_probe(&group, request, &notes);
            }
            is_first = false;
            yield request;
        }
    }
}

/// Returns the request that Raft gets for a probe. A probe *conflicts* if this replica has a different, unapplied entry
/// at the probed index. It is then [replaced](beyond_log), and `notes` keeps the probed entry for the response.
fn replace_conflicting_probe(
    group: &Group,
    probe: AppendEntriesRequest<TypeConfig>,
    notes: &StreamNotes,
) -> AppendEntriesRequest<TypeConfig> {
    let Some(probed) = probe.prev_log_id else {
        return probe;
    };
    if !group.has_other_entry(probed) {
        return probe;
    }
    notes.replaced_probe.get_or_init(|| probed);
    beyond_log(probe, probed)
}

fn check_request(
    group: &Group,
    body: Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, HandlerError> {
    let decoded = decode_request(&body, "an append request")?;
    group
        .check_append(&decoded)
        .map_err(HandlerError::Refused)?;
    Ok(decoded)
}

/// Replaces a conflicting probe with one that Raft rejects without deleting entries.
///
/// openraft truncates the log at each conflict while a leader searches for the last common entry. But the search may then
/// reveal a *fork*: the cluster has lost writes that it had acknowledged. The truncated entries would have been their
/// only copies. Raft must still see a request, because the leader takes each answer as a sign that this replica follows it.
fn beyond_log(
    request: AppendEntriesRequest<TypeConfig>,
    probed: LogId,
) -> AppendEntriesRequest<TypeConfig> {
    // No log is this long, so Raft reports a conflict, and has nothing to truncate.
    let prev_log_id = Some(LogId::new(probed.leader_id, u64::MAX / 2));
    AppendEntriesRequest {
        vote: request.vote,
        prev_log_id,
        entries: Vec::new(),
        leader_commit: None,
    }
}
