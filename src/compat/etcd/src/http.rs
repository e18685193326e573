//! Serves gRPC and JSON on one port. A JSON request is converted, and then takes the same way as a gRPC call.
//!
//! The port also serves etcd's pages for versions, health and metrics, and checks the origins of requests from
//! browsers.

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

/// The response to a request that is not a gRPC call.
struct HttpReply {
    code: StatusCode,
    content_type: &'static str,
    body: Body,
}

impl HttpReply {
    fn json(code: StatusCode, body: Body) -> Self {
        Self {
            code,
            content_type: JSON,
            body,
        }
    }

    fn error(code: StatusCode, status: &Status) -> Self {
        Self::json(code, Body::new(error_json(status).to_string()))
    }

    fn page(content_type: &'static str, (code, text): TextPage) -> Self {
        Self {
            code,
            content_type,
            body: Body::new(text),
        }
    }

    /// `allowed_origin` is the origin of the web page that may read the response.
    fn into_response(self, allowed_origin: Option<HeaderValue>) -> Response<Body> {
        let mut response = Response::new(self.body);
        *response.status_mut() = self.code;
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static(self.content_type),
        );
        if let Some(origin) = allowed_origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            let allowed = HeaderValue::from_static("content-type, authorization");
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
            headers.insert(header::VARY, header::ORIGIN.into());
        }
        response
    }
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
        let is_allowed = origin
            .as_ref()
            .is_none_or(|origin| self.allows_origin(origin));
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
            let result = match checked {
                Ok(()) => self.serve_http(head, body).await,
                Err(status) => Err(status),
            };
            self.grpc.count(result.as_ref().err());
            let reply = match result {
                Ok(reply) => reply,
                Err(status) if is_grpc => return status.into_http(),
                Err(status) => HttpReply::error(http_status(status.code()), &status),
            };
            reply.into_response(if is_allowed { origin } else { None })
        })
    }
}

/// etcd's clients send their token without a scheme, in the header `token` or `authorization`.
fn convert_token(head: &mut CallHead) {
    let Some(token) = head.header(&TOKEN).or(head.header(header::AUTHORIZATION)) else {
        return;
    };
    let token = token.trim_start_matches("Bearer ");
    if !token.is_empty()
        && let Ok(value) = HeaderValue::try_from(format!("Bearer {token}"))
    {
        head.http.headers.insert(header::AUTHORIZATION, value);
    } else {
        head.http.headers.remove(header::AUTHORIZATION);
    }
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

    fn allows_origin(&self, origin: &HeaderValue) -> bool {
        self.origins
            .iter()
            .any(|allowed| allowed == "*" || origin == allowed)
    }

    /// Serves one of etcd's pages, or a JSON request.
    async fn serve_http(&self, head: Box<CallHead>, body: Body) -> Result<HttpReply, Status> {
        if head.http.method == Method::OPTIONS {
            return Ok(HttpReply::page(TEXT, (StatusCode::OK, String::new())));
        }

        let uri = head.http.uri.clone();
        let first_segment = uri.path().split('/').nth(1);
        match (uri.path(), first_segment) {
            ("/version", _) => {
                let versions =
                    json!({ "etcdserver": cluster::VERSION, "etcdcluster": cluster::VERSION });
                Ok(HttpReply::page(
                    JSON,
                    (StatusCode::OK, versions.to_string()),
                ))
            }
            (_, Some("livez")) => {
                // A failed liveness probe gets the node restarted. So skip `admit`, which can fail if the node lacks
                // memory or waits for its cluster. `admit` would also assign the call to a memory account, so do that
                // here, with an empty reservation, which can't fail.
                let node = &self.grpc.node;
                CallMemory::current()
                    .open(node.memory().node_account().reservation(Purpose::Requests));
                let page = health::liveness(&uri, &node.status());
                Ok(HttpReply::page(TEXT, page))
            }
            (_, Some("readyz")) => {
                let call = self.admit(head, CallRoute::PUBLIC).await?;
                Ok(HttpReply::page(TEXT, health::readiness(&call).await))
            }
            ("/health", _) => {
                let call = self.admit(head, CallRoute::PUBLIC).await?;
                Ok(HttpReply::page(JSON, health::health(&call).await))
            }
            ("/metrics", _) => {
                let call = self.admit(head, CallRoute::STATUS).await?;
                Ok(HttpReply::page(TEXT, health::metrics(&call).await?))
            }
            _ => self.serve_json(head, body).await,
        }
    }

    /// Converts a JSON request into a gRPC call, and serves it.
    async fn serve_json(&self, mut head: Box<CallHead>, body: Body) -> Result<HttpReply, Status> {
        let not_found = || Status::not_found("Not Found");
        let grpc_path = grpc_path_of(head.path()).ok_or_else(not_found)?;
        let descriptor = json::method(grpc_path).ok_or_else(not_found)?;
        if head.http.method != Method::POST {
            let status = Status::unimplemented("Method Not Allowed");
            return Ok(HttpReply::error(StatusCode::METHOD_NOT_ALLOWED, &status));
        }

        head.http.uri = Uri::from_static(grpc_path);
        // This makes `EtcdCall` encode the responses as JSON.
        head.http.extensions.insert(descriptor.clone());

        // Base64 and the names of fields make JSON larger than protobuf.
        let max_bytes = 2 * self.grpc.method(grpc_path)?.max_request_bytes;
        let requests = json::requests(descriptor, body, max_bytes);
        let grpc_body = Body::new(StreamBody::new(requests.map_ok(Frame::data)));

        let reply_body = match self.grpc.call(head, grpc_body).await? {
            GrpcReplies::One(json) => Body::new(Full::new(json)),
            GrpcReplies::Stream(lines) | GrpcReplies::Pieces(lines) => json_lines(lines),
        };
        Ok(HttpReply::json(StatusCode::OK, reply_body))
    }

    async fn admit(&self, head: Box<CallHead>, route: CallRoute) -> Result<EtcdCall, Status> {
        let admitted = admit(&self.grpc.node, head, route)
            .await
            .map_err(DIALECT.refused)?;
        EtcdCall::new(self.api.clone(), Arc::new(admitted)).await
    }
}

/// Returns the gRPC method for the path of a JSON request, such as `/v3/kv/put`.
fn grpc_path_of(json_path: &str) -> Option<&'static str> {
    let unversioned = json_path
        .strip_prefix("/v3beta")
        .or_else(|| json_path.strip_prefix("/v3"))
        .unwrap_or_default();
    let method = METHODS
        .iter()
        .find(|method| method.json_paths.contains(&unversioned))?;
    Some(method.grpc_path)
}

/// Sends responses up to the first error, which is also a line.
fn json_lines(mut lines: MessageStream<Bytes>) -> Body {
    let frames = async_stream::stream! {
        while let Some(line) = lines.next().await {
            match line {
                Ok(line) => yield Frame::data(line),
                Err(status) => {
                    let error = json!({ "error": error_json(&status) });
                    yield Frame::data(format!("{error}\n").into());
                    return;
                }
            }
        }
    };
    Body::new(StreamBody::new(frames.map(Ok::<_, !>)))
}

fn error_json(status: &Status) -> serde_json::Value {
    let mut json = json!({
        "error": status.message(),
        "code": status.code() as i32,
        "message": status.message(),
    });
    if let Some(details) = status.metadata().get(errors::DETAILS)
        && let Ok(details) = details.to_str()
    {
        json["kvorum_error"] = details.into();
    }
    json
}
