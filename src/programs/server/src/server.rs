//! A node with its gRPC server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use tokio_util::task::AbortOnDropHandle;

use crate::features::port_of;
use crate::http::NodeHandle;
use crate::tuning::DRAIN_TIMEOUT;
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_context::memory_budget::{MemoryBudget, check_memory_mib};
use kvorum_context::security::{NodeSecurity, check_exposure};
use kvorum_control_plane::lifecycle::{DiagnosticsSource, NodeLifecycle};
use kvorum_control_plane::membership::rebuild;
use kvorum_control_plane::{consumer_lag, identity, secured, store};
use kvorum_gateway::{ConnectionLimiter, FileBudget, GatewayNode, PortSettings};
use kvorum_grpc::GatewayHost;
use kvorum_platform::net::TcpListener;
use kvorum_platform::task;
use kvorum_registration::{FeaturePort, Registration};
use kvorum_tls::HttpVersion;
use kvorum_types::{Error, NodeId, NodeRecord, Result};

/// A running node.
///
/// Use [`shutdown`](Node::shutdown) to stop it. If it is dropped instead, open calls are aborted, and the
/// node stops in the background. Acknowledged writes are not lost in either case.
pub struct Node {
    core: Arc<NodeLifecycle>,
    gateway: Arc<dyn GatewayNode>,
    /// The gRPC address of the listener.
    pub grpc_addr: SocketAddr,
    /// The addresses of the listeners for the other [`NodeConfig::ports`].
    pub port_addrs: BTreeMap<&'static str, SocketAddr>,
    #[cfg(feature = "console")]
    features: &'static [Registration],
    server: AbortOnDropHandle<()>,
}

impl Node {
    /// Opens the data directory and starts a node with `features`, usually [`FEATURES`](crate::FEATURES). A node that
    /// belongs to a cluster resumes its work. A new node waits for its cluster if the configuration has `join` addresses;
    /// otherwise it bootstraps a single-node cluster.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the data directory is damaged or incomplete; `Invalid` for an
    /// invalid address, an unusable certificate, a public address without TLS, or if a cluster of several nodes would have
    /// one without [`NodeConfig::join`]; `Unavailable` if another process uses the directory or the port; `Denied` if the
    /// version of the directory is not one of [`NodeConfig::supported_versions`], or if it has been used with TLS and
    /// [`NodeConfig::tls`] is not set.
    pub fn start(
        mut config: NodeConfig,
        features: &'static [Registration],
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            // Bind all ports first, so that a wrong address leaves the data directory unchanged.
            let (listener, addr) = bind("--listen", &config.listen).await?;
            let advertised = advertised(config.advertise.as_deref(), addr)?;
            check_exposure(&config, "--listen", addr)?;
            let mut listeners = BTreeMap::new();
            let mut port_addrs = BTreeMap::new();
            for (&name, address) in &config.ports {
                let is_etcd = cfg!(feature = "etcd") && name == "etcd";
                if !is_etcd && port_of(features, name).is_none() {
                    return Err(not_built_in(name));
                }
                let (listener, addr) = bind_port(&config, name, address).await?;
                listeners.insert(name, listener);
                port_addrs.insert(name, addr);
            }

            // Open the store, and start the member if the node belongs to a cluster.
            let files = FileBudget::raise_limit();
            secured::check_start(&config)?;
            rebuild::prepare_directory(&mut config)?;
            let core = open(config, features, advertised, files).await?;

            // All ports share one gateway, and therefore its limits.
            let gateway = GatewayHost::start(core.clone());
            let settings = port_settings(&core, files);
            let methods = features
                .iter()
                .flat_map(|feature| (feature.node.methods)())
                .collect();
            let own_port = kvorum_grpc::serve(&core, &gateway, listener, &settings, methods)?;
            let mut ports = vec![own_port];
            #[cfg(feature = "etcd")]
            if let Some(listener) = listeners.remove("etcd") {
                let bound = (listener, port_addrs["etcd"]);
                ports.push(crate::etcd::serve(&core, &gateway, bound, &settings));
            }
            for port in features.iter().filter_map(|feature| feature.port.as_ref()) {
                if let Some(listener) = listeners.remove(port.name) {
                    ports.push(serve_port(
                        &core,
                        &gateway,
                        port,
                        listener,
                        settings.clone(),
                    ));
                }
            }
            let ports = join_all(ports);

            spawn_background_tasks(&core);
            let server = AbortOnDropHandle::new(task::spawn(async { drop(ports.await) }));
            let node = Self {
                core,
                gateway,
                grpc_addr: addr,
                port_addrs,
                #[cfg(feature = "console")]
                features,
                server,
            };
            node.core.check_first_join_attempt().await?;
            Ok(node)
        })
    }

    /// Sets where `kvorum doctor` gets the metrics and the log of this node. Only the first call has an effect.
    pub fn set_diagnostics(&self, source: DiagnosticsSource) {
        self.core.diagnostics.get_or_init(|| source);
    }

    /// Returns a handle for the HTTP endpoints.
    pub fn handle(&self) -> NodeHandle {
        NodeHandle {
            gateway: self.gateway.clone(),
            #[cfg(feature = "console")]
            console: kvorum_console::Console::new(Arc::new(crate::console::ConsoleHost {
                core: self.core.clone(),
                gateway: self.gateway.clone(),
                features: self.features,
            })),
        }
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
    ///   directory. A removed node also stops with this error before it [joins again](NodeConfig::rejoin).
    /// - `Corrupt`: the data is damaged, and the cluster has agreed to rebuild the node. Start it again with the same
    ///   data directory. A node asks for this only while this method runs.
    /// - `Denied`: the data directory and the nodes in [`NodeConfig::join`] belong to different clusters, and no
    ///   other member of this node's cluster is running. Or this node is a copy of a node that is running.
    /// - `Invalid`: this node is new, and the only node of the cluster accepts no others, because it has no `join` addresses.
    pub async fn failed(&self) -> Error {
        self.core.failed().await
    }

    /// Stops the node: rejects new requests, transfers the leadership of its shards to other nodes, flushes
    /// the store, and waits a few seconds for open requests to end. Then it closes the remaining connections.
    ///
    /// # Errors
    ///
    /// Returns an error if the store can't be flushed. Even then, no acknowledged write is lost.
    pub async fn shutdown(mut self) -> Result<()> {
        let stopped = self.core.shutdown().await;
        match tokio::time::timeout(DRAIN_TIMEOUT, &mut self.server).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the gRPC server failed during shutdown"),
            Err(_) => tracing::warn!("aborted open calls after the shutdown timeout"),
        }
        stopped
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.core.stop_in_background();
    }
}

/// Opens the data directory of a node with the advertised address `grpc_addr`, and starts the node.
pub(crate) async fn open(
    config: NodeConfig,
    features: &[Registration],
    grpc_addr: String,
    files: FileBudget,
) -> Result<Arc<NodeLifecycle>> {
    check_memory_mib(config.memory_mib)?;
    identity::check_version(&config.data_dir, config.supported_versions())?;
    secured::check_start(&config)?;
    kvorum_control_plane::disk::files::free_space_for_start(&config.data_dir);
    let identity = identity::open(&config.data_dir, config.supported_versions())
        .map_err(|error| store::with_advice(&config.data_dir, error))?;
    identity::make_private(&config.data_dir);
    let security = NodeSecurity::open(&config, &grpc_addr)?;
    if security.uses_tls() {
        secured::set_requires_tls(&config.data_dir, true)?;
    }
    let own = NodeRecord {
        id: NodeId(0),
        store: identity.store_id,
        grpc_addr,
        http_addr: config.http_addr.clone(),
        zone: config.zone.clone(),
        version: env!("CARGO_PKG_VERSION").to_string(),
    };
    let member = identity.membership.map(|membership| NodeRecord {
        id: membership.node_id,
        ..own.clone()
    });

    let start = async {
        let store = store::open(&config, member.is_some(), files.store_files).await?;
        let core = NodeLifecycle::new(
            config.clone(),
            features.iter().map(|feature| feature.node).collect(),
            security.clone(),
            store,
            identity,
            own,
        );
        core.start().await.map(|()| core)
    };
    let error = match start.await {
        Ok(core) => return Ok(core),
        Err(error) => error,
    };

    // The cluster may be able to rebuild a member whose data is damaged.
    match member {
        Some(member) => {
            Err(rebuild::after_failed_start(&security.connector, &config, &member, error).await)
        }
        None => Err(store::with_advice(&config.data_dir, error)),
    }
}

fn spawn_background_tasks(core: &Arc<NodeLifecycle>) {
    let stopping = &core.stopping;
    task::spawn(consumer_lag::run(Arc::downgrade(core), stopping.clone()));
    task::spawn(core.security.clone().reload_certificates(stopping.clone()));
}

/// Returns a future that serves the port of a feature until the node stops.
pub(crate) fn serve_port(
    core: &NodeLifecycle,
    gateway: &Arc<dyn GatewayNode>,
    port: &FeaturePort,
    listener: TcpListener,
    mut settings: PortSettings,
) -> BoxFuture<'static, ()> {
    settings.version = HttpVersion::Both;
    let handler = (port.handler)(gateway.clone());
    kvorum_gateway::serve(listener, settings, handler, core.stopping.clone())
}

/// Returns the settings that the gRPC ports share. Their connections count towards one limit.
fn port_settings(core: &NodeLifecycle, files: FileBudget) -> PortSettings {
    let max_connections = files
        .connections
        .min(MemoryBudget::new(core.config.memory_mib).max_connections());
    let slots = ConnectionLimiter::new(max_connections, Some(core.memory.clone()));
    PortSettings::new(core.security.acceptor.clone(), slots)
}

pub(crate) fn not_built_in(name: &str) -> Error {
    Error::invalid(format!(
        "this program was built without the cargo feature `{name}`: omit --{name}, or use a complete build"
    ))
}

/// Listens on the address of the optional port `name`, unless that would expose the node without TLS.
pub(crate) async fn bind_port(
    config: &NodeConfig,
    name: &str,
    address: &str,
) -> Result<(TcpListener, SocketAddr)> {
    let option = format!("--{name}");
    let (listener, addr) = bind(&option, address).await?;
    check_exposure(config, &option, addr)?;
    Ok((listener, addr))
}

/// Listens on `address`, which is the value of `option`.
async fn bind(option: &str, address: &str) -> Result<(TcpListener, SocketAddr)> {
    let explain = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::InvalidInput => Error::invalid(format!(
            "invalid address {address:?} in {option}: give host:port ({error})"
        )),
        _ => Error::unavailable(format!(
            "can't listen on {address}: {error}; set another address with {option}, or stop the process that \
             uses it"
        )),
    };
    let listener = TcpListener::bind(address).await.map_err(explain)?;
    let addr = listener.local_addr().map_err(explain)?;
    Ok((listener, addr))
}

/// Returns the address to advertise: the configured one, or by default the address of the listener.
fn advertised(configured: Option<&str>, listening: SocketAddr) -> Result<String> {
    match configured {
        Some(addr) => match addr.rsplit_once(':') {
            // Port 0 stands for the port of the listener.
            Some((host, "0")) if !host.is_empty() => Ok(format!("{host}:{}", listening.port())),
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                Ok(addr.to_string())
            }
            _ => Err(Error::invalid(format!(
                "invalid address {addr:?} in --advertise: give host:port"
            ))),
        },
        None if listening.ip().is_unspecified() => Err(Error::invalid(format!(
            "--listen {listening} stands for all addresses of this machine: set --advertise to the address \
             at which clients and other nodes reach this node"
        ))),
        None => Ok(listening.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::FEATURES;
    use kvorum_control_plane::membership::bootstrap::BootstrapPlan;

    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_ACK: [u8; 2] = [4, 1];
    const PING: [u8; 2] = [6, 0];
    const PING_ACK_HEADER: &[u8] = &[0, 0, 8, 6, 1, 0, 0, 0, 0];

    /// Returns the payload of the next HTTP/2 frame with this type and these flags.
    async fn next_frame(
        stream: &mut TcpStream,
        type_and_flags: [u8; 2],
    ) -> std::io::Result<Vec<u8>> {
        loop {
            let mut header = [0; 9];
            stream.read_exact(&mut header).await?;
            let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
            stream.read_exact(&mut payload).await?;
            if header[3..5] == type_and_flags {
                return Ok(payload);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_closes_the_connections_that_remain_after_its_timeout() {
        let directory = tempfile::tempdir().expect("a directory");
        let config = NodeConfig {
            in_memory: true,
            listen: "127.0.0.1:0".into(),
            ..NodeConfig::new(directory.path())
        };
        let node = Node::start(config, FEATURES).await.expect("started");
        let mut stream = TcpStream::connect(node.grpc_addr).await.expect("connected");
        stream.write_all(PREFACE_AND_SETTINGS).await.expect("sent");
        next_frame(&mut stream, SETTINGS_ACK)
            .await
            .expect("the handshake");

        node.shutdown().await.expect("stopped");

        // A graceful shutdown waits for the reply to its ping. Reply only to later pings, which are keep-alives.
        next_frame(&mut stream, PING)
            .await
            .expect("the ping of the shutdown");
        let closed = async {
            while let Ok(payload) = next_frame(&mut stream, PING).await {
                let _ = stream
                    .write_all(&[PING_ACK_HEADER, &payload].concat())
                    .await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), closed)
            .await
            .expect("the node closes the connection");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_that_fails_to_start_releases_the_store() {
        let directory = tempfile::tempdir().expect("a directory");
        let config = NodeConfig {
            join: vec!["127.0.0.1:1".into()],
            ..NodeConfig::new(directory.path())
        };
        let core = open(
            config,
            FEATURES,
            "127.0.0.1:2".into(),
            FileBudget::raise_limit(),
        )
        .await
        .expect("waiting");
        std::fs::write(directory.path().join("rebuild.json"), "damaged").expect("written");
        let plan = BootstrapPlan::single(core.record());
        let assignment = plan
            .own_assignment(core.record().store)
            .expect("an assignment");

        let error = core.adopt(assignment).await.expect_err("a damaged file");

        assert!(error.message.contains("rebuild.json"), "{error}");
        core.close().await.expect("nothing uses the store");
    }
}
