//! One watcher of a stream, and its responses.
//!
//! A watcher can ask for the *previous value* of each changed key. If the changelog has omitted this value, the event's
//! `prev_kv` is a placeholder, which `lacks_previous` recognizes. The value is read only when the response is built, at
//! the revision before the event. The event of a new key has no `prev_kv`, and needs no read.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::events::revision::{RevisionEvents, event_bytes, event_key, lacks_previous, timestamp};
use crate::keys::detached;
use crate::pb::event::EventType;
use crate::pb::watch_create_request::FilterType;
use crate::pb::{Event, WatchCreateRequest};
use crate::tuning::{MEMORY_TIMEOUT, PREVIOUS_VALUES_PER_READ};
use kvorum_client::{Client, Record, ScanOptions};
use kvorum_memory::{Purpose, Reservation};
use kvorum_types::limits::MAX_VALUE_BYTES;
use kvorum_types::{ErrorKind, KeyRange, Timestamp};

/// The maximum size of a fragment, unless it has only one event. This is etcd's limit for requests.
pub const FRAGMENT_BYTES: usize = 1536 * 1024;

#[derive(Clone)]
pub struct EtcdWatcher {
    pub range: KeyRange,
    /// The watcher needs no events up to and including this revision.
    pub after: i64,
    pub request: WatchCreateRequest,
    /// The compacted revision when the watcher was created. Events up to this revision have no previous values.
    pub compacted: i64,
    /// Whether the watcher has received events since the last periodic progress notification.
    pub was_active: bool,
    pub _memory: Arc<Reservation>,
}

impl EtcdWatcher {
    /// Returns the watcher's events in a revision. They share their keys and values with it.
    pub fn events<'a>(&'a self, revision: &'a RevisionEvents) -> impl Iterator<Item = Event> + 'a {
        let has_previous = self.request.prev_kv && revision.revision > self.compacted;
        revision
            .within(&self.range)
            .iter()
            .filter(|event| self.wants(event))
            .map(move |event| {
                let prev_kv = if has_previous {
                    event.prev_kv.clone()
                } else {
                    None
                };
                Event {
                    r#type: event.r#type,
                    kv: event.kv.clone(),
                    prev_kv,
                }
            })
    }

    fn wants(&self, event: &Event) -> bool {
        let filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        !self.request.filters.contains(&filter.into())
    }
}

/// The events that a watcher receives in one response, or in the fragments of one response.
pub struct UnsentEvents {
    events: VecDeque<Event>,
    /// The size of `events`.
    size_bytes: usize,
    /// The memory for `events` and their encoding. Each response takes its part.
    memory: Reservation,
}

impl UnsentEvents {
    pub fn new(events: VecDeque<Event>, memory: Reservation) -> Self {
        Self {
            size_bytes: events.iter().map(event_bytes).sum(),
            events,
            memory,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Removes the events of the next response, and passes their memory to the call. Returns `None` if they
    /// exceed the budget for a response.
    pub async fn next_response(
        &mut self,
        call: &EtcdCall,
        allows_fragments: bool,
    ) -> Result<Option<Vec<Event>>, Status> {
        let mut count = 0;
        let mut size_bytes = 0;
        let mut encoded_bytes = 0;
        while count < self.events.len() {
            if lacks_previous(&self.events[count]) {
                self.read_previous(call, count).await?;
            }
            encoded_bytes += self.events[count].encoded_len();
            if allows_fragments && count > 0 && encoded_bytes > FRAGMENT_BYTES {
                break;
            }
            size_bytes += event_bytes(&self.events[count]);
            count += 1;
            if size_bytes > call.api.max_response_bytes {
                return Ok(None);
            }
        }

        self.size_bytes -= size_bytes;
        call.add_response_memory(self.memory.split_off(call.encoding_bytes(size_bytes)));
        Ok(Some(self.events.drain(..count).collect()))
    }

    /// Reads some of the previous values that the changelog has omitted, beginning with that of the event `first`.
    async fn read_previous(&mut self, call: &EtcdCall, first: usize) -> Result<(), Status> {
        // One read has one timestamp, so it can only serve the events of one revision.
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let revision = revision_of(&self.events[first]);
        let events: Vec<&mut Event> = self
            .events
            .range_mut(first..)
            .take_while(|event| revision_of(event) == revision)
            .filter(|event| lacks_previous(event))
            .take(PREVIOUS_VALUES_PER_READ)
            .collect();
        let mut keys: Vec<Bytes> = Vec::with_capacity(events.len());
        for event in &events {
            let key = Bytes::copy_from_slice(event_key(event));
            keys.push(call.prefix().stored(&key));
        }

        let mark = call.memory.mark();
        let before = timestamp(revision - 1);
        let records = match read_replaced(&call.client, &keys, before).await {
            Ok(records) => records,
            // As in etcd, an event has no previous value after a compaction.
            Err(error) if error.kind == ErrorKind::TooOld => vec![None; keys.len()],
            // Clients resume after this error.
            Err(error) => return Err(errors::with_details(errors::timed_out(), &error.message)),
        };

        // The read has charged the records to the call. From now on, they are part of the events. So grow the
        // reservation of the events, and then release all that the call has reserved since `mark`.
        for (key, record) in keys.iter().zip(&records) {
            self.size_bytes += key.len();
            if let Some(record) = record {
                self.size_bytes += record.value.len();
            }
        }
        let missing_bytes = call
            .encoding_bytes(self.size_bytes)
            .saturating_sub(self.memory.size_bytes());
        let more = call
            .memory
            .reserve_within(Purpose::Responses, missing_bytes, MEMORY_TIMEOUT)
            .await;
        self.memory.merge(more.or_status()?);
        call.memory.release_to(mark);

        for ((event, key), record) in events.into_iter().zip(&keys).zip(records) {
            event.prev_kv = record.map(|record| detached(&call.prefix().key_value(key, record)));
        }
        Ok(())
    }
}

/// Returns the records that the first of `keys` had at the timestamp `at`, even if they had expired.
///
/// The result covers at least one key, but not necessarily all: it ends when the values become large, and before an
/// expired key. The caller then asks again for the remaining keys.
async fn read_replaced(
    client: &Client,
    keys: &[Bytes],
    at: Timestamp,
) -> kvorum_types::Result<Vec<Option<Record>>> {
    let records = client
        .connection()
        .get_first_at(keys, at, MAX_VALUE_BYTES - 1)
        .await?;
    let mut records: Vec<_> = records.into_iter().take_while(Option::is_some).collect();

    // Each key had a previous value, so a missing record means that the key had expired. A get doesn't return such a
    // key, but a scan can. Only the first key is read in this way, so that each call makes progress.
    if records.is_empty()
        && let Some(expired) = keys.first()
    {
        let options = ScanOptions::within(KeyRange::single(expired.clone()))
            .at(at)
            .with_expired();
        let mut rows = Box::pin(client.scan(options).collect_rows()).await?;
        records.push(rows.pop().map(|row| row.record));
    }
    Ok(records)
}
