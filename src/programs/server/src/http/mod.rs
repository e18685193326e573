//! The HTTP endpoints of a node, for load balancers, monitoring and the console.
//!
//! | Path | Reply |
//! | --- | --- |
//! | `/livez`, `/healthz` | 200 unless the node is stuck, and should be restarted |
//! | `/readyz` | 200 if the node can serve requests, otherwise 503 and the reasons |
//! | `/metrics` | metrics in Prometheus format |
//! | `/status` | the node's status as JSON |
//! | `/`, `/api/v1/…` | the console and its API |
//!
//! [`kvorum_health`] defines when a node is live and ready.
//!
//! With TLS, all paths except those of the console need the permission to read the cluster's status. The console checks its own
//! requests. For health checks without credentials, [`HttpPort::only_probes`]
//! provides `/livez`, `/healthz` and `/readyz` on a separate port.

mod gauges;
mod help;
mod probes;
mod status;

use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use kvorum_gateway::{
    CallHead, CallRoute, ConnectionLimiter, GatewayNode, PortHandler, PortSettings, admit,
};
use kvorum_memory::{CallMemory, Purpose};
use kvorum_permissions::{UserPermissions, filter_status};
use kvorum_platform::net::TcpListener;
use kvorum_protocol::v1::GetStatusReply;
use kvorum_registration::Registration;
use kvorum_tls::{Acceptor, HttpVersion};
use kvorum_types::{Error, ErrorKind, Result};

pub use gauges::render as render_metrics;
pub use status::{problem_json, status_json};

/// Further connections are closed, so that they can't use up the node's file descriptors.
const MAX_CONNECTIONS: usize = 256;

/// The parts of a node that its HTTP endpoints need.
pub struct NodeHandle {
    /// The state that all ports share.
    pub gateway: Arc<dyn GatewayNode>,
    /// The web console of the node.
    #[cfg(feature = "console")]
    pub console: kvorum_console::Console,
}

/// An HTTP port. It opens before the node, so that health checks already work while the node is starting.
pub struct HttpPort {
    /// Set when the node has started.
    pub node: Arc<OnceLock<NodeHandle>>,
    /// The certificates, if the port uses TLS and checks credentials.
    pub tls: Option<Acceptor>,
    /// The recorder of the metrics.
    pub metrics: PrometheusHandle,
    /// The features whose metrics the port describes.
    pub features: &'static [Registration],
    /// Whether the port serves only the status codes of the health checks.
    pub only_probes: bool,
}

/// Returns all paths of an [`HttpPort`], except those of the console.
pub fn paths() -> [&'static str; 5] {
    ["/healthz", "/livez", "/readyz", "/metrics", "/status"]
}

impl PortHandler for HttpPort {
    fn node(&self, _: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        self.node.get().map(|node| &node.gateway)
    }

    fn handle(
        self: Arc<Self>,
        head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let response = match head.path() {
                "/healthz" | "/livez" | "/readyz" if self.only_probes => {
                    self.status_page(head).await.status().into_response()
                }
                _ if self.only_probes => StatusCode::NOT_FOUND.into_response(),
                path if paths().contains(&path) => self.status_page(head).await,
                _ => self.console(head, body).await,
            };
            response.map(Body::new)
        })
    }
}

impl HttpPort {
    /// Serves the port until `stopping` is cancelled. Requests in progress are still answered.
    pub fn serve(
        self,
        listener: TcpListener,
        stopping: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        if !self.only_probes {
            help::register();
            for feature in self.features {
                (feature.describe_metrics)();
            }
        }
        let mut settings = PortSettings::new(
            self.tls.clone(),
            ConnectionLimiter::new(MAX_CONNECTIONS, None),
        );
        settings.version = HttpVersion::Http1;
        kvorum_gateway::serve(listener, settings, Arc::new(self), stopping)
    }

    fn started(&self) -> Result<&NodeHandle> {
        self.node
            .get()
            .ok_or_else(|| Error::unavailable("the node is starting"))
    }

    #[cfg(feature = "console")]
    async fn console(&self, head: Box<CallHead>, body: Body) -> Response {
        match self.started() {
            Ok(node) => node.console.handle(head, axum::body::Body::new(body)).await,
            Err(error) => error_response(StatusCode::SERVICE_UNAVAILABLE, &error),
        }
    }

    #[cfg(not(feature = "console"))]
    async fn console(&self, _: Box<CallHead>, _: Body) -> Response {
        error_response(
            StatusCode::NOT_FOUND,
            &Error::invalid("no such path: this node was built without the console"),
        )
    }

    /// Answers a request for one of the [`paths`].
    async fn status_page(&self, head: Box<CallHead>) -> Response {
        let uri = head.http.uri.clone();
        let is_read = matches!(head.http.method, Method::GET | Method::HEAD);
        let has_token = head.header(header::AUTHORIZATION).is_some();
        let has_certificate = head.connection.peer.certificate().is_some();

        let user = match self.authorize(head).await {
            Ok(user) => user,
            Err(error) => return refusal(&error, has_token || has_certificate),
        };
        if !is_read {
            let allow = [(header::ALLOW, "GET,HEAD")];
            return (StatusCode::METHOD_NOT_ALLOWED, allow).into_response();
        }

        let mut status = self.started().map(|node| node.gateway.status());
        if let Ok(status) = &mut status {
            filter_status(&user.permissions, status);
        }
        render(&uri, status, &self.metrics)
    }

    /// Checks the caller's permission if the port uses TLS. Without TLS, everyone is allowed, and this only chooses the
    /// memory account for the call.
    async fn authorize(&self, head: Box<CallHead>) -> Result<Arc<UserPermissions>> {
        if self.tls.is_some() {
            let call = admit(&self.started()?.gateway, head, CallRoute::STATUS).await?;
            return Ok(call.user);
        }
        if let Some(node) = self.node.get() {
            // A health check must not fail for lack of memory. So use the node's own account, whose reservations always
            // succeed.
            let account = node.gateway.memory().node_account();
            CallMemory::current().open(account.reservation(Purpose::Requests));
        }
        Ok(UserPermissions::root())
    }
}

/// Renders one of the [`paths`].
fn render(uri: &Uri, status: Result<GetStatusReply>, metrics: &PrometheusHandle) -> Response {
    let (code, json) = match (uri.path(), status) {
        ("/metrics", status) => {
            let content_type = [(
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            )];
            return (content_type, gauges::render(metrics, status.ok().as_ref())).into_response();
        }
        ("/status", Ok(status)) => (StatusCode::OK, status_json(&status)),
        ("/status", Err(error)) => return error_response(StatusCode::SERVICE_UNAVAILABLE, &error),
        ("/readyz", status) => probes::readiness(status, uri),
        (_, status) => probes::liveness(status),
    };
    (code, Json(json)).into_response()
}

/// Returns the response to a request that was not admitted.
fn refusal(error: &Error, has_credentials: bool) -> Response {
    if error.kind != ErrorKind::Denied {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, error);
    }
    if has_credentials {
        return error_response(StatusCode::FORBIDDEN, error);
    }
    let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
    (challenge, error_response(StatusCode::UNAUTHORIZED, error)).into_response()
}

fn error_response(status: StatusCode, error: &Error) -> Response {
    let body = json!({ "error": { "kind": error.kind.name(), "message": error.message } });
    (status, Json(body)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_protocol::v1::ReplicaStatus;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn page(status: GetStatusReply, path: &'static str) -> (StatusCode, String) {
        let response = render(
            &Uri::from_static(path),
            Ok(status),
            &PrometheusBuilder::new().build_recorder().handle(),
        );
        let (head, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX)
            .await
            .expect("a body");
        (head.status, String::from_utf8_lossy(&body).into_owned())
    }

    async fn get_while_starting(path: &str) -> (String, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let port = HttpPort {
            node: Arc::default(),
            tls: None,
            metrics,
            features: &[],
            only_probes: false,
        };
        let server = tokio::spawn(port.serve(listener, CancellationToken::new()));
        let mut socket = tokio::net::TcpStream::connect(address)
            .await
            .expect("connected");
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.expect("written");
        let mut reply = String::new();
        socket.read_to_string(&mut reply).await.expect("read");
        server.abort();
        let (head, body) = reply.split_once("\r\n\r\n").expect("a head and a body");
        (
            head.lines().next().unwrap_or_default().to_owned(),
            body.to_owned(),
        )
    }

    fn serving(leader: u64) -> GetStatusReply {
        let replica = ReplicaStatus {
            role: "follower".to_owned(),
            leader,
            ..ReplicaStatus::default()
        };
        GetStatusReply {
            state: "serving".to_owned(),
            replicas: vec![replica],
            ..GetStatusReply::default()
        }
    }

    #[tokio::test]
    async fn a_node_is_not_ready_while_it_starts() {
        assert_eq!(page(serving(1), "/readyz").await.0, 200);
        let (head, body) = get_while_starting("/readyz").await;
        assert!(
            head.contains("503") && body.contains("starting"),
            "{head} {body}"
        );
    }

    #[tokio::test]
    async fn all_endpoints_reply() {
        assert_eq!(page(serving(0), "/healthz").await.0, 200);
        assert_eq!(page(serving(0), "/metrics").await.0, 200);
        let (_, body) = page(serving(3), "/status").await;
        assert!(
            body.contains("\"state\":\"serving\"") && body.contains("\"leader\":3"),
            "{body}"
        );
        assert!(
            get_while_starting("/")
                .await
                .1
                .contains("the node is starting")
        );
    }
}
