//! Named consumers of the changelog, whose cursors are stored in the cluster.
//!
//! A *cursor* is a position in the changelog, or in the initial scan of the keys that precedes the changes.
//!
//! A consumer is a record in the system keyspace (see `system_records`). Opening a consumer increases its
//! epoch, which fences off earlier processes: acknowledgements with an older epoch are rejected. The cursor
//! moves backwards only if the consumer is opened with `reset`, or if it belongs to a sink (see `sinks`).
//!
//! ```text
//! process A   open: epoch 5     acknowledge 100                               acknowledge 110: denied
//! process B                                       open: epoch 6, cursor 100
//! ```

mod sinks;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use kvorum_changelog::{Cursor, CursorState};
use kvorum_definitions::records::UNKNOWN_CONSUMERS;
use kvorum_member::system_records::SystemRecords;
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace;
use kvorum_types::{ClusterId, Error, ErrorKind, KeyRange, Result, Timestamp};

const MAX_CONSUMERS: usize = 1000;
/// The maximum total size of the start and end keys of a consumer's ranges. It is limited because a list of
/// all consumers must fit into one reply.
const MAX_RANGE_BYTES: usize = 8 * 1024;
/// The maximum length of [`ConsumerState::opening`].
const MAX_OPENING_BYTES: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct ConsumerState {
    epoch: u64,
    /// The last acknowledged cursor, encoded. Until the first acknowledgement, this is the start cursor from
    /// the request that opened the consumer, which may be empty.
    cursor: Bytes,
    created: Timestamp,
    /// The time of the last acknowledgement, or of a sink's last report. Zero if there is none.
    acknowledged: Timestamp,
    /// The subscribed ranges of user keys. An empty list stands for all keys.
    ranges: Vec<KeyRange>,
    /// The ID of the last request that opened the consumer. Another request with this ID has no effect,
    /// because it is a retry.
    opening: Bytes,
    /// The encoded [`v1::SinkReport`], if the consumer belongs to a sink.
    sink: Option<Bytes>,
}

kvorum_types::stored!(ConsumerState);

impl ConsumerState {
    /// Returns the new state of a consumer that is being opened. `old` is `None` if the consumer does not
    /// exist yet. `ranges` are the validated ranges of the request.
    fn open(
        old: Option<Self>,
        open: &v1::OpenConsumer,
        ranges: &[KeyRange],
        now: Timestamp,
    ) -> Self {
        let mut consumer = old.unwrap_or_else(|| Self {
            created: now,
            ..Self::default()
        });
        let is_retry = !open.opening.is_empty() && consumer.opening == open.opening;
        if is_retry {
            return consumer;
        }

        // Use at least the current timestamp as the epoch. Otherwise, a consumer that is dropped and created
        // again could reuse an earlier epoch.
        consumer.epoch = (consumer.epoch + 1).max(now.0);
        consumer.ranges = ranges.to_vec();
        consumer.opening.clone_from(&open.opening);
        if open.reset || consumer.cursor.is_empty() {
            consumer.cursor.clone_from(&open.start);
            consumer.acknowledged = Timestamp::ZERO;
        }
        consumer
    }

    /// Moves the cursor forward. `encoded_cursor` is the stored form of `cursor`.
    fn acknowledge(
        mut self,
        name: &str,
        epoch: u64,
        cursor: &Cursor,
        encoded_cursor: Bytes,
        now: Timestamp,
    ) -> Result<Self> {
        self.check_epoch(name, epoch)?;
        if !self.cursor.is_empty() {
            let current = Cursor::decode(&self.cursor)?;
            if position(cursor.state()) < position(current.state()) {
                return Err(Error::invalid(format!(
                    "consumer {name} has already acknowledged a later cursor: acknowledge events in order, \
                     or open the consumer with `reset` to start again"
                )));
            }
        }
        self.cursor = encoded_cursor;
        self.acknowledged = now;
        Ok(self)
    }

    fn check_epoch(&self, name: &str, epoch: u64) -> Result<()> {
        if epoch != self.epoch {
            return Err(Error::denied(format!(
                "consumer {name} has been opened by another process (epoch {}), so an acknowledgement \
                 with epoch {epoch} is rejected: stop this process, or open the consumer again",
                self.epoch
            )));
        }
        Ok(())
    }

    /// Returns the timestamp up to which all changes are acknowledged, or zero while the initial scan is
    /// running.
    fn done_ts(&self) -> Result<Timestamp> {
        if self.cursor.is_empty() {
            return Ok(Timestamp::ZERO);
        }
        Ok(match Cursor::decode(&self.cursor)?.state() {
            CursorState::Streaming { after } => *after,
            CursorState::Scanning { .. } => Timestamp::ZERO,
        })
    }

    fn to_proto(&self, name: &str) -> Result<v1::ConsumerRecord> {
        Ok(v1::ConsumerRecord {
            name: name.to_owned(),
            epoch: self.epoch,
            cursor: self.cursor.clone(),
            done_ts: self.done_ts()?.0,
            created_ts: self.created.0,
            acknowledged_ts: self.acknowledged.0,
            ranges: self
                .ranges
                .iter()
                .cloned()
                .map(convert::range_to_proto)
                .collect(),
            sink: self.sink_report()?,
        })
    }
}

/// The sort key of a cursor. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CursorPosition<'a> {
    timestamp: Timestamp,
    phase: CursorPhase<'a>,
}

/// At the same timestamp, the cursors of the initial scan come first, in the order of their next keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum CursorPhase<'a> {
    Scanning { next_key: &'a [u8] },
    Streaming,
}

fn position(state: &CursorState) -> CursorPosition<'_> {
    match state {
        CursorState::Scanning { at, next } => CursorPosition {
            timestamp: *at,
            phase: CursorPhase::Scanning { next_key: next },
        },
        CursorState::Streaming { after } => CursorPosition {
            timestamp: *after,
            phase: CursorPhase::Streaming,
        },
    }
}

/// Handles requests about consumers, on the leader of the system shard.
pub struct Consumers<'a> {
    /// The cluster of this node. Cursors of other clusters are rejected.
    pub cluster: ClusterId,
    pub records: SystemRecords<'a>,
}

impl Consumers<'_> {
    /// Handles a request.
    ///
    /// # Errors
    ///
    /// `Moved` if this node does not lead the system shard; `Denied` if another process has opened the
    /// consumer; `Invalid` if the consumer does not exist, or the cursor is malformed or earlier than the
    /// acknowledged one; `TooOld` if a new consumer may have existed before a restore.
    pub async fn handle(&self, what: What) -> Result<v1::ConsumerReply> {
        self.records.check_leads()?;
        let consumers = match what {
            What::List(_) => self.list().await?,
            What::Open(open) => vec![self.open(open).await?],
            What::Acknowledge(acknowledge) => vec![self.acknowledge(acknowledge).await?],
            What::Drop(name) => self.drop(&name).await?.into_iter().collect(),
        };
        Ok(v1::ConsumerReply { consumers })
    }

    async fn open(&self, mut open: v1::OpenConsumer) -> Result<v1::ConsumerRecord> {
        let ranges = std::mem::take(&mut open.ranges);
        let v1::OpenConsumer {
            name,
            start,
            opening,
            ..
        } = &open;
        validate::name("a consumer", name)?;
        // The record stores "all keys" as an empty list. `ranges` has this stored form, while `key_ranges` has the
        // ranges against which cursors are checked.
        let ranges = if ranges.is_empty() {
            Vec::new()
        } else {
            convert::subscribed_ranges(ranges, Vec::new())?
        };
        check_open_size(name, &ranges, opening)?;
        let key_ranges = validate::subscribed_ranges(&ranges)?;

        // The start cursor must belong to this cluster and to these ranges.
        let mut starts_with_scan = false;
        if !start.is_empty() {
            let start = Cursor::decode(start)?;
            start.check(self.cluster, &key_ranges)?;
            check_not_future(&start, self.records.now().await?)?;
            starts_with_scan = matches!(start.state(), CursorState::Scanning { .. });
        }

        // Only a new consumer counts towards the limit.
        let key = keyspace::consumer(name);
        let old: Option<ConsumerState> = self.records.find(&key, &record_of(name)).await?;
        if old.is_none() && self.list().await?.len() >= MAX_CONSUMERS {
            return Err(Error::invalid(format!(
                "the cluster already has {MAX_CONSUMERS} consumers, which is the limit: delete one with \
                 `kvorum consumer drop`"
            )));
        }

        // A sink finds out from its target whether it has run before.
        if old.is_none() && !open.reset && !starts_with_scan && open.sink.is_none() {
            self.check_not_lost_in_restore(name).await?;
        }

        let change = |old: Option<ConsumerState>, now| {
            if let Some(old) = &old {
                old.check_kind(name, open.sink.is_some())?;
            }
            // The client library checks this too, but another process may have created the consumer since
            // then.
            if let Some(old) = &old
                && !open.reset
                && validate::subscribed_ranges(&old.ranges)? != key_ranges
            {
                return Err(Error::invalid(format!(
                    "consumer {name} already exists and subscribes to other keys, so nothing was done: use \
                     the same keys, choose another consumer name, or reset the consumer"
                )));
            }
            match &open.sink {
                Some(report) => {
                    let reached = self.records.reached(now);
                    ConsumerState::open_sink(old, &open, report, &ranges, now, reached)
                }
                None => Ok(ConsumerState::open(old, &open, &ranges, now)),
            }
        };
        self.change(name, change).await
    }

    /// Fails if the missing consumer `name` may have existed in the cluster from which this one was restored.
    async fn check_not_lost_in_restore(&self, name: &str) -> Result<()> {
        let key = keyspace::consumer(UNKNOWN_CONSUMERS);
        let marker: Option<ConsumerState> = self
            .records
            .find(&key, &record_of(UNKNOWN_CONSUMERS))
            .await?;
        if marker.is_none() {
            return Ok(());
        }
        let message = format!(
            "the cluster was restored from a backup that doesn't record consumers, so consumer {name} may have missed \
             changes, and was not created. Start it with a scan (`--since scan`), or reset it to another position \
             (`--restart`). When all earlier consumers exist again, run `kvorum consumer drop {UNKNOWN_CONSUMERS}`"
        );
        Err(Error::new(ErrorKind::TooOld, message))
    }

    async fn acknowledge(&self, acknowledge: v1::Acknowledge) -> Result<v1::ConsumerRecord> {
        let v1::Acknowledge {
            name,
            epoch,
            cursor: encoded_cursor,
            sink,
        } = acknowledge;
        validate::name("a consumer", &name)?;
        let change = |old: Option<ConsumerState>, now| {
            let consumer = old.ok_or_else(|| {
                Error::invalid(format!(
                    "consumer {name} does not exist: open it before acknowledging events"
                ))
            })?;
            consumer.check_kind(&name, sink.is_some())?;

            // A sink sends a report, and its cursor may move backwards.
            if let Some(report) = &sink {
                consumer.check_epoch(&name, epoch)?;
                return consumer.report(report, &encoded_cursor, now);
            }

            let cursor = Cursor::decode(&encoded_cursor)?;
            let ranges = validate::subscribed_ranges(&consumer.ranges)?;
            cursor.check(self.cluster, &ranges)?;
            check_not_future(&cursor, now)?;
            consumer.acknowledge(&name, epoch, &cursor, encoded_cursor.clone(), now)
        };
        self.change(&name, change).await
    }

    async fn drop(&self, name: &str) -> Result<Option<v1::ConsumerRecord>> {
        validate::name("a consumer", name)?;
        let delete = |_: Option<ConsumerState>, _| Ok(None);
        let (dropped, _) = self
            .records
            .change(&keyspace::consumer(name), &record_of(name), delete)
            .await?;
        dropped.map(|consumer| consumer.to_proto(name)).transpose()
    }

    /// Creates or updates the record of a consumer, and returns the new one.
    async fn change(
        &self,
        name: &str,
        change: impl Fn(Option<ConsumerState>, Timestamp) -> Result<ConsumerState>,
    ) -> Result<v1::ConsumerRecord> {
        let change = |old, now| change(old, now).map(Some);
        let (_, consumer) = self
            .records
            .change(&keyspace::consumer(name), &record_of(name), change)
            .await?;
        let consumer =
            consumer.ok_or_else(|| Error::corrupt("a consumer is missing after it was written"))?;
        consumer.to_proto(name)
    }

    async fn list(&self) -> Result<Vec<v1::ConsumerRecord>> {
        let consumers = self
            .records
            .list::<ConsumerState>(&keyspace::consumers(), "the record of a consumer")
            .await?;
        let mut records = Vec::with_capacity(consumers.len());
        for (name, consumer) in consumers {
            records.push(consumer.to_proto(&String::from_utf8_lossy(&name))?);
        }

        // Only the leases of sinks need the current time.
        if records.iter().any(|record| record.sink.is_some()) {
            let now = self.records.now().await?;
            sinks::mark_unreachable(&mut records, self.records.reached(now));
        }
        Ok(records)
    }
}

fn check_open_size(name: &str, ranges: &[KeyRange], opening: &[u8]) -> Result<()> {
    let range_bytes: usize = ranges.iter().map(KeyRange::size_bytes).sum();
    if range_bytes > MAX_RANGE_BYTES || opening.len() > MAX_OPENING_BYTES {
        return Err(Error::invalid(format!(
            "the ranges of consumer {name} have {range_bytes} bytes (limit {MAX_RANGE_BYTES}), and the \
             ID of the request has {} bytes (limit {MAX_OPENING_BYTES}): subscribe to fewer, larger \
             ranges, and ignore changes that you don't need",
            opening.len()
        )));
    }
    Ok(())
}

fn record_of(name: &str) -> String {
    format!("the record of consumer {name}")
}

/// Rejects a cursor whose timestamp is in the future. The changelog never returns such a cursor, but a client
/// can construct one.
fn check_not_future(cursor: &Cursor, now: Timestamp) -> Result<()> {
    let ts = position(cursor.state()).timestamp;
    if ts <= now {
        Ok(())
    } else {
        Err(Error::invalid(format!(
            "the cursor is in the future: its timestamp is {ts}, but the newest one is {now}. Use a cursor \
             from an event"
        )))
    }
}

/// Converts the stored record of a consumer to the [`v1::ConsumerRecord`] that backups contain. It has the name, the
/// keys and the position, and an empty report if the consumer belongs to a sink.
pub(crate) fn backed_up_record(key: &[u8], record: &[u8]) -> Result<Bytes> {
    let name = String::from_utf8_lossy(&key[keyspace::consumers().start.len()..]);
    let consumer: ConsumerState = kvorum_types::codec::decode(record, &record_of(&name))?;
    let whole = consumer.to_proto(&name)?;
    let kept = v1::ConsumerRecord {
        name: whole.name,
        ranges: whole.ranges,
        done_ts: whole.done_ts,
        sink: whole.sink.map(|_| v1::SinkReport::default()),
        ..Default::default()
    };
    Ok(kept.encode_to_vec().into())
}

/// Converts the stored record of a consumer for a recovered cluster. The consumer keeps its position, so that it
/// receives `TooOld` instead of skipping changes.
pub fn recovered_record(record: &[u8], cluster: ClusterId) -> Result<Bytes> {
    let mut consumer: ConsumerState = kvorum_types::codec::decode(record, "a consumer")?;
    if !consumer.cursor.is_empty() {
        consumer.cursor = Cursor::decode(&consumer.cursor)?
            .in_cluster(cluster)
            .encode();
    }
    Ok(kvorum_types::codec::encode(&consumer).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn streaming(after: u64) -> Cursor {
        Cursor::new(
            CLUSTER,
            &[],
            CursorState::Streaming {
                after: Timestamp(after),
            },
        )
    }

    fn scanning(at: u64, next: &'static [u8]) -> Cursor {
        let next = Bytes::from_static(next);
        Cursor::new(
            CLUSTER,
            &[],
            CursorState::Scanning {
                at: Timestamp(at),
                next,
            },
        )
    }

    fn acknowledge(consumer: &ConsumerState, epoch: u64, cursor: &Cursor) -> Result<ConsumerState> {
        consumer
            .clone()
            .acknowledge("c", epoch, cursor, cursor.encode(), Timestamp(99))
    }

    #[test]
    fn a_cursor_never_moves_backwards() {
        let opened = ConsumerState::open(None, &v1::OpenConsumer::default(), &[], Timestamp(5));
        assert_eq!(
            (opened.epoch, opened.created, opened.done_ts()),
            (5, Timestamp(5), Ok(Timestamp::ZERO))
        );
        let steps = [
            scanning(10, b""),
            scanning(10, b"k"),
            streaming(10),
            streaming(11),
            scanning(20, b"a"),
        ];
        let mut consumer = opened;
        for (position, cursor) in steps.iter().enumerate() {
            consumer = acknowledge(&consumer, 5, cursor).expect("the cursor moves forward");
            consumer =
                acknowledge(&consumer, 5, cursor).expect("repeating an acknowledgement succeeds");
            for earlier in &steps[..position] {
                assert_eq!(
                    acknowledge(&consumer, 5, earlier)
                        .expect_err("the cursor would move backwards")
                        .kind,
                    ErrorKind::Invalid
                );
            }
        }
        assert_eq!(
            (consumer.done_ts(), consumer.acknowledged),
            (Ok(Timestamp::ZERO), Timestamp(99))
        );
    }

    #[test]
    fn opening_a_consumer_fences_off_earlier_processes() {
        let first = ConsumerState::open(None, &v1::OpenConsumer::default(), &[], Timestamp(5));
        let first = acknowledge(&first, 5, &streaming(10)).expect("the current epoch");
        let opening = |id: &'static [u8], start: &Cursor| v1::OpenConsumer {
            opening: Bytes::from_static(id),
            start: start.encode(),
            ..v1::OpenConsumer::default()
        };
        let second = ConsumerState::open(
            Some(first),
            &opening(b"second", &streaming(3)),
            &[],
            Timestamp(6),
        );
        assert_eq!(
            ConsumerState::open(
                Some(second.clone()),
                &opening(b"second", &streaming(3)),
                &[],
                Timestamp(7)
            ),
            second
        );
        assert_eq!(
            (second.epoch, second.created, second.done_ts()),
            (6, Timestamp(5), Ok(Timestamp(10)))
        );
        assert_eq!(
            acknowledge(&second, 5, &streaming(11))
                .expect_err("an old epoch")
                .kind,
            ErrorKind::Denied
        );
        acknowledge(&second, 6, &streaming(11)).expect("the current epoch");
        let reset = v1::OpenConsumer {
            reset: true,
            ..opening(b"third", &streaming(4))
        };
        let reset = ConsumerState::open(Some(second), &reset, &[], Timestamp(6));
        assert_eq!(
            (reset.epoch, reset.done_ts()),
            (7, Ok(Timestamp(4))),
            "the start cursor counts as acknowledged"
        );
        acknowledge(&reset, 7, &streaming(5)).expect("after the reset");
        let again =
            ConsumerState::open(None, &opening(b"fourth", &streaming(1)), &[], Timestamp(8));
        assert_eq!(again.epoch, 8, "a new consumer does not reuse epochs");
    }
}
