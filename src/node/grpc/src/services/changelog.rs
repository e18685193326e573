//! The public changelog service, for callers in any language. Requests are handled by the node's internal
//! client, which sends them to the right nodes.

use std::sync::Arc;

use futures::Stream;

use crate::tuning::{MAX_EVENTS_MESSAGE_BYTES, MAX_MESSAGE_EVENTS};
use kvorum_client::{
    ChangeEvent, ChangeStream, Cursor, Delivery, Oversized, Since, SubscribeOptions,
};
use kvorum_gateway::{
    CallRoute, ConcurrencyLimit, GrpcMethod, GrpcService, QuotaPermit, ServiceCall,
    default_to_header_id, refuse_request_id, required,
};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::v1::subscribe_request::From;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{BeforeImage, Changes, Error, Result, limits};

/// Events of up to this size fit into 4 MiB, the default limit of gRPC libraries for messages.
const PORTABLE_EVENT_BYTES: usize = 4 * 1024 * 1024 - 16 * 1024;

const MAX_STREAMS: u32 = 1024;

type ChangelogCall = ServiceCall<Arc<ConcurrencyLimit>>;

pub fn methods() -> Vec<GrpcMethod> {
    let streams = Arc::new(ConcurrencyLimit::new("change streams", MAX_STREAMS));
    GrpcService::new("kvorum.v1.Changelog", CallRoute::DATA, streams)
        .stream("Subscribe", subscribe)
        .unary("OpenConsumer", open_consumer)
        .unary("Acknowledge", acknowledge)
        .unary("ListConsumers", list_consumers)
        .unary("DropConsumer", drop_consumer)
        .finish()
}

async fn open_consumer(
    call: ChangelogCall,
    request: v1::OpenConsumerRequest,
) -> Result<v1::ConsumerRecord> {
    let mut open = required(request.open, "open")?;
    default_to_header_id(&mut open.opening, request.header.as_ref())?;

    let client = call.client_for(request.header).await?;
    let mut records = client
        .connection()
        .consumer_request(What::Open(open))
        .await?;
    records
        .pop()
        .ok_or_else(|| Error::corrupt("the opened consumer is missing in the reply"))
}

async fn acknowledge(
    call: ChangelogCall,
    request: v1::AcknowledgeRequest,
) -> Result<v1::AcknowledgeReply> {
    let acknowledge = What::Acknowledge(required(request.acknowledge, "acknowledge")?);
    let client = call.client_for(request.header).await?;
    client.connection().consumer_request(acknowledge).await?;
    Ok(v1::AcknowledgeReply {})
}

async fn list_consumers(
    call: ChangelogCall,
    request: v1::ListConsumersRequest,
) -> Result<v1::ListConsumersReply> {
    let client = call.client_for(request.header).await?;
    let statuses = client.connection().consumers().await?;
    let consumers = statuses.into_iter().map(|status| v1::Consumer {
        record: Some(status.record),
        lag_ms: status.lag_ms,
        lag_entries: status.lag_entries,
        truncated: status.truncated,
    });
    Ok(v1::ListConsumersReply {
        consumers: consumers.collect(),
    })
}

async fn drop_consumer(
    call: ChangelogCall,
    request: v1::DropConsumerRequest,
) -> Result<v1::DropConsumerReply> {
    let advice = "call `ListConsumers` before you repeat the request";
    refuse_request_id(request.header.as_ref(), advice)?;

    let client = call.client_for(request.header).await?;
    let existed = client.consumers().delete(&request.name).await?;
    Ok(v1::DropConsumerReply { existed })
}

async fn subscribe(
    call: ChangelogCall,
    request: v1::SubscribeRequest,
) -> Result<impl Stream<Item = Result<v1::SubscribeReply>>> {
    let permit = call.state.admit()?;
    let since = start_position(request.from)?;
    let ranges = convert::subscribed_ranges(request.ranges, request.prefixes)?;
    let mut options = SubscribeOptions::ranges(ranges).since(since);
    options.before_images = request.before_images;

    let client = call.client_for(request.header).await?;
    let changes =
        client.subscribe_bounded(options, limits::MAX_STREAMED_CHANGES, Oversized::Fail)?;
    Ok(reply_stream(changes, permit, call.node.stopping().clone()))
}

fn start_position(from: Option<From>) -> Result<Since> {
    match from {
        Some(From::Cursor(cursor)) => Ok(Since::Cursor(Cursor::decode(&cursor)?)),
        Some(From::AfterTs(ts)) => Ok(Since::Timestamp(validate::timestamp("after_ts", ts)?)),
        Some(From::Scan(true)) => Ok(Since::Scan),
        Some(From::Oldest(true)) => Ok(Since::Oldest),
        Some(From::Now(true)) | None => Ok(Since::Now),
        Some(From::Scan(false) | From::Oldest(false) | From::Now(false)) => Err(Error::invalid(
            "the start position is set to false; set one of scan, oldest and now to true, or set \
             cursor or after_ts",
        )),
    }
}

/// Returns the events of a subscription, combined into messages. Only one message is prepared at a time, so
/// that events don't pile up in memory if the client reads slowly.
fn reply_stream(
    mut changes: ChangeStream,
    permit: QuotaPermit,
    stopping: tokio_util::sync::CancellationToken,
) -> impl Stream<Item = Result<v1::SubscribeReply>> + Send {
    let stopped = || Error::unavailable("the node is stopping; subscribe at another node");
    async_stream::try_stream! {
        let _permit = permit;
        // The event that didn't fit into the previous message, or the error that followed its events.
        let mut pending: Option<Result<SizedEvent>> = None;
        loop {
            let next = match pending.take() {
                Some(next) => next,
                None => tokio::select! {
                    next = changes.recv() => next.map(event_to_proto),
                    () = stopping.cancelled() => Err(stopped()),
                },
            };
            let first = next?;
            let FilledMessage { events, leftover } = fill_message(first, &mut changes);
            pending = leftover;
            yield v1::SubscribeReply { events };
        }
    }
}

struct FilledMessage {
    events: Vec<v1::ChangeEvent>,
    /// An event that didn't fit, or an error. It was already taken from the stream, so it must be sent next.
    leftover: Option<Result<SizedEvent>>,
}

/// Begins a message with `first`, and adds the events that are available without waiting, until the message is full.
fn fill_message(first: SizedEvent, changes: &mut ChangeStream) -> FilledMessage {
    let mut size_bytes = first.size_bytes;
    let mut events = vec![first.event];
    let mut leftover = None;
    while events.len() < MAX_MESSAGE_EVENTS && size_bytes < MAX_EVENTS_MESSAGE_BYTES {
        let Some(next) = changes.try_recv() else {
            break;
        };
        match next.map(event_to_proto) {
            Ok(next) if size_bytes + next.size_bytes <= MAX_EVENTS_MESSAGE_BYTES => {
                size_bytes += next.size_bytes;
                events.push(next.event);
            }
            too_large_or_error => {
                leftover = Some(too_large_or_error);
                break;
            }
        }
    }
    FilledMessage { events, leftover }
}

/// Omits some of the previous values in a transaction if all of them together are too large for one message.
/// Each shard limits the size of the previous values in its part of the transaction, but the parts of several
/// shards can exceed the limit together. If a transaction fits into the default limit of gRPC libraries without
/// its previous values, it also fits with those that remain.
fn omit_large_before_images(changes: &mut Changes) {
    let before_bytes = changes.changes.iter().map(|change| match &change.before {
        BeforeImage::Value(value) => value.len(),
        BeforeImage::NotRequested | BeforeImage::Absent | BeforeImage::TooLarge => 0,
    });
    let other_bytes = changes.encoded_bytes() - before_bytes.sum::<usize>();

    // A transaction that is too large for those libraries anyway has only the usual limit.
    let mut budget_bytes = limits::MAX_BEFORE_IMAGE_BYTES;
    if other_bytes <= PORTABLE_EVENT_BYTES {
        budget_bytes = budget_bytes.min(PORTABLE_EVENT_BYTES - other_bytes);
    }
    for change in &mut changes.changes {
        if let BeforeImage::Value(value) = &change.before {
            match budget_bytes.checked_sub(value.len()) {
                Some(rest) => budget_bytes = rest,
                None => change.before = BeforeImage::TooLarge,
            }
        }
    }
}

struct SizedEvent {
    event: v1::ChangeEvent,
    /// The size of its data.
    size_bytes: usize,
}

fn event_to_proto(delivery: Delivery) -> SizedEvent {
    use v1::change_event::Event as Proto;

    let cursor = delivery.cursor().encode();
    let mut size_bytes = 0;
    let event = match delivery.event {
        ChangeEvent::Row(row) => {
            size_bytes = row.key.len() + row.record.value.len();
            Proto::Row(v1::Row {
                key: row.key,
                record: Some(convert::record_to_proto(row.record)),
            })
        }
        ChangeEvent::Changes(mut changes) => {
            omit_large_before_images(&mut changes);
            size_bytes = changes.encoded_bytes();
            Proto::Changes(convert::changes_to_proto(changes))
        }
        ChangeEvent::Progress(ts) => Proto::ProgressTs(ts.0),
    };

    let event = v1::ChangeEvent {
        event: Some(event),
        cursor,
    };
    SizedEvent { event, size_bytes }
}
