//! Named consumers, whose cursors are stored in the cluster.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{ChangeEvent, ChangeStream, Oversized, Since, SubscribeOptions};
use crate::Client;
use crate::decode::if_set;
use crate::listing::Listing;
use crate::sink::SinkReport;
use kvorum_changelog::{Cursor, CursorState};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_routing::calls::changes::LaggingConsumer;
use kvorum_types::{Error, Result, Timestamp};

/// A named consumer that this process has opened. Cloning is cheap, and clones share their position. Created
/// by [`NamedConsumers::open`].
#[derive(Clone, Debug)]
pub struct Consumer {
    client: Client,
    name: String,
    epoch: u64,
    options: SubscribeOptions,
    resumed: bool,
    /// The cursor that was acknowledged last, or the starting point.
    cursor: Arc<Mutex<Cursor>>,
    /// The starting point if the consumer is new and starts at [`Since::Oldest`].
    oldest: Option<Cursor>,
}

/// A named consumer and its lag. Returned by [`NamedConsumers::list`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The consumer's name.
    pub name: String,
    /// Increases each time the consumer is opened.
    pub epoch: u64,
    /// All changes up to this timestamp are acknowledged. `None` during the initial scan.
    pub done_ts: Option<Timestamp>,
    /// How far the consumer's position is behind the current time, in milliseconds; `None` during the initial
    /// scan.
    pub lag_ms: Option<u64>,
    /// The approximate number of changes to its keys that the consumer has not acknowledged. `None` if the number is
    /// unknown, for example because a shard is unavailable.
    pub lag_entries: Option<u64>,
    /// Whether the changelog no longer contains all changes after the consumer's position. If so, the
    /// consumer must start over with [`Since::Scan`].
    pub truncated: bool,
    /// The status of the [sink](crate::sink), if the consumer belongs to one.
    pub sink: Option<SinkReport>,
}

/// The calls for named consumers of the changelog. Created by [`Client::consumers`].
#[derive(Clone, Copy, Debug)]
pub struct NamedConsumers<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for named consumers of the changelog.
    pub fn consumers(&self) -> NamedConsumers<'_> {
        NamedConsumers { client: self }
    }

    async fn open_consumer(
        &self,
        name: &str,
        options: SubscribeOptions,
        reset: bool,
    ) -> Result<Consumer> {
        let key_ranges = options.key_ranges()?;
        let start = match options.since {
            Since::Oldest => self.position_before_oldest_change(&options).await?,
            _ => self.resolve_start(&key_ranges, &options.since).await?,
        };
        let start = Cursor::new(self.connection.cluster()?, &key_ranges, start).encode();

        // In the request, an empty list means all keys.
        let ranges = if options.ranges.is_empty() {
            Vec::new()
        } else {
            key_ranges
                .into_iter()
                .map(convert::range_to_proto)
                .collect()
        };

        // This random id lets the node recognize a retry of the request, which must not open the consumer again.
        let opening = Bytes::copy_from_slice(&kvorum_platform::random::<u128>().to_be_bytes());
        let open = v1::OpenConsumer {
            name: name.to_owned(),
            ranges,
            reset,
            start: start.clone(),
            opening,
            sink: None,
        };
        let record = self.change_consumer(What::Open(open)).await?;

        // An existing consumer keeps its cursor.
        let resumed = record.cursor != start;
        if resumed && options.since != Since::Now {
            tracing::warn!(
                consumer = name,
                done_ts = record.done_ts,
                "the consumer exists and continues where it stopped: `since` applies only to new consumers \
                 and to those that start over (`reset`, --restart)"
            );
        }

        let cursor = Cursor::decode(&record.cursor)?;
        let oldest = (!resumed && options.since == Since::Oldest).then(|| cursor.clone());
        let cursor = Arc::new(Mutex::new(cursor));
        Ok(Consumer {
            client: self.clone(),
            name: record.name,
            epoch: record.epoch,
            options,
            resumed,
            cursor,
            oldest,
        })
    }

    pub(crate) async fn change_consumer(&self, what: What) -> Result<v1::ConsumerRecord> {
        let record = self
            .connection
            .consumer_request(what)
            .await?
            .into_iter()
            .next();
        record.ok_or_else(|| {
            Error::corrupt("a node replied to a request about one consumer without its state")
        })
    }

    /// Returns the position before the oldest change that can still be read. If there are no changes, returns
    /// the current position.
    ///
    /// Position 0 would not work for an empty changelog: an empty changelog is truncated regularly too, and a
    /// consumer at position 0 would then be rejected as too old.
    async fn position_before_oldest_change(
        &self,
        options: &SubscribeOptions,
    ) -> Result<CursorState> {
        let until = self.connection.deadline.until()?;
        // Only the timestamp of the first transaction is needed.
        let mut changes = self.subscribe_bounded(options.clone(), 0, Oversized::Omit)?;
        let first = tokio::time::timeout_at(until, changes.recv()).await.map_err(|_| {
            Error::unavailable(
                "the oldest change could not be read before the deadline, so the consumer was not opened: \
                 retry",
            )
        })??;
        let after = match first.event {
            ChangeEvent::Changes(changes) => changes.commit_ts.prev(),
            ChangeEvent::Row(row) => row.record.commit_ts.prev(),
            ChangeEvent::Progress(ts) => ts,
        };
        Ok(CursorState::Streaming { after })
    }
}

impl NamedConsumers<'_> {
    /// Opens a named consumer, which is a subscription whose position is stored in the cluster. Creates the
    /// consumer if it doesn't exist. Processes that opened the same consumer earlier can no longer
    /// acknowledge events.
    ///
    /// A new consumer starts at [`SubscribeOptions::since`]. This position is stored immediately, so the
    /// consumer receives all changes since then, no matter when it subscribes. An existing consumer continues
    /// after the last event that it acknowledged, and `since` has no effect. In this case, the client logs a
    /// warning, unless `since` is [`Since::Now`].
    ///
    /// # Errors
    ///
    /// `Invalid` if the consumer exists with other keys, because earlier changes to the new keys would be
    /// missing. Also `Invalid` if the name or a range is invalid, if there are too many ranges or consumers,
    /// or if the starting point is in the future. `TooOld` if the consumer is new and doesn't start with
    /// [`Since::Scan`], but may have existed before the restore of a backup that doesn't record consumers.
    /// After these errors, nothing has changed.
    pub async fn open(self, name: &str, options: SubscribeOptions) -> Result<Consumer> {
        self.client.open_consumer(name, options, false).await
    }

    /// Opens a named consumer that starts over at [`SubscribeOptions::since`], even if it has acknowledged
    /// events. The consumer may subscribe to other keys than before. If a consumer was so slow that the
    /// changelog [no longer contains](Error::oldest) all changes after its position, use this with
    /// [`Since::Scan`].
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    pub async fn reset(self, name: &str, options: SubscribeOptions) -> Result<Consumer> {
        self.client.open_consumer(name, options, true).await
    }

    /// Acknowledges all events up to a cursor, for a consumer that another process has opened. Requires the
    /// [epoch](Consumer::epoch) of that process.
    ///
    /// # Errors
    ///
    /// As for [`Consumer::acknowledge`].
    pub async fn acknowledge(self, name: &str, epoch: u64, cursor: &Cursor) -> Result<()> {
        let acknowledge = v1::Acknowledge {
            name: name.to_owned(),
            epoch,
            cursor: cursor.encode(),
            sink: None,
        };
        self.client
            .change_consumer(What::Acknowledge(acknowledge))
            .await
            .map(drop)
    }

    /// Deletes a named consumer. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// `Conflict` if the consumer is being changed at the same time.
    /// `Undetermined` if the reply is lost. The call is then not retried.
    pub async fn delete(self, name: &str) -> Result<bool> {
        let request = What::Drop(name.to_owned());
        let dropped = self.client.connection.consumer_request(request).await?;
        Ok(!dropped.is_empty())
    }

    /// Lists all named consumers with their lag, sorted by name.
    pub fn list(self) -> Listing<ConsumerStatus> {
        let connection = self.client.connection.clone();
        let status = |consumer: LaggingConsumer| ConsumerStatus {
            name: consumer.record.name,
            epoch: consumer.record.epoch,
            done_ts: if_set(Timestamp(consumer.record.done_ts)),
            lag_ms: consumer.lag_ms,
            lag_entries: consumer.lag_entries,
            truncated: consumer.truncated,
            sink: consumer.record.sink.as_ref().map(SinkReport::from_proto),
        };
        Listing::whole(async move {
            Ok(connection
                .consumers()
                .await?
                .into_iter()
                .map(status)
                .collect())
        })
    }
}

impl Consumer {
    /// Returns the consumer's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the consumer's epoch, a number that increases each time the consumer is opened.
    /// Acknowledgements contain the epoch, so that the cluster can reject acknowledgements from earlier
    /// processes.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether the consumer continues at a position that was stored earlier. If so,
    /// [`SubscribeOptions::since`] had no effect.
    pub fn resumed(&self) -> bool {
        self.resumed
    }

    /// Returns the last acknowledged cursor, or the starting point if nothing has been acknowledged.
    pub fn cursor(&self) -> Cursor {
        self.cursor.lock().clone()
    }

    /// Subscribes to the changes after the last acknowledged event.
    ///
    /// A new consumer that was opened with [`Since::Oldest`] starts with the oldest change that the changelog
    /// still contains at the time of this call.
    ///
    /// # Errors
    ///
    /// As for [`Client::subscribe`].
    pub fn subscribe(&self) -> Result<ChangeStream> {
        self.client.subscribe(self.remaining_options())
    }

    /// Like [`subscribe`](Self::subscribe), with the limits of [`Client::subscribe_bounded`].
    pub fn subscribe_bounded(
        &self,
        max_changes: usize,
        oversized: Oversized,
    ) -> Result<ChangeStream> {
        self.client
            .subscribe_bounded(self.remaining_options(), max_changes, oversized)
    }

    /// Returns the options that select the events after the last acknowledged one.
    fn remaining_options(&self) -> SubscribeOptions {
        let cursor = self.cursor();
        // The changelog may have been truncated since the consumer was opened, so find the oldest change
        // again.
        let since = if self.oldest.as_ref() == Some(&cursor) {
            Since::Oldest
        } else {
            Since::Cursor(cursor)
        };
        self.options.clone().since(since)
    }

    /// Acknowledges all events up to this cursor. Returns once the new position is stored durably.
    ///
    /// Call this after the events have been processed, because acknowledged events are not delivered again.
    /// Receiving events doesn't change the consumer's position. If the application fails before this call, it
    /// receives the events again when it opens the consumer the next time.
    ///
    /// # Errors
    ///
    /// - `Denied` if another process has opened the consumer in the meantime. Stop processing.
    /// - `Invalid` if the cursor is before the last acknowledged cursor.
    /// - `Undetermined` if it is unknown whether the acknowledgement was stored. It is safe to continue and
    ///   acknowledge a later event.
    pub async fn acknowledge(&self, cursor: &Cursor) -> Result<()> {
        self.client
            .consumers()
            .acknowledge(&self.name, self.epoch, cursor)
            .await?;
        *self.cursor.lock() = cursor.clone();
        Ok(())
    }
}
