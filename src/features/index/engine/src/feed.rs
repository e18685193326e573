//! Streams of changes that several projectors share. A projector keeps one version of an index up to date.
//!
//! There is one [`ChangeFeed`] for all indexes with the same prefix. It subscribes to the changes once, and
//! passes each batch of events to all projectors. It never waits for a projector: one that falls too far behind
//! [continues with a subscription of its own](crate::stream).

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, broadcast, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::tuning;
use crate::turns::Turns;
use kvorum_client::{
    ChangeEvent, ChangeStream, Client, Delivery, Oversized, Since, SubscribeOptions,
};
use kvorum_memory::{CallMemory, MemoryAccount, Purpose};
use kvorum_platform::{BytePermit, ByteSemaphore, task};
use kvorum_types::limits::MAX_TXN_KEYS;
use kvorum_types::{Result, Timestamp};

/// Events that stay in memory until all projectors of a feed have received them.
pub struct FeedBatch {
    pub events: Vec<Arc<Delivery>>,
    _memory: Option<BytePermit>,
}

/// The feeds of a node, by prefix.
pub struct ChangeFeeds {
    by_prefix: Mutex<HashMap<Bytes, Weak<ChangeFeed>>>,
    /// The memory for the reads of the projectors' own subscriptions.
    account: MemoryAccount,
    /// The turns for these subscriptions.
    pub subscriptions: Turns,
    /// The memory for the batches of all feeds.
    batch_memory: ByteSemaphore,
}

impl ChangeFeeds {
    /// Creates an empty set of feeds. The projectors' own subscriptions are charged to `account`, and at most
    /// `max_subscriptions` run at a time. The batches of all feeds may have a size of `max_bytes`.
    pub fn new(account: MemoryAccount, max_subscriptions: usize, max_bytes: usize) -> Self {
        Self {
            by_prefix: Mutex::default(),
            account,
            subscriptions: Turns::new(max_subscriptions),
            batch_memory: ByteSemaphore::new(max_bytes as u64),
        }
    }

    /// Starts a subscription for a single projector.
    pub fn subscribe(&self, client: &Client, prefix: &Bytes, since: Since) -> Result<ChangeStream> {
        let call = CallMemory::unopened();
        call.open(self.account.reservation(Purpose::Requests));
        call.enter(|| subscribe(client, prefix, since))
    }

    /// Returns the running feed for a prefix, or starts one.
    pub fn feed(&self, client: &Client, prefix: &Bytes) -> Arc<ChangeFeed> {
        let mut feeds = self.by_prefix.lock();
        if let Some(feed) = feeds.get(prefix).and_then(Weak::upgrade)
            && feed.is_running()
        {
            return feed;
        }
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let feed = Arc::new(ChangeFeed::start(
            client.clone(),
            prefix,
            self.batch_memory.clone(),
        ));
        feeds.insert(prefix.clone(), Arc::downgrade(&feed));
        feed
    }
}

/// A shared subscription. It ends after an error, at a transaction that is too large to share, if the feeds have no
/// memory for a batch, or when no projector uses it any more.
pub struct ChangeFeed {
    /// `None` until the subscription has begun, and after it has ended.
    published: Arc<Mutex<Option<PublishedChanges>>>,
    /// Set when the subscription has begun.
    pub started: Arc<SetOnce<()>>,
    /// The highest timestamp for which a projector has requested a progress event.
    pub progress_target: watch::Sender<Timestamp>,
    task: AbortOnDropHandle<()>,
}

/// A projector's connection to a feed.
pub struct FeedReceiver {
    pub batches: broadcast::Receiver<Arc<FeedBatch>>,
    /// The receiver gets all events after this timestamp.
    pub after: Timestamp,
}

struct PublishedChanges {
    batches: broadcast::Sender<Arc<FeedBatch>>,
    /// All events up to this timestamp have been sent.
    position: Timestamp,
}

impl ChangeFeed {
    fn start(client: Client, prefix: &Bytes, memory: ByteSemaphore) -> Self {
        let published = Arc::new(Mutex::new(None));
        let (progress_target, target) = watch::channel(Timestamp::ZERO);
        let prefix = prefix.clone();
        let shared = published.clone();
        let started = Arc::<SetOnce<()>>::default();
        let announce_start = started.clone();
        let task = task::spawn(async move {
            let publishing = publish(client, prefix, &shared, &announce_start, memory, target);
            // After an error, the projectors subscribe on their own, and handle the error if it persists.
            if let Err(error) = publishing.await {
                tracing::debug!(%error, "a shared stream of changes has ended");
            }
            *shared.lock() = None;
        });
        Self {
            published,
            started,
            progress_target,
            task: AbortOnDropHandle::new(task),
        }
    }

    pub fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Returns `None` if the feed has no position yet, or is far ahead of `position`.
    pub fn join(&self, position: Timestamp) -> Option<FeedReceiver> {
        let published = self.published.lock();
        let published = published.as_ref()?;
        if published.position.ms() > position.ms() + tuning::JOIN_WITHIN_MS {
            return None;
        }
        Some(FeedReceiver {
            batches: published.batches.subscribe(),
            after: published.position,
        })
    }
}

/// Raises the timestamp that a task should reach. Wakes the task only if `ts` is later.
pub fn raise(target: &watch::Sender<Timestamp>, ts: Timestamp) {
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

/// Subscribes to changes and sends them to all receivers. Ends after an error, at a transaction that is
/// larger than `MAX_SHARED_TXN_BYTES`, or if `memory` has no room for a batch.
async fn publish(
    client: Client,
    prefix: Bytes,
    published: &Mutex<Option<PublishedChanges>>,
    started: &SetOnce<()>,
    memory: ByteSemaphore,
    mut target: watch::Receiver<Timestamp>,
) -> Result<()> {
    let start = client.timestamp().await?;
    let mut stream = subscribe(&client, &prefix, Since::Timestamp(start))?;
    let batches = broadcast::Sender::new(tuning::MAX_FEED_BATCHES);
    *published.lock() = Some(PublishedChanges {
        batches,
        position: start,
    });
    started.set(()).expect("a feed starts once");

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
            if event_bytes > tuning::MAX_SHARED_TXN_BYTES {
                return Ok(());
            }
            size_bytes += event_bytes;
            batch.push(Arc::new(delivery));
            // Ignore an error here, because the next call of `stream.recv` fails too.
            next = if size_bytes < tuning::FEED_BATCH_BYTES {
                stream.try_recv().and_then(Result::ok)
            } else {
                None
            };
        }

        let mut permit = None;
        if size_bytes >= tuning::MIN_COUNTED_BYTES {
            permit = memory.try_acquire((size_bytes + batch.len() * size_of::<Delivery>()) as u64);
            if permit.is_none() {
                return Ok(());
            }
        }

        let last_position = batch.last().and_then(|last| position_of(last));
        if let Some(last) = last_position
            && let Some(published) = published.lock().as_mut()
        {
            published.position = last;
            position = last;
            // Ignore the error, which only means that there are no receivers at the moment.
            let _ = published.batches.send(Arc::new(FeedBatch {
                events: batch,
                _memory: permit,
            }));
        }

        // After two small batches in a row, pause until more events have accumulated, or a caller waits.
        if size_bytes.max(previous_bytes) < tuning::FEED_BATCH_BYTES {
            // The loop continues after the timeout, and ends above if the feed was dropped.
            let _ = tokio::time::timeout(
                tuning::FEED_BATCH_PAUSE,
                awaited.wait_for(|ts| *ts > position),
            )
            .await;
        }
        previous_bytes = size_bytes;
    }
}

/// Returns the timestamp up to which a stream is complete once it has returned this event. Returns `None` for
/// a row of the initial scan.
pub fn position_of(delivery: &Delivery) -> Option<Timestamp> {
    match &delivery.event {
        ChangeEvent::Row(_) => None,
        ChangeEvent::Changes(changes) => Some(changes.commit_ts),
        ChangeEvent::Progress(ts) => Some(*ts),
    }
}

/// Returns the approximate size of an event in memory.
pub fn event_bytes(delivery: &Delivery) -> usize {
    size_of::<Delivery>()
        + match &delivery.event {
            ChangeEvent::Row(row) => row.key.len() + row.record.value.len(),
            ChangeEvent::Changes(changes) => changes.encoded_bytes(),
            ChangeEvent::Progress(_) => 0,
        }
}
