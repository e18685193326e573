//! Requests for pages of the changelog and for named consumers.

use std::time::Duration;

use crate::Connection;
use crate::replica_reads::ReadRouting;
use crate::request::{SendMode, expect_reply};
use crate::router::{Destination, RequestTarget};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// A named consumer and its lag. The lag is `None` if it is unknown.
#[derive(Clone, PartialEq, Debug)]
pub struct LaggingConsumer {
    pub record: v1::ConsumerRecord,
    pub lag_ms: Option<u64>,
    pub lag_entries: Option<u64>,
    /// Whether the changelog no longer contains all changes after the consumer's position.
    pub truncated: bool,
}

impl Connection {
    /// Returns all named consumers with their lag, sorted by name.
    pub async fn consumers(&self) -> Result<Vec<LaggingConsumer>> {
        let records = self.consumer_request(What::List(true)).await?;
        let now = self.timestamp().await?;
        let mut consumers = Vec::with_capacity(records.len());
        for record in records {
            consumers.push(self.lag_of(record, now).await?);
        }
        Ok(consumers)
    }

    async fn lag_of(&self, record: v1::ConsumerRecord, now: Timestamp) -> Result<LaggingConsumer> {
        let done = Timestamp(record.done_ts);
        // A consumer has no position, and thus no lag, until it has finished its initial scan and acknowledged something.
        if done == Timestamp::ZERO {
            return Ok(LaggingConsumer {
                record,
                lag_ms: None,
                lag_entries: None,
                truncated: false,
            });
        }

        let ranges = convert::subscribed_ranges(record.ranges.clone(), Vec::new())?;
        let lag_ms = Some(now.ms().saturating_sub(done.ms()));
        let (lag_entries, truncated) = match self.count_changes_after(&ranges, done).await {
            Ok(entries) => (Some(entries), false),
            Err(error) if error.kind == ErrorKind::TooOld => (None, true),
            // A shard is unavailable. Don't fail, so that the other consumers are still reported.
            Err(error) if error.kind == ErrorKind::Unavailable => (None, false),
            Err(error) => return Err(error),
        };
        Ok(LaggingConsumer {
            record,
            lag_ms,
            lag_entries,
            truncated,
        })
    }

    /// Returns the stored state of a consumer, or `None` if it doesn't exist.
    pub async fn find_consumer(&self, name: &str) -> Result<Option<v1::ConsumerRecord>> {
        let records = self.send_consumer_request(What::List(true)).await?;
        Ok(records.into_iter().find(|record| record.name == name))
    }

    /// Sends a request about consumers to the leader of the system shard. Opening an existing consumer with
    /// different keys fails, unless the request also resets the consumer. If
    /// there is no reply to a request that changes something, the error is `Undetermined`.
    pub async fn consumer_request(&self, what: What) -> Result<Vec<v1::ConsumerRecord>> {
        if let What::Open(open) = &what
            && !open.reset
            && let Some(record) = self.find_consumer(&open.name).await?
        {
            check_same_keys(&record, open)?;
        }
        self.send_consumer_request(what).await
    }

    async fn send_consumer_request(&self, what: What) -> Result<Vec<v1::ConsumerRecord>> {
        let mode = match what {
            What::List(_) => SendMode::LeaderRead,
            What::Drop(_) => SendMode::Unrepeatable,
            _ => SendMode::Write,
        };
        let request = Request::Consumer(v1::ConsumerRequest {
            header: None,
            what: Some(what),
        });
        let reply = self.send(mode, Destination::System, &request).await?;
        Ok(expect_reply!(reply, Reply::Consumer)?.consumers)
    }

    /// Returns the number of changes to the keys in `ranges` after a timestamp. Shards with very many changes
    /// contribute an estimate.
    pub async fn count_changes_after(&self, ranges: &[KeyRange], after: Timestamp) -> Result<u64> {
        let mut entries = 0;
        let mut remaining = KeyRange::merge(ranges.to_vec());
        while let Some((first, further)) = remaining.split_first() {
            let request = v1::ChangesPageRequest {
                count_only: true,
                further_ranges: further
                    .iter()
                    .cloned()
                    .map(convert::range_to_proto)
                    .collect(),
                ..changes_request(first.clone(), after)
            };
            let reply = self.changes_page(request).await?;
            entries += reply.behind;

            // A reply covers the keys of one shard.
            let Some(end) = reply.range.and_then(|covered| covered.end) else {
                break;
            };
            let rest = KeyRange::new(end, None);
            remaining = remaining
                .iter()
                .filter_map(|range| range.intersect(&rest))
                .collect();
        }
        Ok(entries)
    }

    /// Reads a page of changes from the first shard in the request's range.
    pub async fn changes_page(
        &self,
        request: v1::ChangesPageRequest,
    ) -> Result<v1::ChangesPageReply> {
        let range = convert::range_from_proto(request.range.clone().unwrap_or_default())?;
        let build = |header, target: &RequestTarget| {
            let mut request = request.clone();
            let clipped = target.clip(&range);
            if clipped != range {
                // The reply would claim to cover the rest of the first range, too.
                request.further_ranges.clear();
            }
            request.header = header;
            request.range = Some(convert::range_to_proto(clipped));
            Ok(Request::ChangesPage(request))
        };
        // A request without an upper timestamp waits for new changes, unless it only counts them.
        let is_long_poll = request.up_to_ts == 0 && !request.count_only;
        let mode = SendMode::ReplicaRead(ReadRouting {
            long_poll: is_long_poll.then(|| Duration::from_millis(request.wait_ms.into())),
            ..self.routing()
        });
        let reply = self
            .send_with(mode, Destination::Key(&range.start), &build)
            .await?;
        Ok(*expect_reply!(reply, Reply::ChangesPage)?)
    }
}

pub fn changes_request(range: KeyRange, after: Timestamp) -> v1::ChangesPageRequest {
    let range = Some(convert::range_to_proto(range));
    v1::ChangesPageRequest {
        range,
        after_ts: after.0,
        ..v1::ChangesPageRequest::default()
    }
}

/// Checks that an existing consumer is opened with the same keys as before.
fn check_same_keys(record: &v1::ConsumerRecord, open: &v1::OpenConsumer) -> Result<()> {
    let key_ranges = convert::subscribed_ranges(record.ranges.clone(), Vec::new())?;
    let requested = convert::subscribed_ranges(open.ranges.clone(), Vec::new())?;
    if key_ranges == requested {
        return Ok(());
    }

    let restart = if record.sink.is_some() {
        "`kvorum sink run --rebuild`"
    } else {
        "`reset` (`kvorum watch --restart --since scan`)"
    };
    Err(Error::invalid(format!(
        "consumer {} subscribes to {}, not to {}. Earlier changes to other keys would be missing, so nothing \
         was done. Use the same keys, choose another consumer name, or start over with {restart}",
        record.name,
        describe(&key_ranges),
        describe(&requested)
    )))
}

/// Describes key ranges for a message. Lists up to three ranges, and the number of the others.
fn describe(ranges: &[KeyRange]) -> String {
    const MAX_SHOWN: usize = 3;
    let describe_one = |range: &KeyRange| {
        let start = convert::printable(&range.start);
        match &range.end {
            None if range.start.is_empty() => "all keys".to_owned(),
            _ if *range == KeyRange::prefix(range.start.clone()) => {
                format!("keys with prefix {start}")
            }
            _ if *range == kvorum_types::tuple::range(&range.start) => {
                format!("tuples that begin with {start}")
            }
            None => format!("keys from {start}"),
            Some(end) => format!("keys from {start} to {}", convert::printable(end)),
        }
    };
    let mut shown: Vec<String> = ranges.iter().take(MAX_SHOWN).map(describe_one).collect();
    if ranges.len() > MAX_SHOWN {
        shown.push(format!("{} more ranges", ranges.len() - MAX_SHOWN));
    }
    shown.join(" and ")
}

#[cfg(test)]
mod tests {
    use std::slice::from_ref;

    use super::*;

    fn open_with(stored: &[KeyRange], requested: &[KeyRange]) -> Result<()> {
        let ranges = |ranges: &[KeyRange]| {
            ranges
                .iter()
                .cloned()
                .map(convert::range_to_proto)
                .collect()
        };
        let record = v1::ConsumerRecord {
            name: "mail".to_owned(),
            ranges: ranges(stored),
            ..v1::ConsumerRecord::default()
        };
        let open = v1::OpenConsumer {
            ranges: ranges(requested),
            ..v1::OpenConsumer::default()
        };
        check_same_keys(&record, &open)
    }

    #[test]
    fn consumers_cannot_change_their_keys() {
        let prefix = |prefix: &'static str| KeyRange::prefix(prefix);
        let a = prefix("a/");
        let b = prefix("b/");
        let same: [(&[KeyRange], &[KeyRange]); 4] = [
            (&[], &[]),
            (&[], &[KeyRange::all()]),
            (&[a.clone(), b.clone()], &[b.clone(), a.clone()]),
            (from_ref(&a), &[a.clone(), prefix("a/1")]),
        ];
        for (stored, requested) in same {
            open_with(stored, requested).expect("the same keys");
        }

        let other: [(&[KeyRange], &[KeyRange], &str); 4] = [
            (
                from_ref(&a),
                from_ref(&b),
                "to keys with prefix \"a/\", not to keys with prefix \"b/\"",
            ),
            (from_ref(&a), &[], "not to all keys"),
            (&[], from_ref(&a), "subscribes to all keys"),
            (
                from_ref(&a),
                &[a.clone(), b.clone()],
                "\"a/\" and keys with prefix \"b/\"",
            ),
        ];
        for (stored, requested, text) in other {
            let error = open_with(stored, requested).expect_err(text);
            assert!(
                error.kind == ErrorKind::Invalid && error.message.contains(text),
                "{error}"
            );
        }
    }
}
