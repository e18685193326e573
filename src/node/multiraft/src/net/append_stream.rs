//! Pipelined append requests from a leader to one follower.
//!
//! openraft produces a stream of append requests, and expects the responses in order. A request is sent without waiting
//! for the responses to earlier ones, but four things can delay it:
//!
//! ```text
//! if                                                  the request waits for
//! too many requests have no response yet              a response
//! it has no entries, only a new commit index          the next request, which replaces it, or `COMMIT_HOLD`
//! the other followers are enough for a majority       a batch of entries to form
//! it is large                                         a permit, which limits the large requests of all groups
//! ```
//!
//! [`AppendWindow`] decides the first two cases. In the third, the follower is called [*spare*](super::active_followers),
//! and [`LogPositions`] decides when its batch is due.
//!
//! A waiting request that is large has only placeholders. Its payloads are read when it is sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::time::Instant;

use super::append_window::AppendWindow;
use super::send_times::LogPositions;
use crate::TypeConfig;
use crate::log::reader::Log;
use crate::transport::{self, AppendCall, CallError};
use crate::tuning::LARGE_ENTRIES_BYTES;
use kvorum_platform::{BytePermit, ByteSemaphore};
use kvorum_raft_log::entry::counted_bytes;
use kvorum_types::{NodeId, codec};

pub(crate) type AppendResult =
    Result<openraft::raft::AppendResult<TypeConfig>, RPCError<TypeConfig>>;
pub(super) type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// What a stream waits for.
enum StreamEvent {
    /// The follower has answered the oldest request.
    Response(Result<Bytes, CallError>),
    /// A spare follower must get its next request.
    BatchDue,
    /// A large request may be sent.
    PermitAcquired(AppendRequest, BytePermit),
    /// The next request from openraft, or `None` after the last one.
    Input(Option<AppendRequest>),
    /// The held request must be sent.
    HoldExpired,
    /// The oldest request has had no response for too long.
    Stalled,
}

/// Sends the requests of `input` through `call` and yields the responses in the same order. Ends after the
/// last response or the first error. A large request holds a permit of `large_appends` until its response arrives.
pub(crate) fn stream_appends<S>(
    follower: NodeId,
    mut call: AppendCall,
    mut input: S,
    log: Arc<Log>,
    positions: LogPositions,
    large_appends: ByteSemaphore,
    stall: Duration,
) -> impl Stream<Item = AppendResult> + Send
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    async_stream::stream! {
        let mut window = AppendWindow::default();
        let mut input_ended = false;
        let mut timer: transport::StallTimer = call.stall_timer(stall);
        let mut held_since = Instant::now();
        // These two futures are terminated while they aren't needed. While one of them runs, no input is taken.
        // Responses are still received, because they return permits.
        let mut batch_wait = std::pin::pin!(Fuse::terminated());
        let mut permit_wait = std::pin::pin!(Fuse::terminated());

        while !(input_ended && window.is_idle()) {
            let awaits_response = window.awaits_response();
            let awaits_batch = !batch_wait.is_terminated();
            let awaits_permit = !permit_wait.is_terminated();
            let takes_input = window.has_capacity() && !input_ended && !awaits_batch && !awaits_permit;

            let event = tokio::select! {
                biased;
                response = call.recv(), if awaits_response => StreamEvent::Response(response),
                () = &mut batch_wait, if awaits_batch => StreamEvent::BatchDue,
                (request, permit) = &mut permit_wait, if awaits_permit => StreamEvent::PermitAcquired(request, permit),
                request = input.next(), if takes_input => StreamEvent::Input(request),
                () = positions.end_of_hold(follower, held_since, window.sent), if window.held.is_some() => StreamEvent::HoldExpired,
                () = timer.expired(), if awaits_response => StreamEvent::Stalled,
            };

            // Some events result in a request to send.
            let mut permit = None;
            let to_send = match event {
                StreamEvent::Response(response) => {
                    timer.restart();
                    let result = decode_result(response);
                    let is_accepted = matches!(result, Ok(Ok(_)));
                    if !is_accepted {
                        yield result;
                        return;
                    }

                    // The response may make the follower spare.
                    if !awaits_batch
                        && let Some(entries) = window.oldest_entries()
                        && let Some(limits) = positions.next_batch(follower, entries)
                    {
                        batch_wait.set(positions.end_of_batch(limits, window.sent).fuse());
                    }
                    window.record_acknowledged();
                    yield result;
                    None
                }
                StreamEvent::BatchDue => None,
                StreamEvent::PermitAcquired(request, acquired) => {
                    permit = Some(acquired);
                    Some(request)
                }
                StreamEvent::Input(Some(request)) => {
                    held_since = Instant::now();
                    window.offer(request)
                }
                StreamEvent::Input(None) => {
                    input_ended = true;
                    window.held.take()
                }
                StreamEvent::HoldExpired => window.held.take(),
                StreamEvent::Stalled => {
                    yield Err(unreachable(format!("no response to an append request within {stall:?}")));
                    return;
                }
            };
            let Some(mut request) = to_send else { continue };

            // A large request comes back as the event `PermitAcquired`.
            let size_bytes = log.loaded_bytes(&request.entries);
            if permit.is_none() && size_bytes >= LARGE_ENTRIES_BYTES {
                permit_wait.set(acquire_permit(request, size_bytes, &large_appends).fuse());
                continue;
            }
            if let Err(error) = log.load_payloads(&mut request.entries) {
                yield Err(unreachable(error));
                return;
            }

            // The timer measures the time for which the oldest request has had no response.
            let body = encode(&request);
            if !window.awaits_response() {
                timer.restart();
            }
            window.record_sent(&request, body.len(), permit);
            drop(request);

            let send_timeout = async { call.stall_timer(stall).expired().await };
            if let Err(error) = send_before(send_timeout, call.send(body)).await {
                yield Err(error);
                return;
            }
        }
    }
}

/// Waits until `sending` has queued its frame, or until `timeout` completes.
pub(super) async fn send_before<T>(
    timeout: impl Future<Output = ()>,
    sending: impl Future<Output = Result<T, CallError>>,
) -> Result<T, RPCError<TypeConfig>> {
    tokio::select! {
        biased;
        sent = sending => sent.map_err(unreachable),
        () = timeout => Err(unreachable("the send queue is full")),
    }
}

fn entries_bytes(request: &AppendRequest) -> u64 {
    request.entries.iter().map(counted_bytes).sum()
}

/// Encodes a request into a buffer that doesn't have to grow, which would copy the entries again.
pub(super) fn encode(request: &AppendRequest) -> Bytes {
    const HEADER_BYTES: usize = 128;
    let mut body = Vec::with_capacity(HEADER_BYTES + entries_bytes(request) as usize);
    codec::encode_message_into(request, &mut body);
    body.into()
}

/// Waits until a large request may be sent.
async fn acquire_permit(
    request: AppendRequest,
    size_bytes: u64,
    semaphore: &ByteSemaphore,
) -> (AppendRequest, BytePermit) {
    let permit = semaphore.acquire(size_bytes).await;
    (request, permit)
}

/// Encodes a follower's response. A conflict loses its hint, so the leader uses a binary search for the last common entry.
pub(crate) fn encode_response(response: openraft::raft::AppendResult<TypeConfig>) -> Vec<u8> {
    let response: StreamAppendResult<TypeConfig> = response.map_err(Into::into);
    codec::encode_message(&response)
}

pub(super) fn decode_result(answer: Result<Bytes, CallError>) -> AppendResult {
    let body = answer.map_err(unreachable)?;
    let response: StreamAppendResult<TypeConfig> =
        codec::decode_message(&body, "an append response").map_err(unreachable)?;
    Ok(response.map_err(Into::into))
}

/// Converts an error to `Unreachable`, so that openraft waits before it retries. After a `Network` error it
/// would retry immediately.
pub(crate) fn unreachable(error: impl std::fmt::Display) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(error))
}
