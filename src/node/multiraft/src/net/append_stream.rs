//! Pipelined append requests from a leader to one follower.
//!
//! openraft produces a stream of append requests and expects the responses in order. If the commit index advances and
//! there are no new entries, it produces a request without entries (a commit-only request).
//!
//! [`AppendWindow`] holds such a request for a short time. Under write load, the next request with
//! entries also carries the commit index, which saves two messages per entry and follower:
//!
//! ```text
//! from openraft   entry 7   commit 7   entry 8              commit 8
//! sent            entry 7   (held)     entry 8, commit 7    (held) ... commit 8
//! ```
//!
//! While the other followers are enough for a majority, a follower is [*spare*](super::active_followers). Its requests then
//! wait until a [batch](super::send_times) has formed.
//!
//! Large requests of all groups also share a limit on their total size, and wait for a *permit* before they are sent.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use tokio::time::{Instant, sleep_until};

use super::send_times::{LogPositions, SentEntries, SentPosition};
use crate::TypeConfig;
use crate::log::LARGE_ENTRIES_BYTES;
use crate::transport::{self, AppendCall, CallError};
use kvorum_platform::{BytePermit, ByteSemaphore};
use kvorum_raft_log::entry::{LogId, counted_bytes};
use kvorum_types::{NodeId, codec};

/// While an append stream has at least this number of unacknowledged bytes, no further entries are sent.
const WINDOW_BYTES: usize = 8 * 1024 * 1024;
/// How long to hold a commit-only request. This delays only follower reads that need the newly committed entry.
const COMMIT_HOLD: Duration = Duration::from_millis(2);

pub(crate) type AppendResult =
    Result<openraft::raft::AppendResult<TypeConfig>, RPCError<TypeConfig>>;
pub(super) type AppendRequest = AppendEntriesRequest<TypeConfig>;

struct InFlightRequest {
    size_bytes: usize,
    /// The last entry that the follower has once it has accepted the request.
    last: Option<LogId>,
    entries: usize,
    _permit: Option<BytePermit>,
}

/// The requests of a stream that have no response yet, and the commit-only request that is being held.
#[derive(Default)]
struct AppendWindow {
    in_flight: VecDeque<InFlightRequest>,
    in_flight_bytes: usize,
    held: Option<AppendRequest>,
    /// Whether the follower has accepted a request of this stream. If so, its log is known to match the
    /// leader's log.
    matched: bool,
    sent: SentPosition,
}

impl AppendWindow {
    /// Returns the entries of the oldest request. Omits probes and commits, whose responses don't show how fast the
    /// follower is.
    fn oldest_entries(&self) -> Option<SentEntries> {
        if !self.matched {
            return None;
        }
        let oldest = self.in_flight.front()?;
        Some(SentEntries {
            last: oldest.last?,
            mean_bytes: oldest.size_bytes.checked_div(oldest.entries)?,
        })
    }

    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.held.is_none()
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < transport::APPEND_WINDOW && self.in_flight_bytes < WINDOW_BYTES
    }

    /// Returns `request` if it must be sent now, and holds it otherwise. A previously held request is dropped
    /// in both cases, because `request` has at least the same commit index.
    fn offer(&mut self, request: AppendRequest) -> Option<AppendRequest> {
        // Don't hold any request until the follower has accepted one: openraft may use these requests to find
        // the last matching entry.
        let only_commits =
            self.matched && request.entries.is_empty() && request.prev_log_id.is_some();
        if only_commits {
            self.held = Some(request);
            return None;
        }
        self.held = None;
        Some(request)
    }

    fn record_sent(
        &mut self,
        request: &AppendRequest,
        size_bytes: usize,
        permit: Option<BytePermit>,
    ) {
        let last = last_log_id(request);
        let entries = request.entries.len();
        self.in_flight.push_back(InFlightRequest {
            size_bytes,
            last,
            entries,
            _permit: permit,
        });
        self.in_flight_bytes += size_bytes;

        // A follower commits only the entries that it has.
        let committed = request.leader_commit.min(last);
        self.sent = SentPosition {
            last_index: last.map_or(0, |id| id.index),
            commit_index: committed.map_or(0, |id| id.index),
        };
    }

    /// Records a successful response to the oldest request.
    fn record_acknowledged(&mut self) {
        self.matched = true;
        if let Some(answered) = self.in_flight.pop_front() {
            self.in_flight_bytes -= answered.size_bytes;
        }
    }
}

fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    request
        .entries
        .last()
        .map_or(request.prev_log_id, |entry| Some(entry.log_id))
}

pub(super) fn entries_bytes(request: &AppendRequest) -> u64 {
    request.entries.iter().map(counted_bytes).sum()
}

/// Encodes a request into a buffer that doesn't have to grow, which would copy the entries again.
pub(super) fn encode(request: &AppendRequest) -> Bytes {
    const HEADER_BYTES: usize = 128;
    let mut body = Vec::with_capacity(HEADER_BYTES + entries_bytes(request) as usize);
    codec::encode_message_into(request, &mut body);
    body.into()
}

async fn with_permit(
    request: AppendRequest,
    semaphore: &ByteSemaphore,
) -> (AppendRequest, BytePermit) {
    let permit = semaphore.acquire(entries_bytes(&request)).await;
    (request, permit)
}

/// Sends the requests of `input` through `call` and yields the responses in the same order. Ends after the
/// last response or the first error. A large request holds a permit of `large_appends` until its response arrives.
pub(crate) fn stream_appends<S>(
    follower: NodeId,
    mut call: AppendCall,
    mut input: S,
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
        // Runs while the follower is spare, and ends when its next batch is due.
        let mut batch = std::pin::pin!(Fuse::terminated());
        // Runs while a large request waits for its permit. Responses are received meanwhile, because they return permits.
        let mut large_request = std::pin::pin!(Fuse::terminated());

        while !(input_ended && window.is_idle()) {
            let is_waiting = !batch.is_terminated() || !large_request.is_terminated();
            let takes_input = window.has_capacity() && !input_ended && !is_waiting;
            let mut permit = None;

            // Wait for the next event. Some events result in a request to send.
            let to_send = tokio::select! {
                biased;
                answer = call.recv(), if !window.in_flight.is_empty() => {
                    timer.restart();
                    let answer = decode_result(answer);
                    let is_accepted = matches!(answer, Ok(Ok(_)));
                    if !is_accepted {
                        yield answer;
                        return;
                    }

                    // The response may make the follower spare. Then no input is taken until its batch is due.
                    if batch.is_terminated()
                        && let Some(entries) = window.oldest_entries()
                        && let Some(limits) = positions.next_batch(follower, entries)
                    {
                        batch.set(positions.end_of_batch(limits, window.sent).fuse());
                    }
                    window.record_acknowledged();
                    yield answer;
                    continue;
                }
                () = &mut batch, if !batch.is_terminated() => None,
                (request, acquired) = &mut large_request, if !large_request.is_terminated() => {
                    permit = Some(acquired);
                    Some(request)
                }
                request = input.next(), if takes_input => match request {
                    Some(request) => {
                        held_since = Instant::now();
                        window.offer(request)
                    }
                    None => {
                        input_ended = true;
                        window.held.take()
                    }
                },
                () = sleep_until(held_since + COMMIT_HOLD), if window.held.is_some() => window.held.take(),
                () = timer.expired(), if !window.in_flight.is_empty() => {
                    yield Err(unreachable(format!("no response to an append request within {stall:?}")));
                    return;
                }
            };
            let Some(request) = to_send else { continue };

            // A large request comes back through `large_request` when it has its permit.
            if permit.is_none() && entries_bytes(&request) >= LARGE_ENTRIES_BYTES {
                large_request.set(with_permit(request, &large_appends).fuse());
                continue;
            }

            // The timer measures the time for which the oldest request has had no response.
            let body = encode(&request);
            if window.in_flight.is_empty() {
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

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;

    use super::*;

    type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;

    fn log_id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId::new(1, NodeId(1)),
            index,
        }
    }

    fn request(prev: u64, entries: u64, commit: u64) -> AppendRequest {
        let blank = |index| openraft::Entry {
            log_id: log_id(index),
            payload: openraft::EntryPayload::Blank,
        };
        AppendRequest {
            vote: openraft::type_config::alias::VoteOf::<TypeConfig>::new(1, NodeId(1)),
            prev_log_id: Some(log_id(prev)),
            leader_commit: Some(log_id(commit)),
            entries: (prev + 1..=prev + entries).map(blank).collect(),
        }
    }

    fn send(window: &mut AppendWindow, request: AppendRequest) -> bool {
        match window.offer(request) {
            Some(now) => {
                window.record_sent(&now, 10, None);
                true
            }
            None => false,
        }
    }

    fn matched() -> AppendWindow {
        let mut window = AppendWindow::default();
        assert!(send(&mut window, request(0, 1, 0)));
        window.record_acknowledged();
        window
    }

    #[test]
    fn only_entries_after_a_match_can_make_a_follower_spare() {
        let oldest = [(matched(), 2), (AppendWindow::default(), 2), (matched(), 0)].map(
            |(mut window, entries)| {
                window.record_sent(&request(1, entries, 1), 10, None);
                window
                    .oldest_entries()
                    .map(|entries| (entries.last.index, entries.mean_bytes))
            },
        );
        assert_eq!(oldest, [Some((3, 5)), None, None]);
    }

    #[test]
    fn the_first_request_is_sent_even_without_entries() {
        assert!(
            send(&mut AppendWindow::default(), request(5, 0, 5)),
            "it probes for the last matching entry"
        );
    }

    #[test]
    fn a_commit_only_request_is_held_and_replaced_by_the_next_entries() {
        let mut window = matched();
        assert!(!send(&mut window, request(1, 0, 1)));
        assert!(send(&mut window, request(1, 1, 1)));
        assert!(window.held.is_none(), "the entries carry the commit");
        window.record_acknowledged();
        assert_eq!(window.in_flight_bytes, 0);
    }

    #[test]
    fn a_later_commit_replaces_the_held_one() {
        let mut window = matched();
        assert!(send(&mut window, request(1, 2, 1)));
        window.record_acknowledged();
        assert!(
            !send(&mut window, request(3, 0, 2)),
            "openraft has not processed the response yet"
        );
        assert!(!send(&mut window, request(3, 0, 3)));
        assert_eq!(
            window.held.and_then(|held| held.leader_commit),
            Some(log_id(3))
        );
    }
}
