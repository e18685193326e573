//! The state of a watch stream.
//!
//! A stream alternates between emptying its outbox and refilling it. New events come from the caches of the hub's feeds.
//! Watchers that are behind these caches catch up in steps, which read the changelog in a separate task.
//!
//! A *feed* follows the changelog of some shards for the whole node. The stream's watchers at one feed form a *group*.
//! Each watcher is either *attached* to its feed, or *behind* its cache. The *outbox* is a queue of responses, and of
//! the work that produces them. A watcher's events pass through it in stages:
//!
//! ```text
//! a feed or a step ──▶ Events ── select ──▶ Unsent ── split into fragments ──▶ Response
//!                        └── too many events for the cache ──▶ Large, which reads them from the changelog
//! ```
//!
//! The stream also creates and cancels watchers, and sends progress notifications.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::catch_up::{self, ReservedRevisions};
use super::group::WatcherGroup;
use super::large::{self, WatchOutput};
use super::progress::RequestedProgress;
use super::unchanged::{self, UnchangedKey};
use super::watcher::{EtcdWatcher, FRAGMENT_BYTES, UnsentEvents};
use super::watchers::StreamWatchers;
use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::events::feed::{FeedId, ShardFeed};
use crate::events::revision::{
    RevisionBatch, RevisionEvents, event_bytes, lacks_previous, timestamp,
};
use crate::events::watch_cache::WatchCacheRead;
use crate::keys::selected;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{WatchCreateRequest, WatchRequest, WatchResponse};
use kvorum_client::Client;
use kvorum_gateway::{LIGHT_WORK_BYTES, MessageStream};
use kvorum_memory::Purpose;
use kvorum_types::{Error, ErrorKind, KeyRange};

/// How often a stream checks whether its feeds make progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The node counts as cut off from the cluster if none of a stream's feeds makes progress for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Any stream ends with an error if it can't receive events for this time.
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// The memory for a watcher and its pending responses, without its keys.
const WATCHER_BYTES: usize = 1024;
/// The memory for a stream without watchers, including the references to one batch of revisions.
const STREAM_BYTES: usize = 8 * 1024;
/// The maximum number of watchers in a stream. It limits the work that the stream does at a time.
const MAX_WATCHERS: usize = 32 * 1024;
/// The id in responses that are not for a particular watcher.
const NO_WATCHER: i64 = -1;

/// Returns the responses of a stream within this node.
pub fn watch(
    call: EtcdCall,
    requests: MessageStream<WatchRequest>,
) -> MessageStream<WatchResponse> {
    let response = |output: Result<WatchOutput, Status>| match output? {
        WatchOutput::Response(response) => Ok(response),
        WatchOutput::Piece(_) => Err(Status::internal("a response is already encoded")),
    };
    outputs(call, requests, false).map(response).boxed()
}

/// Returns the encoded responses of a client's stream, until the node stops.
pub fn frames(call: EtcdCall, requests: MessageStream<WatchRequest>) -> MessageStream<Bytes> {
    let stopping = call.admitted.node.stopping().clone().cancelled_owned();
    let mut outputs =
        Box::pin(outputs(call.clone(), requests, !call.is_json()).take_until(stopping));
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

/// An entry of the outbox. The first `i64` of a variant is the id of its watcher.
enum PendingResponse {
    Response(WatchResponse),
    /// The events are selected only when they are sent, so that the watchers of a stream share them.
    Events(i64, PendingRevisions),
    /// The selected events of a watcher, up to a revision.
    Unsent(i64, i64, UnsentEvents),
    /// A watcher's responses for a revision that is too large for the memory.
    Large(i64, MessageStream<WatchOutput>),
    /// A watcher that needs changes up to `oldest`, which are no longer in the changelog.
    Truncated {
        id: i64,
        oldest: i64,
    },
    /// Follows the events of a step, and keeps its revisions until they have been sent. Has the step's feed and
    /// watchers.
    EndOfStep(FeedId, BTreeSet<i64>, ReservedRevisions),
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
            check_at: Instant::now() + CHECK_INTERVAL,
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
            match self.outbox.pop_front() {
                Some(PendingResponse::Response(response)) => {
                    return Ok(WatchOutput::Response(response));
                }
                Some(PendingResponse::Large(id, mut outputs)) => {
                    match outputs.next().await.transpose()? {
                        Some(WatchOutput::Response(response)) if response.canceled => {
                            self.cancel(id, response)
                        }
                        Some(output) => {
                            self.outbox.push_front(PendingResponse::Large(id, outputs));
                            return Ok(output);
                        }
                        None => {}
                    }
                }
                Some(PendingResponse::Events(id, revisions)) => {
                    self.select_events(id, revisions).await?
                }
                Some(PendingResponse::Unsent(id, revision, events)) => {
                    self.send(id, revision, events).await?
                }
                Some(PendingResponse::EndOfStep(feed, ids, step)) => {
                    self.end_step(feed, &ids, step.found.through)
                }
                Some(PendingResponse::Truncated { id, oldest }) => {
                    self.skip_truncated(id, oldest).await?
                }
                None => self.work().await?,
            }
        }
    }

    /// Takes the next events from the hub, and handles a request or a finished step. Waits if there is nothing to do.
    async fn work(&mut self) -> Result<(), Status> {
        drop(self.call.take_response_memory());
        self.outbox.shrink_to(self.watchers.count() + 2);
        self.watchers.regroup();
        self.run_timers()?;

        // While a progress request holds the events back, take only those up to its revision.
        let hold = self
            .requested_progress
            .filter(|progress| progress.holds_events(&self.watchers));
        self.take_from_feeds(hold.map_or(i64::MAX, |hold| hold.oldest));
        let wake_at = hold
            .map_or(self.check_at, |hold| hold.hold_until)
            .min(self.notify_at);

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

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let header = self.call.recent_header();
                self.cancel(
                    cancel.watch_id,
                    WatchResponse {
                        header,
                        ..WatchResponse::default()
                    },
                );
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let now = self.call.now().await?.0.cast_signed();
                self.requested_progress
                    .get_or_insert(RequestedProgress::new(now))
                    .newest = now;
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        // As in etcd, an empty key stands for the smallest key.
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }

        // There are two kinds of filters. Drop duplicates and unknown values.
        request.filters = (0..2)
            .filter(|filter| request.filters.contains(filter))
            .collect();

        // Copy the keys, so that they don't keep the buffer of the request in memory.
        let [key, end] = [&mut request.key, &mut request.range_end]
            .map(|key| Bytes::copy_from_slice(&std::mem::take(key)));
        let range = selected(&key, &end);

        // Only a watcher with a start revision needs to know up to which revision etcd's clients have compacted.
        let mut memory = self.call.memory.reservation(Purpose::Streams);
        let (compacted, now) = match request.start_revision {
            ..=0 => (0, self.call.now().await?.0.cast_signed()),
            _ => {
                let (record, now) = self.call.api.node.record().await.or_status()?;
                (record.compacted.unwrap_or_default(), now.0.cast_signed())
            }
        };

        // A watcher that can't be created is reported as created and cancelled.
        let mut created = self.response(NO_WATCHER, now);
        created.created = true;
        let problem = match memory.grow(WATCHER_BYTES + 2 * key.len() + end.len()) {
            Ok(()) => self.problem(&request, &range).await?,
            Err(error) => Some(format!("kvorum: {}", error.message)),
        };
        if let Some(cancel_reason) = problem {
            self.respond(WatchResponse {
                canceled: true,
                cancel_reason,
                ..created
            });
            return Ok(());
        }

        let id = if request.watch_id == 0 {
            self.new_id()
        } else {
            request.watch_id
        };
        self.respond(WatchResponse {
            watch_id: id,
            ..created
        });

        // Without a start revision, the watcher receives the events after the current one.
        let after = if request.start_revision <= 0 {
            now
        } else {
            request.start_revision - 1
        };
        let watcher = EtcdWatcher {
            range,
            after,
            request,
            compacted,
            was_active: false,
            _memory: memory.into(),
        };
        self.watchers.insert(id, watcher, now);
        if after + 1 < compacted {
            self.cancel_compacted(id, compacted);
        }
        Ok(())
    }

    /// Returns the reason why a watcher can't be created.
    async fn problem(
        &mut self,
        request: &WatchCreateRequest,
        range: &KeyRange,
    ) -> Result<Option<String>, Status> {
        if range.is_empty() {
            return Ok(Some("mvcc: watcher range is empty".into()));
        }
        if self.watchers.count() >= MAX_WATCHERS {
            return Ok(Some(format!(
                "kvorum: the stream has {MAX_WATCHERS} watchers, which is the limit. The watcher was not created: use \
                 another stream"
            )));
        }
        if request.watch_id != 0 && self.watchers.get(request.watch_id).is_some() {
            return Ok(Some(
                "mvcc: duplicate watch ID provided on the WatchStream".into(),
            ));
        }
        match kvorum_protocol::validate::non_empty_range(&self.call.prefix().stored_range(range)) {
            Ok(()) => denial(&self.call, range).await,
            Err(error) => Ok(Some(format!("kvorum: {}", error.message))),
        }
    }

    fn new_id(&mut self) -> i64 {
        while self.watchers.get(self.next_watcher).is_some() {
            self.next_watcher += 1;
        }
        self.next_watcher += 1;
        self.next_watcher - 1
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

    fn cancel(&mut self, id: i64, response: WatchResponse) {
        if !self.watchers.remove(id) {
            return;
        }

        // The client may use the id again before the step has finished.
        if let Some(step) = &mut self.step {
            step.watchers.remove(&id);
        }
        self.respond(WatchResponse {
            watch_id: id,
            canceled: true,
            ..response
        });
    }

    fn cancel_compacted(&mut self, id: i64, compact_revision: i64) {
        self.cancel(
            id,
            WatchResponse {
                compact_revision,
                ..self.response(id, 0)
            },
        );
    }

    fn cancel_because(&mut self, id: i64, cancel_reason: String) {
        self.cancel(
            id,
            WatchResponse {
                cancel_reason,
                ..self.response(id, 0)
            },
        );
    }

    /// Selects the events for the next response of a watcher, and puts them at the front of the outbox. If they have left
    /// the hub's cache, the watcher falls behind.
    async fn select_events(&mut self, id: i64, revisions: PendingRevisions) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(id) else {
            return Ok(());
        };
        if let Some(cancel_reason) = denial(&self.call, &watcher.range).await? {
            self.cancel_because(id, cancel_reason);
            return Ok(());
        }

        // Decide how many of the revisions that the watcher lacks go into this response.
        let seen = revisions.partition_point(|(revision, _)| *revision <= watcher.after);
        let due = &revisions[seen..];
        let ResponseSize {
            revisions: count,
            size_bytes,
            examined_events,
        } = measure(watcher, due);
        if examined_events * size_of::<crate::pb::Event>() > LIGHT_WORK_BYTES {
            tokio::task::yield_now().await;
        }

        // Get the memory for the response. A step of catching up may have reserved more than it needs.
        if let Some(PendingResponse::EndOfStep(.., step)) = self.outbox.back_mut() {
            let spare_bytes = step
                .memory
                .size_bytes()
                .saturating_sub(step.found.size_bytes);
            self.call
                .add_response_memory(step.memory.split_off(spare_bytes));
        }

        self.call.wait_for_response_memory(size_bytes).await?;
        let memory = self.call.take_response_memory();

        // The cache may have dropped the revisions during the wait.
        let found: Option<Vec<_>> = due[..count]
            .iter()
            .map(|(_, events)| events.upgrade())
            .collect();
        let Some(found) = found else {
            self.watchers.fall_behind(id);
            return Ok(());
        };

        // An event can't express the restore of a key. So the client is told to list its keys again.
        if let Some(restore) = found
            .iter()
            .rfind(|revision| revision.has_restored(&watcher.range))
        {
            self.cancel_compacted(id, restore.revision + 1);
            return Ok(());
        }

        let events: VecDeque<_> = found
            .iter()
            .flat_map(|revision| watcher.events(revision))
            .collect();
        let through = found.last().map_or(watcher.after, |last| last.revision);
        let revision = events
            .back()
            .and_then(|event| event.kv.as_ref())
            .map(|kv| kv.mod_revision);

        // These are added at the front, so they are sent in the reverse order.
        if count < due.len() {
            self.outbox
                .push_front(PendingResponse::Events(id, revisions.clone()));
        }
        if found.last().is_some_and(|last| last.is_omitted) {
            self.send_large(id, through);
        }

        if let Some(revision) = revision {
            self.outbox.push_front(PendingResponse::Unsent(
                id,
                revision,
                UnsentEvents::new(events, memory),
            ));
        }
        self.watchers.advance(id, through);
        Ok(())
    }

    /// Puts the next response with these events at the front of the outbox. If they exceed the budget for a response,
    /// the revision is sent as a large one instead.
    async fn send(
        &mut self,
        id: i64,
        revision: i64,
        mut unsent: UnsentEvents,
    ) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get_mut(id) else {
            return Ok(());
        };

        watcher.was_active = true;
        match unsent
            .next_response(&self.call, watcher.request.fragment)
            .await?
        {
            Some(events) => {
                let response = WatchResponse {
                    events,
                    fragment: !unsent.is_empty(),
                    ..self.response(id, revision)
                };
                if response.fragment {
                    self.outbox
                        .push_front(PendingResponse::Unsent(id, revision, unsent));
                }
                self.outbox.push_front(PendingResponse::Response(response));
            }
            None => self.send_large(id, revision),
        }
        Ok(())
    }

    fn send_large(&mut self, id: i64, revision: i64) {
        let Some(watcher) = self.watchers.get(id) else {
            return;
        };
        let outputs = large::send(
            self.call.clone(),
            id,
            watcher.clone(),
            revision,
            self.allows_pieces,
        );
        self.outbox.push_front(PendingResponse::Large(id, outputs));
    }

    /// Fills the outbox with the next events up to `through`, and with the progress notifications that are due.
    fn take_from_feeds(&mut self, through: i64) {
        let requested = self.requested_progress.map(|progress| progress.newest);
        // The revision up to which all groups have delivered their events, or 0 if one of them has more.
        let mut reached = i64::MAX;
        let mut notifications = Vec::new();
        for group in self.watchers.groups.values_mut() {
            match group.take(requested, through) {
                WatchCacheRead::UpToDate(position) => {
                    for id in group.take_notifications(position) {
                        notifications.push((id, position));
                    }
                    reached = reached.min(position);
                    continue;
                }
                WatchCacheRead::Revisions(revisions) => {
                    self.outbox.extend(distribute(group, &revisions, None))
                }
                WatchCacheRead::Behind(_) => {}
            }

            // This group has more events to deliver.
            reached = 0;
            self.watchers.wake.notify_one();
        }

        // Answer a progress request once all groups have reached its revision.
        if let Some(progress) = self.requested_progress
            && progress.is_reached(reached, &self.watchers)
        {
            let position = if self.watchers.groups.is_empty() {
                progress.newest
            } else {
                reached
            };

            // A later request needs another answer if this one doesn't reach its revision.
            self.requested_progress =
                (progress.newest > position).then(|| RequestedProgress::new(progress.newest));
            notifications.push((NO_WATCHER, position));
        }

        for (id, position) in notifications {
            self.respond(self.response(id, position));
        }
    }

    /// Schedules the periodic notifications. Fails if none of the stream's watchers can receive events.
    fn run_timers(&mut self) -> Result<(), Status> {
        let now = Instant::now();
        if now >= self.notify_at {
            self.notify_at = now + self.call.api.node.progress_interval();
            self.watchers
                .groups
                .values_mut()
                .for_each(WatcherGroup::notify_idle);
        }

        if now < self.check_at {
            return Ok(());
        }

        self.check_at = now + CHECK_INTERVAL;
        self.requested_progress = self
            .requested_progress
            .map(|progress| progress.retried(&self.watchers));

        // A feed that is silent doesn't end the stream while another one advances.
        let silences = self.watchers.feeds().map(ShardFeed::silence);
        let silence = silences.min().unwrap_or_default();
        if silence >= STALL_TIMEOUT && self.call.requires_leader() {
            return Err(errors::no_leader());
        }
        if silence >= MAX_SILENCE {
            return Err(interrupted("the node can't read the changelog"));
        }
        Ok(())
    }

    /// Lets the group catch up that is furthest behind, unless its shards are unavailable.
    fn start_step(&mut self) {
        if self.step.is_some() {
            return;
        }

        let behind = self
            .watchers
            .groups
            .values()
            .filter_map(|group| Some((group.backlog_start()?, group)));
        let oldest = behind
            .filter(|(_, group)| group.feed.is_live())
            .min_by_key(|(after, _)| *after);
        let Some((after, group)) = oldest else { return };

        let call = self.call.clone();
        let feed = group.feed.clone();
        let task = tokio::spawn(catch_up::step(
            call,
            feed,
            group.backlog_keys(),
            after,
            group.max_revisions(),
        ));
        let watchers = group.behind.clone();
        let task = AbortOnDropHandle::new(task);
        self.step = Some(CatchUpStep {
            feed: group.feed.id,
            watchers,
            after,
            task,
        });
    }

    /// Puts the events that a step of catching up has found into the outbox, or handles its error.
    fn finish_step(
        &mut self,
        result: kvorum_types::Result<ReservedRevisions>,
    ) -> Result<(), Status> {
        let Some(mut step) = self.step.take() else {
            return Ok(());
        };
        let Some(group) = self.watchers.groups.get_mut(&step.feed) else {
            return Ok(());
        };

        // Ignore the watchers that no longer need the step. Only an outage keeps `failing_since` set.
        step.watchers.retain(|id| group.behind.contains(id));
        let failing_since = self.failing_since.take().unwrap_or_else(Instant::now);
        match result {
            Ok(reserved) => {
                self.outbox.extend(distribute(
                    group,
                    &reserved.found.revisions,
                    Some(&step.watchers),
                ));
                self.outbox.push_back(PendingResponse::EndOfStep(
                    step.feed,
                    step.watchers,
                    reserved,
                ));
            }
            // The changelog has been truncated. The watchers that needed that part are checked one by one.
            Err(Error {
                kind: ErrorKind::TooOld,
                oldest,
                ..
            }) => {
                let oldest = oldest
                    .map_or(0, |oldest| oldest.0.cast_signed())
                    .max(step.after + 1);
                for id in step.watchers {
                    if self
                        .watchers
                        .get(id)
                        .is_some_and(|watcher| watcher.after < oldest)
                    {
                        self.outbox
                            .push_back(PendingResponse::Truncated { id, oldest });
                    }
                }
            }
            Err(error) if error.overloaded => return Err(errors::to_status(error)),
            // Retrying won't help, so cancel the watchers of the step.
            Err(error) if error.kind != ErrorKind::Unavailable => {
                let reason = format!(
                    "kvorum: can't read the events after revision {}: {}",
                    step.after, error.message
                );
                for id in step.watchers {
                    self.cancel_because(id, reason.clone());
                }
            }
            // The shards are unavailable. Further steps retry, until this has lasted too long.
            Err(error) if failing_since.elapsed() >= MAX_SILENCE => {
                return Err(interrupted(&error.message));
            }
            Err(_) => self.failing_since = Some(failing_since),
        }
        Ok(())
    }

    /// Handles a watcher that begins before `oldest`, where the changelog starts. Lets it continue if its key is
    /// unchanged, and otherwise cancels it as compacted.
    async fn skip_truncated(&mut self, id: i64, oldest: i64) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(id) else {
            return Ok(());
        };
        if let Some(cancel_reason) = denial(&self.call, &watcher.range).await? {
            self.cancel_because(id, cancel_reason);
            return Ok(());
        }
        let mark = self.call.memory.mark();
        let found = unchanged::find(&self.call, watcher, oldest).await;
        self.call.memory.release_to(mark);
        let Some(UnchangedKey { events, through }) =
            found.map_err(|error| interrupted(&error.message))?
        else {
            self.cancel_compacted(id, oldest + 1);
            return Ok(());
        };

        if !events.is_empty() {
            let revision = watcher.after + 1;
            self.call
                .wait_for_response_memory(events.iter().map(event_bytes).sum())
                .await?;
            let unsent = UnsentEvents::new(events.into(), self.call.take_response_memory());
            self.outbox
                .push_front(PendingResponse::Unsent(id, revision, unsent));
        }
        self.watchers.advance(id, through);
        Ok(())
    }

    /// Records that the watchers of a step have their events up to `through`, and attaches those that have reached the
    /// cache.
    fn end_step(&mut self, feed: FeedId, ids: &BTreeSet<i64>, through: i64) {
        for id in ids {
            self.watchers.advance(*id, through);
        }
        if let Some(group) = self.watchers.groups.get_mut(&feed) {
            group.attach(ids);
        }
    }
}

/// Distributes revisions to the attached watchers of a group, or to the watchers of a step.
fn distribute(
    group: &mut WatcherGroup,
    revisions: &RevisionBatch,
    of_step: Option<&BTreeSet<i64>>,
) -> Vec<PendingResponse> {
    let due = group.due(revisions, of_step);
    let revisions: PendingRevisions = revisions
        .iter()
        .map(|one| (one.revision, Arc::downgrade(one)))
        .collect();
    due.into_iter()
        .map(|id| PendingResponse::Events(id, revisions.clone()))
        .collect()
}

/// The extent of a watcher's next response.
#[derive(Default)]
struct ResponseSize {
    /// The number of revisions in the response.
    revisions: usize,
    /// The size of the watcher's events in these revisions.
    size_bytes: usize,
    /// The number of events that were examined to find this out.
    examined_events: usize,
}

/// Determines how many of the revisions go into a watcher's next response. A large revision, or one with previous values of
/// unknown size, has its own response.
fn measure(watcher: &EtcdWatcher, revisions: &[(i64, Weak<RevisionEvents>)]) -> ResponseSize {
    let mut response = ResponseSize::default();
    for (_, revision) in revisions {
        // If the first revision has left the cache, include it, so that the caller notices.
        let Some(revision) = revision.upgrade() else {
            response.revisions = response.revisions.max(1);
            break;
        };

        let mut revision_bytes = 0;
        let mut is_alone = revision.is_omitted;
        for event in watcher.events(&revision) {
            revision_bytes += event_bytes(&event);
            is_alone |= lacks_previous(&event);
        }
        response.examined_events += 1 + revision.within(&watcher.range).len();

        // A revision that can't be combined waits for the next response, unless this one is still empty.
        let can_combine = !is_alone && response.size_bytes + revision_bytes <= FRAGMENT_BYTES;
        if can_combine || response.size_bytes == 0 {
            response.revisions += 1;
            response.size_bytes += revision_bytes;
        }
        if !can_combine {
            break;
        }
    }
    response
}

/// Returns etcd's reason for cancelling a watcher, if the caller may not read the range.
async fn denial(call: &EtcdCall, range: &KeyRange) -> Result<Option<String>, Status> {
    match call.check_read(range).await {
        Ok(()) => Ok(None),
        Err(status) if status.code() == Code::PermissionDenied => Ok(Some(format!(
            "rpc error: code = PermissionDenied desc = {}",
            status.message()
        ))),
        Err(status) => Err(status),
    }
}
