//! A batch of events, as a target sees it.
//!
//! A *delivery* is what the subscription returns: a row of the snapshot, a whole transaction, or a progress report. An
//! *event* is what the target receives: a row, or the change of one key. A transaction that is too large is delivered
//! without its changes, which the batch then reads from the source in parts.
//!
//! A sink can *omit* fields of JSON values, such as password hashes. An event is *unreadable* if its value may contain
//! such a field, but can't be parsed. The events pass through three functions:
//!
//! ```text
//! read_events        converts the deliveries to events, or reads the next part of a large transaction
//! next_json_events   removes the omitted fields, and empties the value of each unreadable event
//! next_events        passes the unreadable events to `refuse`, and returns the others
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::checkpoint::Checkpoint;
use super::dead_letters::DeadLetters;
use super::event::SinkEvent;
use super::foreign_rows::ForeignRows;
use super::info::SinkInfo;
use crate::{ChangeEvent, Client, CursorState, Delivery, TransactionParts};
use kvorum_protocol::convert;
use kvorum_types::{Changes, Error, ErrorKind, Result, Timestamp};

/// Rows of the snapshot and whole transactions, with the checkpoint after them. A key can occur several times. After a
/// failure, the same events may be divided into other batches.
pub struct SinkBatch<'a> {
    pub(super) source: &'a Client,
    pub(super) sink: &'a SinkInfo,
    pub(super) dead_letters: Option<&'a DeadLetters>,
    pub(super) before_images: bool,
    /// The checkpoint that the target must have before this batch.
    pub(super) expected: Option<&'a [u8]>,
    /// The checkpoint after this batch.
    pub(super) next: &'a Checkpoint,
    pub(crate) deliveries: &'a [Delivery],
    pub(super) reader: Reader,
    /// Whether the target has called [`too_large`](Self::too_large).
    pub(super) is_too_large: bool,
}

/// The position of [`SinkBatch::next_events`].
pub(super) enum Reader {
    Start,
    /// In a transaction that is read in parts.
    Parts(Box<TransactionParts>),
    End,
}

impl SinkBatch<'_> {
    /// Returns the next events, at least one, or `None` at the end of the batch. Most batches have a single part. A
    /// transaction with more than 10,000 changes is a batch of its own, which is read from the source in parts of about
    /// that size. Write each part before you request the next one.
    ///
    /// # Errors
    ///
    /// The errors of [`Client::changes_at`] and of [`refuse`](Self::refuse). Roll back, and return them unchanged.
    pub async fn next_events(&mut self) -> Result<Option<Vec<SinkEvent>>> {
        while let Some(events) = self.next_json_events().await? {
            let mut accepted = Vec::with_capacity(events.len());
            for event in events {
                match &event.unreadable {
                    None => accepted.push(event),
                    Some(reason) => self.refuse(&event, reason).await?,
                }
            }
            if !accepted.is_empty() {
                return Ok(Some(accepted));
            }
        }
        Ok(None)
    }

    /// Like [`next_events`](Self::next_events), but also returns the unreadable events, with empty values. This is for
    /// a target that accepts only JSON. An empty value is not JSON, so the target refuses the event itself, and can
    /// also remove the row with the key's old value.
    #[doc(hidden)]
    pub async fn next_json_events(&mut self) -> Result<Option<Vec<SinkEvent>>> {
        let Some(mut events) = self.read_events().await? else {
            return Ok(None);
        };
        for event in &mut events {
            event.unreadable = self
                .sink
                .omitted
                .remove_from_change(&mut event.change)
                .err();
        }
        Ok(Some(events))
    }

    /// Returns the timestamp of the batch's transaction if it was delivered without its changes.
    pub(super) fn omitted_ts(&self) -> Option<Timestamp> {
        self.deliveries.first()?.event.omitted_ts()
    }

    async fn read_events(&mut self) -> Result<Option<Vec<SinkEvent>>> {
        let sink: Arc<str> = self.sink.name.as_str().into();
        if matches!(self.reader, Reader::Start)
            && let Some(commit_ts) = self.omitted_ts()
        {
            let parts = TransactionParts::new(
                self.source.clone(),
                &self.sink.ranges,
                commit_ts,
                self.before_images,
            );
            self.reader = Reader::Parts(Box::new(parts));
        }
        match &mut self.reader {
            Reader::Start => {
                self.reader = Reader::End;
                let events = self.buffered_events(&sink);
                Ok((!events.is_empty()).then_some(events))
            }
            Reader::Parts(parts) => Ok(parts.try_next().await?.map(|part| {
                let Changes { commit_ts, changes } = part.changes;
                let mut events = SinkEvent::of_changes(&sink, changes, commit_ts, part.first_index);
                if part.is_last {
                    mark_last(&mut events);
                }
                events
            })),
            Reader::End => Ok(None),
        }
    }

    fn buffered_events(&self, sink: &Arc<str>) -> Vec<SinkEvent> {
        let mut events = Vec::with_capacity(self.deliveries.len());
        // The next checkpoint counts all rows of the snapshot so far, including those of this batch.
        let mut row_index = self.next.rows - count_rows(self.deliveries);
        for delivery in self.deliveries {
            let (CursorState::Scanning { at: ts, .. } | CursorState::Streaming { after: ts }) =
                delivery.position;
            match &delivery.event {
                ChangeEvent::Row(row) => {
                    events.push(SinkEvent::of_row(sink, row, ts, row_index));
                    row_index += 1;
                }
                ChangeEvent::Changes(txn) => {
                    let mut txn_events = SinkEvent::of_changes(sink, txn.changes.clone(), ts, 0);
                    mark_last(&mut txn_events);
                    events.append(&mut txn_events);
                }
                ChangeEvent::Progress(_) => {}
            }
        }
        events
    }

    /// Checks that the target's checkpoint is the one before this batch. `None` means that the target has none.
    ///
    /// # Errors
    ///
    /// `Conflict` if another process or an earlier attempt has changed it. Roll back, and return the error.
    pub fn check(&self, stored: Option<&[u8]>) -> Result<()> {
        if stored == self.expected {
            return Ok(());
        }
        let message =
            "the checkpoint was changed by another process, an earlier attempt or a restore";
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Returns the checkpoint to store with this batch.
    pub fn checkpoint(&self) -> Bytes {
        self.next.encode()
    }

    /// Returns the timestamp at which the source equals the target after this batch, or `None` while the snapshot is
    /// incomplete. A target can store it for its readers.
    pub fn watermark(&self) -> Option<Timestamp> {
        self.next.position.watermark()
    }

    /// Returns the timestamp of the batch's end: that of the last transaction, of the snapshot, or of the request to rebuild.
    pub fn ts(&self) -> Timestamp {
        self.next.position.ts()
    }

    /// Returns an id for the message that [`Target::clear`](super::Target::clear) sends, such as `orders-243270112301057-t`.
    pub fn id(&self) -> String {
        format!("{}-{}-t", self.sink.name, self.ts().0)
    }

    /// Returns the sink that the batch belongs to.
    pub fn sink(&self) -> &SinkInfo {
        self.sink
    }

    /// Returns the check that [`Target::clear`](super::Target::clear) makes before it deletes rows.
    pub fn foreign_rows(&self) -> ForeignRows {
        ForeignRows::new(self.source, self.sink)
    }

    /// Reports that the target will never accept an event. If the sink has a dead-letter list, adds the event to it and
    /// returns `Ok`: continue without the event.
    ///
    /// # Errors
    ///
    /// `Invalid`, with the key and the reason, if there is no list or it is full. Also the errors of a write to the source.
    /// Roll back, and return them unchanged.
    pub async fn refuse(&self, event: &SinkEvent, reason: &str) -> Result<()> {
        // The target has seen only the empty value of an unreadable event, so its reason would be misleading.
        let reason = event.unreadable.as_deref().unwrap_or(reason);
        let Some(dead_letters) = self.dead_letters else {
            return Err(Error::invalid(format!(
                "the target refuses the key {} at {}: {reason}. Nothing was skipped. Change the target so that it \
                 accepts the row, run the sink with --dead-letters PREFIX, or correct the row and use --rebuild",
                convert::printable(&event.change.key),
                event.ts
            )));
        };
        dead_letters.add(event, reason).await
    }

    /// Marks the batch as too large for the target, and returns `error` for `write` to return. The driver then tries
    /// half of the batch. If it consists of a single row or transaction, the driver handles `error` as usual.
    pub fn too_large(&mut self, error: Error) -> Error {
        self.is_too_large = true;
        error
    }
}

pub(super) fn count_rows(deliveries: &[Delivery]) -> u64 {
    deliveries
        .iter()
        .filter(|delivery| matches!(delivery.event, ChangeEvent::Row(_)))
        .count() as u64
}

/// Marks the end of a transaction.
fn mark_last(events: &mut [SinkEvent]) {
    if let Some(event) = events.last_mut() {
        event.last = true;
    }
}
