//! Subscriptions: a stream of the committed transactions of all shards, in commit order.
//!
//! `subscriber` reads the changelogs of the shards and merges them with
//! `kvorum_changelog::ChangelogMerger`. `consumer` stores cursors in the cluster under a name.

mod consumer;
mod long_polls;
mod pages;
mod parts;
mod shard_request;
mod subscriber;
mod wait;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::tuning::{BUFFERED_BATCHES, CHANGES_CALL_DEADLINE};
use crate::{Client, Row, ScanOptions};
use kvorum_changelog::{Cursor, CursorState};
use kvorum_protocol::validate;
use kvorum_types::{Change, Changes, Error, KeyRange, Result, Timestamp};

pub use consumer::{Consumer, ConsumerStatus, NamedConsumers};
pub use parts::{TransactionPart, TransactionParts};
pub use wait::KeyWait;

/// The position where a subscription starts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Since {
    /// Only changes that are committed from now on.
    #[default]
    Now,
    /// Changes that are committed after a timestamp.
    Timestamp(Timestamp),
    /// All changes after the event that was delivered with this cursor.
    Cursor(Cursor),
    /// All existing rows at one timestamp, and then all changes after this timestamp. No change is missing or
    /// delivered twice.
    Scan,
    /// All changes that are still in the changelog.
    Oldest,
}

/// The keys and the starting point of a subscription. The default is all keys, starting now.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// The key ranges to subscribe to; empty means all keys.
    pub ranges: Vec<KeyRange>,
    /// The starting point.
    pub since: Since,
    /// Whether changes contain the previous values of the keys.
    pub before_images: bool,
}

impl SubscribeOptions {
    /// Selects all keys. The starting point is [`Since::Now`].
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the keys that begin with `prefix`. The starting point is [`Since::Now`].
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::all().and_prefix(prefix)
    }

    /// Selects the keys in `ranges`, or all keys if there are no ranges. The starting point is [`Since::Now`].
    pub fn ranges(ranges: Vec<KeyRange>) -> Self {
        Self {
            ranges,
            ..Self::default()
        }
    }

    /// Adds the keys that begin with `prefix`.
    pub fn and_prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        self.and_range(KeyRange::prefix(Bytes::copy_from_slice(prefix.as_ref())))
    }

    /// Adds the keys in `range`.
    pub fn and_range(mut self, range: KeyRange) -> Self {
        self.ranges.push(range);
        self
    }

    /// Sets the starting point.
    pub fn since(mut self, since: Since) -> Self {
        self.since = since;
        self
    }

    /// Includes the previous values of the keys in changes.
    pub fn before_images(mut self) -> Self {
        self.before_images = true;
        self
    }

    /// Returns the key ranges, validated and merged.
    pub fn key_ranges(&self) -> Result<Vec<KeyRange>> {
        validate::subscribed_ranges(&self.ranges)
    }
}

/// What [`Client::subscribe_bounded`] does with a transaction that exceeds its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Oversized {
    /// Delivers it with an empty list of changes. Read them with [`ChangeStream::parts`].
    Omit,
    /// Ends the stream with `TooOld`, as if the changelog had been truncated there.
    Fail,
}

/// An event of a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangeEvent {
    /// An existing row. A subscription with [`Since::Scan`] delivers all existing rows before the changes.
    /// A row may have just expired. Its deletion then follows.
    Row(Row),
    /// A committed transaction, with all of its changes to the selected keys. A single write is a transaction
    /// too.
    Changes(Changes),
    /// A notification that all changes up to this timestamp have been delivered. The first notification after
    /// a scan contains the timestamp of the scan.
    Progress(Timestamp),
}

impl ChangeEvent {
    /// Returns the timestamp of a transaction that was delivered without its changes.
    pub(crate) fn omitted_ts(&self) -> Option<Timestamp> {
        match self {
            Self::Changes(changes) if changes.changes.is_empty() => Some(changes.commit_ts),
            _ => None,
        }
    }
}

/// An event with its cursor. A subscription that starts at this cursor continues after the event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery {
    /// The event.
    pub event: ChangeEvent,
    pub(crate) position: CursorState,
    /// The template for the stream's cursors. [`Delivery::cursor`] copies it and sets the position.
    pub(crate) origin: Arc<Cursor>,
}

impl Delivery {
    /// Returns the event's cursor. A subscription that starts at this cursor continues after the event. Store
    /// the cursor once the event has been processed.
    pub fn cursor(&self) -> Cursor {
        self.origin.at(self.position.clone())
    }
}

/// A stream of changes. It delivers every committed transaction exactly once and as a whole, in the order of
/// commit timestamps. Created by [`Client::subscribe`] and [`Consumer::subscribe`].
///
/// The stream waits for new changes and ends only with an error. If a shard is unavailable, it retries. It
/// fetches at most 32 MiB of changes in advance. Dropping the stream ends it.
pub struct ChangeStream {
    events: VecDeque<Delivery>,
    batches: mpsc::Receiver<Result<Vec<Delivery>>>,
    progress_target: watch::Sender<Timestamp>,
    client: Client,
    key_ranges: Vec<KeyRange>,
    before_images: bool,
    _task: AbortOnDropHandle<()>,
}

impl Client {
    /// Subscribes to changes of the selected keys, from a given starting point.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::{ChangeEvent, SubscribeOptions, Since};
    ///
    /// let mut changes = client.subscribe(SubscribeOptions::prefix("order/").since(Since::Scan))?;
    /// loop {
    ///     let delivery = changes.recv().await?;
    ///     match &delivery.event {
    ///         ChangeEvent::Row(row) => println!("existing key {:?}", row.key),
    ///         ChangeEvent::Changes(changes) => println!("changes at {}", changes.commit_ts),
    ///         ChangeEvent::Progress(ts) => println!("no more changes up to {ts}"),
    ///     }
    ///     std::fs::write("cursor", delivery.cursor().encode()).expect("the cursor is written");
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if a range is empty, or if the cursor is from a scan of other ranges. `TooOld` if it is from
    /// another cluster.
    pub fn subscribe(&self, options: SubscribeOptions) -> Result<ChangeStream> {
        self.start_subscriber(options, None)
    }

    /// Like [`subscribe`](Self::subscribe), with bounded memory even if large ranges are deleted. `oversized` applies to
    /// transactions with more than `max_changes` changes, or more than 16 MiB of keys and values.
    pub fn subscribe_bounded(
        &self,
        options: SubscribeOptions,
        max_changes: usize,
        oversized: Oversized,
    ) -> Result<ChangeStream> {
        self.start_subscriber(options, Some((max_changes, oversized)))
    }

    fn start_subscriber(
        &self,
        options: SubscribeOptions,
        limit: Option<(usize, Oversized)>,
    ) -> Result<ChangeStream> {
        let key_ranges = options.key_ranges()?;
        let cluster = self.connection.cluster()?;
        if let Since::Cursor(cursor) = &options.since {
            cursor.check(cluster, &key_ranges)?;
        }
        let (sender, batches) = mpsc::channel(BUFFERED_BATCHES);
        let (progress_target, progress_receiver) = watch::channel(Timestamp::ZERO);
        let cursor = Cursor::new(
            cluster,
            &key_ranges,
            CursorState::Streaming {
                after: Timestamp::ZERO,
            },
        );
        let subscriber = subscriber::Subscriber {
            // The client's deadline doesn't apply to the stream, which has no end.
            client: self.with_deadline(CHANGES_CALL_DEADLINE),
            origin: Arc::new(cursor),
            key_ranges: key_ranges.clone(),
            before_images: options.before_images,
            limit,
            sender,
            progress_target: progress_receiver,
            future_target: Timestamp::ZERO,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(kvorum_memory::inherit(
            subscriber.run(options.since),
        )));
        Ok(ChangeStream {
            events: VecDeque::new(),
            batches,
            progress_target,
            client: self.clone(),
            key_ranges,
            before_images: options.before_images,
            _task: task,
        })
    }

    /// Returns the position in the changelog where a subscription starts.
    pub(super) async fn resolve_start(
        &self,
        key_ranges: &[KeyRange],
        since: &Since,
    ) -> Result<CursorState> {
        Ok(match since {
            Since::Now => CursorState::Streaming {
                after: self.timestamp().await?,
            },
            Since::Timestamp(after) => CursorState::Streaming { after: *after },
            Since::Scan => CursorState::Scanning {
                at: self.timestamp().await?,
                next: Bytes::new(),
            },
            Since::Oldest => CursorState::Streaming {
                after: self.oldest_change(key_ranges).await?,
            },
            Since::Cursor(cursor) => {
                cursor.check(self.connection.cluster()?, key_ranges)?;
                cursor.state().clone()
            }
        })
    }

    /// Returns the value that the key of `change` had before the transaction at `commit_ts`. Use this if the
    /// change doesn't contain the previous value because it was [too
    /// large](kvorum_types::BeforeImage::TooLarge).
    ///
    /// # Errors
    ///
    /// As for [`get_at`](Self::get_at).
    pub async fn value_before(
        &self,
        commit_ts: Timestamp,
        change: &Change,
    ) -> Result<Option<Bytes>> {
        self.value_after_changes(&change.key, commit_ts.prev())
            .await
    }

    /// Returns the value that the changes up to `at` have left at a key, even if it has expired.
    #[doc(hidden)]
    pub async fn value_after_changes(&self, key: &Bytes, at: Timestamp) -> Result<Option<Bytes>> {
        let record = self.record_after_changes(key, at).await?;
        Ok(record.map(|record| record.value))
    }

    /// Like [`value_after_changes`](Self::value_after_changes), with the value's metadata.
    #[doc(hidden)]
    pub async fn record_after_changes(
        &self,
        key: &Bytes,
        at: Timestamp,
    ) -> Result<Option<crate::Record>> {
        let options = ScanOptions::within(KeyRange::single(key.clone()))
            .at(at)
            .with_expired();
        let row = self.scan(options).next().await.transpose()?;
        Ok(row.map(|row| row.record))
    }
}

impl ChangeStream {
    /// Returns the next event, and waits for it if necessary. This method is cancel-safe: no event is lost if
    /// the future is dropped.
    ///
    /// # Errors
    ///
    /// - `TooOld` if the changelog no longer contains all changes after the stream's position, or if the
    ///   initial scan took so long that the rows at its timestamp were garbage-collected. Start again with
    ///   [`Since::Scan`]. [`oldest`](Error::oldest) is set only in the first case.
    /// - `Invalid` if the starting point is in the future, or if a node can't send the next transaction.
    ///
    /// After an error, the stream has ended, and further calls fail with `Unavailable`.
    pub async fn recv(&mut self) -> Result<Delivery> {
        let ended = "the stream of changes has ended: subscribe again with the last cursor";
        self.next().await.ok_or_else(|| Error::unavailable(ended))?
    }

    /// Returns the next event if it has already been received. Doesn't wait.
    ///
    /// # Errors
    ///
    /// As for [`recv`](Self::recv). After an error, further calls return `None`.
    pub fn try_recv(&mut self) -> Option<Result<Delivery>> {
        if self.events.is_empty() {
            match self.batches.try_recv().ok()? {
                Ok(batch) => self.events.extend(batch),
                Err(error) => return Some(Err(error)),
            }
        }
        self.events.pop_front().map(Ok)
    }

    /// Returns a reader for the changes of a transaction that this stream has [omitted](Oversized::Omit), or `None` if
    /// `event` is not such a transaction. The reader holds only one part in memory.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::{Oversized, SubscribeOptions};
    ///
    /// let mut changes = client.subscribe_bounded(SubscribeOptions::all(), 10_000, Oversized::Omit)?;
    /// let delivery = changes.recv().await?;
    /// if let Some(mut parts) = changes.parts(&delivery.event) {
    ///     while let Some(part) = parts.next().await? {
    ///         println!("{} more changes", part.changes.changes.len());
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn parts(&self, event: &ChangeEvent) -> Option<TransactionParts> {
        Some(TransactionParts::new(
            self.client.clone(),
            &self.key_ranges,
            event.omitted_ts()?,
            self.before_images,
        ))
    }

    /// Requests a [`ChangeEvent::Progress`] for the timestamp `ts` or a later timestamp as soon as possible,
    /// even if nothing changes. If `ts` is in the future, the event is sent when that time has come.
    pub fn request_progress(&self, ts: Timestamp) {
        advance(&self.progress_target, ts);
    }
}

impl Stream for ChangeStream {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.events.is_empty() {
            match ready!(self.batches.poll_recv(cx)) {
                Some(Ok(batch)) => self.events.extend(batch),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => break,
            }
        }
        Poll::Ready(self.events.pop_front().map(Ok))
    }
}

/// Raises a watched timestamp to `ts`, unless it is already higher.
pub(crate) fn advance(watched: &watch::Sender<Timestamp>, ts: Timestamp) {
    watched.send_if_modified(|current| {
        let is_later = ts > *current;
        *current = ts.max(*current);
        is_later
    });
}
