//! The entrance of kvorum's own gRPC API: admits each call, and receives its request before the services see it.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, header};
use tower::Service;

use crate::admission::{self, CallOrigin, CallRoute};
use crate::authentication::{Rejection, RouteRule};
use crate::services::{AccessService, SESSION_PATH, StreamingCalls, receive_status, request_cost};
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::responses;
use kvorum_memory::{CallMemory, MessageReader, Purpose};
use kvorum_node::caller::Principal;
use kvorum_node::requests::overload::CallClass;
use kvorum_rpc::convert;
use kvorum_types::{Error, limits};

/// The maximum size of a request to the services for health checks and reflection.
pub const MAX_METADATA_REQUEST_BYTES: usize = 16 * 1024;
/// The reflection service reads its requests itself, and keeps the buffer of its largest response.
const REFLECTION_BYTES: usize = admission::STREAM_WINDOW_BYTES as usize + 512 * 1024;

/// Wraps the gRPC services of a node.
#[derive(Clone)]
pub struct GrpcEntrance<S> {
    core: Arc<NodeCore>,
    streams: Arc<StreamingCalls>,
    inner: S,
}

impl<S> GrpcEntrance<S> {
    pub fn layer(core: Arc<NodeCore>) -> impl tower::Layer<S, Service = Self> + Clone {
        let streams = Arc::new(StreamingCalls::new(core.clone()));
        tower::layer::layer_fn(move |inner| Self { core: core.clone(), streams: streams.clone(), inner })
    }
}

impl<S> Service<Request<Body>> for GrpcEntrance<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Use the instance that `poll_ready` has prepared.
        let entrance = std::mem::replace(self, self.clone());
        let (core, rule) = (entrance.core.clone(), RouteRule::of(request.uri().path()));
        let handler = async move { entrance.handle(request, rule).await.unwrap_or_else(Status::into_http) };
        match rule {
            // Replication has its own limits, and must never be refused or cancelled.
            RouteRule::Nodes => Box::pin(async move { Ok(handler.await) }),
            _ => Box::pin(async move { Ok(admission::serve(&core, handler).await) }),
        }
    }
}

impl<S> GrpcEntrance<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    async fn handle(self, request: Request<Body>, rule: RouteRule) -> Result<Response<Body>, Status> {
        let Self { core, streams, mut inner } = self;
        let (head, mut body) = request.into_parts();
        let path = head.uri.path();
        let authorization = head.headers.get(header::AUTHORIZATION).map(|it| it.to_str().unwrap_or_default());
        let origin = CallOrigin::of(&head.extensions, authorization).map_err(Rejection::into_status)?;
        let route = CallRoute { path, rule, class: class(path, rule) };
        let admitted = admission::admit(&core, origin, route).await.map_err(Rejection::into_status)?;
        let (caller, _permit) = (admitted.caller, admitted.permit);
        // A session checks the permissions for each of its requests.
        let rights = CallRights {
            core,
            principal: caller.principal.clone(),
            rule: (path != SESSION_PATH).then_some(rule),
        };
        if path == SESSION_PATH {
            return Ok(rights.check_replies(streams.session(caller, body), false));
        }
        if path.starts_with("/grpc.reflection.") {
            let call = CallMemory::current();
            call.keep(call.reserve(Purpose::Streams, REFLECTION_BYTES).map_err(status)?);
        } else if rule != RouteRule::Nodes {
            let frame = receive(path, body).await?;
            rights.check().await.map_err(Rejection::into_status)?;
            if let Some(response) = streams.call(path, &frame) {
                return Ok(rights.check_replies(caller.scope(response).await?, false));
            }
            body = Body::new(Full::new(frame));
        }
        // If a change has taken effect, its reply must not be replaced with a denial. So the first reply is checked
        // only for calls that wait for events.
        let checks_first = matches!(path, "/kvorum.v1.Saga/Wait" | "/kvorum.v1.Saga/PollTasks");
        let Ok(response) = caller.scope(inner.call(Request::from_parts(head, body))).await;
        Ok(rights.check_replies(response, checks_first))
    }
}

fn class(path: &str, rule: RouteRule) -> CallClass {
    match rule {
        _ if matches!(path, SESSION_PATH | "/kvorum.v1.Cluster/GetMap") => CallClass::Routing,
        RouteRule::Data => CallClass::Data,
        RouteRule::Login => CallClass::Login,
        RouteRule::Nodes | RouteRule::AnyGrant | RouteRule::Cluster(_) => CallClass::Other,
    }
}

fn status(error: Error) -> Status {
    convert::error_to_status(&error)
}

/// Receives the only request of a call, and reserves the memory for decoding and executing it. Returns it with its
/// header.
async fn receive(path: &str, body: Body) -> Result<Bytes, Status> {
    let cost = request_cost(path)?;
    let max_bytes = match path {
        _ if path.starts_with("/kvorum.v1.Access/") => AccessService::MAX_REQUEST_BYTES,
        _ if path.starts_with("/grpc.") => MAX_METADATA_REQUEST_BYTES,
        _ => limits::MAX_MESSAGE_BYTES,
    };
    let call = CallMemory::current();
    let received = MessageReader::new(body, max_bytes).only_message(&call).await;
    let mut received = received.map_err(|error| receive_status(error, max_bytes))?;
    let decoded_bytes = cost.decoded_bytes(&received.message()).map_err(status)?;
    received.memory.grow(decoded_bytes).map_err(status)?;
    call.keep(received.memory);
    Ok(received.frame)
}

/// The rights with which a call was admitted. The caller may lose them before the call ends.
struct CallRights {
    core: Arc<NodeCore>,
    principal: Principal,
    rule: Option<RouteRule>,
}

impl CallRights {
    async fn check(&self) -> Result<(), Rejection> {
        let user = self.core.rights(&self.principal).await.map_err(Rejection::of_credentials)?;
        self.rule.map_or(Ok(()), |rule| rule.check(&self.principal, &user)).map_err(Rejection::Other)
    }

    /// Ends the replies as soon as the caller would no longer be admitted.
    fn check_replies(self, response: Response<Body>, checks_first: bool) -> Response<Body> {
        // A response with a status in its headers must not have a body.
        if !matches!(self.principal, Principal::User { .. }) || response.headers().contains_key("grpc-status")
        {
            return response;
        }
        let checked = |mut body: Body| {
            async_stream::stream! {
                let mut needs_check = checks_first;
                while let Some(frame) = body.frame().await {
                    if frame.as_ref().is_ok_and(|frame| frame.is_data())
                        && std::mem::replace(&mut needs_check, true)
                        && let Err(rejection) = self.check().await
                    {
                        return yield Ok(responses::trailers(rejection.into_status()));
                    }
                    yield frame;
                }
            }
        };
        response.map(|body| Body::new(StreamBody::new(checked(body))))
    }
}
