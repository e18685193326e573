//! A node with its gRPC server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic_health::ServingStatus;

use crate::console::ConsoleHost;
use crate::features::FEATURES;
use crate::{etcd, temporal};
use kvorum_api::admission::{self, CallOrigin, CallRoute};
use kvorum_api::authentication::{Rejection, RouteRule};
use kvorum_api::connections::{self, ConnectionSlots, FileBudget};
use kvorum_api::grpc::{GrpcEntrance, MAX_METADATA_REQUEST_BYTES};
use kvorum_api::services::{
    AccessService, ChangelogService, ClusterService, IndexService, KvService, LeaseService, PeerService,
    SagaService,
};
use kvorum_client::Client;
use kvorum_cluster::consumer_lag;
use kvorum_cluster::identity;
use kvorum_cluster::lifecycle::{DiagnosticsSource, NodeCore};
use kvorum_cluster::membership::rebuild;
use kvorum_cluster::{status, store};
use kvorum_console::Console;
use kvorum_core::access::AccessLevel;
use kvorum_node::config::NodeConfig;
use kvorum_node::memory_plan::{MemoryPlan, check_memory_mib};
use kvorum_node::requests::overload::CallClass;
use kvorum_node::security::{NodeSecurity, check_exposure};
use kvorum_raft::{AlignedTimer, task};
use kvorum_rpc::internal::v1::node_server::NodeServer;
use kvorum_rpc::v1::access_server::AccessServer;
use kvorum_rpc::v1::changelog_server::{self, ChangelogServer};
use kvorum_rpc::v1::cluster_server::ClusterServer;
use kvorum_rpc::v1::index_server::{self, IndexServer};
use kvorum_rpc::v1::kv_server::{self, KvServer};
use kvorum_rpc::v1::leases_server::LeasesServer;
use kvorum_rpc::v1::saga_server::{self, SagaServer};
use kvorum_rpc::{DESCRIPTORS, v1};
use kvorum_tls::{HttpVersion, RemotePeer};
use kvorum_types::{Error, NodeId, NodeRecord, Result, limits};

const MAX_PEER_MESSAGE_BYTES: usize = 64 * 1024 * 1024;
/// The time for which a shutdown waits for open gRPC calls to end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of concurrent HTTP/2 streams in one connection.
const MAX_STREAMS: u32 = 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A running node.
///
/// Use [`shutdown`](Node::shutdown) to stop it. If it is dropped instead, open calls are aborted, and the
/// node stops in the background. Acknowledged writes are not lost in either case.
pub struct Node {
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    addr: SocketAddr,
    etcd_addr: Option<SocketAddr>,
    temporal_addr: Option<SocketAddr>,
    server: Option<JoinHandle<Result<()>>>,
}

impl Node {
    /// Opens the data directory and starts the node. A node that belongs to a cluster resumes its work. A new
    /// node waits for its cluster if the configuration has `join` addresses; otherwise it bootstraps a
    /// single-node cluster.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the data directory is damaged, incomplete or has an unknown format; `Invalid` for an
    /// invalid address, an unusable certificate, or a public address without TLS; `Unavailable` if another process uses the directory or the port; `Denied` if the
    /// cluster version is newer than [`NodeConfig::max_cluster_version`].
    pub fn start(mut config: NodeConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let (listener, addr) = bind("--listen", &config.listen).await?;
            let advertised = advertised(config.advertise.as_deref(), addr)?;
            check_exposure(&config, "--listen", addr)?;
            let etcd = bind_optional(&config, "--etcd", &config.etcd).await?;
            let temporal = bind_optional(&config, "--temporal", &config.temporal).await?;
            let [etcd_addr, temporal_addr] =
                [&etcd, &temporal].map(|bound| bound.as_ref().map(|(_, addr)| *addr));
            let files = FileBudget::raise_limit();
            rebuild::prepare_directory(&mut config)?;
            let core = open(config, advertised, files).await?;
            let access = Arc::new(AccessService::new(core.clone()));
            let server = task::spawn(serve_all(
                core.clone(),
                access.clone(),
                listener,
                [etcd, temporal],
                files.connections,
            ));
            Ok(Self { core, access, addr, etcd_addr, temporal_addr, server: Some(server) })
        })
    }

    /// The gRPC address of the listener.
    pub fn grpc_addr(&self) -> SocketAddr {
        self.addr
    }

    /// The address of the listener for the etcd API, if there is one.
    pub fn etcd_addr(&self) -> Option<SocketAddr> {
        self.etcd_addr
    }

    /// The address of the listener for the Temporal API, if there is one.
    pub fn temporal_addr(&self) -> Option<SocketAddr> {
        self.temporal_addr
    }

    /// The gRPC address at which clients and other nodes reach this node, as `host:port`.
    pub fn advertised_addr(&self) -> String {
        self.core.record().grpc_addr
    }

    /// The node ID, or `None` while the node waits for its cluster.
    pub fn id(&self) -> Option<NodeId> {
        self.core.member().ok().map(|member| member.record().id)
    }

    /// The current status of the node and its replicas.
    pub fn status(&self) -> v1::GetStatusReply {
        self.core.status()
    }

    /// Sets where `kvorum doctor` gets the metrics and the log of this node. Only the first call has an effect.
    pub fn set_diagnostics(&self, source: DiagnosticsSource) {
        self.core.diagnostics.get_or_init(|| source);
    }

    /// Returns a handle for the HTTP endpoints.
    pub fn handle(&self) -> NodeHandle {
        let host = ConsoleHost {
            core: self.core.clone(),
            access: self.access.clone(),
            temporal: temporal::api(&self.core),
        };
        NodeHandle { core: self.core.clone(), console: Console::new(Arc::new(host)) }
    }

    /// Returns a client that calls this node without a network connection.
    ///
    /// # Errors
    ///
    /// `Unavailable` while the node waits for a cluster.
    pub async fn client(&self) -> Result<Client> {
        self.core.client().await
    }

    /// Waits until the node can't continue, and returns the reason. [Shut the node down](Self::shutdown) then. No
    /// acknowledged write is lost.
    ///
    /// - `Unavailable`: a write to disk has failed, for example because the disk is full. The node's memory may
    ///   be ahead of its disk, so it no longer takes part in the cluster. Start it again with the same data
    ///   directory.
    /// - `Corrupt`: the data is damaged, and the cluster has agreed to rebuild the node. Start it again with the same
    ///   data directory. A node asks for this only while this method runs.
    /// - `Denied`: the data directory and the nodes in [`NodeConfig::join`] belong to different clusters, and no
    ///   other member of this node's cluster is running. Or this node is a copy of a node that is running.
    pub async fn failed(&self) -> Error {
        self.core.failed().await
    }

    /// Stops the node: rejects new requests, transfers the leadership of its shards to other nodes, flushes
    /// the store, and waits a few seconds for open requests to end.
    ///
    /// # Errors
    ///
    /// Returns an error if the store can't be flushed. Even then, no acknowledged write is lost.
    pub async fn shutdown(mut self) -> Result<()> {
        let stopped = self.core.shutdown().await;
        if let Some(server) = self.server.take() {
            match tokio::time::timeout(DRAIN_TIMEOUT, server).await {
                Ok(Ok(served)) => served?,
                Ok(Err(error)) => tracing::error!(%error, "the gRPC server failed during shutdown"),
                Err(_) => tracing::warn!("aborted open calls after the shutdown timeout"),
            }
        }
        stopped
    }
}

/// The parts of a node that its HTTP endpoints need.
pub struct NodeHandle {
    core: Arc<NodeCore>,
    console: Console,
}

impl NodeHandle {
    /// The current status of the node and its replicas.
    pub fn status(&self) -> v1::GetStatusReply {
        self.core.status()
    }

    /// The web console of the node.
    pub fn console(&self) -> &Console {
        &self.console
    }

    /// Checks that the sender of an HTTP request for `path` may read the status of the cluster. `authorization` is
    /// the header of this name.
    ///
    /// # Errors
    ///
    /// `Denied` if the credentials or the permission are missing. `Unavailable` if they can't be checked now.
    pub async fn authorize(&self, peer: &RemotePeer, authorization: Option<&str>, path: &str) -> Result<()> {
        let route = CallRoute { path, rule: RouteRule::Cluster(AccessLevel::Read), class: CallClass::Other };
        let origin = CallOrigin { peer, connection: None, authorization };
        admission::admit(&self.core, origin, route).await.map(drop).map_err(Rejection::into_error)
    }

    /// Runs the handler of an HTTP request, and sends its response, within the node's memory limit.
    pub async fn serve(&self, handler: impl Future<Output = Response<Body>>) -> Response<Body> {
        admission::serve(&self.core, handler).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.core.stop_in_background();
        if let Some(server) = &self.server {
            server.abort();
        }
    }
}

/// Opens the data directory of a node with the advertised address `grpc_addr`, and starts the node.
pub(crate) async fn open(config: NodeConfig, grpc_addr: String, files: FileBudget) -> Result<Arc<NodeCore>> {
    check_memory_mib(config.memory_mib)?;
    kvorum_node::disk_space::make_room_for_start(&config.data_dir);
    let identity = identity::open(&config.data_dir)?;
    let security = NodeSecurity::open(&config, &grpc_addr)?;
    let own = NodeRecord {
        id: NodeId(0),
        store: identity.store_id,
        grpc_addr,
        http_addr: config.http_addr.clone(),
        zone: config.zone.clone(),
        version: env!("CARGO_PKG_VERSION").to_string(),
    };
    let member = identity.membership.map(|membership| NodeRecord { id: membership.node_id, ..own.clone() });
    let start = async {
        let store = store::open(&config, files.store_files).await?;
        let core = NodeCore::new(config.clone(), FEATURES, security.clone(), store, identity, own);
        task::spawn(admission::watch_memory(Arc::downgrade(&core)));
        core.start().await.map(|()| core)
    };
    match (start.await, member) {
        (Err(error), Some(member)) => {
            Err(rebuild::after_failed_start(&security.connector, &config, &member, error).await)
        }
        (started, _) => started,
    }
}

async fn serve_all(
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    listener: TcpListener,
    [etcd, temporal]: [Option<(TcpListener, SocketAddr)>; 2],
    max_connections: usize,
) -> Result<()> {
    let max_connections = max_connections.min(MemoryPlan::new(core.config().memory_mib).max_connections());
    let connections = ConnectionSlots::new(max_connections, core.memory().clone());
    let etcd = etcd.map(|listener| etcd::serve(core.clone(), access.clone(), listener, connections.clone()));
    let temporal = temporal.map(|(listener, _)| temporal::serve(core.clone(), listener, connections.clone()));
    let (grpc, etcd, temporal) = tokio::join!(
        serve(core, access, listener, connections),
        OptionFuture::from(etcd),
        OptionFuture::from(temporal)
    );
    grpc.and(etcd.unwrap_or(Ok(()))).and(temporal.unwrap_or(Ok(())))
}

async fn serve(
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    listener: TcpListener,
    connections: ConnectionSlots,
) -> Result<()> {
    let (health, health_service) = tonic_health::server::health_reporter();
    task::spawn(report_health(core.clone(), health));
    task::spawn(consumer_lag::run(Arc::downgrade(&core), core.stopping().clone()));
    task::spawn(core.security().clone().reload_certificates(core.stopping().clone()));
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| Error::corrupt(format!("can't start the gRPC reflection service: {error}")))?
        .max_decoding_message_size(MAX_METADATA_REQUEST_BYTES);
    let kv = KvServer::new(KvService(core.clone()))
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
    let changelog = ChangelogServer::new(ChangelogService::new(core.clone()))
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
    let index = IndexServer::new(IndexService(core.clone()))
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
    let saga = SagaServer::new(SagaService(core.clone()))
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
    let cluster =
        ClusterServer::new(ClusterService(core.clone())).max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
    let peer = NodeServer::new(PeerService(core.clone()))
        .max_decoding_message_size(MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_PEER_MESSAGE_BYTES);
    let access = AccessServer::from_arc(access).max_decoding_message_size(AccessService::MAX_REQUEST_BYTES);
    let leases = LeasesServer::new(LeaseService(core.clone()))
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
    let incoming =
        connections::incoming(listener, core.security().acceptor.clone(), HttpVersion::Http2, connections);
    let stopping = core.stopping().clone();
    admission::grpc_server(MAX_STREAMS, KEEP_ALIVE)
        .layer(GrpcEntrance::layer(core))
        .add_service(health_service)
        .add_service(reflection)
        .add_service(kv)
        .add_service(changelog)
        .add_service(index)
        .add_service(saga)
        .add_service(leases)
        .add_service(cluster)
        .add_service(access)
        .add_service(peer)
        .serve_with_incoming_shutdown(incoming, async move { stopping.cancelled().await })
        .await
        .map_err(|error| Error::unavailable(format!("the gRPC server failed: {error}")))
}

/// Updates the gRPC health status. It has the same meaning as `/readyz`.
async fn report_health(core: Arc<NodeCore>, health: tonic_health::server::HealthReporter) {
    let mut tick = AlignedTimer::new(HEALTH_INTERVAL);
    loop {
        tokio::select! {
            () = core.stopping().cancelled() => break,
            () = tick.tick() => {}
        }
        let serving = core.member().is_ok_and(|member| status::is_serving(&member));
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        health.set_service_status("", status).await;
        health.set_service_status(kv_server::SERVICE_NAME, status).await;
        health.set_service_status(changelog_server::SERVICE_NAME, status).await;
        health.set_service_status(index_server::SERVICE_NAME, status).await;
        health.set_service_status(saga_server::SERVICE_NAME, status).await;
    }
    health.set_service_status("", ServingStatus::NotServing).await;
}

async fn bind_optional(
    config: &NodeConfig,
    option: &str,
    address: &Option<String>,
) -> Result<Option<(TcpListener, SocketAddr)>> {
    let Some(address) = address else { return Ok(None) };
    let (listener, addr) = bind(option, address).await?;
    check_exposure(config, option, addr)?;
    Ok(Some((listener, addr)))
}

/// Listens on `address`, which is the value of `option`.
pub(crate) async fn bind(option: &str, address: &str) -> Result<(TcpListener, SocketAddr)> {
    let bound = TcpListener::bind(address).await.and_then(|listener| Ok((listener.local_addr()?, listener)));
    bound.map(|(addr, listener)| (listener, addr)).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidInput => {
            Error::invalid(format!("invalid address {address:?} in {option}: give host:port ({error})"))
        }
        _ => Error::unavailable(format!(
            "can't listen on {address}: {error}; set another address with {option}, or stop the process that \
             uses it"
        )),
    })
}

/// Returns the address to advertise: the configured one, or by default the address of the listener.
fn advertised(configured: Option<&str>, listening: SocketAddr) -> Result<String> {
    match configured {
        Some(addr) => match addr.rsplit_once(':') {
            // Port 0 stands for the port of the listener.
            Some((host, "0")) if !host.is_empty() => Ok(format!("{host}:{}", listening.port())),
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(addr.to_string()),
            _ => Err(Error::invalid(format!("invalid address {addr:?} in --advertise: give host:port"))),
        },
        None if listening.ip().is_unspecified() => Err(Error::invalid(format!(
            "--listen {listening} stands for all addresses of this machine: set --advertise to the address \
             at which clients and other nodes reach this node"
        ))),
        None => Ok(listening.to_string()),
    }
}
