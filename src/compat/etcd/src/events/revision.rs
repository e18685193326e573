//! The events of one revision, converted from the changelog.

use std::sync::Arc;

use crate::keys::{KeyPrefix, detached, memory_bytes};
use crate::pb::event::EventType;
use crate::pb::{Event, KeyValue};
use kvorum_client::{BeforeImage, Changes, Record};
use kvorum_types::{KeyRange, Timestamp};

/// The memory for a revision without events, including its place in the hub's cache.
const REVISION_BYTES: usize = 128;

pub type RevisionBatch = Vec<Arc<RevisionEvents>>;

/// The events of one revision, in key order, with their previous values. If the previous values are large, the
/// changelog omits some of them: see [`lacks_previous`].
pub struct RevisionEvents {
    pub revision: i64,
    pub events: Vec<Event>,
    pub size_bytes: usize,
    /// Whether `events` is empty because there are too many. Each watcher must then read its own.
    pub is_omitted: bool,
}

pub fn event_key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Estimates the memory for an event.
pub fn event_bytes(event: &Event) -> usize {
    let current_bytes = event.kv.as_ref().map_or(0, memory_bytes);
    let previous_bytes = event.prev_kv.as_ref().map_or(0, memory_bytes);
    size_of::<Event>() + current_bytes + previous_bytes
}

/// Whether the key existed before the event, but its previous value has not been read.
pub fn lacks_previous(event: &Event) -> bool {
    event
        .prev_kv
        .as_ref()
        .is_some_and(|previous| previous.version == 0)
}

/// Converts a revision. Negative revisions become 0.
pub fn timestamp(revision: i64) -> Timestamp {
    Timestamp(revision.try_into().unwrap_or_default())
}

impl RevisionEvents {
    pub fn new(revision: i64, events: Vec<Event>) -> Self {
        let size_bytes = REVISION_BYTES + events.iter().map(event_bytes).sum::<usize>();
        Self {
            revision,
            events,
            size_bytes,
            is_omitted: false,
        }
    }

    /// Converts a transaction from the changelog. It arrives without changes if it has too many.
    pub fn from_changes(prefix: &KeyPrefix, transaction: Changes) -> Self {
        let Changes { commit_ts, changes } = transaction;
        let is_omitted = changes.is_empty();
        let mut events = Vec::with_capacity(changes.len());
        for change in changes {
            // `before` has the previous value of the key, and `replaced` has its metadata.
            let prev_kv = match (change.before, change.replaced) {
                (BeforeImage::Absent | BeforeImage::NotRequested, _) => None,
                // The put has created the key again, before the expired version was deleted.
                (_, Some(old)) if change.value.is_some() && old.expiry.has_passed(commit_ts) => {
                    None
                }
                (BeforeImage::Value(value), Some(old)) => {
                    let record = Record {
                        value,
                        commit_ts: old.commit_ts,
                        create_ts: old.create_ts,
                        version: old.version,
                        lease: old.lease,
                        expiry: old.expiry,
                    };
                    Some(prefix.key_value(&change.key, record))
                }
                // An empty placeholder: see `lacks_previous`.
                (BeforeImage::TooLarge | BeforeImage::Value(_), _) => Some(KeyValue::default()),
            };

            let kind = match (&change.value, &prev_kv) {
                (Some(_), _) => EventType::Put,
                (None, Some(_)) => EventType::Delete,
                // kvorum's transactions can delete keys that don't exist.
                (None, None) => continue,
            };

            let record = Record {
                value: change.value.unwrap_or_default(),
                commit_ts: change.original_ts.unwrap_or(commit_ts),
                create_ts: change.create_ts,
                version: change.version,
                lease: change.lease,
                expiry: change.expiry,
            };
            let kv = Some(prefix.key_value(&change.key, record));
            events.push(Event {
                r#type: kind.into(),
                kv,
                prev_kv,
            });
        }
        Self {
            is_omitted,
            ..Self::new(commit_ts.0.cast_signed(), events)
        }
    }

    /// Returns the events of the keys in a range.
    pub fn within(&self, range: &KeyRange) -> &[Event] {
        let start = self
            .events
            .partition_point(|event| event_key(event) < range.start);
        let from_start = &self.events[start..];
        let count = from_start.partition_point(|event| range.contains(event_key(event)));
        &from_start[..count]
    }

    /// Whether a key in the range was restored in this revision. Such a key has an earlier `mod_revision`, which an
    /// event can't express.
    pub fn has_restored(&self, range: &KeyRange) -> bool {
        self.within(range)
            .iter()
            .flat_map(|event| &event.kv)
            .any(|kv| kv.mod_revision != self.revision)
    }

    /// Returns a copy that shares no memory with the page of the changelog.
    pub fn detached(&self) -> Self {
        let copy = |event: &Event| Event {
            r#type: event.r#type,
            kv: event.kv.as_ref().map(detached),
            prev_kv: event.prev_kv.as_ref().map(detached),
        };
        Self {
            events: self.events.iter().map(copy).collect(),
            ..*self
        }
    }
}
