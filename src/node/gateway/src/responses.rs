//! Sends the responses of all ports, counts their memory, and cancels those that their clients don't read.
//!
//! The HTTP server asks for the next part of a response only when it has room for it. So a stream that isn't read is
//! paused. The server can't give back a part that it has taken, so it gets large messages in small pieces. The rest
//! stays here, where it can be dropped together with the call. After half a message, gRPC requires clients to report
//! `INTERNAL`, so they don't see the reason for that cancellation.
//!
//! ```text
//! Open ── unread for too long ──> Cancelled ── the server polls, and gets the error ──> Ended
//! ```

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::tuning::{RESPONSE_PIECE_BYTES, SHORTAGE_TIMEOUT, UNREAD_TIMEOUT};
use kvorum_memory::{CallMemory, MemoryAccount, Purpose};
use kvorum_protocol::convert;
use kvorum_types::Error;

/// The responses that a node is sending.
#[derive(Default)]
pub struct InFlightResponses(Mutex<Vec<Weak<Mutex<ResponseState>>>>);

enum ResponseState {
    Open(InFlightResponse),
    /// Cancelled after this time without progress. The client has not been told yet.
    Cancelled(Duration),
    Ended,
}

struct InFlightResponse {
    source: Body,
    /// The part of a large message that the server has not taken yet.
    rest: Bytes,
    call: CallMemory,
    account: MemoryAccount,
    /// When the server took the last piece, unless it has asked for more since.
    unread_since: Option<Instant>,
}

impl InFlightResponses {
    /// Wraps the body of a response. It is polled as part of `call`, and its memory counts towards `account`.
    pub fn send(
        &self,
        source: Body,
        call: CallMemory,
        account: MemoryAccount,
        is_grpc: bool,
    ) -> Body {
        if source.is_end_stream() {
            return source;
        }
        let open = InFlightResponse {
            source,
            rest: Bytes::new(),
            call,
            account,
            unread_since: None,
        };
        let state = Arc::new(Mutex::new(ResponseState::Open(open)));
        self.register(&state);
        Body::new(CountedBody { state, is_grpc })
    }

    fn register(&self, state: &Arc<Mutex<ResponseState>>) {
        let mut all = self.0.lock();

        // When the list is full, remove the responses that have ended. Keep room for as many as remain, so that this
        // costs constant time for each response.
        if all.len() == all.capacity() {
            all.retain(|state| state.strong_count() > 0);
            let count = all.len();
            all.reserve(count);
        }
        all.push(Arc::downgrade(state));
    }

    /// Cancels the responses that have not been read for too long. Returns their number.
    pub fn cancel_unread(&self, now: Instant, is_memory_short: bool) -> u64 {
        let timeout = if is_memory_short {
            SHORTAGE_TIMEOUT
        } else {
            UNREAD_TIMEOUT
        };
        let all: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let mut count = 0;
        for response in &all {
            // A response that is locked is being polled.
            let Some(mut state) = response.try_lock() else {
                continue;
            };
            if let ResponseState::Open(open) = &*state
                && let Some(since) = open.unread_since
                && now.saturating_duration_since(since) >= timeout
            {
                *state = ResponseState::Cancelled(timeout);
                count += 1;
            }
        }
        count
    }
}

impl InFlightResponse {
    /// Returns the next piece of the current message, or the next frame of the source if that message is complete.
    fn poll_piece(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.unread_since = None;
        if !self.rest.is_empty() {
            let piece = self.take_piece();
            return self.hand_out(piece);
        }

        // Get the next message. Trailers, an error and the end of the body are passed on unchanged.
        let poll_source = || Pin::new(&mut self.source).poll_frame(context);
        let frame = match ready!(self.call.enter(poll_source)) {
            Some(Ok(frame)) => frame,
            error_or_end => return Poll::Ready(error_or_end),
        };
        let message = match frame.into_data() {
            Ok(message) => message,
            Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
        };

        // So far, the call was charged for the results from which the message was encoded. From now on, the encoded
        // message counts instead.
        let message = self.count(message);
        self.call.release_charges();

        if message.len() <= RESPONSE_PIECE_BYTES {
            return self.hand_out(message);
        }
        self.rest = message;
        let piece = self.take_piece();
        self.hand_out(piece)
    }

    /// Removes up to [`RESPONSE_PIECE_BYTES`] from the front of `rest`, and returns them with their own memory reservation.
    fn take_piece(&mut self) -> Bytes {
        // Copy the piece. A slice would keep the whole message in memory after a cancellation.
        let piece_bytes = self.rest.len().min(RESPONSE_PIECE_BYTES);
        let piece = Bytes::copy_from_slice(&self.rest[..piece_bytes]);
        self.rest.advance(piece.len());
        if self.rest.is_empty() {
            // An empty slice still refers to the whole message.
            self.rest = Bytes::new();
        }
        self.count(piece)
    }

    /// Gives a piece to the server. The response counts as unread until the server polls again.
    fn hand_out(&mut self, piece: Bytes) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.unread_since = Some(Instant::now());
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    /// Returns `data` with a reservation attached, so that its size counts towards `account` until it is dropped.
    fn count(&self, data: Bytes) -> Bytes {
        let mut memory = self.account.reservation(Purpose::Responses);
        memory.force_size(data.len());
        memory.attach(data)
    }
}

struct CountedBody {
    state: Arc<Mutex<ResponseState>>,
    is_grpc: bool,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.state.lock();
        match &mut *state {
            ResponseState::Open(open) => open.poll_piece(context),
            ResponseState::Cancelled(timeout) => {
                let status = cancelled(*timeout);
                *state = ResponseState::Ended;
                Poll::Ready(Some(if self.is_grpc {
                    Ok(trailers(status))
                } else {
                    Err(status)
                }))
            }
            ResponseState::Ended => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &*self.state.lock() {
            ResponseState::Open(open) => open.rest.is_empty() && open.source.is_end_stream(),
            ResponseState::Cancelled(_) | ResponseState::Ended => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &*self.state.lock() {
            ResponseState::Open(open) if open.rest.is_empty() => open.source.size_hint(),
            _ => SizeHint::new(),
        }
    }
}

/// Returns the frame that ends a gRPC response with a status.
pub fn trailers(status: Status) -> Frame<Bytes> {
    let mut headers = status.into_http::<()>().into_parts().0.headers;
    headers.remove("content-type");
    Frame::trailers(headers)
}

fn cancelled(timeout: Duration) -> Status {
    let status = convert::error_to_status(&Error::undetermined(format!(
        "the node cancelled this call, because the client has not read its response for {} s. Changes that the call \
         has requested may have taken effect. Read responses as they arrive, and resume streams after the last \
         complete message",
        timeout.as_secs()
    )));
    Status::with_metadata(
        Code::ResourceExhausted,
        status.message(),
        status.metadata().clone(),
    )
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};

    use super::*;
    use kvorum_memory::MemoryLimit;

    #[tokio::test]
    async fn an_unread_response_is_cancelled_and_its_memory_is_returned() {
        let limit = MemoryLimit::new(1 << 30);
        let responses = InFlightResponses::default();
        let source = Body::new(Full::new(Bytes::from(vec![0; 1 << 20])));
        let mut body = responses.send(
            source,
            CallMemory::default(),
            limit.connection_account(),
            true,
        );
        assert_eq!(
            responses.cancel_unread(Instant::now() + UNREAD_TIMEOUT, true),
            0,
            "nothing was sent yet"
        );
        let piece = body.frame().await;
        assert_eq!(
            limit.used_bytes(Purpose::Responses),
            (1 << 20) + RESPONSE_PIECE_BYTES
        );
        let later = Instant::now() + SHORTAGE_TIMEOUT;
        assert_eq!(
            [false, true].map(|is_short| responses.cancel_unread(later, is_short)),
            [0, 1]
        );
        drop(piece);
        assert_eq!(limit.used_bytes(Purpose::Responses), 0);
        let trailers = body
            .frame()
            .await
            .expect("a frame")
            .expect("no error")
            .into_trailers();
        let status = Status::from_header_map(&trailers.expect("trailers")).expect("a status");
        assert!(
            status
                .message()
                .contains("has not read its response for 10 s"),
            "{status}"
        );
    }
}
