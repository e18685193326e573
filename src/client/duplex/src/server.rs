//! The side of a duplex connection that serves its call.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::future::{AbortHandle, Abortable};
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response, Version};

use crate::reader::{FrameReader, Received};
use crate::socket::{SharedSocket, Socket};
use crate::tuning::{CLIENT_SILENCE_LIMIT, HEAD_TIMEOUT, LINGER_TIMEOUT, NODE_HEARTBEAT_INTERVAL};
use crate::writer::FrameWriter;

/// The last [`FrameReader::silent_since`] of a request.
type SilentSince = Arc<Mutex<Option<Instant>>>;

/// Serves the call of a connection, whose preface has not been read yet.
///
/// # Errors
///
/// Why the connection has ended before its call.
pub async fn serve<F>(
    socket: impl Socket,
    handle: impl FnOnce(Request<Body>) -> F,
) -> Result<(), Status>
where
    F: Future<Output = Response<Body>>,
{
    let socket = SharedSocket::new(socket);
    let mut reader = FrameReader::new(socket.clone(), CLIENT_SILENCE_LIMIT);
    let mut writer = FrameWriter::new(socket.clone());

    let read_head = async {
        reader.read_preface().await?;
        writer.flush().await?;
        reader.read_head().await
    };
    let late = |_| Status::deadline_exceeded("the head of the call has not arrived in time");
    let head = timeout(HEAD_TIMEOUT, read_head).await.map_err(late)??;

    let (cancel, cancellation) = AbortHandle::new_pair();
    let silent_since = SilentSince::default();
    let mut request = Request::post(head.path)
        .version(Version::HTTP_2)
        .body(request_body(reader, silent_since.clone(), cancel))
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    *request.headers_mut() = head.metadata;

    let parts = stream::once(handle(request)).flat_map(response_parts);
    let push = |writer: &mut FrameWriter, part: &ResponsePart| match part {
        ResponsePart::Metadata(metadata) => writer.push_head("", metadata),
        ResponsePart::Data(data) => writer.push_data(data),
    };

    // A heartbeat confirms that something has arrived since the previous one. While the handler doesn't read, the node
    // can't tell, and sends it anyway.
    let mut sent_at = Instant::now();
    let is_heartbeat_due = || {
        let is_due = silent_since.lock().is_none_or(|since| since >= sent_at);
        if is_due {
            sent_at = Instant::now();
        }
        is_due
    };
    Abortable::new(
        writer.send_each(parts, NODE_HEARTBEAT_INTERVAL, is_heartbeat_due, push),
        cancellation,
    )
    .await
    .map_err(|_| Status::cancelled("the client has gone"))??;

    timeout(LINGER_TIMEOUT, linger(socket))
        .await
        .map_err(|_| Status::deadline_exceeded("the client has not closed the connection"))?
}

/// Returns the body of the request. When the connection fails, it also cancels the call.
fn request_body(mut reader: FrameReader, silent_since: SilentSince, cancel: AbortHandle) -> Body {
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        if cancel.is_aborted() {
            return std::task::Poll::Ready(None);
        }
        let polled = reader.poll_next(context);
        *silent_since.lock() = reader.silent_since();
        polled.map(|received| {
            let status = match received {
                Ok(Received::Data(data)) => return Some(Ok(Frame::data(data))),
                Ok(Received::Head(_)) => Status::invalid_argument("a request has only one head"),
                Err(status) => status,
            };
            cancel.abort();
            Some(Err(status))
        })
    })))
}

enum ResponsePart {
    Metadata(HeaderMap),
    Data(Bytes),
}

fn response_parts(response: Response<Body>) -> impl futures::Stream<Item = ResponsePart> {
    let (head, body) = response.into_parts();
    let mut metadata = head.headers;
    // A proxy reports its own failures with the status of HTTP.
    if !head.status.is_success() && !metadata.contains_key(Status::GRPC_STATUS) {
        metadata = trailers(Status::unavailable(format!(
            "received the HTTP status {}",
            head.status
        )));
    }

    let parts = stream::unfold(Some(BodyStream::new(body)), async |frames| {
        let mut frames = frames?;
        Some(match frames.next().await?.map(Frame::into_data) {
            Ok(Ok(data)) => (ResponsePart::Data(data), Some(frames)),
            Ok(Err(frame)) => (ResponsePart::Metadata(frame.into_trailers().ok()?), None),
            Err(status) => (ResponsePart::Metadata(trailers(status)), None),
        })
    });
    stream::iter([ResponsePart::Metadata(metadata)]).chain(parts)
}

fn trailers(status: Status) -> HeaderMap {
    status.into_http::<()>().into_parts().0.headers
}

/// Ends the stream, and discards what the client still sends. Closing a socket with unread data would reset the
/// connection, and could lose the last replies.
async fn linger(socket: SharedSocket) -> Result<(), Status> {
    poll_fn(|context| socket.poll_shutdown(context)).await?;
    let mut discarded = BytesMut::with_capacity(16 * 1024);
    while poll_fn(|context| socket.poll_read(context, &mut discarded)).await? > 0 {
        discarded.clear();
    }
    Ok(())
}
