//! The HTTP listeners and the metrics recorder of `kvorum serve`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use kvorum_console::Console;
use kvorum_rpc::v1::{GetDiagnosticsReply, GetStatusReply};
use kvorum_server::http::{self, HttpHandler, StatusSource};
use kvorum_server::{Node, NodeConfig, NodeHandle, check_exposure};
use kvorum_tls::{Acceptor, RemotePeer};
use kvorum_types::{Error, Result};

/// How often the metrics recorder merges the samples of its histograms, which would otherwise use more and
/// more memory.
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const DURATION_BUCKETS_S: [f64; 15] =
    [0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The HTTP listeners. They start before the node, so that health checks already work while the node is starting.
pub struct HttpListeners {
    metrics: PrometheusHandle,
    node: Arc<StartingNode>,
    tasks: JoinSet<Result<()>>,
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
        let mut listeners = Self { metrics: metrics.clone(), node: Arc::default(), tasks: JoinSet::new() };
        if let Some(address) = http {
            let (listener, bound) = bind(address, "--http").await?;
            check_exposure(config, "--http", bound)?;
            config.http_addr = bound.to_string();
            let (tls, node) = (config.tls.clone().map(Acceptor::new).transpose()?, listeners.node.clone());
            listeners.tasks.spawn(http::serve(listener, tls, node, metrics, stop.clone().cancelled_owned()));
        }
        if let Some(address) = probes {
            let (listener, _) = bind(address, "--probes").await?;
            listeners.tasks.spawn(http::serve_probes(
                listener,
                listeners.node.clone(),
                stop.clone().cancelled_owned(),
            ));
        }
        Ok(listeners)
    }

    pub fn set_node(&self, node: &Node) {
        self.node.0.get_or_init(|| node.handle());
        let metrics = self.metrics.clone();
        node.set_diagnostics(Box::new(move |status| GetDiagnosticsReply {
            metrics: http::render_metrics(&metrics, Some(status)),
            log: crate::logging::recent_log::text(),
        }));
    }

    /// Waits until the listeners have stopped.
    pub async fn finish(mut self) -> Result<()> {
        while let Some(finished) = self.tasks.join_next().await {
            match finished {
                Ok(served) => served?,
                Err(error) => tracing::warn!(%error, "an HTTP task failed"),
            }
        }
        Ok(())
    }
}

async fn bind(address: &str, option: &str) -> Result<(TcpListener, std::net::SocketAddr)> {
    let bind_error = |error| {
        Error::unavailable(format!(
            "can't listen for HTTP on {address}: {error}; set another address with {option}"
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(bind_error)?;
    let bound = listener.local_addr().map_err(bind_error)?;
    Ok((listener, bound))
}

#[derive(Default)]
struct StartingNode(OnceLock<NodeHandle>);

impl StartingNode {
    fn started(&self) -> Result<&NodeHandle> {
        self.0.get().ok_or_else(|| Error::unavailable("the node is starting"))
    }
}

impl StatusSource for StartingNode {
    fn status(&self) -> BoxFuture<'_, Result<GetStatusReply>> {
        Box::pin(async { Ok(self.started()?.status()) })
    }

    fn console(&self) -> Result<&Console> {
        Ok(self.started()?.console())
    }

    fn authorize<'a>(
        &'a self,
        peer: &'a RemotePeer,
        authorization: Option<&'a str>,
        path: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.started()?.authorize(peer, authorization, path).await })
    }

    fn limit_memory<'a>(&'a self, handler: HttpHandler<'a>) -> HttpHandler<'a> {
        match self.started() {
            Ok(node) => Box::pin(node.serve(handler)),
            Err(_) => handler,
        }
    }
}

fn install_metrics() -> Result<PrometheusHandle> {
    let builder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &DURATION_BUCKETS_S);
    let handle = builder
        .and_then(PrometheusBuilder::install_recorder)
        .map_err(|error| Error::unavailable(format!("can't install the metrics recorder: {error}")))?;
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
