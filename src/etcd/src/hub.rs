//! The source of events for all watches of a node.
//!
//! While watch streams are open, the hub reads the changelog with a single subscription. It keeps the newest revisions
//! in a window of fixed size. Each stream has a queue with the numbers of the revisions that it needs:
//!
//! ```text
//! changelog -> window  [ 41  42  43  44  45 ]
//!              stream A:          43      45
//!              stream B: 37   42              37 has left the window, so B must catch up from the changelog
//! ```
//!
//! So the hub never waits for a client, and a slow client keeps no events in memory.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};

use crate::keys::{KeyPrefix, all_keys, memory_bytes};
use crate::node::EtcdNode;
use crate::pb::event::EventType;
use crate::pb::{Event, KeyValue};
use crate::range_index::RangeIndex;
use kvorum_client::{
    BeforeImage, ChangeEvent, ChangeStream, Changes, Client, Record, Since, SubscribeOptions,
};
use kvorum_types::{ErrorKind, KeyRange, Result, Timestamp, limits};

const WINDOW_BYTES: usize = 32 * 1024 * 1024;
/// The size of the revisions that a stream receives at a time.
const BATCH_BYTES: usize = 1024 * 1024;
const CONCURRENT_CATCH_UPS: usize = 8;
/// A step of catching up ends after this time, so that other streams get their turn.
const CATCH_UP_STEP: Duration = Duration::from_secs(3);
/// How long the subscription is kept after the last stream was closed.
const LINGER: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The events of one revision, in key order, with their previous values. If the previous values are large, the
/// changelog omits some of them: see [`lacks_previous`].
pub struct RevisionEvents {
    pub revision: i64,
    pub events: Vec<Event>,
    size_bytes: usize,
}

pub fn event_key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Whether the key existed before the event, but its previous value has not been read.
pub fn lacks_previous(event: &Event) -> bool {
    event.prev_kv.as_ref().is_some_and(|previous| previous.version == 0)
}

impl RevisionEvents {
    pub fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Event> {
        let first = self.events.partition_point(|event| event_key(event) < range.start);
        self.events[first..].iter().take_while(|event| range.contains(event_key(event)))
    }

    /// `ranges` must be sorted, and must not overlap.
    fn touches(&self, ranges: &[KeyRange]) -> bool {
        self.events.iter().map(event_key).any(|key| {
            ranges[..ranges.partition_point(|range| range.start <= key)]
                .last()
                .is_some_and(|range| range.contains(key))
        })
    }
}

pub type StreamId = u64;
pub type RevisionBatch = Vec<Arc<RevisionEvents>>;

struct StreamQueue {
    revisions: BTreeSet<i64>,
    wake: Arc<Notify>,
}

#[derive(Default)]
struct HubState {
    is_running: bool,
    /// All revisions with events after `window_start`, up to and including `position`.
    window: VecDeque<Arc<RevisionEvents>>,
    window_bytes: usize,
    window_start: i64,
    position: i64,
    watched: RangeIndex<(StreamId, i64)>,
    queues: HashMap<StreamId, StreamQueue>,
    last_stream: StreamId,
}

/// The hub's reply when a stream asks for its next revisions.
pub enum HubDelivery {
    Revisions(RevisionBatch),
    /// The stream has received all events up to this revision.
    UpToDate(i64),
    /// The stream has received all events up to this revision, but the following ones have left the window.
    Behind(i64),
}

pub struct WatchHub {
    node: Arc<dyn EtcdNode>,
    prefix: KeyPrefix,
    state: Mutex<HubState>,
    /// The position, or 0 while the hub is not running.
    position: watch::Sender<i64>,
    /// The revision that the hub should reach as soon as possible.
    target: watch::Sender<i64>,
    catch_ups: Semaphore,
}

impl WatchHub {
    pub fn new(node: Arc<dyn EtcdNode>, prefix: KeyPrefix) -> Arc<Self> {
        let (position, target) = (watch::Sender::new(0), watch::Sender::new(0));
        let catch_ups = Semaphore::new(CONCURRENT_CATCH_UPS);
        Arc::new(Self { node, prefix, state: Mutex::default(), position, target, catch_ups })
    }

    /// Adds a stream, and starts the subscription if necessary. `wake` is notified when the stream has work.
    pub fn join(self: &Arc<Self>, wake: Arc<Notify>) -> StreamId {
        let mut state = self.state.lock();
        state.last_stream += 1;
        let id = state.last_stream;
        state.queues.insert(id, StreamQueue { revisions: BTreeSet::new(), wake });
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(self.clone().run());
        }
        id
    }

    /// Removes a stream, whose watchers must have been detached.
    pub fn leave(&self, stream: StreamId) {
        self.state.lock().queues.remove(&stream);
    }

    pub fn watch_position(&self) -> watch::Receiver<i64> {
        self.position.subscribe()
    }

    pub fn request_progress(&self, revision: i64) {
        self.target.send_modify(|target| *target = revision.max(*target));
    }

    /// Attaches the watchers whose next events are in the window, and returns their ids. Each watcher is given by its
    /// id, its keys, and the revision up to which it has all events.
    pub fn attach<'a>(
        &self,
        stream: StreamId,
        watchers: impl Iterator<Item = (i64, &'a KeyRange, i64)>,
    ) -> Vec<i64> {
        let state = &mut *self.state.lock();
        let (mut ids, mut ranges, mut oldest) = (Vec::new(), Vec::new(), i64::MAX);
        for (id, range, after) in watchers.filter(|(.., after)| *after >= state.window_start) {
            state.watched.insert((stream, id), range);
            ids.push(id);
            ranges.push(range.clone());
            oldest = oldest.min(after);
        }
        let (ranges, first) =
            (KeyRange::merge(ranges), state.window.partition_point(|one| one.revision <= oldest));
        if let Some(queue) = state.queues.get_mut(&stream) {
            queue.revisions.extend(
                state.window.range(first..).filter(|one| one.touches(&ranges)).map(|one| one.revision),
            );
        }
        ids
    }

    pub fn detach(&self, stream: StreamId, id: i64, range: &KeyRange) {
        self.state.lock().watched.remove((stream, id), range);
    }

    /// Returns the next revisions for the attached watchers of a stream.
    pub fn take(&self, stream: StreamId, max_revisions: usize) -> HubDelivery {
        let state = &mut *self.state.lock();
        let Some(queue) = state.queues.get_mut(&stream) else { return HubDelivery::UpToDate(0) };
        let (mut batch, mut size_bytes) = (Vec::new(), 0);
        while size_bytes < BATCH_BYTES
            && batch.len() < max_revisions
            && let Some(revision) = queue.revisions.pop_first()
        {
            // The window loses its oldest revisions first, so only the first revision of a batch can be missing.
            let Ok(at) = state.window.binary_search_by_key(&revision, |one| one.revision) else {
                queue.revisions.clear();
                return HubDelivery::Behind(revision - 1);
            };
            size_bytes += state.window[at].size_bytes;
            batch.push(state.window[at].clone());
        }
        if batch.is_empty() { HubDelivery::UpToDate(state.position) } else { HubDelivery::Revisions(batch) }
    }

    async fn run(self: Arc<Self>) {
        let feed = async {
            loop {
                let Err(error) = self.subscribe().await;
                tracing::debug!(%error, "the subscription for etcd's watches has failed; retrying");
                if error.kind == ErrorKind::TooOld {
                    self.position.send_replace(0);
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            () = feed => {}
            () = self.wait_until_unused() => {}
        }
    }

    async fn wait_until_unused(&self) {
        let mut was_unused = false;
        loop {
            sleep(LINGER).await;
            let mut state = self.state.lock();
            if was_unused && state.queues.is_empty() {
                *state = HubState { last_stream: state.last_stream, ..HubState::default() };
                self.position.send_replace(0);
                return;
            }
            was_unused = state.queues.is_empty();
        }
    }

    async fn subscribe(&self) -> Result<std::convert::Infallible> {
        let client = self.node.client().await?;
        if *self.position.borrow() == 0 {
            self.restart_at(client.timestamp().await?.0.cast_signed());
        }
        let after = *self.position.borrow();
        let (mut changes, mut target) =
            (self.changes(&client, &[all_keys()], after)?, self.target.subscribe());
        target.mark_changed();
        loop {
            tokio::select! {
                _ = target.changed() => changes.request_progress(timestamp(*target.borrow())),
                delivery = changes.next() => match delivery?.event {
                    ChangeEvent::Changes(changes) => self.publish(self.convert(changes)),
                    ChangeEvent::Progress(ts) => self.advance(&mut self.state.lock(), ts.0.cast_signed()),
                    ChangeEvent::Row(_) => {}
                },
            }
        }
    }

    /// Continues after `revision`. Attached watchers have missed the revisions in between, and must catch up.
    fn restart_at(&self, revision: i64) {
        let state = &mut *self.state.lock();
        for queue in state.queues.values_mut() {
            queue.revisions.insert(state.position + 1);
            queue.wake.notify_one();
        }
        (state.window, state.window_bytes, state.window_start) = (VecDeque::new(), 0, revision);
        self.advance(state, revision);
    }

    fn advance(&self, state: &mut HubState, revision: i64) {
        state.position = state.position.max(revision);
        self.position.send_replace(state.position);
    }

    fn publish(&self, new: RevisionEvents) {
        let state = &mut *self.state.lock();
        self.advance(state, new.revision);
        for (stream, _) in new.events.iter().flat_map(|event| state.watched.containing(event_key(event))) {
            // A stream that is already behind needs no further revisions.
            if let Some(queue) = state.queues.get_mut(&stream)
                && queue.revisions.first().is_none_or(|first| *first > state.window_start)
                && queue.revisions.insert(new.revision)
            {
                queue.wake.notify_one();
            }
        }
        while state.window_bytes + new.size_bytes > WINDOW_BYTES
            && let Some(oldest) = state.window.pop_front()
        {
            state.window_bytes -= oldest.size_bytes;
            state.window_start = oldest.revision;
        }
        state.window_bytes += new.size_bytes;
        state.window.push_back(Arc::new(new));
    }

    fn changes(&self, client: &Client, ranges: &[KeyRange], after: i64) -> Result<ChangeStream> {
        let ranges = ranges.iter().map(|range| self.prefix.stored_range(range)).collect();
        client.subscribe(SubscribeOptions {
            ranges,
            since: Since::Timestamp(timestamp(after)),
            before_images: true,
        })
    }

    fn convert(&self, Changes { commit_ts, changes }: Changes) -> RevisionEvents {
        let (revision, mut events) = (commit_ts.0.cast_signed(), Vec::with_capacity(changes.len()));
        let mut size_bytes = size_of::<RevisionEvents>();
        for change in changes {
            let prev_kv = match (change.before, change.replaced) {
                (BeforeImage::Absent | BeforeImage::NotRequested, _) => None,
                (BeforeImage::Value(value), Some(old)) => {
                    let (commit_ts, create_ts) = (old.commit_ts, old.create_ts);
                    let record =
                        Record { value, commit_ts, create_ts, version: old.version, lease: old.lease };
                    Some(self.prefix.key_value(&change.key, record))
                }
                // A node with an older release sends no metadata.
                (BeforeImage::TooLarge | BeforeImage::Value(_), _) => Some(KeyValue::default()),
            };
            let kind = match (&change.value, &prev_kv) {
                (Some(_), _) => EventType::Put,
                (None, Some(_)) => EventType::Delete,
                // kvorum's transactions can delete keys that don't exist.
                (None, None) => continue,
            };
            let (create_ts, version, lease) = (change.create_ts, change.version, change.lease);
            let record =
                Record { value: change.value.unwrap_or_default(), commit_ts, create_ts, version, lease };
            let kv = self.prefix.key_value(&change.key, record);
            size_bytes += size_of::<Event>() + memory_bytes(&kv) + prev_kv.as_ref().map_or(0, memory_bytes);
            events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv });
        }
        RevisionEvents { revision, events, size_bytes }
    }

    /// Reads the next revisions after `after` from the changelog. Returns those with events in `ranges`, and the
    /// revision up to which the result is complete. `ranges` must be sorted, and must not overlap.
    ///
    /// # Errors
    ///
    /// `TooOld` if the changelog no longer has these revisions.
    pub async fn catch_up(
        &self,
        ranges: Vec<KeyRange>,
        after: i64,
        max_revisions: usize,
    ) -> Result<(RevisionBatch, i64)> {
        // Can't fail: the semaphore is never closed.
        let _turn = self.catch_ups.acquire().await;
        let (client, target) = (self.node.client().await?, *self.position.borrow());
        let mut changes = match &ranges[..] {
            [first, .., last] if ranges.len() > limits::MAX_SUBSCRIBED_RANGES => {
                self.changes(&client, &[KeyRange::new(first.start.clone(), last.end.clone())], after)?
            }
            ranges => self.changes(&client, ranges, after)?,
        };
        changes.request_progress(timestamp(target));
        let (mut batch, mut size_bytes, mut through) = (Vec::new(), 0, after);
        let until = Instant::now() + CATCH_UP_STEP;
        while size_bytes < BATCH_BYTES
            && batch.len() < max_revisions
            && (through == after || through < target)
        {
            // Wait longer for the first result. Otherwise, a slow cluster would prevent all progress.
            let until = if through == after { Instant::now() + CATCH_UP_STEP * 10 } else { until };
            let Ok(delivery) = timeout_at(until, changes.next()).await else { break };
            match delivery?.event {
                ChangeEvent::Changes(changes) => {
                    let revision = self.convert(changes);
                    through = revision.revision;
                    if revision.touches(&ranges) {
                        size_bytes += revision.size_bytes;
                        batch.push(Arc::new(revision));
                    }
                }
                ChangeEvent::Progress(ts) => through = through.max(ts.0.cast_signed()),
                ChangeEvent::Row(_) => {}
            }
        }
        Ok((batch, through))
    }
}

/// Converts a revision. Negative revisions become 0.
pub fn timestamp(revision: i64) -> Timestamp {
    Timestamp(revision.try_into().unwrap_or_default())
}
