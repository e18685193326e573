//! Serves gRPC and JSON on one port. A JSON request is converted, and then takes the same way as a gRPC call.
//!
//! The port also serves etcd's pages for versions, health and metrics, and checks the origins of requests from
//! browsers.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use serde_json::json;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header};

use crate::call::{EtcdApi, EtcdCall};
use crate::cluster::health::{self, TextPage};
use crate::keys::KeyPrefix;
use crate::leader::LeaderMonitor;
use crate::methods::{DIALECT, METHODS};
use crate::node::EtcdNode;
use crate::{cluster, errors, json};
use kvorum_gateway::{
    CallHead, CallRoute, GatewayNode, GrpcApi, GrpcMethod, GrpcReplies, MessageStream, PortHandler,
    admit, http_status,
};
use kvorum_memory::{CallMemory, Purpose};

static TOKEN: HeaderName = HeaderName::from_static("token");
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The handler for the port of etcd's API.
pub struct EtcdPort {
    api: Arc<EtcdApi>,
    grpc: Arc<GrpcApi>,
    leader: Arc<LeaderMonitor>,
    /// The origins of the web pages that may send requests.
    origins: Vec<String>,
}

impl PortHandler for EtcdPort {
    fn node(&self, _: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        Some(&self.grpc.node)
    }

    fn handle(
        self: Arc<Self>,
        mut head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>> {
        convert_token(&mut head);
        let is_grpc = head.is_grpc();
        let origin = head.http.headers.get(header::ORIGIN).cloned();

        // By default, no web page can write to a node on the machine of its visitor.
        let is_allowed = origin.as_ref().is_none_or(|origin| {
            self.origins
                .iter()
                .any(|allowed| allowed == "*" || origin == allowed)
        });
        let checked = if is_allowed {
            self.leader.check(&head)
        } else {
            Err(Status::permission_denied(
                "kvorum: this web page may not send requests: add its origin to --etcd-cors",
            ))
        };
        if is_grpc && checked.is_ok() {
            return self.grpc.clone().handle(head, body);
        }

        // This is an HTTP request, or a gRPC call that was refused above.
        Box::pin(async move {
            let served = match checked {
                Ok(()) => self.serve_http(head, body).await,
                Err(status) => Err(status),
            };
            self.grpc.count(served.as_ref().err());
            let (code, kind, body) = match served {
                Ok(response) => response,
                Err(status) if is_grpc => return status.into_http(),
                Err(status) => (
                    http_status(status.code()),
                    JSON,
                    Body::new(error_json(&status).to_string()),
                ),
            };

            let mut response = Response::new(body);
            *response.status_mut() = code;
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            if is_allowed && let Some(origin) = origin {
                headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
                let allowed = HeaderValue::from_static("content-type, authorization");
                headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
                headers.insert(header::VARY, header::ORIGIN.into());
            }
            response
        })
    }
}

/// etcd's clients send their token without a scheme, in the header `token` or `authorization`.
fn convert_token(head: &mut CallHead) {
    let Some(token) = head.header(&TOKEN).or(head.header(header::AUTHORIZATION)) else {
        return;
    };
    let token = Some(token.trim_start_matches("Bearer ")).filter(|token| !token.is_empty());
    match token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok()) {
        Some(value) => head.http.headers.insert(header::AUTHORIZATION, value),
        None => head.http.headers.remove(header::AUTHORIZATION),
    };
}

impl EtcdPort {
    /// Creates the API. All keys are stored with the prefix `prefix`. `health` has the methods of gRPC's health service.
    pub fn new(
        gateway: Arc<dyn GatewayNode>,
        node: Arc<dyn EtcdNode>,
        prefix: Bytes,
        origins: Vec<String>,
        health: Vec<GrpcMethod>,
    ) -> Arc<Self> {
        let leader = LeaderMonitor::start(node.clone(), gateway.stopping().clone());
        let api = EtcdApi::new(&gateway, node, KeyPrefix(prefix));
        let methods = METHODS
            .iter()
            .map(|method| method.bind(api.clone()))
            .chain(health);
        let methods = methods.map(|method| leader.guard(method)).collect();
        Arc::new(Self {
            api,
            leader,
            origins,
            grpc: GrpcApi::new(gateway, &DIALECT, methods),
        })
    }

    async fn serve_json(
        &self,
        mut head: Box<CallHead>,
        body: Body,
    ) -> Result<(StatusCode, Body), Status> {
        let path = head.path();
        let short = path
            .strip_prefix("/v3beta")
            .or_else(|| path.strip_prefix("/v3"))
            .unwrap_or_default();
        let method = METHODS
            .iter()
            .find(|method| method.json_paths.contains(&short));
        let found =
            method.and_then(|method| Some((method.grpc_path, json::method(method.grpc_path)?)));
        let (path, descriptor) = found.ok_or_else(|| Status::not_found("Not Found"))?;
        if head.http.method != Method::POST {
            let error = error_json(&Status::unimplemented("Method Not Allowed"));
            return Ok((StatusCode::METHOD_NOT_ALLOWED, Body::new(error.to_string())));
        }

        head.http.uri = Uri::from_static(path);
        // This makes `EtcdCall` encode the responses as JSON.
        head.http.extensions.insert(descriptor.clone());

        // Base64 and the names of fields make JSON larger than protobuf.
        let requests = json::requests(
            descriptor,
            body,
            2 * self.grpc.method(path)?.max_request_bytes,
        );
        Ok(
            match self
                .grpc
                .call(
                    head,
                    Body::new(StreamBody::new(requests.map_ok(Frame::data))),
                )
                .await?
            {
                GrpcReplies::One(json) => (StatusCode::OK, Body::new(Full::new(json))),
                GrpcReplies::Stream(lines) | GrpcReplies::Pieces(lines) => {
                    (StatusCode::OK, json_lines(lines))
                }
            },
        )
    }

    /// Returns the status, the content type and the body.
    async fn serve_http(
        &self,
        head: Box<CallHead>,
        body: Body,
    ) -> Result<(StatusCode, &'static str, Body), Status> {
        let uri = head.http.uri.clone();
        let node = &self.grpc.node;
        let (kind, (code, text)): (_, TextPage) = match (uri.path(), uri.path().split('/').nth(1)) {
            _ if head.http.method == Method::OPTIONS => (TEXT, (StatusCode::OK, String::new())),
            ("/version", _) => {
                let versions =
                    json!({ "etcdserver": cluster::VERSION, "etcdcluster": cluster::VERSION });
                (JSON, (StatusCode::OK, versions.to_string()))
            }
            (_, Some("livez")) => {
                // A node must not be restarted for lack of memory, or because it waits for its cluster.
                CallMemory::current()
                    .open(node.memory().node_account().reservation(Purpose::Requests));
                (TEXT, health::liveness(&uri, &node.status()))
            }
            (_, Some("readyz")) => (
                TEXT,
                health::readiness(&self.admit(head, CallRoute::PUBLIC).await?).await,
            ),
            ("/health", _) => (
                JSON,
                health::health(&self.admit(head, CallRoute::PUBLIC).await?).await,
            ),
            ("/metrics", _) => (
                TEXT,
                health::metrics(&self.admit(head, CallRoute::STATUS).await?).await?,
            ),
            _ => {
                return self
                    .serve_json(head, body)
                    .await
                    .map(|(code, body)| (code, JSON, body));
            }
        };
        Ok((code, kind, Body::new(text)))
    }

    async fn admit(&self, head: Box<CallHead>, route: CallRoute) -> Result<EtcdCall, Status> {
        let admitted = admit(&self.grpc.node, head, route)
            .await
            .map_err(DIALECT.refused)?;
        EtcdCall::new(self.api.clone(), Arc::new(admitted)).await
    }
}

/// Sends responses up to the first error, which is also a line.
fn json_lines(mut lines: MessageStream<Bytes>) -> Body {
    let frames = async_stream::stream! {
        while let Some(line) = lines.next().await {
            match line {
                Ok(line) => yield Frame::data(line),
                Err(status) => return yield Frame::data(format!("{}\n", json!({ "error": error_json(&status) })).into()),
            }
        }
    };
    Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)))
}

fn error_json(status: &Status) -> serde_json::Value {
    let mut json = json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    if let Some(details) = status
        .metadata()
        .get(errors::DETAILS)
        .and_then(|details| details.to_str().ok())
    {
        json["kvorum_error"] = details.into();
    }
    json
}
