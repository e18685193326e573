//! The side of a duplex connection that makes its call.

use std::future::poll_fn;
use std::time::Duration;

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_TYPE, TE};
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::HEADER_BYTES;
use crate::reader::{FrameReader, Received};
use crate::socket::{SharedSocket, Socket};
use crate::tuning::BRIDGE_BYTES;
use crate::writer::FrameWriter;
use kvorum_protocol::convert;
use kvorum_tls::{Dial, connection_error};
use kvorum_types::{Error, Result};

/// Begins the call `path` on a new connection. It fails once the node has been silent for `silence_limit`, which must be a few
/// seconds. The caller must send [heartbeats](FrameWriter::push_heartbeat).
///
/// # Errors
///
/// See [`connection_error`]. A refusal of the call is reported by [`ReplyReader::metadata`].
pub async fn open(
    dial: &Dial,
    path: &str,
    mut metadata: HeaderMap,
    silence_limit: Duration,
) -> Result<(FrameWriter, ReplyReader)> {
    metadata.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata.insert(TE, HeaderValue::from_static("trailers"));

    if let Some(socket) = dial.duplex_socket().await? {
        match begin(socket, path, &metadata, silence_limit).await {
            Ok(call) => return Ok(call),
            Err(status) => tracing::debug!(
                reason = status.message(),
                "no duplex connection; using HTTP/2"
            ),
        }
    }

    let channel = dial.channel().await?;
    let (socket, bridge) = tokio::io::duplex(BRIDGE_BYTES);
    tokio::spawn(async move {
        if let Err(status) = crate::serve(bridge, |request| forward(channel.clone(), request)).await
        {
            tracing::debug!(reason = status.message(), "a call over HTTP/2 has ended");
        }
    });
    let call = begin(socket, path, &metadata, silence_limit).await;
    call.map_err(|status| Error::unavailable(status.message()))
}

/// Like [`open`], on a socket to a node.
///
/// # Errors
///
/// If the socket fails, or the other side speaks another protocol.
pub async fn begin(
    socket: impl Socket,
    path: &str,
    metadata: &HeaderMap,
    silence_limit: Duration,
) -> Result<(FrameWriter, ReplyReader), Status> {
    let socket = SharedSocket::new(socket);
    let mut writer = FrameWriter::new(socket.clone());
    writer.push_head(path, metadata);
    writer.flush().await?;

    let mut frames = FrameReader::new(socket, silence_limit);
    frames.read_preface().await?;
    let reader = ReplyReader {
        frames,
        rest: Bytes::new(),
    };
    Ok((writer, reader))
}

async fn forward(channel: Channel, request: Request<Body>) -> Response<Body> {
    let response = channel.oneshot(request).await;
    response.unwrap_or_else(|error| convert::error_to_status(&connection_error(&error)).into_http())
}

/// Reads the response of a call. Its futures are not cancel safe.
pub struct ReplyReader {
    frames: FrameReader,
    /// Data that has arrived, but has not been used yet.
    rest: Bytes,
}

impl ReplyReader {
    /// Waits for the head of the response, which precedes the messages.
    ///
    /// # Errors
    ///
    /// The status with which the call was refused.
    pub async fn metadata(&mut self) -> Result<HeaderMap, Status> {
        let metadata = self.frames.read_head().await?.metadata;
        match Status::from_header_map(&metadata) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => Ok(metadata),
        }
    }

    /// Returns the next message, or `None` if the call has ended with success. Calls `on_progress` whenever a part of a
    /// message has arrived.
    pub async fn message<M: Message + Default>(
        &mut self,
        max_bytes: usize,
        on_progress: impl Fn(),
    ) -> Result<Option<M>, Status> {
        let mut prefix = [0; HEADER_BYTES];
        for (nth, byte) in prefix.iter_mut().enumerate() {
            if self.rest.is_empty() && !self.fill().await? {
                return if nth == 0 {
                    Ok(None)
                } else {
                    Err(incomplete())
                };
            }
            *byte = self.rest.get_u8();
        }
        let [compression, size @ ..] = prefix;
        let size_bytes = u32::from_be_bytes(size) as usize;
        if compression != 0 || size_bytes > max_bytes {
            return Err(Status::out_of_range(format!(
                "a reply is compressed, or its {size_bytes} bytes exceed the limit of {max_bytes}"
            )));
        }

        // The message gets a buffer of its own, because the application may keep a slice of it.
        let mut encoded = Vec::with_capacity(size_bytes);
        while encoded.len() < size_bytes {
            if self.rest.is_empty() {
                on_progress();
                if !self.fill().await? {
                    return Err(incomplete());
                }
            }
            let part_bytes = self.rest.len().min(size_bytes - encoded.len());
            encoded.extend_from_slice(&self.rest[..part_bytes]);
            self.rest.advance(part_bytes);
        }
        let message = M::decode(Bytes::from(encoded));
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// Waits for more data. Returns `false` if the call has ended with success.
    async fn fill(&mut self) -> Result<bool, Status> {
        // An empty slice would keep the reader from reusing its buffer.
        self.rest = Bytes::new();
        match poll_fn(|context| self.frames.poll_next(context)).await? {
            Received::Data(data) => {
                self.rest = data;
                Ok(true)
            }
            Received::Head(trailers) => match Status::from_header_map(&trailers.metadata) {
                Some(status) if status.code() == Code::Ok => Ok(false),
                Some(status) => Err(status),
                None => Err(Status::internal("the call has ended without a status")),
            },
        }
    }
}

fn incomplete() -> Status {
    Status::internal("the call has ended within a message")
}
