//! The events for one projector, from its own subscription or from a shared [feed](crate::feed).
//!
//! A projector first reads the changes after its checkpoint with a subscription of its own. When it has caught up with the
//! feed, it continues with the feed:
//!
//! ```text
//! own subscription   90 | 100 | 110
//! feed                          110 | 120 | 130 | 140
//! ```
//!
//! The numbers are commit timestamps. The projector receives the change at 110 twice, and skips the second
//! copy. If it falls too far behind, it continues with a subscription of its own until it has caught up again.
//!
//! A subscription reads several MiB in advance, so it needs a [`Turn`]. If another projector waits for one, the
//! subscription ends after its *time slice*, and a new one continues at the same position in a later turn.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::time::{Instant, sleep_until};

use crate::feed::{
    ChangeFeed, ChangeFeeds, FeedBatch, FeedReceiver, event_bytes, position_of, raise,
};
use crate::tuning::{MAX_TIME_SLICE, TIME_SLICE};
use crate::turns::Turn;
use kvorum_client::{ChangeStream, Client, Delivery, Since};
use kvorum_types::{Result, Timestamp};

/// Where a projector gets its events from.
///
/// ```text
///               ┌── its time slice has ended ──┐
///               v                              │
/// Detached ──> Waiting ── has a turn ───────> Own ── has caught up ──> Feed
///    ^                                                                  │
///    └───────────────── has missed batches, or the feed has ended ──────┘
/// ```
enum EventSource {
    /// [`ProjectorStream::next`] has not asked for a turn yet.
    Detached,
    /// The future is kept between the calls of `next`, so that the projector keeps its place.
    Waiting(BoxFuture<'static, Turn>),
    Own(OwnSubscription),
    Feed(FeedReceiver),
}

struct OwnSubscription {
    stream: ChangeStream,
    /// Set once the projector is close to the feed. The feed's batches wait here until `stream` has reached them.
    joined: Option<FeedReceiver>,
    turn: Turn,
    slice_end: Instant,
    /// The last event that `stream` has returned.
    last: Option<Arc<Delivery>>,
}

/// The events for one projector. They come from its own subscription or from the feed.
pub struct ProjectorStream {
    client: Client,
    feeds: Arc<ChangeFeeds>,
    prefix: Bytes,
    /// All events up to this timestamp have been returned. Zero during the initial scan.
    position: Timestamp,
    /// Where the next subscription starts.
    since: Since,
    time_slice: Duration,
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
    /// Creates a stream that starts at `since`.
    pub fn new(client: Client, feeds: Arc<ChangeFeeds>, prefix: Bytes, since: Since) -> Self {
        Self {
            client,
            feeds,
            prefix,
            position: Timestamp::ZERO,
            since,
            time_slice: TIME_SLICE,
            source: EventSource::Detached,
            feed: None,
            received: VecDeque::new(),
            ahead: VecDeque::new(),
            progress_target: Timestamp::ZERO,
        }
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
            match &mut self.source {
                EventSource::Detached => {
                    let turns = self.feeds.subscriptions.clone();
                    self.source = EventSource::Waiting(Box::pin(async move { turns.take().await }));
                }
                EventSource::Waiting(turn) => {
                    let turn = turn.await;
                    self.source = EventSource::Detached;
                    self.subscribe(turn)?;
                }
                EventSource::Own(own) => {
                    let starting = self
                        .feed
                        .as_ref()
                        .filter(|feed| !feed.started.initialized());
                    let feed_started = async {
                        match starting {
                            Some(feed) => feed.started.wait().await,
                            None => std::future::pending().await,
                        }
                    };
                    let slice_ended = async {
                        sleep_until(own.slice_end).await;
                        own.turn.wanted().await;
                    };
                    let delivery = tokio::select! {
                        biased;
                        delivery = own.stream.recv() => Arc::new(delivery?),
                        _ = feed_started => continue,
                        () = slice_ended => continue,
                    };
                    own.last = Some(delivery.clone());
                    return Ok(self.returned(delivery));
                }
                EventSource::Feed(receiver) => match receiver.batches.recv().await {
                    Ok(batch) => self.receive(&batch),
                    Err(_) => self.leave_feed(),
                },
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
        self.end_time_slice();
        if let EventSource::Own(own) = &mut self.source {
            let received = own.stream.try_recv()?.map(Arc::new);
            if let Ok(delivery) = &received {
                own.last = Some(delivery.clone());
            }
            return Some(received.map(|delivery| self.returned(delivery)));
        }
        while self.received.is_empty()
            && let EventSource::Feed(receiver) = &mut self.source
        {
            match receiver.batches.try_recv() {
                Ok(batch) => self.receive(&batch),
                Err(TryRecvError::Empty) => break,
                // Some events are missing, so don't receive the next ones. `next` subscribes again.
                Err(TryRecvError::Lagged(_) | TryRecvError::Closed) => self.leave_feed(),
            }
        }
        self.received
            .pop_front()
            .map(|delivery| Ok(self.returned(delivery)))
    }

    /// Requests a progress event for `ts`, as [`ChangeStream::request_progress`] does.
    pub fn request_progress(&mut self, ts: Timestamp) {
        self.progress_target = ts;
        if let EventSource::Own(own) = &self.source {
            own.stream.request_progress(ts);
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
    fn receive(&mut self, batch: &FeedBatch) {
        let is_new =
            |delivery: &&Arc<Delivery>| position_of(delivery).is_some_and(|ts| ts > self.position);
        self.received
            .extend(batch.events.iter().filter(is_new).cloned());
    }

    /// Ends the projector's own subscription if the shared feed provides all events after the projector's
    /// position.
    fn switch_to_feed(&mut self) {
        let EventSource::Own(OwnSubscription { stream, joined, .. }) = &mut self.source else {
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
            if let Some(receiver) = joined {
                stream.request_progress(receiver.after);
            }
        }

        let caught_up = joined.take_if(|receiver| receiver.after <= self.position);
        if let Some(receiver) = caught_up {
            self.source = EventSource::Feed(receiver);
            self.request_progress(self.progress_target);
        }
    }

    /// Leaves the feed, because it has ended or is too far ahead.
    fn leave_feed(&mut self) {
        self.since = Since::Timestamp(self.position);
        self.source = EventSource::Detached;
    }

    fn subscribe(&mut self, turn: Turn) -> Result<()> {
        let since = self.since.clone();
        self.source = EventSource::Own(OwnSubscription {
            stream: self.feeds.subscribe(&self.client, &self.prefix, since)?,
            joined: None,
            turn,
            slice_end: Instant::now() + self.time_slice,
            last: None,
        });
        self.request_progress(self.progress_target);
        Ok(())
    }

    /// Ends the projector's own subscription if its time slice is over, and another projector waits.
    fn end_time_slice(&mut self) {
        let EventSource::Own(own) = &self.source else {
            return;
        };
        if !own.turn.is_wanted() || Instant::now() < own.slice_end {
            return;
        }
        match &own.last {
            Some(last) => {
                self.since = Since::Cursor(last.cursor());
                self.time_slice = TIME_SLICE;
            }
            None => self.time_slice = MAX_TIME_SLICE.min(2 * self.time_slice),
        }
        self.source = EventSource::Detached;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // These tests are not simulated.
mod tests {
    use super::*;
    use crate::tuning::{MAX_FEED_BATCHES, MAX_SHARED_TXN_BYTES};
    use kvorum_client::ChangeEvent;
    // This is the compiled library. With this crate's own type, the whole node would be compiled again.
    use kvorum::testing::TestStore;

    fn is_off_the_feed(stream: &ProjectorStream) -> bool {
        !matches!(stream.source, EventSource::Feed(_))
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
        let feeds = Arc::new(ChangeFeeds::new(account, 2, 1 << 30));
        let open =
            || ProjectorStream::new(client.clone(), feeds.clone(), "row/".into(), Since::Oldest);
        let mut fast = open();
        let mut slow = open();
        let mut all = Vec::new();
        let mut by_fast = Vec::new();
        let mut by_slow = Vec::new();
        while is_off_the_feed(&fast) || is_off_the_feed(&slow) {
            all.extend(write(&client, 1).await);
            by_fast.extend(read_until(&mut fast, all[all.len() - 1]).await);
            by_slow.extend(read_until(&mut slow, all[all.len() - 1]).await);
        }
        assert!(Arc::ptr_eq(
            fast.feed.as_ref().expect("a feed"),
            slow.feed.as_ref().expect("a feed")
        ));
        // The slow projector misses batches of the feed, because it reads nothing in the meantime.
        for _ in 0..2 * MAX_FEED_BATCHES {
            all.extend(write(&client, 1).await);
            by_fast.extend(read_until(&mut fast, all[all.len() - 1]).await);
        }
        assert!(
            !is_off_the_feed(&fast),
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

    #[tokio::test(flavor = "multi_thread")]
    async fn scans_that_share_one_turn_return_every_row_once() {
        const ROWS: usize = 5;
        let store = TestStore::open().await.expect("opened");
        let account = kvorum_memory::MemoryLimit::new(1 << 30).connection_account();
        let client = store.client();
        let keys: Vec<_> = (0..ROWS).map(|row| format!("row/{row}")).collect();
        for key in &keys {
            client.put(key, "value").await.expect("written");
        }
        let feeds = Arc::new(ChangeFeeds::new(account, 1, 1 << 30));
        let order = parking_lot::Mutex::new(Vec::new());
        let scan = async |number: usize| {
            let mut stream =
                ProjectorStream::new(client.clone(), feeds.clone(), "row/".into(), Since::Scan);
            let mut found = Vec::new();
            while let ChangeEvent::Row(row) = &stream.next().await.expect("an event").event {
                found.push(String::from_utf8_lossy(&row.key).into_owned());
                order.lock().push(number);
                if let EventSource::Own(own) = &mut stream.source {
                    own.slice_end = Instant::now();
                }
            }
            found
        };
        assert_eq!(tokio::join!(biased; scan(0), scan(1)), (keys.clone(), keys));
        assert_eq!(*order.lock(), [0, 1].repeat(ROWS));
        store.close().await.expect("closed");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_feed_without_memory_loses_no_change() {
        let store = TestStore::open().await.expect("opened");
        let account = kvorum_memory::MemoryLimit::new(1 << 30).connection_account();
        let client = store.client();
        let feeds = Arc::new(ChangeFeeds::new(account, 1, 16 * 1024));
        let mut stream = ProjectorStream::new(client.clone(), feeds, "row/".into(), Since::Oldest);
        while is_off_the_feed(&stream) {
            let written = write(&client, 1).await;
            assert_eq!(read_until(&mut stream, written[0]).await, written);
        }

        // The projector reads nothing, so the batches stay in the feed until it has no more memory.
        let feed = stream.feed.clone().expect("a feed");
        let mut written = Vec::new();
        while feed.is_running() {
            let put = client.put("row/1", vec![b'x'; 4096]).await;
            written.push(put.expect("written").commit_ts);
        }
        assert_eq!(
            read_until(&mut stream, written[written.len() - 1]).await,
            written
        );
        store.close().await.expect("closed");
    }
}
