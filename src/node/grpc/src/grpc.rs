//! The port of kvorum's own API: the public services, and the service between nodes.

use std::sync::Arc;

use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::ServiceExt;

use crate::relay::{self, is_internal};
use crate::services::peer::PeerService;
use crate::services::{access, changelog, cluster, kv, standard};
use crate::tuning::KEEP_ALIVE;
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    CallHead, CallRoute, GatewayNode, GrpcApi, GrpcMethod, KVORUM_DIALECT, PortHandler,
    PortSettings, admit,
};
use kvorum_platform::net::TcpListener;
use kvorum_protocol::internal::v1::node_server::NodeServer;
use kvorum_types::Result;

const MAX_PEER_MESSAGE_BYTES: usize = 64 * 1024 * 1024;
/// The maximum number of concurrent HTTP/2 streams in one connection.
const MAX_STREAMS: u32 = 1024;

/// Returns a future that serves the port until the node stops. `methods` are those of the node's features.
pub fn serve(
    core: &Arc<NodeLifecycle>,
    gateway: &Arc<dyn GatewayNode>,
    listener: TcpListener,
    settings: &PortSettings,
    mut methods: Vec<GrpcMethod>,
) -> Result<BoxFuture<'static, ()>> {
    methods.extend(kv::methods(core.clone()));
    methods.extend(changelog::methods());
    methods.extend(cluster::methods(core.clone()));
    methods.extend(access::methods());
    methods.extend(standard::health(
        gateway.clone(),
        CallRoute::ANY_GRANT,
        &methods,
    ));
    methods.extend(standard::reflection()?);

    let peers = NodeServer::new(PeerService(core.clone()))
        .max_decoding_message_size(MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_PEER_MESSAGE_BYTES);
    let port = KvorumPort {
        core: core.clone(),
        public: GrpcApi::new(gateway.clone(), &KVORUM_DIALECT, methods),
        peers,
    };
    let settings = PortSettings {
        accepts_duplex: true,
        max_streams: MAX_STREAMS,
        keep_alive: KEEP_ALIVE,
        ..settings.clone()
    };
    Ok(kvorum_gateway::serve(
        listener,
        settings,
        Arc::new(port),
        core.stopping.clone(),
    ))
}

struct KvorumPort {
    core: Arc<NodeLifecycle>,
    public: Arc<GrpcApi>,
    peers: NodeServer<PeerService>,
}

impl PortHandler for KvorumPort {
    fn node(&self, head: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        // Replication has its own limits, and must never be refused or cancelled.
        if is_internal(head) {
            return None;
        }
        Some(&self.public.node)
    }

    fn handle(
        self: Arc<Self>,
        head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>> {
        // The call is meant for another node.
        if let Some(route) = relay::route_if_needed(&self.core, &self.public, &head) {
            return Box::pin(async move {
                relay::relay(&self.core, &self.public, route, head, body)
                    .await
                    .unwrap_or_else(tonic::Status::into_http)
            });
        }

        if !is_internal(&head) {
            return self.public.clone().handle(head, body);
        }

        // A call from another node. tonic decodes it.
        Box::pin(async move {
            let call = match admit(&self.public.node, head, CallRoute::NODES).await {
                Ok(call) => call,
                Err(rejection) => return rejection.into_status().into_http(),
            };
            let mut request = Request::from_parts(call.head.http, body);
            request.extensions_mut().insert(call.caller);
            let Ok(response) = self.peers.clone().oneshot(request).await;
            response
        })
    }
}
