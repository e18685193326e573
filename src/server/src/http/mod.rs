//! The HTTP endpoints of a node, for load balancers, monitoring and the console.
//!
//! | Path | Reply |
//! | --- | --- |
//! | `/livez`, `/healthz` | 200 unless the node is stuck, and should be restarted |
//! | `/readyz` | 200 if the node can serve requests, otherwise 503 and the reasons |
//! | `/metrics` | metrics in Prometheus format |
//! | `/status` | the node's status as JSON |
//! | `/`, `/api/v1/…` | the [console](kvorum_console) and its API |
//!
//! [`kvorum_core::health`] defines when a node is live and ready.
//!
//! With TLS, all paths except those of the console need the permission to read the cluster's status. The console checks its own
//! requests. For health checks without credentials, [`serve_probes`]
//! provides `/livez`, `/healthz` and `/readyz` on a separate port.

mod gauges;
mod help;
mod listener;
mod probes;
mod status;

use std::future::Future;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::json;
use tokio::net::TcpListener;

use self::listener::{HttpListener, HttpPeer};
use kvorum_console::Console;
use kvorum_rpc::v1::GetStatusReply;
use kvorum_tls::{Acceptor, RemotePeer};
use kvorum_types::{Error, ErrorKind, Result};

pub use gauges::render as render_metrics;
pub use status::{problem_json, status_json};

/// Provides the node's status to the HTTP endpoints. The `kvorum` command implements this trait, so that the
/// node itself doesn't depend on HTTP.
pub trait StatusSource: Send + Sync + 'static {
    /// Returns the node's current status, or `Unavailable` while the node starts.
    fn status(&self) -> BoxFuture<'_, Result<GetStatusReply>>;

    /// Returns the node's console, or `Unavailable` while the node starts.
    fn console(&self) -> Result<&Console>;

    /// Checks that the sender of a request for `path` may use it. `authorization` is the header of this name. Called
    /// only if the listener uses TLS.
    fn authorize<'a>(
        &'a self,
        peer: &'a RemotePeer,
        authorization: Option<&'a str>,
        path: &'a str,
    ) -> BoxFuture<'a, Result<()>>;

    /// Runs the handler of a request, and sends its response, within the node's memory limit.
    fn limit_memory<'a>(&'a self, handler: HttpHandler<'a>) -> HttpHandler<'a>;
}

/// The future that handles an HTTP request.
pub type HttpHandler<'a> = BoxFuture<'a, Response<tonic::body::Body>>;

#[derive(Clone)]
struct Gateway {
    source: Arc<dyn StatusSource>,
    metrics: PrometheusHandle,
}

/// Serves HTTP on `listener` until `shutdown` completes. Requests in progress are still answered.
///
/// # Errors
///
/// `Unavailable` if the listener fails.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Acceptor>,
    source: Arc<dyn StatusSource>,
    metrics: PrometheusHandle,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    help::register();
    let gateway = Gateway { source, metrics };
    let mut router =
        routes().into_iter().fold(Router::new(), |router, (path, route)| router.route(path, route));
    if tls.is_some() {
        router = router.layer(middleware::from_fn_with_state(gateway.clone(), authorize));
    }
    // The layer above doesn't apply to a fallback that is added after it.
    let router =
        router.fallback(console).layer(middleware::from_fn_with_state(gateway.clone(), limit_memory));
    run(HttpListener::new(listener, tls), router.with_state(gateway), shutdown).await
}

/// Serves `/livez`, `/healthz` and `/readyz` without TLS and credentials. The replies have only a status code.
///
/// # Errors
///
/// `Unavailable` if the listener fails.
pub async fn serve_probes(
    listener: TcpListener,
    source: Arc<dyn StatusSource>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    type Source = State<Arc<dyn StatusSource>>;
    let live = get(async |State(source): Source| probes::liveness(source.status().await).0);
    let ready = get(async |State(source): Source, uri: Uri| probes::readiness(source.status().await, &uri).0);
    let router = Router::new()
        .route("/healthz", live.clone())
        .route("/livez", live)
        .route("/readyz", ready)
        .with_state(source);
    run(HttpListener::new(listener, None), router, shutdown).await
}

async fn run(
    listener: HttpListener,
    router: Router,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<()> {
    axum::serve(listener, router.into_make_service_with_connect_info::<HttpPeer>())
        .with_graceful_shutdown(shutdown)
        .await
        .map_err(|error| Error::unavailable(format!("the HTTP listener failed: {error}")))
}

fn routes() -> [(&'static str, MethodRouter<Gateway>); 5] {
    [
        ("/healthz", get(livez)),
        ("/livez", get(livez)),
        ("/readyz", get(readyz)),
        ("/metrics", get(metrics_text)),
        ("/status", get(status_page)),
    ]
}

/// Returns all paths that [`serve`] provides, except those of the console.
pub fn paths() -> Vec<&'static str> {
    routes().into_iter().map(|(path, _)| path).collect()
}

async fn limit_memory(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let handler = Box::pin(async { next.run(request).await.map(tonic::body::Body::new) });
    gateway.source.limit_memory(handler).await.map(axum::body::Body::new)
}

async fn authorize(
    State(gateway): State<Gateway>,
    ConnectInfo(HttpPeer(peer)): ConnectInfo<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    let authorization =
        head.headers.get(header::AUTHORIZATION).map(|value| value.to_str().unwrap_or_default());
    match gateway.source.authorize(&peer, authorization, head.uri.path()).await {
        Ok(()) => next.run(Request::from_parts(head, body)).await,
        Err(error) if error.kind != ErrorKind::Denied => {
            error_response(StatusCode::SERVICE_UNAVAILABLE, &error)
        }
        Err(error) if authorization.is_none() && peer.certificate_name().is_none() => {
            ([(header::WWW_AUTHENTICATE, "Bearer")], error_response(StatusCode::UNAUTHORIZED, &error))
                .into_response()
        }
        Err(error) => error_response(StatusCode::FORBIDDEN, &error),
    }
}

async fn console(
    State(gateway): State<Gateway>,
    ConnectInfo(HttpPeer(peer)): ConnectInfo<HttpPeer>,
    request: Request,
) -> Response {
    match gateway.source.console() {
        Ok(console) => console.handle(&peer, request).await,
        Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error),
    }
}

fn error_response(status: StatusCode, error: &Error) -> Response {
    (status, Json(json!({ "error": { "kind": error.kind.name(), "message": error.message } })))
        .into_response()
}

async fn readyz(State(gateway): State<Gateway>, uri: Uri) -> Response {
    let (code, body) = probes::readiness(gateway.source.status().await, &uri);
    (code, Json(body)).into_response()
}

async fn livez(State(gateway): State<Gateway>) -> Response {
    let (code, body) = probes::liveness(gateway.source.status().await);
    (code, Json(body)).into_response()
}

async fn metrics_text(State(gateway): State<Gateway>) -> Response {
    let status = gateway.source.status().await.ok();
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (content_type, gauges::render(&gateway.metrics, status.as_ref())).into_response()
}

async fn status_page(State(gateway): State<Gateway>) -> Response {
    match gateway.source.status().await {
        Ok(status) => Json(status_json(&status)).into_response(),
        Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_rpc::v1::ReplicaStatus;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    struct FixedStatus(Result<GetStatusReply>);

    impl StatusSource for FixedStatus {
        fn status(&self) -> BoxFuture<'_, Result<GetStatusReply>> {
            Box::pin(async { self.0.clone() })
        }

        fn console(&self) -> Result<&Console> {
            Err(Error::unavailable("there is no console"))
        }

        fn authorize(&self, _: &RemotePeer, _: Option<&str>, _: &str) -> BoxFuture<'static, Result<()>> {
            panic!("credentials must not be checked without TLS")
        }

        fn limit_memory<'a>(&'a self, handler: HttpHandler<'a>) -> HttpHandler<'a> {
            handler
        }
    }

    async fn get_path(source: FixedStatus, path: &str) -> (String, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let server = kvorum_raft::task::spawn(serve(
            listener,
            None,
            Arc::new(source),
            metrics,
            std::future::pending(),
        ));
        let mut socket = tokio::net::TcpStream::connect(address).await.expect("connected");
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.expect("written");
        let mut reply = String::new();
        socket.read_to_string(&mut reply).await.expect("read");
        server.abort();
        let (head, body) = reply.split_once("\r\n\r\n").expect("a head and a body");
        (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
    }

    fn serving(leader: u64) -> GetStatusReply {
        let replica = ReplicaStatus { role: "follower".to_owned(), leader, ..ReplicaStatus::default() };
        GetStatusReply { state: "serving".to_owned(), replicas: vec![replica], ..GetStatusReply::default() }
    }

    #[tokio::test]
    async fn a_node_is_not_ready_while_it_starts() {
        assert!(get_path(FixedStatus(Ok(serving(1))), "/readyz").await.0.contains("200"));
        let starting = FixedStatus(Err(Error::unavailable("starting")));
        let (head, body) = get_path(starting, "/readyz").await;
        assert!(head.contains("503") && body.contains("starting"), "{head} {body}");
    }

    #[tokio::test]
    async fn all_endpoints_reply() {
        assert!(get_path(FixedStatus(Ok(serving(0))), "/healthz").await.0.contains("200"));
        assert!(get_path(FixedStatus(Ok(serving(0))), "/metrics").await.0.contains("200"));
        let (_, body) = get_path(FixedStatus(Ok(serving(3))), "/status").await;
        assert!(body.contains("\"state\":\"serving\"") && body.contains("\"leader\":3"), "{body}");
        assert!(get_path(FixedStatus(Ok(serving(3))), "/").await.1.contains("there is no console"));
    }
}
