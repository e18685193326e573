//! Authenticates each gRPC and HTTP call before its request is decoded, and checks that the caller may use the route.
//!
//! Routes for data only require that the user has some permission. [`RequestGate`](super::gate::RequestGate) checks
//! each of their requests. A route that [`RouteRule::of`] doesn't know is only open to administrators.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Request, Response, header};
use tonic::{Code, Status};
use tower::Service;

use super::access::{self, QuotaPermit, UserRights};
use super::caller::{Caller, Principal};
use super::connections::ConnectionInfo;
use super::core::NodeCore;
use super::overload::ConcurrencyLimit;
use kvorum_core::access::{AccessLevel, GrantScope};
use kvorum_rpc::convert;
use kvorum_tls::RemotePeer;
use kvorum_types::{Error, ErrorKind, Result};

/// The time within which the request of a call must arrive, unless the request is a stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of logins in progress, including those whose request has not arrived yet.
pub const MAX_LOGINS: u32 = 1024;
/// The maximum total size of the requests of all calls in progress, without streams.
const MAX_REQUESTS_BYTES: u64 = 256 * 1024 * 1024;
const MEMORY_RETRY_PAUSE: Duration = Duration::from_millis(200);
const SESSION: &str = "/kvorum.v1.Kv/Session";

/// Who may use a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouteRule {
    /// Everyone, because the request itself contains the credentials.
    Login,
    Nodes,
    /// Users with at least one grant.
    AnyGrant,
    /// Like `AnyGrant`. The number of concurrent calls is limited, too.
    Data,
    Cluster(AccessLevel),
}

impl RouteRule {
    fn of(path: &str) -> Self {
        match path.trim_start_matches('/').split_once('/').unwrap_or_default() {
            ("kvorum.internal.v1.Node", _) => Self::Nodes,
            ("kvorum.v1.Access", "Login") => Self::Login,
            ("kvorum.v1.Access", "GetCaller")
            | ("kvorum.v1.Cluster", "GetMap")
            | ("grpc.health.v1.Health" | "grpc.reflection.v1.ServerReflection", _)
            // These calls can take a long time, and have their own limits.
            | ("kvorum.v1.Kv", "Session")
            | ("kvorum.v1.Saga", "Wait" | "PollTasks") => Self::AnyGrant,
            ("kvorum.v1.Kv" | "kvorum.v1.Changelog" | "kvorum.v1.Index" | "kvorum.v1.Saga" | "kvorum.v1.Leases", _) => Self::Data,
            ("kvorum.v1.Cluster", "GetStatus" | "GetPlacement") => Self::Cluster(AccessLevel::Read),
            ("kvorum.v1.Cluster", "Checksum" | "ChangePlacement") => Self::Cluster(AccessLevel::Write),
            _ => Self::Cluster(AccessLevel::Admin),
        }
    }

    pub fn check(self, principal: &Principal, user: &UserRights) -> Result<()> {
        match self {
            Self::Nodes if !matches!(principal, Principal::Node) => Err(Error::denied(
                "only nodes may make this call: use a certificate from `kvorum cert create-node`",
            )),
            Self::AnyGrant | Self::Data if user.permissions.grants().is_empty() => Err(no_grants(user)),
            Self::Cluster(level) if !user.permissions.allows_any(level, GrantScope::Cluster) => {
                Err(access::lacks(user, level, "the cluster"))
            }
            _ => Ok(()),
        }
    }
}

pub fn no_grants(user: &UserRights) -> Error {
    Error::denied(format!("user {} has no permissions: add a role with `kvorum user add-role`", user.name))
}

/// Why a call was not admitted.
pub enum Rejection {
    /// The credentials are missing or invalid.
    Unauthenticated(Error),
    Other(Error),
}

impl Rejection {
    fn of_credentials(error: Error) -> Self {
        if error.kind == ErrorKind::Denied { Self::Unauthenticated(error) } else { Self::Other(error) }
    }

    pub fn into_error(self) -> Error {
        let (Self::Unauthenticated(error) | Self::Other(error)) = self;
        error
    }

    fn into_status(self) -> Status {
        match self {
            Self::Unauthenticated(error) => {
                let status = convert::error_to_status(&error);
                Status::with_metadata(Code::Unauthenticated, status.message(), status.metadata().clone())
            }
            Self::Other(error) => convert::error_to_status(&error),
        }
    }
}

/// Authenticates a caller, and checks that it may use a route. `authorization` is the HTTP header of this name.
/// Denials are written to the audit log.
pub async fn admit(
    core: &NodeCore,
    peer: &RemotePeer,
    authorization: Option<&str>,
    (path, rule): (&str, RouteRule),
) -> Result<(Caller, Arc<UserRights>), Rejection> {
    let mut caller = Caller { principal: Principal::Anonymous, addr: Some(peer.addr()) };
    if !core.security().uses_tls() || rule == RouteRule::Login {
        return Ok((caller, UserRights::root()));
    }
    let audit = &core.security().audit;
    let unauthenticated =
        |caller: &Caller, error| Rejection::of_credentials(audit.denied(caller, path, error));
    caller.principal =
        principal(core, peer, authorization).await.map_err(|error| unauthenticated(&caller, error))?;
    let user = core.rights(&caller.principal).await.map_err(|error| unauthenticated(&caller, error))?;
    rule.check(&caller.principal, &user)
        .map_err(|error| Rejection::Other(audit.denied(&caller, path, error)))?;
    Ok((caller, user))
}

async fn principal(core: &NodeCore, peer: &RemotePeer, authorization: Option<&str>) -> Result<Principal> {
    match (authorization.map(|header| header.split_once(' ')), peer.certificate_name()) {
        (Some(Some((scheme, token))), _) if scheme.eq_ignore_ascii_case("bearer") => {
            core.gate()?.rules().authenticate(token.trim()).await
        }
        (Some(_), _) => Err(Error::denied("the header `authorization` must have the form `Bearer TOKEN`")),
        (None, Some(name)) => Ok(Principal::named(name)),
        (None, None) => Err(Error::denied(
            "the request has no credentials: use a certificate (--tls-cert and --tls-key), a password (--user), or a \
             token (KVORUM_TOKEN)",
        )),
    }
}

struct CallLimits {
    data: ConcurrencyLimit,
    logins: ConcurrencyLimit,
    request_bytes: Arc<AtomicU64>,
}

/// The memory for the part of a request that has arrived. It counts until all clones are dropped.
#[derive(Clone)]
struct RequestMemory {
    all_bytes: Arc<AtomicU64>,
    own: Arc<Mutex<Option<QuotaPermit>>>,
}

impl RequestMemory {
    fn grow(&self, size_bytes: usize) -> Result<(), Status> {
        let mut own = self.own.lock();
        let total_bytes = own.take().map_or(0, |permit| permit.amount()) + size_bytes as u64;
        *own = QuotaPermit::take(&self.all_bytes, total_bytes, MAX_REQUESTS_BYTES);
        own.as_ref().map(drop).ok_or_else(|| {
            let error =
                Error::overloaded("the node has no memory for more requests. Nothing was done: retry later");
            convert::error_to_status(&error.retry_after(MEMORY_RETRY_PAUSE))
        })
    }
}

/// Wraps the gRPC services of a node.
#[derive(Clone)]
pub struct AuthenticatingService<S> {
    core: Arc<NodeCore>,
    calls: Arc<CallLimits>,
    inner: S,
}

impl<S> AuthenticatingService<S> {
    pub fn layer(core: Arc<NodeCore>) -> impl tower::Layer<S, Service = Self> + Clone {
        let calls = Arc::new(CallLimits {
            data: ConcurrencyLimit::new("calls", core.config().max_requests),
            logins: ConcurrencyLimit::new("logins", MAX_LOGINS),
            request_bytes: Arc::default(),
        });
        tower::layer::layer_fn(move |inner| Self { core: core.clone(), calls: calls.clone(), inner })
    }
}

impl<S> Service<Request<Body>> for AuthenticatingService<S>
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
        let Self { core, calls, mut inner } = std::mem::replace(self, self.clone());
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let (path, rule) = (head.uri.path(), RouteRule::of(head.uri.path()));
            let (caller, _permit) = match admit_grpc(&core, &calls, &head, rule).await {
                Ok(admitted) => admitted,
                Err(rejection) => return Ok(rejection.into_status().into_http()),
            };
            // A session checks the permissions for each of its requests.
            let admitted = AdmittedCall {
                core,
                principal: caller.principal.clone(),
                rule: (path != SESSION).then_some(rule),
            };
            let memory = RequestMemory { all_bytes: calls.request_bytes.clone(), own: Arc::default() };
            if rule != RouteRule::Nodes && path != SESSION && !path.starts_with("/grpc.reflection.") {
                body = admitted.clone().check_request(body, memory.clone());
            }
            // If a change has taken effect, its reply must not be replaced with a denial. So the first reply is checked
            // only for calls that wait for events.
            let checks_first = matches!(path, "/kvorum.v1.Saga/Wait" | "/kvorum.v1.Saga/PollTasks");
            let response = caller.scope(inner.call(Request::from_parts(head, body))).await?;
            // A response with a status in its headers must not have a body.
            if matches!(admitted.principal, Principal::User { .. })
                && !response.headers().contains_key("grpc-status")
            {
                return Ok(response.map(|body| admitted.check_replies(body, checks_first)));
            }
            Ok(response)
        })
    }
}

async fn admit_grpc(
    core: &NodeCore,
    calls: &CallLimits,
    head: &Parts,
    rule: RouteRule,
) -> Result<(Caller, Option<QuotaPermit>), Rejection> {
    let unknown = || Rejection::Other(Error::denied("the connection of this call is unknown"));
    let connection = head.extensions.get::<ConnectionInfo>().ok_or_else(unknown)?;
    let authorization =
        head.headers.get(header::AUTHORIZATION).map(|value| value.to_str().unwrap_or_default());
    let path = head.uri.path();
    let (caller, user) = admit(core, &connection.peer, authorization, (path, rule)).await?;
    let limits = || {
        if let Principal::User { .. } = caller.principal {
            let gate = core.gate()?;
            connection.attach_once(&user.name, || gate.quotas().open_connection(&user))?;
            // The requests of a session are counted one by one. `GetMap` is exempt, because clients
            // need the shard map to retry.
            if !matches!(path, SESSION | "/kvorum.v1.Cluster/GetMap") {
                gate.quotas().count_request(&user)?;
            }
        }
        match rule {
            RouteRule::Data => calls.data.admit().map(Some),
            RouteRule::Login => calls.logins.admit().map(Some),
            _ => Ok(None),
        }
    };
    let permit = limits().map_err(Rejection::Other)?;
    Ok((caller, permit))
}

/// A call whose caller was admitted when its headers arrived. The caller may lose this right before the call ends.
#[derive(Clone)]
struct AdmittedCall {
    core: Arc<NodeCore>,
    principal: Principal,
    rule: Option<RouteRule>,
}

impl AdmittedCall {
    async fn check_again(&self) -> Result<(), Rejection> {
        let user = self.core.rights(&self.principal).await.map_err(Rejection::of_credentials)?;
        self.rule.map_or(Ok(()), |rule| rule.check(&self.principal, &user)).map_err(Rejection::Other)
    }

    /// Limits the time and the memory for receiving the request, and checks the caller again when it is complete.
    fn check_request(self, mut body: Body, memory: RequestMemory) -> Body {
        let deadline = tokio::time::Instant::now() + REQUEST_TIMEOUT;
        let late =
            |_| Status::deadline_exceeded("the request has not arrived within a minute. Nothing was done");
        Body::new(StreamBody::new(async_stream::stream! {
            loop {
                match tokio::time::timeout_at(deadline, body.frame()).await.map_err(late) {
                    Ok(Some(Ok(frame))) if frame.is_data() => {
                        yield memory.grow(frame.data_ref().map_or(0, |data| data.len())).map(|()| frame);
                    }
                    Ok(Some(Err(status))) | Err(status) => return yield Err(status),
                    Ok(Some(Ok(_)) | None) => break,
                }
            }
            if let Err(rejection) = self.check_again().await {
                yield Err(rejection.into_status());
            }
        }))
    }

    /// Ends the replies as soon as the caller would no longer be admitted.
    fn check_replies(self, mut body: Body, checks_first: bool) -> Body {
        Body::new(StreamBody::new(async_stream::stream! {
            let mut needs_check = checks_first;
            while let Some(frame) = body.frame().await {
                if frame.as_ref().is_ok_and(|frame| frame.is_data())
                    && std::mem::replace(&mut needs_check, true)
                    && let Err(rejection) = self.check_again().await
                {
                    let trailers = rejection.into_status().into_http::<()>().into_parts().0.headers;
                    return yield Ok(http_body::Frame::trailers(trailers));
                }
                yield frame;
            }
        }))
    }
}
