//! Serves the calls over HTTP. gRPC and the JSON gateway share one port.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use serde_json::json;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use tonic::{Code, Status};

use crate::call::{EtcdApi, EtcdCall, MessageStream};
use crate::errors::OrStatus;
use crate::methods::{EtcdMethod, METHODS, MethodHandler};
use crate::node::EtcdRule;
use crate::wire::{RawRequest, RequestBuffer, WireFormat};
use crate::{cluster, errors};
use kvorum_memory::{Purpose, REQUEST_COPIES, Reservation};

/// The time within which a request must arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream can keep an incomplete message of this size without a time limit.
const MAX_IDLE_BYTES: usize = 1024;
/// The maximum size of a login. It is small, because anyone can send one.
const MAX_LOGIN_BYTES: usize = 16 * 1024;
/// The maximum size of a request in a `Watch` or `LeaseKeepAlive` stream. It has room for two keys.
const MAX_STREAMED_BYTES: usize = 32 * 1024;
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

impl EtcdApi {
    /// Handles an HTTP request.
    pub async fn handle(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let is_grpc = head
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()));
        let served = match is_grpc {
            // Otherwise, any web page could write to a node on the machine of its visitor.
            _ if head.headers.contains_key(header::ORIGIN) => {
                Err(Status::permission_denied("kvorum: requests from web pages are not allowed"))
            }
            true => self.serve_grpc(&head, body).await,
            false => Box::pin(self.serve_json(&head, body)).await,
        };
        count(served.as_ref().map_or_else(Status::code, |_| Code::Ok));
        served.unwrap_or_else(|status| match is_grpc {
            true => status.into_http(),
            false => json_response(http_status(status.code()), error_json(&status).to_string().into()),
        })
    }

    async fn serve_grpc(self: Arc<Self>, head: &Parts, body: Body) -> Result<Response<Body>, Status> {
        let path = head.uri.path();
        let method = METHODS.iter().find(|method| method.grpc_path == path);
        let method = method.ok_or_else(|| Status::unimplemented(format!("unknown method {path}")))?;
        self.serve(head, body, method, WireFormat::Grpc).await
    }

    async fn serve_json(self: Arc<Self>, head: &Parts, body: Body) -> Result<Response<Body>, Status> {
        let (status, json) = match head.uri.path() {
            "/version" => {
                self.admit(head, "/version", EtcdRule::AnyGrant, WireFormat::Grpc).await?;
                (StatusCode::OK, json!({ "etcdserver": cluster::VERSION, "etcdcluster": cluster::VERSION }))
            }
            "/health" => {
                match cluster::check_health(
                    &self.admit(head, "/health", EtcdRule::AnyGrant, WireFormat::Grpc).await?,
                )
                .await
                {
                    Some(_) => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
                    None => (
                        StatusCode::SERVICE_UNAVAILABLE,
                        json!({ "health": "false", "reason": "RAFT NO LEADER" }),
                    ),
                }
            }
            path => {
                let short =
                    path.strip_prefix("/v3beta").or_else(|| path.strip_prefix("/v3")).unwrap_or_default();
                let method = METHODS.iter().find(|method| method.json_paths.contains(&short));
                let found = method.and_then(|method| Some((method, WireFormat::json(method.grpc_path)?)));
                let (method, format) = found.ok_or_else(|| Status::not_found("Not Found"))?;
                if head.method == Method::POST {
                    return self.serve(head, body, method, format).await;
                }
                (StatusCode::METHOD_NOT_ALLOWED, error_json(&Status::unimplemented("Method Not Allowed")))
            }
        };
        Ok(json_response(status, json.to_string().into()))
    }

    async fn admit(
        self: Arc<Self>,
        head: &Parts,
        path: &'static str,
        rule: EtcdRule,
        format: WireFormat,
    ) -> Result<EtcdCall, Status> {
        let token = head.headers.get("token").or_else(|| head.headers.get(header::AUTHORIZATION));
        let token = token.map(|token| token.to_str().unwrap_or_default().trim_start_matches("Bearer "));
        let caller =
            self.node.admit(&head.extensions, token.filter(|token| !token.is_empty()), path, rule).await?;
        let requires_leader = head.headers.get("hasleader").is_some_and(|value| value == "true");
        Ok(EtcdCall::new(self, caller, format, requires_leader))
    }

    async fn serve(
        self: Arc<Self>,
        head: &Parts,
        body: Body,
        method: &'static EtcdMethod,
        format: WireFormat,
    ) -> Result<Response<Body>, Status> {
        let is_grpc = matches!(format, WireFormat::Grpc);
        let call = self.admit(head, method.grpc_path, method.rule, format.clone()).await?;
        let (stopping, memory) = (call.api.stopping.clone(), call.memory.reservation(Purpose::Requests));
        let max_bytes = match (method.rule, method.handler) {
            (EtcdRule::Login, _) => MAX_LOGIN_BYTES,
            (_, MethodHandler::Duplex(_)) => MAX_STREAMED_BYTES,
            _ => usize::MAX,
        };
        let requests = RequestReader { body, buffer: RequestBuffer::new(format), memory, max_bytes };
        let responses = match method.handler {
            MethodHandler::Unary(handler) => {
                let request = requests.only_message(&call).await?;
                return Ok(unary_response(is_grpc, handler(call, request).await?));
            }
            MethodHandler::Responses(handler) => {
                handler(call.clone(), requests.only_message(&call).await?).await?
            }
            MethodHandler::Duplex(handler) => handler(call, requests.into_stream()),
            MethodHandler::Unsupported(advice) => {
                return Err(Status::unimplemented(format!("kvorum: this call is not supported: {advice}")));
            }
        };
        let responses =
            responses.map(Some).chain(futures::stream::iter([None])).take_until(stopping.cancelled_owned());
        // If the node stops, the stream ends without the `None` that marks its regular end.
        let responses = responses.chain(futures::stream::iter([Some(Err(errors::stopped()))]));
        Ok(streamed_response(is_grpc, responses.boxed()))
    }
}

struct RequestReader {
    body: Body,
    buffer: RequestBuffer,
    /// The memory for `buffer`, which grows by doubling.
    memory: Reservation,
    max_bytes: usize,
}

impl RequestReader {
    async fn next(&mut self) -> Result<Option<RawRequest>, Status> {
        let mut deadline = None;
        loop {
            let message = self.buffer.next_message()?;
            if message.as_ref().map_or(self.buffer.size_bytes(), RawRequest::size_bytes) > self.max_bytes {
                return Err(errors::too_large());
            }
            if message.is_some() {
                return Ok(message);
            }
            self.memory.shrink_to(2 * self.buffer.size_bytes());
            // A stream may be idle, but a part of a large message must not occupy memory forever.
            let frame = if self.buffer.size_bytes() > MAX_IDLE_BYTES {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + REQUEST_TIMEOUT);
                timeout_at(deadline, self.body.frame()).await.map_err(|_| late())?
            } else {
                self.body.frame().await
            };
            let Some(frame) = frame else { return self.buffer.finish().map(|()| None) };
            if let Some(data) = frame?.data_ref() {
                self.memory.grow(2 * data.len()).or_status()?;
                self.buffer.extend(data);
            }
        }
    }

    /// Reads the request of a call that has only one. An empty body stands for a request with default values.
    async fn only_message(mut self, call: &EtcdCall) -> Result<Bytes, Status> {
        let read = async {
            let message = self.next().await?.unwrap_or_default();
            // Read to the end. Otherwise, the stream would be reset after the response.
            match self.body.frame().await.transpose()?.and_then(|frame| frame.into_data().ok()) {
                Some(rest) if !rest.trim_ascii().is_empty() => {
                    Err(Status::invalid_argument("kvorum: this call takes one request"))
                }
                _ => Ok(message),
            }
        };
        let message = tokio::time::timeout(REQUEST_TIMEOUT, read).await.map_err(|_| late())??;
        // The caller may have lost its permissions while the request was arriving.
        call.caller.check_valid().await.or_status()?;
        let Self { mut memory, .. } = self;
        let (kept_bytes, parsing_bytes) = (REQUEST_COPIES * message.size_bytes(), message.parsing_bytes);
        memory.resize(kept_bytes.max(2 * message.size_bytes() + parsing_bytes)).or_status()?;
        let parse = move || Ok((message.into_protobuf()?, memory));
        let (message, mut memory) = call.work(parsing_bytes, parse).await?;
        memory.shrink_to(kept_bytes);
        call.memory.keep(memory);
        Ok(message)
    }

    fn into_stream(self) -> MessageStream<Bytes> {
        let next = |mut reader: Self| async {
            let Some(message) = reader.next().await? else { return Ok(None) };
            // Many requests may have arrived at once.
            tokio::task::consume_budget().await;
            Ok(Some((message.into_protobuf()?, reader)))
        };
        futures::stream::try_unfold(self, next).boxed()
    }
}

fn late() -> Status {
    Status::deadline_exceeded("kvorum: the request has not arrived within a minute")
}

fn with_type(body: Body, content_type: HeaderValue) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

fn json_response(status: StatusCode, json: Bytes) -> Response<Body> {
    let mut response = with_type(Body::new(Full::new(json)), JSON);
    *response.status_mut() = status;
    response
}

fn unary_response(is_grpc: bool, response: Bytes) -> Response<Body> {
    if !is_grpc {
        return json_response(StatusCode::OK, response);
    }
    let frames = [Frame::data(response), Frame::trailers(success())].map(Ok::<_, Infallible>);
    with_type(Body::new(StreamBody::new(futures::stream::iter(frames))), GRPC)
}

fn success() -> HeaderMap {
    HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))])
}

/// Sends responses up to the first error or the first `None`. In JSON, each of them is a line.
fn streamed_response(
    is_grpc: bool,
    mut responses: futures::stream::BoxStream<'static, Option<Result<Bytes, Status>>>,
) -> Response<Body> {
    let frames = async_stream::stream! {
        while let Some(Some(response)) = responses.next().await {
            match response {
                Ok(response) => yield Frame::data(response),
                Err(status) if is_grpc => return yield Frame::trailers(status.into_http::<()>().into_parts().0.headers),
                Err(status) => return yield Frame::data(format!("{}\n", json!({ "error": error_json(&status) })).into()),
            }
        }
        if is_grpc {
            yield Frame::trailers(success());
        }
    };
    with_type(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))), if is_grpc { GRPC } else { JSON })
}

fn error_json(status: &Status) -> serde_json::Value {
    let mut json =
        json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    if let Some(details) = status.metadata().get(errors::DETAILS).and_then(|details| details.to_str().ok()) {
        json["kvorum_error"] = details.into();
    }
    json
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn count(code: Code) {
    let counter = |code: Code| metrics::counter!("kvorum_etcd_calls_total", "code" => format!("{code:?}"));
    static SUCCESSES: LazyLock<metrics::Counter> =
        LazyLock::new(|| metrics::counter!("kvorum_etcd_calls_total", "code" => "Ok"));
    if code == Code::Ok { SUCCESSES.increment(1) } else { counter(code).increment(1) }
}
