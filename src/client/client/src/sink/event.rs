//! The events that a target receives.

use std::sync::Arc;

use crate::Row;
use kvorum_types::{BeforeImage, Change, Timestamp};

/// A row of the snapshot, or the change of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SinkEvent {
    /// The key and its new value. A row of the snapshot has no previous value, and its commit timestamp is in `original_ts`.
    pub change: Change,
    /// The commit timestamp of the transaction, or the timestamp of the snapshot.
    pub ts: Timestamp,
    /// Whether this is a row of the snapshot.
    pub snapshot: bool,
    /// The position in the transaction or snapshot, counted from 0.
    pub index: u64,
    /// Whether this is the last change of its transaction. Always false in the snapshot.
    pub last: bool,
    sink: Arc<str>,
    /// Why the omitted fields can't be removed from the value. The value is then empty.
    pub(super) unreadable: Option<String>,
}

impl SinkEvent {
    /// Returns the event for a row of the snapshot at `ts`.
    pub(super) fn of_row(sink: &Arc<str>, row: &Row, ts: Timestamp, index: u64) -> Self {
        let change = Change {
            key: row.key.clone(),
            value: Some(row.record.value.clone()),
            create_ts: row.record.create_ts,
            version: row.record.version,
            before: BeforeImage::NotRequested,
            lease: row.record.lease,
            expiry: row.record.expiry,
            replaced: None,
            original_ts: Some(row.record.commit_ts),
        };
        Self {
            change,
            ts,
            snapshot: true,
            index,
            last: false,
            sink: Arc::clone(sink),
            unreadable: None,
        }
    }

    /// Returns the events for consecutive changes of the transaction at `ts`. None of them is marked as the last one.
    pub(super) fn of_changes(
        sink: &Arc<str>,
        changes: Vec<Change>,
        ts: Timestamp,
        first_index: u64,
    ) -> Vec<Self> {
        let event = |(change, index)| Self {
            change,
            ts,
            snapshot: false,
            index,
            last: false,
            sink: Arc::clone(sink),
            unreadable: None,
        };
        changes.into_iter().zip(first_index..).map(event).collect()
    }

    /// Returns an id for deduplication, such as `orders-243270112301057-c0`. It is the same in every attempt and process.
    /// The rows of a rebuild have new ids.
    pub fn id(&self) -> String {
        // The letters stand for a row and a change.
        let kind = if self.snapshot { 'r' } else { 'c' };
        format!("{}-{}-{kind}{}", self.sink, self.ts.0, self.index)
    }
}
