//! The state of a watch stream.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::sync::{Notify, watch as channel};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::watcher::{EtcdWatcher, read_previous};
use crate::budget::BudgetShare;
use crate::call::{EtcdCall, MessageStream};
use crate::errors::{self, OrStatus};
use crate::hub::{HubDelivery, RevisionBatch, StreamId, WatchHub, event_key, timestamp};
use crate::keys::selected;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::range_index::RangeIndex;
use kvorum_types::{Error, ErrorKind, KeyRange};

/// The interval of progress notifications. It is the interval that Kubernetes configures for etcd.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The node counts as cut off from the cluster if the hub makes no progress for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The memory for a watcher, without its keys.
const WATCHER_BYTES: usize = 1024;
/// Limits the work that a stream does at a time: watchers times revisions must not exceed this number.
const MAX_DUE_REVISIONS: usize = 1024 * 1024;
/// The id in responses that are not for a particular watcher.
const NO_WATCHER: i64 = -1;

pub fn watch(call: EtcdCall, requests: MessageStream<WatchRequest>) -> MessageStream<WatchResponse> {
    let requires_leader = call.requires_leader;
    let responses = async_stream::try_stream! {
        let mut stream = WatchStream::new(call, requests);
        timeout(STALL_TIMEOUT, stream.position.wait_for(|position| *position > 0).map(drop))
            .await
            .map_err(|_| errors::no_leader())?;
        loop {
            yield stream.next().await?;
        }
    };
    // After these two errors, etcd's client for Go would give up all watchers of the stream, instead of resuming them.
    let resumable = move |status: Status| match status.message() {
        text if text == errors::no_leader().message() && !requires_leader => errors::timed_out(),
        text if text == errors::too_many_requests().message() => errors::timed_out(),
        _ => status,
    };
    responses.map_err(resumable).boxed()
}

enum PendingResponse {
    Response(WatchResponse),
    /// The events are selected only when they are sent, so that the watchers of a stream share them.
    Events(i64, RevisionBatch),
}

/// A running step of catching up.
struct CatchUpStep {
    watchers: BTreeSet<i64>,
    after: i64,
    task: AbortOnDropHandle<kvorum_types::Result<(RevisionBatch, i64)>>,
}

struct WatchStream {
    call: EtcdCall,
    hub: Arc<WatchHub>,
    id: StreamId,
    wake: Arc<Notify>,
    position: channel::Receiver<i64>,
    /// Never ends: a client that has closed its side still receives events.
    requests: MessageStream<WatchRequest>,
    watchers: HashMap<i64, EtcdWatcher>,
    index: RangeIndex<i64>,
    /// The watchers that are not attached to the hub.
    behind: BTreeSet<i64>,
    step: Option<CatchUpStep>,
    next_watcher: i64,
    outbox: VecDeque<PendingResponse>,
    /// The memory of the previous values that were read for the responses in the outbox.
    previous_values: BudgetShare,
    /// The revisions that the responses to the oldest and to the newest progress request must reach.
    requested_progress: Option<(i64, i64)>,
    notify_at: Instant,
    /// The hub's position, and the time at which it was first seen.
    last_progress: (i64, Instant),
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        for (id, watcher) in &self.watchers {
            self.hub.detach(self.id, *id, &watcher.range);
        }
        self.hub.leave(self.id);
        metrics::gauge!("kvorum_etcd_watchers").decrement(self.watchers.len() as f64);
    }
}

impl WatchStream {
    fn new(call: EtcdCall, requests: MessageStream<WatchRequest>) -> Self {
        let (hub, wake) = (call.api.hub.clone(), Arc::new(Notify::new()));
        Self {
            id: hub.join(wake.clone()),
            position: hub.watch_position(),
            previous_values: call.api.responses.share(),
            call,
            hub,
            wake,
            requests: requests.chain(futures::stream::pending()).boxed(),
            watchers: HashMap::new(),
            index: RangeIndex::default(),
            behind: BTreeSet::new(),
            step: None,
            next_watcher: 0,
            outbox: VecDeque::new(),
            requested_progress: None,
            notify_at: Instant::now() + PROGRESS_INTERVAL,
            last_progress: (0, Instant::now()),
        }
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.outbox.pop_front() {
                Some(PendingResponse::Response(response)) => return Ok(response),
                Some(PendingResponse::Events(id, revisions)) => self.send_events(id, &revisions).await?,
                None => self.work().await?,
            }
        }
    }

    /// Takes the next events from the hub, and handles a request or a finished step. Waits if there is nothing to do.
    async fn work(&mut self) -> Result<(), Status> {
        self.position.mark_unchanged();
        self.previous_values.resize(0)?;
        match self.hub.take(self.id, self.max_revisions()) {
            HubDelivery::Revisions(revisions) => {
                self.deliver(&revisions, None);
                self.wake.notify_one();
            }
            HubDelivery::Behind(after) => self.fall_behind(after),
            HubDelivery::UpToDate(position) => self.report_progress(position).await?,
        }
        self.start_step();
        let step = async {
            match &mut self.step {
                Some(step) => (&mut step.task).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.call.api.stopping.cancelled() => return Err(errors::stopped()),
            finished = step => self.finish_step(finished.map_err(|_| errors::stopped())?),
            Some(request) = self.requests.next() => self.handle(request?).await?,
            () = std::future::ready(()), if !self.outbox.is_empty() => {}
            () = self.wake.notified() => {}
            _ = self.position.changed(), if self.requested_progress.is_some() => {}
            () = sleep_until(self.notify_at) => {}
        }
        Ok(())
    }

    fn max_revisions(&self) -> usize {
        MAX_DUE_REVISIONS.div_ceil(self.watchers.len().max(1))
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let header = self.call.recent_header();
                self.cancel(cancel.watch_id, WatchResponse { header, ..WatchResponse::default() });
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let now = now(&self.call).await?;
                // Keep an earlier target. Otherwise, frequent requests could postpone the response forever.
                self.requested_progress.get_or_insert((now, now)).1 = now;
                self.hub.request_progress(now);
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        request.filters = (0..2).filter(|filter| request.filters.contains(filter)).collect();
        // Copy the keys, so that they don't keep the buffer of the request in memory.
        let [key, end] = [&mut request.key, &mut request.range_end]
            .map(|key| Bytes::copy_from_slice(&std::mem::take(key)));
        let (range, mut memory) = (selected(&key, &end), self.call.api.watchers.share());
        let (compacted, now) = match request.start_revision {
            ..=0 => (0, now(&self.call).await?),
            _ => {
                let (record, now) = self.call.api.node.record().await.or_status()?;
                (record.compacted.unwrap_or_default(), now.0.cast_signed())
            }
        };
        let mut created = self.response(NO_WATCHER, now);
        created.created = true;
        let problem = match memory.grow(WATCHER_BYTES + key.len() + end.len()) {
            Ok(()) => self.problem(&request, &range).await?,
            Err(status) => Some(status.message().to_owned()),
        };
        if let Some(cancel_reason) = problem {
            self.respond(WatchResponse { canceled: true, cancel_reason, ..created });
            return Ok(());
        }
        let id = if request.watch_id == 0 { self.new_id() } else { request.watch_id };
        self.respond(WatchResponse { watch_id: id, ..created });
        let after = if request.start_revision <= 0 { now } else { request.start_revision - 1 };
        self.index.insert(id, &range);
        self.watchers
            .insert(id, EtcdWatcher { range, after, request, compacted, was_active: false, _memory: memory });
        metrics::gauge!("kvorum_etcd_watchers").increment(1);
        if after + 1 < compacted {
            self.cancel_compacted(id, compacted);
        } else {
            self.behind.insert(id);
            self.attach([id]);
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
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            return Ok(Some("mvcc: duplicate watch ID provided on the WatchStream".into()));
        }
        match kvorum_rpc::validate::non_empty_range(&self.call.prefix().stored_range(range)) {
            Ok(()) => denial(&self.call, range).await,
            Err(error) => Ok(Some(format!("kvorum: {}", error.message))),
        }
    }

    fn new_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_watcher) {
            self.next_watcher += 1;
        }
        self.next_watcher += 1;
        self.next_watcher - 1
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.call.header(timestamp(revision)), watch_id, ..WatchResponse::default() }
    }

    fn respond(&mut self, response: WatchResponse) {
        self.outbox.push_back(PendingResponse::Response(response));
    }

    fn cancel(&mut self, id: i64, response: WatchResponse) {
        let Some(watcher) = self.watchers.remove(&id) else { return };
        self.hub.detach(self.id, id, &watcher.range);
        self.index.remove(id, &watcher.range);
        self.behind.remove(&id);
        // The client may use the id again before the step has finished.
        self.step.iter_mut().for_each(|step| _ = step.watchers.remove(&id));
        metrics::gauge!("kvorum_etcd_watchers").decrement(1);
        self.respond(WatchResponse { watch_id: id, canceled: true, ..response });
    }

    fn cancel_compacted(&mut self, id: i64, compact_revision: i64) {
        self.cancel(id, WatchResponse { compact_revision, ..self.response(id, 0) });
    }

    /// Distributes revisions to the attached watchers, or to the watchers of a step.
    fn deliver(&mut self, revisions: &RevisionBatch, of_step: Option<&BTreeSet<i64>>) {
        let mut due: BTreeMap<i64, RevisionBatch> = BTreeMap::new();
        for revision in revisions {
            for id in revision.events.iter().flat_map(|event| self.index.containing(event_key(event))) {
                if of_step.map_or_else(|| !self.behind.contains(&id), |ids| ids.contains(&id))
                    && let Some(watcher) =
                        self.watchers.get_mut(&id).filter(|watcher| watcher.after < revision.revision)
                {
                    watcher.after = revision.revision;
                    due.entry(id).or_default().push(revision.clone());
                }
            }
        }
        self.outbox.extend(due.into_iter().map(|(id, revisions)| PendingResponse::Events(id, revisions)));
    }

    /// Puts the responses with the events at the front of the outbox.
    async fn send_events(&mut self, id: i64, revisions: &RevisionBatch) -> Result<(), Status> {
        let Some(range) = self.watchers.get(&id).map(|watcher| watcher.range.clone()) else { return Ok(()) };
        if let Some(cancel_reason) = denial(&self.call, &range).await? {
            self.cancel(id, WatchResponse { cancel_reason, ..self.response(id, 0) });
            return Ok(());
        }
        let empty = self.response(id, revisions.last().map_or(0, |last| last.revision));
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        let mut events = watcher.events(revisions);
        self.previous_values.resize(0)?;
        match read_previous(&self.call, &mut events, &mut self.previous_values).await {
            Err(status) if status.code() == Code::ResourceExhausted => {
                let cancel_reason = "kvorum: the node has no memory for the previous values of the next events: retry \
                                     later, or watch without prev_kv";
                self.cancel(
                    id,
                    WatchResponse { cancel_reason: cancel_reason.into(), ..self.response(id, 0) },
                );
                return Ok(());
            }
            result => result?,
        }
        for (from_end, events) in watcher.fragments(events).into_iter().rev().enumerate() {
            watcher.was_active = true;
            self.outbox.push_front(PendingResponse::Response(WatchResponse {
                events,
                fragment: from_end > 0,
                ..empty.clone()
            }));
        }
        Ok(())
    }

    /// Sends the progress notifications that are due. The attached watchers have all events up to `position`.
    async fn report_progress(&mut self, position: i64) -> Result<(), Status> {
        // A notification must not be older than a watcher's start. Its client would resume the watch too early.
        if self.behind.is_empty()
            && self.requested_progress.is_some_and(|(oldest, _)| position >= oldest)
            && self.watchers.values().all(|watcher| watcher.after <= position)
        {
            let newest = self.requested_progress.map(|(_, newest)| (newest, newest));
            self.requested_progress = newest.filter(|(newest, _)| *newest > position);
            self.respond(self.response(NO_WATCHER, position));
        }
        let now = Instant::now();
        if position != self.last_progress.0 {
            self.last_progress = (position, now);
        } else if self.call.requires_leader && now >= self.last_progress.1 + STALL_TIMEOUT {
            return Err(errors::no_leader());
        }
        if now < self.notify_at {
            return Ok(());
        }
        self.notify_at = now + PROGRESS_INTERVAL;
        let empty = self.response(NO_WATCHER, position);
        for (id, watcher) in &mut self.watchers {
            let is_idle = !std::mem::take(&mut watcher.was_active);
            if is_idle
                && watcher.request.progress_notify
                && watcher.after <= position
                && !self.behind.contains(id)
            {
                self.outbox
                    .push_back(PendingResponse::Response(WatchResponse { watch_id: *id, ..empty.clone() }));
            }
        }
        Ok(())
    }

    fn fall_behind(&mut self, after: i64) {
        for (id, watcher) in &mut self.watchers {
            if self.behind.insert(*id) {
                self.hub.detach(self.id, *id, &watcher.range);
                watcher.after = watcher.after.max(after);
            }
        }
        self.attach(self.behind.clone());
        self.wake.notify_one();
    }

    /// Attaches those of the watchers whose next events are in the hub's window.
    fn attach(&mut self, ids: impl IntoIterator<Item = i64>) {
        let watchers =
            ids.into_iter().filter_map(|id| self.watchers.get(&id).map(|one| (id, &one.range, one.after)));
        for id in self.hub.attach(self.id, watchers) {
            self.behind.remove(&id);
            self.step.iter_mut().for_each(|step| _ = step.watchers.remove(&id));
        }
    }

    fn start_step(&mut self) {
        if self.step.is_some() {
            return;
        }
        let behind = || self.behind.iter().filter_map(|id| self.watchers.get(id));
        let Some(after) = behind().map(|watcher| watcher.after).min() else { return };
        let (hub, ranges) =
            (self.hub.clone(), KeyRange::merge(behind().map(|one| one.range.clone()).collect()));
        let max_revisions = self.max_revisions();
        let task = tokio::spawn(async move {
            let caught_up = hub.catch_up(ranges, after, max_revisions).await;
            if caught_up.as_ref().is_err_and(|error| error.kind != ErrorKind::TooOld) {
                sleep(RETRY_PAUSE).await;
            }
            caught_up
        });
        self.step =
            Some(CatchUpStep { watchers: self.behind.clone(), after, task: AbortOnDropHandle::new(task) });
    }

    fn finish_step(&mut self, result: kvorum_types::Result<(RevisionBatch, i64)>) {
        let Some(step) = self.step.take() else { return };
        match result {
            Ok((revisions, through)) => {
                self.deliver(&revisions, Some(&step.watchers));
                for id in &step.watchers {
                    self.watchers.entry(*id).and_modify(|watcher| watcher.after = watcher.after.max(through));
                }
                self.attach(step.watchers);
            }
            Err(Error { kind: ErrorKind::TooOld, oldest, .. }) => {
                let oldest = oldest.map_or(0, |oldest| oldest.0.cast_signed()).max(step.after + 1);
                for id in step.watchers {
                    if self.watchers.get(&id).is_some_and(|watcher| watcher.after < oldest) {
                        self.cancel_compacted(id, oldest + 1);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "a watch can't catch up; retrying"),
        }
    }
}

async fn now(call: &EtcdCall) -> Result<i64, Status> {
    Ok(call.client().timestamp().await.or_status()?.0.cast_signed())
}

/// Returns etcd's reason for cancelling a watcher, if the caller may not read the range.
async fn denial(call: &EtcdCall, range: &KeyRange) -> Result<Option<String>, Status> {
    match call.check_read(range).await {
        Ok(()) => Ok(None),
        Err(status) if status.code() == Code::PermissionDenied => {
            Ok(Some(format!("rpc error: code = PermissionDenied desc = {}", status.message())))
        }
        Err(status) => Err(status),
    }
}
