//! Sends a revision that is too large for the memory, such as the deletion of a large range.
//!
//! Each watcher reads its events from the changelog, in chunks. With `fragment`, each chunk is a response. Otherwise, all
//! events must be in one response, which begins with its length. So the chunks are read twice: first to measure them, and
//! then to send them as pieces of this message.
//!
//! The events are divided at three levels:
//!
//! - A *part* is the result of one read of the changelog: the events of the first keys that are left.
//! - A *chunk* has those of a part's events that fit into one response. With `fragment`, clients receive it as such.
//! - A *piece* is an encoded chunk within a single gRPC message. Clients only see the whole message.
//!
//! The *head* is a response without events, which supplies the header and the watcher's id.

use bytes::Bytes;
use futures::StreamExt;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::outage;
use super::watcher::{EtcdWatcher, UnsentEvents};
use crate::call::{EtcdCall, MAX_FRAME_BYTES, first_piece};
use crate::errors::{self, OrStatus};
use crate::events::revision::{RevisionEvents, event_bytes, timestamp};
use crate::pb::{Event, WatchResponse};
use crate::tuning::MEMORY_TIMEOUT;
use kvorum_gateway::MessageStream;
use kvorum_memory::{FairPermit, Purpose};
use kvorum_types::KeyRange;

pub enum WatchOutput {
    Response(WatchResponse),
    /// A piece of a gRPC frame.
    Piece(Bytes),
}

/// Reads the events of one watcher in one revision.
struct EventChunks<'a> {
    call: &'a EtcdCall,
    watcher: &'a EtcdWatcher,
    revision: i64,
    /// The stored keys that have not been read.
    rest: Option<KeyRange>,
    /// The events that have been read from the changelog, but not returned yet.
    unsent: Option<UnsentEvents>,
}

impl<'a> EventChunks<'a> {
    fn new(call: &'a EtcdCall, watcher: &'a EtcdWatcher, revision: i64) -> Self {
        Self {
            call,
            watcher,
            revision,
            rest: Some(call.prefix().stored_range(&watcher.range)),
            unsent: None,
        }
    }

    fn is_done(&self) -> bool {
        self.rest.is_none() && self.unsent.is_none()
    }

    /// Returns the next events, and adds their memory to the call's next response. The list is empty only at the end.
    async fn next(&mut self) -> Result<Vec<Event>, Status> {
        loop {
            if let Some(mut unsent) = self.unsent.take().filter(|unsent| !unsent.is_empty()) {
                let events = unsent.next_response(self.call, true).await?;
                if !unsent.is_empty() {
                    self.unsent = Some(unsent);
                }
                return events.ok_or_else(errors::too_many_requests);
            }
            let Some(range) = self.rest.take() else {
                return Ok(Vec::new());
            };
            self.read(range).await?;
        }
    }

    /// Reads the first part of a range into `unsent`.
    async fn read(&mut self, range: KeyRange) -> Result<(), Status> {
        let mut memory = self.call.memory.reservation(Purpose::Responses);
        loop {
            let (call, revision) = (self.call, self.revision);
            let read = || read_part(call.clone(), range.clone(), revision);
            // Clients resume after this error, and then also learn of a compaction.
            let (part, rest, permit) = outage::outlast(call, read).await.map_err(|status| {
                errors::with_details(errors::timed_out(), errors::details(&status))
            })?;
            let needed_bytes = self.call.encoding_bytes(part.size_bytes);
            if memory.resize(needed_bytes).is_ok() {
                self.unsent = Some(UnsentEvents::new(
                    self.watcher.events(&part).collect(),
                    memory,
                ));
                self.rest = rest;
                return Ok(());
            }

            // There is no memory for this part. Release the permit, so that the wait for memory doesn't block the
            // reads of other streams. Then read the part again.
            drop((part, permit));
            memory.shrink_to(0);
            memory
                .grow_within(needed_bytes, MEMORY_TIMEOUT)
                .await
                .or_status()?;
        }
    }

    /// Returns the encoded size of the remaining events, or more than fits into a message.
    async fn measure(&mut self) -> Result<usize, Status> {
        let mut size_bytes = 0;
        while !self.is_done() && size_bytes <= MAX_FRAME_BYTES {
            size_bytes += only_events(self.next().await?).encoded_len();
            drop(self.call.take_response_memory());
        }
        Ok(size_bytes)
    }
}

/// Reads the first events of a revision in a range. The hub allows only a few reads of the changelog at once, and returns
/// a permit with the events.
async fn read_part(
    call: EtcdCall,
    range: KeyRange,
    revision: i64,
) -> Result<(RevisionEvents, Option<KeyRange>, FairPermit), Status> {
    // The read runs in its own task, so that its page counts for the node's memory, and not for this call's.
    let read = async move { call.api.hub.read_part(&call.memory, range, revision).await };
    let task = AbortOnDropHandle::new(tokio::spawn(read));
    task.await.map_err(|_| errors::stopped())?.or_status()
}

fn only_events(events: Vec<Event>) -> WatchResponse {
    WatchResponse {
        events,
        ..WatchResponse::default()
    }
}

fn cancellation(head: WatchResponse, revision: i64, max_bytes: usize) -> WatchOutput {
    let cancel_reason = format!(
        "kvorum: the events of revision {revision} exceed the budget for bytes in a response: the limit is {max_bytes}. \
         None of them was sent: watch with `fragment`, or without `prev_kv`"
    );

    // The header must not claim that the watcher has reached the revision.
    let header = head.header.map(|header| crate::pb::ResponseHeader {
        revision: 0,
        ..header
    });
    WatchOutput::Response(WatchResponse {
        header,
        canceled: true,
        cancel_reason,
        ..head
    })
}

/// How the events of a revision are sent.
enum SendMode {
    /// The first chunk has all events, so it is the only response.
    SingleChunk,
    /// Each chunk is a response.
    Fragments,
    /// One response is sent in several pieces, so that it is never in memory as a whole.
    Pieces,
    /// One response is built in memory. If it exceeds the budget for a response, the watcher is cancelled.
    Buffered,
}

impl SendMode {
    /// Chooses the mode after the first of `chunks` has been read.
    fn choose(chunks: &EventChunks<'_>, allows_pieces: bool) -> Self {
        if chunks.is_done() {
            Self::SingleChunk
        } else if chunks.watcher.request.fragment {
            Self::Fragments
        } else if allows_pieces {
            Self::Pieces
        } else {
            Self::Buffered
        }
    }
}

fn total_bytes(events: &[Event]) -> usize {
    events.iter().map(event_bytes).sum()
}

/// Returns the events of a watcher in a revision, or a response that cancels the watcher. `allows_pieces` is whether the
/// stream can send [`WatchOutput::Piece`].
pub fn send(
    call: EtcdCall,
    watch_id: i64,
    watcher: EtcdWatcher,
    revision: i64,
    allows_pieces: bool,
) -> MessageStream<WatchOutput> {
    let head = WatchResponse {
        header: call.header(timestamp(revision)),
        watch_id,
        ..WatchResponse::default()
    };
    let outputs = async_stream::try_stream! {
        let mut chunks = EventChunks::new(&call, &watcher, revision);
        let mut events = chunks.next().await?;
        let mode = SendMode::choose(&chunks, allows_pieces);
        match mode {
            SendMode::SingleChunk => {
                if !events.is_empty() {
                    yield WatchOutput::Response(WatchResponse { events, ..head });
                }
            }
            SendMode::Fragments => {
                // All responses but the last one are marked as fragments.
                while !chunks.is_done() {
                    yield WatchOutput::Response(WatchResponse { events, fragment: true, ..head.clone() });
                    events = chunks.next().await?;
                }
                yield WatchOutput::Response(WatchResponse { events, ..head });
            }
            SendMode::Pieces => {
                // The message begins with its length. So measure the events, and then read them again.
                let first_bytes = only_events(events).encoded_len();
                drop(call.take_response_memory());
                let events_bytes = first_bytes + chunks.measure().await?;
                let mut pieces = pieces(EventChunks::new(&call, &watcher, revision), head, events_bytes);
                while let Some(piece) = pieces.next().await {
                    yield piece?;
                }
            }
            SendMode::Buffered => {
                let max_bytes = call.api.max_response_bytes;
                while !chunks.is_done() && total_bytes(&events) <= max_bytes {
                    events.extend(chunks.next().await?);
                }
                if chunks.is_done() {
                    yield WatchOutput::Response(WatchResponse { events, ..head });
                } else {
                    yield cancellation(head, revision, max_bytes);
                }
            }
        }
    };
    Box::pin(outputs)
}

/// Sends one response in pieces: first `head` with the total length, and then each chunk. Concatenated protobuf messages
/// decode as one message with the events of all of them.
///
/// `left_bytes` is the size of the events, as measured by an earlier read. If a compaction has removed previous values
/// since then, the events no longer have the announced size, and the stream fails.
fn pieces(
    mut chunks: EventChunks<'_>,
    head: WatchResponse,
    mut left_bytes: usize,
) -> futures::stream::BoxStream<'_, Result<WatchOutput, Status>> {
    let size_bytes = head.encoded_len() + left_bytes;
    if size_bytes > MAX_FRAME_BYTES {
        return futures::stream::iter([Ok(cancellation(head, chunks.revision, MAX_FRAME_BYTES))])
            .boxed();
    }

    let first = first_piece(&head, left_bytes);
    let differs = || {
        errors::with_details(
            errors::timed_out(),
            "previous values were compacted while they were sent",
        )
    };
    Box::pin(async_stream::try_stream! {
        yield WatchOutput::Piece(first);
        while left_bytes > 0 {
            let piece = only_events(chunks.next().await?).encode_to_vec();
            if piece.is_empty() || piece.len() > left_bytes {
                Err(differs())?;
            }
            left_bytes -= piece.len();
            // Reading the chunk has reserved memory for its events. Only the encoded piece is left, so charge just its
            // size.
            let mut memory = chunks.call.take_response_memory();
            memory.shrink_to(piece.len());
            chunks.call.memory.charge_reserved(memory);
            yield WatchOutput::Piece(piece.into());
        }
    })
}
