//! Creates the backup's named consumers in the target, so that none of them skips its backlog.
//!
//! A missing consumer would be created by its next process, and start at that moment. A restored one has its old position
//! instead. The target's changelog doesn't reach back to it, so its process fails with `TooOld` until it is reset. If the
//! target keeps a history that does reach back, the consumer receives all restored keys as changes.
//!
//! Backups before version 5 have no consumers. Their restore creates [`UNKNOWN_CONSUMERS`] instead.
//!
//! Sinks and projections need none of this: they notice that their checkpoints are missing, or of another cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::RunningRestore;
use kvorum_client::{Cursor, CursorState};
use kvorum_definitions::records::UNKNOWN_CONSUMERS;
use kvorum_protocol::convert::subscribed_ranges;
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::v1::{ConsumerRecord, OpenConsumer};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyPrefix, KeyRange, Result, Timestamp};

impl RunningRestore<'_> {
    /// Returns the consumers of the restored keys, and adds them to the report.
    pub(super) fn choose_consumers(&mut self) -> Result<Vec<ConsumerRecord>> {
        let options = &self.state.options;
        // The backup's own cluster still has all consumers that weren't dropped. Copies have no consumers.
        if self.state.cluster_id == self.state.target_id || options.renamed_from.is_some() {
            return Ok(Vec::new());
        }

        let restored_keys = options
            .prefix
            .as_ref()
            .map_or_else(KeyRange::all, KeyPrefix::range);
        let mut has_unknown = !self.plan.last.has_descriptive_records();
        let mut consumers = Vec::new();
        let rows = self.system.descriptive.values();
        for row in rows.filter(|row| keyspace::consumers().contains(&row.key)) {
            let consumer =
                ConsumerRecord::decode(row.value.clone().unwrap_or_default()).map_err(|error| {
                    Error::corrupt(format!("a consumer in the backup is damaged: {error}"))
                })?;
            let ranges = subscribed_ranges(consumer.ranges.clone(), Vec::new())?;
            let is_affected = ranges
                .iter()
                .any(|range| range.intersect(&restored_keys).is_some());
            if consumer.name == UNKNOWN_CONSUMERS {
                has_unknown = true;
            } else if is_affected && consumer.sink.is_none() {
                consumers.push(consumer);
            }
        }
        self.report.consumers = consumers
            .iter()
            .map(|consumer| consumer.name.clone())
            .collect();

        // A cluster that keeps its history is in use, and its own applications must be able to create consumers.
        self.report.has_unknown_consumers = has_unknown;
        self.report.refuses_missing_consumers = has_unknown && self.state.discards_history;
        if self.report.refuses_missing_consumers {
            consumers.push(ConsumerRecord {
                name: UNKNOWN_CONSUMERS.to_owned(),
                ..ConsumerRecord::default()
            });
        }
        Ok(consumers)
    }

    /// Creates the consumers that the target lacks. This must precede the first row, because a process can create its own
    /// consumer at any time, and would then skip the rows so far. The cluster's time must be past the restored timestamp.
    pub(super) async fn create_consumers(&mut self) -> Result<()> {
        let consumers = self.choose_consumers()?;
        if consumers.is_empty() {
            return Ok(());
        }
        let connection = self.writer.client.connection();
        let existing = connection.consumer_request(What::List(true)).await?;
        let existing = BTreeSet::from_iter(existing.into_iter().map(|consumer| consumer.name));
        for consumer in consumers {
            if existing.contains(&consumer.name) {
                continue;
            }
            let open = OpenConsumer {
                start: self.start_of(&consumer)?,
                name: consumer.name,
                ranges: consumer.ranges,
                reset: true,
                ..OpenConsumer::default()
            };
            connection.consumer_request(What::Open(open)).await?;
        }
        Ok(())
    }

    /// Returns the encoded cursor of a restored consumer, which is at most at the restored timestamp.
    fn start_of(&self, consumer: &ConsumerRecord) -> Result<Bytes> {
        // Without a cursor, it has no lag, and raises no alert.
        if consumer.name == UNKNOWN_CONSUMERS {
            return Ok(Bytes::new());
        }
        let after = match Timestamp(consumer.done_ts) {
            // Its initial scan was unfinished. No snapshot of the target can continue it.
            Timestamp::ZERO => self.plan.at,
            done => done.min(self.plan.at),
        };
        let cluster = self.writer.client.connection().cluster()?;
        let ranges = subscribed_ranges(consumer.ranges.clone(), Vec::new())?;
        Ok(Cursor::new(cluster, &ranges, CursorState::Streaming { after }).encode())
    }
}
