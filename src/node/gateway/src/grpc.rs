//! The table of the methods of a gRPC API, and the steps of each call.
//!
//! ```text
//! check the encoding -> find the method -> admit -> receive the request -> run the handler -> send the replies
//! ```
//!
//! A *dialect* has the errors and settings that differ between kvorum's own API and the APIs of other systems.
//!
//! Handlers take and return encoded messages. So this code is compiled only once, and not for each method.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::Response;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;

use crate::call::{AdmittedCall, CallHead, GatewayNode, admit};
use crate::caller::{Credential, Principal};
use crate::gzip;
use crate::layers::{ONLY_GZIP, PortHandler, deadline_exceeded};
use crate::messages::{GrpcDialect, MessageReader, MessageStream, compress_frame};
use crate::overload::CallClass;
use crate::responses::trailers;
use crate::route::{AccessPolicy, CallRoute, MAX_LOGIN_BYTES};

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GZIP: HeaderValue = HeaderValue::from_static("gzip");
const SUCCESS: HeaderValue = HeaderValue::from_static("0");

/// The encoded replies to a call, each with its frame header.
pub enum GrpcReplies {
    One(Bytes),
    /// Ends after the first error.
    Stream(MessageStream<Bytes>),
    /// The consecutive pieces of one reply that is too large for the memory. It is never compressed.
    Pieces(MessageStream<Bytes>),
}

pub type HandlerFuture = BoxFuture<'static, Result<GrpcReplies, Status>>;

pub enum MethodHandler {
    /// Takes one request, for which the memory has been reserved.
    Single(Box<dyn Fn(Arc<AdmittedCall>, Bytes) -> HandlerFuture + Send + Sync>),
    /// Reads a stream of requests.
    Streaming(Box<dyn Fn(Arc<AdmittedCall>, MessageReader) -> HandlerFuture + Send + Sync>),
}

pub struct GrpcMethod {
    /// For example `/kvorum.v1.Kv/Put`.
    pub path: String,
    pub route: CallRoute,
    pub max_request_bytes: usize,
    pub handler: MethodHandler,
}

/// All methods of a port.
pub struct GrpcApi {
    pub node: Arc<dyn GatewayNode>,
    dialect: &'static GrpcDialect,
    methods: HashMap<String, GrpcMethod, foldhash::fast::FixedState>,
    successes: Option<metrics::Counter>,
}

impl GrpcApi {
    /// # Panics
    ///
    /// If two methods have the same path.
    pub fn new(
        node: Arc<dyn GatewayNode>,
        dialect: &'static GrpcDialect,
        methods: Vec<GrpcMethod>,
    ) -> Arc<Self> {
        let successes = dialect
            .metric
            .map(|name| metrics::counter!(name, "code" => "Ok"));
        let mut api = Self {
            node,
            dialect,
            methods: HashMap::default(),
            successes,
        };
        for mut method in methods {
            assert!(
                !api.methods.contains_key(&method.path),
                "two methods have the path {}",
                method.path
            );
            if method.route.rule == AccessPolicy::Login {
                method.max_request_bytes = MAX_LOGIN_BYTES;
            }
            api.methods.insert(method.path.clone(), method);
        }
        Arc::new(api)
    }

    pub fn method(&self, path: &str) -> Result<&GrpcMethod, Status> {
        self.methods
            .get(path)
            .ok_or_else(|| (self.dialect.unknown_method)(path))
    }

    /// Admits a call, receives its request, and runs its handler.
    pub async fn call(&self, head: Box<CallHead>, body: Body) -> Result<GrpcReplies, Status> {
        let method = self.method(head.path())?;
        let deadline = head.deadline;
        let mut call = admit(&self.node, head, method.route)
            .await
            .map_err(self.dialect.refused)?;

        // In some APIs, a token only has to be valid when the call begins.
        if !self.dialect.expiry_ends_calls
            && let Principal::User {
                credential: Credential::Token(token),
                ..
            } = &mut call.caller.principal
        {
            token.expires_unix_s = u64::MAX;
        }

        // A waiting call keeps its permit while its replies are streamed. Other calls release it when this function ends.
        let _permit = if method.route.class == CallClass::Waiting {
            None
        } else {
            call.permit.take()
        };

        let call = Arc::new(call);
        let requests = MessageReader::new(body, method.max_request_bytes, self.dialect);
        let handled = match &method.handler {
            MethodHandler::Streaming(handler) => handler(call, requests),
            MethodHandler::Single(handler) => {
                let request = requests.only_message(&method.path).await?;
                // The caller may have lost its permissions while the request was arriving.
                call.check_valid().await.map_err(self.dialect.refused)?;
                handler(call, request)
            }
        };
        let replies = handled.await?;

        let Some(deadline) = deadline else {
            return Ok(replies);
        };
        Ok(match replies {
            GrpcReplies::One(reply) => GrpcReplies::One(reply),
            GrpcReplies::Stream(replies) => GrpcReplies::Stream(with_deadline(deadline, replies)),
            GrpcReplies::Pieces(pieces) => GrpcReplies::Pieces(with_deadline(deadline, pieces)),
        })
    }

    /// Counts a call that has succeeded, or has failed with `error`.
    pub fn count(&self, error: Option<&Status>) {
        let (Some(name), Some(successes)) = (self.dialect.metric, &self.successes) else {
            return;
        };
        match error {
            None => successes.increment(1),
            Some(status) => {
                metrics::counter!(name, "code" => format!("{:?}", status.code())).increment(1)
            }
        }
    }
}

impl PortHandler for GrpcApi {
    fn node(&self, _: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        Some(&self.node)
    }

    fn handle(
        self: Arc<Self>,
        head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let encoding = head.header(&ENCODING).unwrap_or("identity");
            let is_encoded = encoding != "identity";
            let is_supported = !is_encoded || encoding == "gzip";
            // Most libraries always accept gzip. Like grpc-go, use it only if the client does.
            let compresses = is_encoded && gzip::is_accepted(head.header(&ACCEPT_ENCODING));

            let replies = if !head.is_grpc() {
                Err(Status::invalid_argument("this port serves only gRPC"))
            } else if !is_supported {
                Err(Status::unimplemented(ONLY_GZIP))
            } else {
                self.call(head, body).await
            };
            self.count(replies.as_ref().err());

            let mut response = match replies {
                Ok(replies) => respond(replies, compresses),
                Err(status) => status.into_http(),
            };
            if is_encoded {
                response.headers_mut().insert(&ACCEPT_ENCODING, GZIP);
            }
            response
        })
    }
}

/// Ends a stream with an error when its deadline passes.
fn with_deadline(deadline: Instant, mut replies: MessageStream<Bytes>) -> MessageStream<Bytes> {
    Box::pin(async_stream::stream! {
        while Instant::now() < deadline {
            match timeout_at(deadline, replies.next()).await {
                Ok(Some(reply)) => yield reply,
                Ok(None) => return,
                Err(_) => break,
            }
        }
        yield Err(deadline_exceeded());
    })
}

fn respond(replies: GrpcReplies, compresses: bool) -> Response<Body> {
    let body = match replies {
        GrpcReplies::One(reply) if !compresses => {
            let frames = [Frame::data(reply), success_trailers()].map(Ok::<_, !>);
            Body::new(StreamBody::new(futures::stream::iter(frames)))
        }
        GrpcReplies::One(reply) => {
            streamed_body(futures::stream::iter([Ok(reply)]).boxed(), compresses)
        }
        GrpcReplies::Stream(replies) => streamed_body(replies, compresses),
        GrpcReplies::Pieces(pieces) => streamed_body(pieces, false),
    };

    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
    if compresses {
        response.headers_mut().insert(&ENCODING, GZIP);
    }
    response
}

/// Returns a body with a frame for each reply, followed by the trailers with the status of the call.
fn streamed_body(mut replies: MessageStream<Bytes>, compresses: bool) -> Body {
    let frames = async_stream::stream! {
        loop {
            match replies.next().await {
                Some(Ok(reply)) if compresses => yield Frame::data(compress_frame(reply).await),
                Some(Ok(reply)) => yield Frame::data(reply),
                Some(Err(status)) => {
                    yield trailers(status);
                    return;
                }
                None => {
                    yield success_trailers();
                    return;
                }
            }
        }
    };
    Body::new(StreamBody::new(frames.map(Ok::<_, !>)))
}

fn success_trailers() -> Frame<Bytes> {
    Frame::trailers(HeaderMap::from_iter([(Status::GRPC_STATUS, SUCCESS)]))
}
