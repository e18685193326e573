//! The tower layers through which every request passes, on every port. From the outside to the inside:
//!
//! ```text
//! limit_memory -> enforce_deadline -> compress_http -> PortHandler
//! ```
//!
//! Each layer is a function that wraps an `inner` service. `Either` lets it return one of two types of futures.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http_body::Body as _;
use http_body_util::{BodyExt, Full};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceBuilder, service_fn};

use crate::call::{CallHead, GatewayNode};
use crate::gzip;
use crate::tuning::MIN_COMPRESSED_BYTES;
use kvorum_memory::CallMemory;

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The API of a port.
pub trait PortHandler: Send + Sync + 'static {
    /// Returns the node within whose memory limit a request runs. Without one, it has no limit.
    fn node(&self, head: &CallHead) -> Option<&Arc<dyn GatewayNode>>;

    /// Handles a request. It must [`admit`](crate::admit) the call before it reads the body.
    fn handle(
        self: Arc<Self>,
        head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>>;
}

type PortRequest = (Box<CallHead>, Body);

/// An alias for the bounds that all layers share. The services are always ready, so `poll_ready` is never called:
/// overload is refused during admission, when the caller is known.
pub trait PortService:
    Service<PortRequest, Response = Response<Body>, Error = !, Future: Send + 'static>
    + Clone
    + Send
    + 'static
{
}

impl<S: Clone + Send + 'static> PortService for S where
    S: Service<PortRequest, Response = Response<Body>, Error = !, Future: Send + 'static>
{
}

/// Wraps a handler in all layers.
pub fn stack(handler: Arc<dyn PortHandler>) -> impl PortService {
    let for_memory_layer = handler.clone();
    ServiceBuilder::new()
        .layer_fn(|inner| limit_memory(for_memory_layer.clone(), inner))
        .layer_fn(enforce_deadline)
        .layer_fn(compress_http)
        .service_fn(move |(head, body): PortRequest| {
            handler.clone().handle(head, body).map(Ok::<_, !>)
        })
}

/// Runs a call, and sends its response, within the node's memory limit.
fn limit_memory<S: PortService>(handler: Arc<dyn PortHandler>, mut inner: S) -> impl PortService {
    service_fn(move |(head, body): PortRequest| {
        let node = handler.node(&head).cloned();
        let is_grpc = head.is_grpc();

        // `admit` later assigns an unopened call to its caller's account. The default `CallMemory` counts nothing.
        let call = if node.is_some() {
            CallMemory::unopened()
        } else {
            CallMemory::default()
        };

        // Both creating and polling the inner future belong to the call.
        let handled = call.enter(|| inner.call((head, body)));
        call.clone().scope(handled).map(move |Ok(response)| {
            let Some(node) = node else {
                return Ok::<_, !>(response);
            };

            // A call that was not admitted has no account, so its response counts for the node.
            let account = call
                .account()
                .unwrap_or(node.memory().node_account())
                .clone();
            Ok(response.map(|body| node.responses().send(body, call, account, is_grpc)))
        })
    })
}

/// Cancels a call whose response has not begun when its deadline passes.
fn enforce_deadline<S: PortService>(mut inner: S) -> impl PortService {
    service_fn(move |(mut head, body): PortRequest| {
        let timeout = head.header(&GRPC_TIMEOUT).and_then(parse_timeout);
        head.deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let Some(deadline) = head.deadline else {
            return Either::Left(inner.call((head, body)));
        };
        let is_grpc = head.is_grpc();
        let handled = inner.call((head, body));
        let with_timeout = async move {
            // `timeout_at` would start the call even after the deadline.
            if Instant::now() < deadline
                && let Ok(response) = timeout_at(deadline, handled).await
            {
                return response;
            }
            Ok(timeout_response(is_grpc))
        };
        Either::Right(with_timeout.boxed())
    })
}

fn timeout_response(is_grpc: bool) -> Response<Body> {
    let status = deadline_exceeded();
    if is_grpc {
        status.into_http()
    } else {
        refusal(StatusCode::GATEWAY_TIMEOUT, status.message())
    }
}

pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded(
        "the deadline has passed. Changes that the call has requested may have taken effect",
    )
}

/// Parses the header `grpc-timeout`: a number and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let digit_count = text.len().checked_sub(1)?;
    let (digits, unit) = text.split_at_checked(digit_count)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

/// Implements `content-encoding` and `accept-encoding`. gRPC compresses each message instead.
fn compress_http<S: PortService>(mut inner: S) -> impl PortService {
    service_fn(move |(head, body): PortRequest| {
        if head.is_grpc() {
            return Either::Left(inner.call((head, body)));
        }
        let compresses = gzip::is_accepted(head.header(header::ACCEPT_ENCODING));
        let handled = match head.header(header::CONTENT_ENCODING) {
            None | Some("identity") => Some(inner.call((head, body))),
            Some("gzip") => Some(inner.call((head, gzip::decompress_body(body)))),
            Some(_) => None,
        };

        let respond = async move {
            let Some(handled) = handled else {
                return Ok(refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, ONLY_GZIP));
            };
            let mut response = handled.await?;
            if compresses {
                response = compress_response(response).await;
            }
            Ok::<_, !>(response)
        };
        Either::Right(respond.boxed())
    })
}

pub const ONLY_GZIP: &str = "this compression is not supported. Nothing was done: use gzip";

async fn compress_response(response: Response<Body>) -> Response<Body> {
    // A streamed response has no exact size, and is not compressed.
    let size_bytes = response.size_hint().exact().unwrap_or(0);
    if size_bytes < MIN_COMPRESSED_BYTES as u64 {
        return response;
    }
    // Errors and static files need no credentials, so they must stay cheap.
    let is_admitted = CallMemory::current().account().is_some();
    if !response.status().is_success() || !is_admitted {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let mut data = match body.collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(status) => return refusal(StatusCode::INTERNAL_SERVER_ERROR, status.message()),
    };
    if let Some(compressed) = gzip::compress(data.clone(), 0).await {
        data = compressed.into();
        head.headers.remove(header::CONTENT_LENGTH);
        head.headers
            .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        head.headers
            .append(header::VARY, header::ACCEPT_ENCODING.into());
    }
    Response::from_parts(head, Body::new(Full::new(data)))
}

fn refusal(code: StatusCode, message: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(message.to_owned()));
    *response.status_mut() = code;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_a_unit() {
        let parsed = ["70S", "1500m", "99999999H", "S", "", "5é"]
            .map(|text| parse_timeout(text).map(|it| it.as_millis()));
        assert_eq!(
            parsed,
            [
                Some(70_000),
                Some(1_500),
                Some(99_999_999 * 3_600_000),
                None,
                None,
                None
            ]
        );
    }
}
