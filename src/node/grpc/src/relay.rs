//! Relays a call whose [header](kvorum_protocol::relay) names another node. So clients need to reach only one node, and
//! two nodes can reach each other through a third one if their own link is cut.
//!
//! Both nodes authenticate the caller and check the route. The messages are not decoded here, so only the named node
//! checks the requests in them. A call is relayed at most once, on a connection of its own.

use futures::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tower::ServiceExt;

use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    AccessPolicy, AdmittedCall, CallHead, CallRoute, Credential, GrpcApi, Principal, Rejection,
    admit,
};

use crate::tuning;
use kvorum_protocol::relay::{CALLER_HEADER, CALLER_KEY_HEADER, NODE_HEADER, RELAYED_HEADER};
use kvorum_protocol::{convert, validate};
use kvorum_tls::Connector;
use kvorum_types::{ClusterId, Error, NodeId, Result};

/// Whether a call belongs to the service between nodes.
pub fn is_internal(head: &CallHead) -> bool {
    head.path().starts_with("/kvorum.internal.v1.Node/")
}

/// Returns the route of a call that must be relayed, or `None` if it is for this node. Logins are never relayed,
/// because they have no credentials, and would arrive with those of this node.
pub fn route_if_needed(core: &NodeLifecycle, api: &GrpcApi, head: &CallHead) -> Option<CallRoute> {
    let destination = head.header(NODE_HEADER)?;
    if let Some(own) = core.membership()
        && parse(destination) == Some((own.cluster_id, own.node_id))
    {
        return None;
    }

    let route = if is_internal(head) {
        CallRoute::NODES
    } else {
        api.method(head.path()).ok()?.route
    };
    if route.rule == AccessPolicy::Login {
        return None;
    }
    Some(route)
}

/// Parses the header that names a node: `CLUSTER/NODE`.
fn parse(header: &str) -> Option<(ClusterId, NodeId)> {
    let (cluster, node) = header.split_once('/')?;
    Some((cluster.parse().ok()?, NodeId(node.parse().ok()?)))
}

/// Admits a call, and passes it on to the node that it names.
pub async fn relay(
    core: &NodeLifecycle,
    api: &GrpcApi,
    route: CallRoute,
    head: Box<CallHead>,
    body: Body,
) -> Result<Response<Body>, Status> {
    let call = admit(&api.node, head, route)
        .await
        .map_err(Rejection::into_status)?;
    forward(core, call, body)
        .await
        .map_err(|error| convert::error_to_status(&error))
}

/// Returns the address of the named node.
fn destination(core: &NodeLifecycle, head: &CallHead) -> Result<String> {
    let (cluster, node) = head.header(NODE_HEADER).and_then(parse).ok_or_else(|| {
        Error::invalid(format!(
            "the header `{NODE_HEADER}` must have the form CLUSTER/NODE. Nothing was done"
        ))
    })?;
    let member = core.member()?;
    let options = validate::RequestOptions {
        cluster: Some(cluster),
        ..Default::default()
    };
    options.check_cluster(member.cluster)?;
    let own = member.record.id;

    // A call that was already relayed has reached the wrong node, and is not relayed again.
    if head.header(RELAYED_HEADER).is_some() {
        return Err(Error::unavailable(format!(
            "node {own} runs at the address of node {node}"
        )));
    }
    match member.multiraft().peers().get(node) {
        Some(peer) if member.multiraft().is_connected_directly(node) => Ok(peer.grpc_addr),
        _ => Err(Error::unavailable(format!(
            "node {own} has answered, but has no connection to node {node}"
        ))),
    }
}

/// Connects to the named node, sends it the call, and returns its response.
async fn forward(core: &NodeLifecycle, call: AdmittedCall, body: Body) -> Result<Response<Body>> {
    let endpoint = Connector::endpoint(&destination(core, &call.head)?)?
        .connect_timeout(tuning::RELAY_CONNECT_TIMEOUT)
        .http2_keep_alive_interval(tuning::RELAY_KEEP_ALIVE)
        .keep_alive_timeout(tuning::RELAY_KEEP_ALIVE)
        .initial_stream_window_size(tuning::RELAY_WINDOW_BYTES)
        // The h2 crate derives its limit for unread small frames from the connection's window, so make that large.
        // The connection has only one stream, whose window still limits the buffered bytes.
        .initial_connection_window_size(64 * tuning::RELAY_WINDOW_BYTES);
    let memory = call.reserve_connection_buffers(tuning::RELAY_MEMORY_BYTES)?;

    let request = relayed_request(&call, body)?;

    let failed = |cause: Error| format!("the call can't be relayed: {cause}");
    let channel = core
        .security
        .connector
        .connect(&endpoint)
        .await
        .map_err(|error| Error::unavailable(failed(error)))?;

    let response = channel.clone().oneshot(request).await;
    let mut response = response
        .map_err(|error| Error::undetermined(failed(kvorum_tls::connection_error(&error))))?;

    // Tell the client that its call was relayed. In a response, only the presence of this header matters.
    response
        .headers_mut()
        .insert(RELAYED_HEADER, HeaderValue::from_static("1"));

    // A status in the headers is gRPC's "trailers-only" response. Its one frame must also end the stream, so it needs a
    // body that is known to be empty.
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return Ok(response.map(|_| Body::empty()));
    }

    // Pass the replies on until they end, or this node stops.
    let stopping = core.stopping.clone();
    Ok(response.map(|replies| {
        Body::new(StreamBody::new(async_stream::stream! {
            let _held = (memory, channel);
            let mut frames = BodyStream::new(replies);
            while let Some(next) = stopping.run_until_cancelled(frames.next()).await {
                let Some(frame) = next else { return };
                yield frame;
            }
            yield Err(Status::unavailable("the node that relays this call is stopping"));
        }))
    }))
}

/// Returns the request for the named node. That node sees this node's certificate, so the headers carry the name, the key
/// and the address of the caller.
fn relayed_request(call: &AdmittedCall, body: Body) -> Result<Request<Body>> {
    let name = call.caller.principal.name().unwrap_or_default();
    let name = HeaderValue::from_str(name)
        .map_err(|_| Error::denied("the name of this user can't be passed to another node"))?;
    let addr = call.head.connection.peer.addr().to_string();
    let addr = HeaderValue::try_from(addr).expect("an address is ASCII");

    let mut request = Request::from_parts(call.head.http.clone(), body);
    request.headers_mut().insert(CALLER_HEADER, name);
    request.headers_mut().insert(RELAYED_HEADER, addr);
    request.headers_mut().remove(CALLER_KEY_HEADER);
    if let Principal::User {
        credential: Credential::Certificate(key),
        ..
    } = &call.caller.principal
    {
        let key = HeaderValue::try_from(key.to_string()).expect("a hash is ASCII");
        request.headers_mut().insert(CALLER_KEY_HEADER, key);
    }
    Ok(request)
}
