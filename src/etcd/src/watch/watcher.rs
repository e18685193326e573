//! One watcher of a stream, and its responses.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::budget::BudgetShare;
use crate::call::EtcdCall;
use crate::errors;
use crate::hub::{RevisionEvents, event_key, lacks_previous, timestamp};
use crate::keys::memory_bytes;
use crate::pb::event::EventType;
use crate::pb::watch_create_request::FilterType;
use crate::pb::{Event, WatchCreateRequest};
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{ErrorKind, KeyRange};

/// The maximum size of a fragment, unless it has only one event. This is etcd's limit for requests.
const FRAGMENT_BYTES: usize = 1536 * 1024;

pub struct EtcdWatcher {
    pub range: KeyRange,
    /// The watcher needs no events up to and including this revision.
    pub after: i64,
    pub request: WatchCreateRequest,
    /// The compacted revision when the watcher was created. Events up to this revision have no previous values.
    pub compacted: i64,
    /// Whether the watcher has received events since the last periodic progress notification.
    pub was_active: bool,
    pub _memory: BudgetShare,
}

impl EtcdWatcher {
    /// Returns the watcher's events in these revisions.
    pub fn events(&self, revisions: &[Arc<RevisionEvents>]) -> Vec<Event> {
        let mut events = Vec::new();
        for revision in revisions {
            let has_previous = self.request.prev_kv && revision.revision > self.compacted;
            events.extend(revision.within(&self.range).filter(|event| self.wants(event)).map(|event| {
                let prev_kv = event.prev_kv.as_ref().filter(|_| has_previous).cloned();
                Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv }
            }));
        }
        events
    }

    /// Divides events into responses. There is more than one only if the watcher has requested fragments.
    pub fn fragments(&self, events: Vec<Event>) -> Vec<Vec<Event>> {
        let (mut fragments, mut fragment, mut size_bytes) = (Vec::new(), Vec::new(), 0);
        for event in events {
            if self.request.fragment
                && !fragment.is_empty()
                && size_bytes + event.encoded_len() > FRAGMENT_BYTES
            {
                fragments.push(std::mem::take(&mut fragment));
                size_bytes = 0;
            }
            size_bytes += event.encoded_len();
            fragment.push(event);
        }
        fragments.extend((!fragment.is_empty()).then_some(fragment));
        fragments
    }

    fn wants(&self, event: &Event) -> bool {
        let filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        !self.request.filters.contains(&filter.into())
    }
}

/// Reads the previous values that the changelog has omitted, and adds their size to `memory`.
pub async fn read_previous(
    call: &EtcdCall,
    events: &mut [Event],
    memory: &mut BudgetShare,
) -> Result<(), Status> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let mut lacking: Vec<&mut Event> = events.iter_mut().filter(|event| lacks_previous(event)).collect();
    let of_revisions = lacking.chunk_by_mut(|a, b| revision(a) == revision(b));
    let chunks: Vec<_> = of_revisions.flat_map(|events| events.chunks_mut(KEYS_PER_READ)).collect();
    for events in chunks {
        let stored = |event: &&mut Event| call.prefix().stored(&Bytes::copy_from_slice(event_key(event)));
        let keys: Vec<Bytes> = events.iter().map(stored).collect();
        let records = match call.client().get_many_at(&keys, timestamp(revision(events[0]) - 1)).await {
            Ok(found) => found.records,
            // As in etcd, an event has no previous value after a compaction.
            Err(error) if error.kind == ErrorKind::TooOld => vec![None; keys.len()],
            // Only a lack of memory cancels the watcher. Clients resume after other errors.
            Err(error) => return Err(errors::with_details(errors::timed_out(), &error.message)),
        };
        for ((event, key), record) in events.iter_mut().zip(&keys).zip(records) {
            event.prev_kv = record.map(|record| call.prefix().key_value(key, record));
            memory.grow(event.prev_kv.as_ref().map_or(0, memory_bytes))?;
        }
    }
    Ok(())
}
