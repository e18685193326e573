//! The HTTP listeners and the metrics recorder of `kvorum serve`.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, OnceLock};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::tuning::{CERTIFICATE_RELOAD_INTERVAL, METRICS_UPKEEP_INTERVAL};
use kvorum_platform::net::TcpListener;
use kvorum_protocol::v1::GetDiagnosticsReply;
use kvorum_server::http::{self, HttpPort, NodeHandle};
use kvorum_server::{FEATURES, Node, NodeConfig, check_exposure, node_names};
use kvorum_tls::Acceptor;
use kvorum_types::{Error, Result};

const DURATION_BUCKETS_S: [f64; 15] = [
    0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// The HTTP listeners. They start before the node, so that health checks already work while the node is starting.
pub struct HttpListeners {
    metrics: PrometheusHandle,
    node: Arc<OnceLock<NodeHandle>>,
    tasks: JoinSet<()>,
}

impl HttpListeners {
    /// Installs the metrics recorder, and starts the listeners that have an address. Sets `config.http_addr`.
    pub async fn start(
        config: &mut NodeConfig,
        http: Option<&str>,
        probes: Option<&str>,
        stop: &CancellationToken,
    ) -> Result<Self> {
        let metrics = install_metrics()?;
        let node = Arc::new(OnceLock::new());
        let mut tasks = JoinSet::new();

        if let Some(address) = http {
            let (listener, bound) = bind(address, "--http").await?;
            check_exposure(config, "--http", bound)?;
            config.http_addr = bound.to_string();

            let tls = acceptor(config)?;
            if let Some(acceptor) = tls.clone() {
                tasks.spawn(reload_certificates(acceptor, stop.clone()));
            }
            let port = HttpPort {
                node: node.clone(),
                tls,
                metrics: metrics.clone(),
                features: FEATURES,
                only_probes: false,
            };
            tasks.spawn(port.serve(listener, stop.clone()));
        }

        if let Some(address) = probes {
            let (listener, _) = bind(address, "--probes").await?;
            let port = HttpPort {
                node: node.clone(),
                tls: None,
                metrics: metrics.clone(),
                features: FEATURES,
                only_probes: true,
            };
            tasks.spawn(port.serve(listener, stop.clone()));
        }
        Ok(Self {
            metrics,
            node,
            tasks,
        })
    }

    pub fn set_node(&self, node: &Node) {
        self.node.get_or_init(|| node.handle());
        let metrics = self.metrics.clone();
        node.set_diagnostics(Box::new(move |status| GetDiagnosticsReply {
            metrics: http::render_metrics(&metrics, Some(status)),
            log: crate::logging::recent_log::text(),
        }));
    }

    /// Waits until the listeners have stopped.
    pub async fn finish(mut self) {
        while let Some(finished) = self.tasks.join_next().await {
            if let Err(error) = finished {
                tracing::warn!(%error, "an HTTP task failed");
            }
        }
    }
}

/// Returns an acceptor that refuses the same certificates as the node's gRPC port.
fn acceptor(config: &NodeConfig) -> Result<Option<Acceptor>> {
    let Some(files) = &config.tls else {
        return Ok(None);
    };
    let advertised = config
        .advertise
        .clone()
        .or_else(|| specific_address(&config.listen));
    let names = node_names(config, files, advertised.as_deref())?;
    Acceptor::new(files.clone(), names).map(Some)
}

/// Resolves a listening address. Returns `None` if that fails, or if the address means all interfaces.
fn specific_address(listen: &str) -> Option<String> {
    let address = listen.to_socket_addrs().ok()?.next()?;
    if address.ip().is_unspecified() {
        return None;
    }
    Some(address.to_string())
}

async fn reload_certificates(acceptor: Acceptor, stop: CancellationToken) {
    loop {
        let pause = tokio::time::sleep(CERTIFICATE_RELOAD_INTERVAL);
        if stop.run_until_cancelled(pause).await.is_none() {
            return;
        }

        // The node reports the same error for its gRPC port.
        if let Err(error) = acceptor.reload() {
            tracing::debug!(%error, "can't reload the certificates of the HTTP port");
        }
    }
}

async fn bind(address: &str, option: &str) -> Result<(TcpListener, SocketAddr)> {
    let bind_error = |error| {
        Error::unavailable(format!(
            "can't listen for HTTP on {address}: {error}; set another address with {option}"
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(bind_error)?;
    let bound = listener.local_addr().map_err(bind_error)?;
    Ok((listener, bound))
}

fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let durations = Matcher::Suffix("_seconds".into());
    let mut builder =
        PrometheusBuilder::new().set_buckets_for_metric(durations, &DURATION_BUCKETS_S)?;
    for buckets in FEATURES
        .iter()
        .flat_map(|feature| feature.histogram_buckets)
    {
        builder = builder
            .set_buckets_for_metric(Matcher::Prefix(buckets.prefix.into()), buckets.bounds)?;
    }
    builder.install_recorder()
}

/// Installs the recorder, and starts the task that maintains it.
fn install_metrics() -> Result<PrometheusHandle> {
    let handle = install_recorder().map_err(|error| {
        Error::unavailable(format!("can't install the metrics recorder: {error}"))
    })?;

    let upkeep = handle.clone();
    tokio::spawn(async move {
        let mut interval = tokio::time::interval(METRICS_UPKEEP_INTERVAL);
        loop {
            interval.tick().await;
            upkeep.run_upkeep();
        }
    });
    Ok(handle)
}
