//! The state of a watch stream.
//!
//! A stream alternates between emptying its outbox and refilling it. New events come from the caches of the hub's feeds.
//! Watchers that are behind these caches catch up in steps, which read the changelog in a separate task.
//!
//! The *hub* is the source of events for all streams of a node. Each of its *feeds* follows the changelog of some shards,
//! and caches the newest revisions. The stream's watchers at one feed form a *group*. A watcher is *attached* if it takes
//! its events from the feed's cache, and *behind* if it needs older ones. A *step* reads the next of these older
//! revisions.
//!
//! The *outbox* is a queue of responses, and of the work that produces them. A watcher's events pass through it in
//! stages:
//!
//! ```text
//! a feed or a step ──▶ Events ── select ──▶ Unsent ── split into fragments ──▶ Response
//!                        └── too many events for the cache ──▶ Large, which reads them from the changelog
//! ```
//!
//! This file has the loop and its timers. `requests` creates and cancels watchers, `delivery` turns revisions into
//! responses, and `steps` lets watchers catch up.

mod delivery;
mod requests;
mod steps;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::catch_up::ReservedRevisions;
use super::large::WatchOutput;
use super::progress::RequestedProgress;
use super::watcher::UnsentEvents;
use super::watchers::StreamWatchers;
use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::events::feed::{FeedId, ShardFeed};
use crate::events::revision::{RevisionEvents, timestamp};
use crate::pb::{WatchRequest, WatchResponse};
use crate::tuning::{STREAM_CHECK_INTERVAL, STREAM_STALL_TIMEOUT};
use kvorum_client::Client;
use kvorum_gateway::MessageStream;
use kvorum_memory::Purpose;

/// The memory for a stream without watchers, including the references to one batch of revisions.
const STREAM_BYTES: usize = 8 * 1024;
/// The id in responses that are not for a particular watcher.
const NO_WATCHER: i64 = -1;
/// As an upper limit, this includes every revision.
const ALL_REVISIONS: i64 = i64::MAX;

/// Returns the responses of a stream within this node.
pub fn watch(
    call: EtcdCall,
    requests: MessageStream<WatchRequest>,
) -> MessageStream<WatchResponse> {
    let response = |output: Result<WatchOutput, Status>| match output? {
        WatchOutput::Response(response) => Ok(response),
        WatchOutput::Piece(_) => Err(Status::internal("a response is already encoded")),
    };
    let allows_pieces = false;
    outputs(call, requests, allows_pieces).map(response).boxed()
}

/// Returns the encoded responses of a client's stream, until the node stops.
pub fn frames(call: EtcdCall, requests: MessageStream<WatchRequest>) -> MessageStream<Bytes> {
    let stopping = call.admitted.node.stopping().clone().cancelled_owned();
    let allows_pieces = !call.is_json();
    let mut outputs = Box::pin(outputs(call.clone(), requests, allows_pieces).take_until(stopping));
    Box::pin(async_stream::try_stream! {
        loop {
            match outputs.next().await.unwrap_or_else(|| Err(errors::stopped()))? {
                WatchOutput::Response(response) => yield call.encode(response).await?,
                WatchOutput::Piece(piece) => yield piece,
            }
        }
    })
}

/// Runs a stream. With `allows_pieces`, a large response may be sent as several pieces of one gRPC frame.
fn outputs(
    call: EtcdCall,
    requests: MessageStream<WatchRequest>,
    allows_pieces: bool,
) -> MessageStream<WatchOutput> {
    let requires_leader = call.requires_leader();
    let responses = async_stream::try_stream! {
        let node_client = call.admitted.node.client().await.or_status()?;
        let mut stream = WatchStream::new(call, node_client, requests, allows_pieces);
        let _memory = stream.call.memory.reserve(Purpose::Streams, STREAM_BYTES).or_status()?;
        loop {
            yield stream.next().await?;
        }
    };

    // After these two errors, etcd's client for Go would give up all watchers of the stream, instead of resuming them.
    let resumable = move |status: Status| match status.message() {
        text if text == errors::no_leader().message() && !requires_leader => errors::timed_out(),
        text if text == errors::too_many_requests().message() => interrupted(&format!(
            "its responses were not read, or the node has no memory for them ({})",
            errors::details(&status)
        )),
        _ => status,
    };
    responses.map_err(resumable).boxed()
}

/// Returns the error with which a stream ends if it can't continue. etcd's clients resume their watchers after it.
fn interrupted(reason: &str) -> Status {
    let reason = reason.replace(" Nothing was done:", "");
    Status::unavailable(format!(
        "kvorum: the watch stream was cancelled, because {reason}. Resume it after the last event"
    ))
}

/// Revisions that are being delivered, each with its number. They don't keep the hub's events in memory.
type PendingRevisions = Arc<[(i64, Weak<RevisionEvents>)]>;

/// An entry of the outbox. `id` is the id of a watcher.
enum PendingResponse {
    Response(WatchResponse),
    /// The events are selected only when they are sent, so that the watchers of a stream share them.
    Events {
        id: i64,
        revisions: PendingRevisions,
    },
    /// The selected events of a watcher, up to `revision`.
    Unsent {
        id: i64,
        revision: i64,
        events: UnsentEvents,
    },
    /// A watcher's responses for a revision that is too large for the memory.
    Large {
        id: i64,
        outputs: MessageStream<WatchOutput>,
    },
    /// A watcher that needs changes up to `oldest`, which are no longer in the changelog.
    Truncated {
        id: i64,
        oldest: i64,
    },
    /// Follows the events of a step, and keeps its revisions until they have been sent.
    EndOfStep {
        feed: FeedId,
        watchers: BTreeSet<i64>,
        reserved: ReservedRevisions,
    },
}

/// A running step of catching up.
struct CatchUpStep {
    feed: FeedId,
    /// The watchers that were behind when the step began.
    watchers: BTreeSet<i64>,
    /// The step reads the revisions after this one.
    after: i64,
    task: AbortOnDropHandle<kvorum_types::Result<ReservedRevisions>>,
}

struct WatchStream {
    call: EtcdCall,
    /// Never ends: a client that has closed its side still receives events.
    requests: MessageStream<WatchRequest>,
    /// Whether a large response may be sent as several pieces of one gRPC frame.
    allows_pieces: bool,
    watchers: StreamWatchers,
    step: Option<CatchUpStep>,
    /// The time of the first of the steps that have failed in a row.
    failing_since: Option<Instant>,
    /// The lowest id that may be assigned to a watcher whose client has chosen none.
    next_watcher: i64,
    /// Has at most a few entries for each watcher.
    outbox: VecDeque<PendingResponse>,
    requested_progress: Option<RequestedProgress>,
    /// The time of the next periodic progress notifications.
    notify_at: Instant,
    /// The time of the next check whether the feeds make progress.
    check_at: Instant,
}

impl WatchStream {
    fn new(
        call: EtcdCall,
        node_client: Client,
        requests: MessageStream<WatchRequest>,
        allows_pieces: bool,
    ) -> Self {
        Self {
            watchers: StreamWatchers::new(call.api.hub.clone(), node_client),
            notify_at: Instant::now() + call.api.node.progress_interval(),
            check_at: Instant::now() + STREAM_CHECK_INTERVAL,
            call,
            requests: requests.chain(futures::stream::pending()).boxed(),
            allows_pieces,
            step: None,
            failing_since: None,
            next_watcher: 0,
            outbox: VecDeque::new(),
            requested_progress: None,
        }
    }

    /// Returns the next output. Works through the outbox, and refills it when it is empty.
    async fn next(&mut self) -> Result<WatchOutput, Status> {
        loop {
            tokio::task::consume_budget().await;
            let Some(entry) = self.outbox.pop_front() else {
                self.refill().await?;
                continue;
            };

            match entry {
                PendingResponse::Response(response) => return Ok(WatchOutput::Response(response)),
                PendingResponse::Large { id, mut outputs } => {
                    match outputs.next().await.transpose()? {
                        Some(WatchOutput::Response(response)) if response.canceled => {
                            self.cancel(id, response)
                        }
                        Some(output) => {
                            self.outbox
                                .push_front(PendingResponse::Large { id, outputs });
                            return Ok(output);
                        }
                        None => {}
                    }
                }
                PendingResponse::Events { id, revisions } => {
                    self.select_events(id, revisions).await?
                }
                PendingResponse::Unsent {
                    id,
                    revision,
                    events,
                } => self.send(id, revision, events).await?,
                PendingResponse::EndOfStep {
                    feed,
                    watchers,
                    reserved,
                } => self.end_step(feed, &watchers, reserved.caught_up.through),
                PendingResponse::Truncated { id, oldest } => {
                    self.skip_truncated(id, oldest).await?
                }
            }
        }
    }

    /// Takes the next events from the hub, and handles a request or a finished step. Waits if there is nothing to do.
    async fn refill(&mut self) -> Result<(), Status> {
        // The outbox is empty, so release the memory that is still reserved for a response.
        drop(self.call.take_response_memory());
        self.outbox.shrink_to(self.watchers.count() + 2);
        self.watchers.regroup();
        self.run_timers()?;

        // The answer to a progress request is one revision for all watchers, and must not be older than any event that
        // was sent. But a busy feed is always ahead of an idle one. So for a short time, take only the events up to the
        // requested revision, which lets the other feeds reach it. Without such a request, take all events.
        let wake_at = match self.requested_progress {
            Some(progress) if progress.holds_events(&self.watchers) => {
                self.take_from_feeds(progress.oldest);
                progress.hold_until
            }
            _ => {
                self.take_from_feeds(ALL_REVISIONS);
                self.check_at
            }
        };
        let wake_at = wake_at.min(self.notify_at);

        // Handle a finished step or a request. Wait only if the outbox is empty.
        self.start_step();
        let step = OptionFuture::from(self.step.as_mut().map(|step| &mut step.task));
        tokio::select! {
            biased;
            () = self.call.admitted.node.stopping().cancelled() => return Err(errors::stopped()),
            Some(finished) = step => self.finish_step(finished.map_err(|_| errors::stopped())?)?,
            Some(request) = self.requests.next() => self.handle(request?).await?,
            () = std::future::ready(()), if !self.outbox.is_empty() => {}
            () = self.watchers.wake.notified() => {}
            () = sleep_until(wake_at) => {}
        }
        Ok(())
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: self.call.header(timestamp(revision)),
            watch_id,
            ..WatchResponse::default()
        }
    }

    fn respond(&mut self, response: WatchResponse) {
        self.outbox.push_back(PendingResponse::Response(response));
    }

    /// Schedules the periodic notifications. If the client requires a leader, fails if all of the stream's feeds have been
    /// *silent* for too long, which means that they have made no progress in the changelog.
    fn run_timers(&mut self) -> Result<(), Status> {
        let now = Instant::now();
        if now >= self.notify_at {
            self.notify_at = now + self.call.api.node.progress_interval();
            for group in self.watchers.groups.values_mut() {
                group.notify_idle();
            }
        }

        if now < self.check_at {
            return Ok(());
        }

        self.check_at = now + STREAM_CHECK_INTERVAL;
        self.requested_progress = self
            .requested_progress
            .map(|progress| progress.retried(&self.watchers));

        // A feed that is silent doesn't end the stream while another one advances.
        let silences = self.watchers.feeds().map(ShardFeed::silence);
        let silence = silences.min().unwrap_or_default();
        if silence >= STREAM_STALL_TIMEOUT && self.call.requires_leader() {
            return Err(errors::no_leader());
        }
        Ok(())
    }
}
