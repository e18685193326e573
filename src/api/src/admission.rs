//! The admission of calls. The gRPC port, etcd's, Temporal's and the HTTP port all use it.
//!
//! ```text
//! serve:  | admit: authenticate -> authorise the route -> quotas -> reserve | -> work -> send the response
//! ```
//!
//! A port runs each call in [`serve`], and calls [`admit`] before it reads the request. From then on, all memory of the
//! call counts towards the caller's account.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tonic::body::Body;
use tonic::codegen::http::{Extensions, Response, header};
use tonic::transport::Server;

use crate::authentication::{self, Rejection, RouteRule};
use crate::connections::{CONNECTION_WINDOW_BYTES, ConnectionInfo};
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_memory::{CallMemory, MemoryAccount, Purpose};
use kvorum_node::access::{QuotaPermit, UserRights};
use kvorum_node::caller::{Caller, Principal};
use kvorum_node::memory_plan::MemoryPlan;
use kvorum_node::requests::overload::CallClass;
use kvorum_raft::AlignedTimer;
use kvorum_tls::RemotePeer;
use kvorum_types::{Error, Result};

/// The data that a client can send on one HTTP/2 stream before the node reads it.
pub const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// The memory for a call in addition to its messages: its task, its headers and the buffers of its codec.
const CALL_BYTES: usize = 24 * 1024;
const MAX_HEADERS_BYTES: u32 = 16 * 1024;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Where a call comes from.
pub struct CallOrigin<'a> {
    pub peer: &'a RemotePeer,
    /// `None` on the HTTP port, where a connection has only one call at a time.
    pub connection: Option<&'a ConnectionInfo>,
    /// The HTTP header of this name.
    pub authorization: Option<&'a str>,
}

impl<'a> CallOrigin<'a> {
    /// Returns the origin of a call from the extensions of its request.
    pub fn of(extensions: &'a Extensions, authorization: Option<&'a str>) -> Result<Self, Rejection> {
        let unknown = || Rejection::Unauthenticated(Error::denied("the connection of this call is unknown"));
        let connection = extensions.get::<ConnectionInfo>().ok_or_else(unknown)?;
        Ok(Self { peer: &connection.peer, connection: Some(connection), authorization })
    }
}

/// What a call asks for.
#[derive(Clone, Copy)]
pub struct CallRoute<'a> {
    /// Names the call in the audit log.
    pub path: &'a str,
    pub rule: RouteRule,
    pub class: CallClass,
}

pub struct AdmittedCall {
    pub caller: Caller,
    /// The caller's rights when the call was admitted.
    pub user: Arc<UserRights>,
    /// Counts the call towards the limit of its class.
    pub permit: Option<QuotaPermit>,
}

/// Returns the settings of a gRPC port.
pub fn grpc_server(max_streams: u32, keep_alive: Duration) -> Server {
    Server::builder()
        .max_concurrent_streams(max_streams)
        .http2_keepalive_interval(Some(keep_alive))
        .http2_keepalive_timeout(Some(keep_alive))
        .http2_max_header_list_size(MAX_HEADERS_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

/// Runs the handler of a call, and sends its response.
pub async fn serve(core: &NodeCore, handler: impl Future<Output = Response<Body>>) -> Response<Body> {
    let call = CallMemory::unopened();
    let response = call.clone().scope(handler).await;
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    let account = call.account().unwrap_or(core.memory().node_account()).clone();
    response.map(|body| core.responses().send(body, call, account, is_grpc))
}

/// Admits the current call. Denials are written to the audit log.
pub async fn admit(
    core: &NodeCore,
    origin: CallOrigin<'_>,
    route: CallRoute<'_>,
) -> Result<AdmittedCall, Rejection> {
    let authenticated =
        authentication::authenticate(core, origin.peer, origin.authorization, (route.path, route.rule)).await;
    // The users of a rival cluster are unknown here. After a denial, their clients would not try another node.
    if (authenticated.is_err() || route.rule == RouteRule::Login)
        && let Ok(member) = core.member()
    {
        member.check_no_rival().map_err(Rejection::Other)?;
    }
    let (caller, user) = authenticated?;
    let limits = || {
        if let Principal::User { .. } = caller.principal {
            let gate = core.gate()?;
            if let Some(connection) = origin.connection {
                connection.attach_once(&user.name, || gate.quotas().open_connection(&user))?;
            }
            if route.class != CallClass::Routing {
                gate.quotas().count_request(&user)?;
            }
        }
        let mut memory = account(core, &caller, &user, &origin).reservation(Purpose::Requests);
        if route.rule != RouteRule::Nodes {
            memory.grow(CALL_BYTES)?;
        }
        CallMemory::current().open(memory);
        core.call_limits().admit(route.class)
    };
    let permit = limits().map_err(Rejection::Other)?;
    Ok(AdmittedCall { caller, user, permit })
}

fn account(core: &NodeCore, caller: &Caller, user: &UserRights, origin: &CallOrigin<'_>) -> MemoryAccount {
    let memory = core.memory();
    match (&caller.principal, origin.connection) {
        (Principal::Node, _) => memory.node_account().clone(),
        (Principal::Root | Principal::User { .. }, _) => {
            let account = memory.user_account(&user.name);
            account.set_quota(user.memory_quota_bytes());
            account
        }
        // All logins share an account, because anyone can open more connections. No user can have this name.
        (Principal::Anonymous, _) if core.security().uses_tls() => memory.user_account("(anonymous)"),
        (Principal::Anonymous, Some(connection)) => connection.account.clone(),
        (Principal::Anonymous, None) => memory.connection_account(),
    }
}

/// Cancels unread responses, and publishes the metrics of the memory, until the node stops.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; sizes stay far below 2^53")]
pub async fn watch_memory(core: Weak<NodeCore>) {
    let mut timer = AlignedTimer::new(CHECK_INTERVAL);
    while let Some(core) = core.upgrade().filter(|core| !core.stopping().is_cancelled()) {
        let (memory, plan) = (core.memory(), MemoryPlan::new(core.config().memory_mib));
        let cancelled =
            core.responses().cancel_unread(Instant::now(), memory.node_account().is_memory_short());
        metrics::counter!("kvorum_unread_responses_total").increment(cancelled);
        metrics::gauge!("kvorum_memory_limit_bytes").set(plan.limit_bytes as f64);
        for (part, size_bytes) in plan.parts() {
            metrics::gauge!("kvorum_memory_budget_bytes", "part" => part).set(size_bytes as f64);
        }
        for purpose in Purpose::ALL {
            let used_bytes = memory.used_bytes(purpose);
            metrics::gauge!("kvorum_memory_used_bytes", "purpose" => purpose.name()).set(used_bytes as f64);
        }
        drop(core);
        timer.tick().await;
    }
}
