//! Streams of changes that several projectors share. A projector keeps one version of an index up to date.
//!
//! There is one [`ChangeFeed`] for all indexes with the same prefix. It subscribes to the changes once, and
//! passes each batch of events to all projectors. A projector first reads the changes after its checkpoint
//! with a subscription of its own. When it has caught up with the feed, it continues with the feed:
//!
//! ```text
//! own subscription   90 | 100 | 110
//! feed                          110 | 120 | 130 | 140
//! ```
//!
//! The numbers are commit timestamps. The projector receives the change at 110 twice, and skips the second
//! copy.
//!
//! The feed never waits for a projector. If a projector falls too far behind, it continues with a
//! subscription of its own until it has caught up again. These subscriptions share one account of the node's memory,
//! like the calls of one client. So they wait for each other if many indexes over large values are built at once.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};
use tokio_util::task::AbortOnDropHandle;

use kvorum_client::{
    ChangeEvent, ChangeStream, Client, Delivery, Oversized, Since, SubscribeOptions,
};
use kvorum_memory::{CallMemory, MemoryAccount, Purpose};
use kvorum_platform::task;
use kvorum_types::limits::MAX_TXN_KEYS;
use kvorum_types::{Result, Timestamp};

/// The number of batches that the feed keeps for a slow projector.
const MAX_BATCHES: usize = 128;
/// The feed adds no more events to a batch that has reached this size, in bytes.
const BATCH_BYTES: usize = 128 * 1024;
/// The pause between small batches, unless a caller waits for an index. Without it, each log entry would wake all
/// projectors, and [`MAX_BATCHES`] would be used up while a projector writes a single transaction.
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The maximum size of a transaction in a feed, in bytes. This limits the memory of the feed. Each projector
/// reads larger transactions with its own subscription.
const MAX_SHARED_TXN_BYTES: usize = 512 * 1024;
/// A projector joins the feed when it is at most this far behind, in milliseconds.
const JOIN_WITHIN_MS: u64 = 1_000;

type FeedEvents = Arc<Vec<Arc<Delivery>>>;

/// The feeds of a node, by prefix.
pub struct ChangeFeeds {
    by_prefix: Mutex<HashMap<Bytes, Weak<ChangeFeed>>>,
    /// The memory for the projectors' own subscriptions.
    account: MemoryAccount,
}

impl ChangeFeeds {
    /// Creates an empty set of feeds. The projectors' own subscriptions are charged to `account`.
    pub fn new(account: MemoryAccount) -> Self {
        Self {
            by_prefix: Mutex::default(),
            account,
        }
    }

    /// Starts a subscription for a single projector.
    fn subscribe(&self, client: &Client, prefix: &Bytes, since: Since) -> Result<ChangeStream> {
        let call = CallMemory::unopened();
        call.open(self.account.reservation(Purpose::Requests));
        call.enter(|| subscribe(client, prefix, since))
    }

    /// Returns the running feed for a prefix, or starts one.
    fn feed(&self, client: &Client, prefix: &Bytes) -> Arc<ChangeFeed> {
        let mut feeds = self.by_prefix.lock();
        if let Some(feed) = feeds.get(prefix).and_then(Weak::upgrade)
            && feed.is_running()
        {
            return feed;
        }
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let feed = Arc::new(ChangeFeed::start(client.clone(), prefix));
        feeds.insert(prefix.clone(), Arc::downgrade(&feed));
        feed
    }
}

/// A shared subscription. It ends after an error, at a transaction that is too large to share, or when no
/// projector uses it any more.
struct ChangeFeed {
    /// `None` until the subscription has begun, and after it has ended.
    published: Arc<Mutex<Option<PublishedChanges>>>,
    /// The highest timestamp for which a projector has requested a progress event.
    progress_target: watch::Sender<Timestamp>,
    task: AbortOnDropHandle<()>,
}

/// A projector's connection to a feed.
struct FeedReceiver {
    batches: broadcast::Receiver<FeedEvents>,
    /// The receiver gets all events after this timestamp.
    after: Timestamp,
}

struct PublishedChanges {
    batches: broadcast::Sender<FeedEvents>,
    /// All events up to this timestamp have been sent.
    position: Timestamp,
}

impl ChangeFeed {
    fn start(client: Client, prefix: &Bytes) -> Self {
        let published = Arc::new(Mutex::new(None));
        let (progress_target, target) = watch::channel(Timestamp::ZERO);
        let prefix = prefix.clone();
        let shared = published.clone();
        let task = task::spawn(async move {
            // After an error, the projectors subscribe on their own, and handle the error if it persists.
            if let Err(error) = publish(client, prefix, &shared, target).await {
                tracing::debug!(%error, "a shared stream of changes has ended");
            }
            *shared.lock() = None;
        });
        Self {
            published,
            progress_target,
            task: AbortOnDropHandle::new(task),
        }
    }

    fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Returns `None` if the feed has no position yet, or is far ahead of `position`.
    fn join(&self, position: Timestamp) -> Option<FeedReceiver> {
        let published = self.published.lock();
        let published = published.as_ref()?;
        if published.position.ms() > position.ms() + JOIN_WITHIN_MS {
            return None;
        }
        Some(FeedReceiver {
            batches: published.batches.subscribe(),
            after: published.position,
        })
    }
}

/// Raises the timestamp that a task should reach. Wakes the task only if `ts` is later.
pub(crate) fn raise(target: &watch::Sender<Timestamp>, ts: Timestamp) {
    target.send_if_modified(|target| {
        let is_later = ts > *target;
        if is_later {
            *target = ts;
        }
        is_later
    });
}

/// Subscribes to the changes that an index on this prefix needs.
fn subscribe(client: &Client, prefix: &Bytes, since: Since) -> Result<ChangeStream> {
    let options = SubscribeOptions::prefix(prefix)
        .before_images()
        .since(since);
    // One `ProjectionBatch` can't index a larger transaction, so the index is then built again.
    client.subscribe_bounded(options, MAX_TXN_KEYS, Oversized::Fail)
}

/// Subscribes to changes and sends them to all receivers. Ends after an error, or at a transaction that is
/// larger than [`MAX_SHARED_TXN_BYTES`].
async fn publish(
    client: Client,
    prefix: Bytes,
    published: &Mutex<Option<PublishedChanges>>,
    mut target: watch::Receiver<Timestamp>,
) -> Result<()> {
    let start = client.timestamp().await?;
    let mut stream = subscribe(&client, &prefix, Since::Timestamp(start))?;
    let batches = broadcast::Sender::new(MAX_BATCHES);
    *published.lock() = Some(PublishedChanges {
        batches,
        position: start,
    });

    let mut position = start;
    let mut previous_bytes = 0;
    // A second receiver, so that the pause below doesn't consume the notifications of `target`.
    let mut awaited = target.clone();
    loop {
        let first = tokio::select! {
            delivery = stream.recv() => delivery?,
            changed = target.changed() => match changed {
                Ok(()) => {
                    stream.request_progress(*target.borrow_and_update());
                    continue;
                }
                Err(_) => return Ok(()),
            },
        };

        // Add the events that have already arrived to the batch.
        let mut batch = Vec::new();
        let mut size_bytes = 0;
        let mut next = Some(first);
        while let Some(delivery) = next {
            let event_bytes = event_bytes(&delivery) - size_of::<Delivery>();
            if event_bytes > MAX_SHARED_TXN_BYTES {
                return Ok(());
            }
            size_bytes += event_bytes;
            batch.push(Arc::new(delivery));
            // Ignore an error here, because the next call of `stream.recv` fails too.
            next = if size_bytes < BATCH_BYTES {
                stream.try_recv().and_then(Result::ok)
            } else {
                None
            };
        }

        let last_position = batch.last().and_then(|last| position_of(last));
        if let Some(last) = last_position
            && let Some(published) = published.lock().as_mut()
        {
            published.position = last;
            position = last;
            // Ignore the error, which only means that there are no receivers at the moment.
            let _ = published.batches.send(Arc::new(batch));
        }

        // After two small batches in a row, pause until more events have accumulated, or a caller waits.
        if size_bytes.max(previous_bytes) < BATCH_BYTES {
            // The loop continues after the timeout, and ends above if the feed was dropped.
            let _ = tokio::time::timeout(BATCH_PAUSE, awaited.wait_for(|ts| *ts > position)).await;
        }
        previous_bytes = size_bytes;
    }
}

/// Returns the timestamp up to which a stream is complete once it has returned this event. Returns `None` for
/// a row of the initial scan.
fn position_of(delivery: &Delivery) -> Option<Timestamp> {
    match &delivery.event {
        ChangeEvent::Row(_) => None,
        ChangeEvent::Changes(changes) => Some(changes.commit_ts),
        ChangeEvent::Progress(ts) => Some(*ts),
    }
}

/// Returns the approximate size of an event in memory.
pub(crate) fn event_bytes(delivery: &Delivery) -> usize {
    size_of::<Delivery>()
        + match &delivery.event {
            ChangeEvent::Row(row) => row.key.len() + row.record.value.len(),
            ChangeEvent::Changes(changes) => changes.encoded_bytes(),
            ChangeEvent::Progress(_) => 0,
        }
}

/// Where a projector gets its events from.
///
/// ```text
/// Own ── has caught up ──> Feed ── has missed batches, or the feed has ended ──> [Detached] ──> Own
/// ```
enum EventSource {
    /// The projector's own subscription.
    Own {
        stream: ChangeStream,
        /// Set once the projector is close to the feed. The feed's batches wait here until `stream` has reached them.
        joined: Option<FeedReceiver>,
    },
    Feed(FeedReceiver),
    /// The feed can't provide the next events, and [`ProjectorStream::next`] has not subscribed again yet.
    Detached,
}

impl EventSource {
    fn own(stream: ChangeStream) -> Self {
        Self::Own {
            stream,
            joined: None,
        }
    }
}

/// The events for one projector. They come from its own subscription or from the feed.
pub struct ProjectorStream {
    client: Client,
    feeds: Arc<ChangeFeeds>,
    prefix: Bytes,
    /// All events up to this timestamp have been returned. Zero during the initial scan.
    position: Timestamp,
    source: EventSource,
    /// Keeps the feed running, even while the projector doesn't read from it. `None` until the first attempt to join.
    feed: Option<Arc<ChangeFeed>>,
    /// The received events of the feed that have not been returned yet.
    received: VecDeque<Arc<Delivery>>,
    /// The events that `read_ahead` has taken. They count as returned in `position`.
    ahead: VecDeque<Arc<Delivery>>,
    /// The timestamp for which a progress event was last requested.
    progress_target: Timestamp,
}

impl ProjectorStream {
    /// Creates a stream. At first, it uses its own subscription, which starts at `since`.
    pub fn new(
        client: Client,
        feeds: Arc<ChangeFeeds>,
        prefix: Bytes,
        since: Since,
    ) -> Result<Self> {
        let own = feeds.subscribe(&client, &prefix, since)?;
        Ok(Self {
            client,
            feeds,
            prefix,
            position: Timestamp::ZERO,
            source: EventSource::own(own),
            feed: None,
            received: VecDeque::new(),
            ahead: VecDeque::new(),
            progress_target: Timestamp::ZERO,
        })
    }

    /// Returns the next event, and waits for it if necessary. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// As for [`ChangeStream::recv`].
    pub async fn next(&mut self) -> Result<Arc<Delivery>> {
        loop {
            if let Some(delivery) = self.try_next() {
                return delivery;
            }
            let received = match &mut self.source {
                EventSource::Own { stream, .. } => {
                    let delivery = stream.recv().await?;
                    return Ok(self.returned(Arc::new(delivery)));
                }
                EventSource::Feed(receiver) => receiver.batches.recv().await.ok(),
                EventSource::Detached => None,
            };
            match received {
                Some(batch) => self.receive(&batch),
                None => self.leave_feed()?,
            }
        }
    }

    /// Returns the next event if it has already been received. Doesn't wait.
    ///
    /// # Errors
    ///
    /// As for [`ChangeStream::recv`].
    pub fn try_next(&mut self) -> Option<Result<Arc<Delivery>>> {
        match self.ahead.pop_front() {
            Some(delivery) => Some(Ok(delivery)),
            None => self.take_received(),
        }
    }

    /// Returns the next events that have already been received, up to about `max_bytes`, without consuming them.
    pub fn read_ahead(&mut self, max_bytes: usize) -> &VecDeque<Arc<Delivery>> {
        let mut size_bytes: usize = self
            .ahead
            .iter()
            .map(|delivery| event_bytes(delivery))
            .sum();
        // Ignore an error here, because the subscription then fails again after these events.
        while size_bytes < max_bytes
            && let Some(Ok(delivery)) = self.take_received()
        {
            size_bytes += event_bytes(&delivery);
            self.ahead.push_back(delivery);
        }
        &self.ahead
    }

    fn take_received(&mut self) -> Option<Result<Arc<Delivery>>> {
        self.switch_to_feed();
        if let EventSource::Own { stream, .. } = &mut self.source {
            let received = stream.try_recv()?;
            return Some(received.map(|delivery| self.returned(Arc::new(delivery))));
        }
        while self.received.is_empty()
            && let EventSource::Feed(receiver) = &mut self.source
        {
            match receiver.batches.try_recv() {
                Ok(batch) => self.receive(&batch),
                Err(TryRecvError::Empty) => break,
                // Some events are missing, so don't receive the next ones. `next` subscribes again.
                Err(TryRecvError::Lagged(_) | TryRecvError::Closed) => {
                    self.source = EventSource::Detached
                }
            }
        }
        self.received
            .pop_front()
            .map(|delivery| Ok(self.returned(delivery)))
    }

    /// Requests a progress event for `ts`, as [`ChangeStream::request_progress`] does.
    pub fn request_progress(&mut self, ts: Timestamp) {
        self.progress_target = ts;
        if let EventSource::Own { stream, .. } = &self.source {
            stream.request_progress(ts);
        } else if let Some(feed) = &self.feed {
            raise(&feed.progress_target, ts);
        }
    }

    /// Advances `position` past an event that is being returned.
    fn returned(&mut self, delivery: Arc<Delivery>) -> Arc<Delivery> {
        self.position = position_of(&delivery).unwrap_or(self.position);
        delivery
    }

    /// Adds the events of a batch that have not been returned yet.
    fn receive(&mut self, batch: &FeedEvents) {
        let is_new =
            |delivery: &&Arc<Delivery>| position_of(delivery).is_some_and(|ts| ts > self.position);
        self.received.extend(batch.iter().filter(is_new).cloned());
    }

    /// Ends the projector's own subscription if the shared feed provides all events after the projector's
    /// position.
    fn switch_to_feed(&mut self) {
        let EventSource::Own { joined, .. } = &mut self.source else {
            return;
        };
        let is_scanning = self.position == Timestamp::ZERO;
        if is_scanning {
            return;
        }

        if joined.is_none() {
            let running = self.feed.take().filter(|feed| feed.is_running());
            let feed = running.unwrap_or_else(|| self.feeds.feed(&self.client, &self.prefix));
            *joined = feed.join(self.position);
            self.feed = Some(feed);
        }

        let caught_up = joined.take_if(|receiver| receiver.after <= self.position);
        if let Some(receiver) = caught_up {
            self.source = EventSource::Feed(receiver);
            self.request_progress(self.progress_target);
        }
    }

    /// Continues with a subscription of its own, because the feed has ended or is too far ahead.
    fn leave_feed(&mut self) -> Result<()> {
        self.source = EventSource::own(self.feeds.subscribe(
            &self.client,
            &self.prefix,
            Since::Timestamp(self.position),
        )?);
        self.request_progress(self.progress_target);
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // These tests are not simulated.
mod tests {
    use super::*;
    // This is the compiled library. With this crate's own type, the whole node would be compiled again.
    use kvorum::testing::TestStore;

    fn has_own_subscription(stream: &ProjectorStream) -> bool {
        matches!(stream.source, EventSource::Own { .. })
    }

    /// Reads a stream up to a timestamp. Returns the timestamps of all transactions.
    async fn read_until(stream: &mut ProjectorStream, until: Timestamp) -> Vec<Timestamp> {
        let mut found = Vec::new();
        while stream.position < until || !stream.ahead.is_empty() {
            stream.request_progress(until);
            stream.read_ahead(1_000);
            if let ChangeEvent::Changes(changes) = &stream.next().await.expect("an event").event {
                found.push(changes.commit_ts);
            }
        }
        found
    }

    /// Writes a key several times. Returns the commit timestamps.
    async fn write(client: &Client, times: usize) -> Vec<Timestamp> {
        let mut written = Vec::new();
        for _ in 0..times {
            written.push(
                client
                    .put("row/1", "value")
                    .await
                    .expect("written")
                    .commit_ts,
            );
        }
        written
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_projector_receives_every_change_once() {
        let store = TestStore::open().await.expect("opened");
        let account = kvorum_memory::MemoryLimit::new(1 << 30).connection_account();
        let client = store.client();
        let feeds = Arc::new(ChangeFeeds::new(account));
        let open =
            || ProjectorStream::new(client.clone(), feeds.clone(), "row/".into(), Since::Oldest);
        let mut fast = open().expect("a stream");
        let mut slow = open().expect("a stream");
        let mut all = Vec::new();
        let mut by_fast = Vec::new();
        let mut by_slow = Vec::new();
        while has_own_subscription(&fast) || has_own_subscription(&slow) {
            all.extend(write(&client, 1).await);
            by_fast.extend(read_until(&mut fast, all[all.len() - 1]).await);
            by_slow.extend(read_until(&mut slow, all[all.len() - 1]).await);
        }
        assert!(Arc::ptr_eq(
            fast.feed.as_ref().expect("a feed"),
            slow.feed.as_ref().expect("a feed")
        ));
        // The slow projector misses batches of the feed, because it reads nothing in the meantime.
        for _ in 0..2 * MAX_BATCHES {
            all.extend(write(&client, 1).await);
            by_fast.extend(read_until(&mut fast, all[all.len() - 1]).await);
        }
        assert!(
            !has_own_subscription(&fast),
            "the slow projector does not affect the other one"
        );
        by_slow.extend(read_until(&mut slow, all[all.len() - 1]).await);
        assert_eq!(by_fast, all);
        assert_eq!(by_slow, all);
        // A large transaction ends the feed, and both projectors receive it anyway.
        let large = client
            .put("row/2", vec![b'x'; MAX_SHARED_TXN_BYTES])
            .await
            .expect("written")
            .commit_ts;
        let last = write(&client, 3).await;
        for stream in [&mut fast, &mut slow] {
            assert_eq!(
                read_until(stream, last[2]).await,
                [vec![large], last.clone()].concat()
            );
        }
        store.close().await.expect("closed");
    }
}
