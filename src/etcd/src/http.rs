//! Serves gRPC and JSON on one port. A JSON request is converted, and then takes the same way as a gRPC call.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri, header};
use tonic::{Code, Status};

use crate::call::{EtcdApi, EtcdCall};
use crate::keys::KeyPrefix;
use crate::methods::{DIALECT, METHODS};
use crate::node::EtcdNode;
use crate::{cluster, errors, json};
use kvorum_gateway::{
    CallHead, CallRoute, GatewayNode, GrpcApi, GrpcReplies, MessageStream, PortHandler, admit,
};

static TOKEN: HeaderName = HeaderName::from_static("token");

/// The handler for the port of etcd's API.
pub struct EtcdPort {
    api: Arc<EtcdApi>,
    grpc: Arc<GrpcApi>,
}

impl PortHandler for EtcdPort {
    fn node(&self, _: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        Some(&self.grpc.node)
    }

    fn handle(self: Arc<Self>, mut head: Box<CallHead>, body: Body) -> BoxFuture<'static, Response<Body>> {
        convert_token(&mut head);
        let (is_grpc, has_origin) = (head.is_grpc(), head.http.headers.contains_key(header::ORIGIN));
        if is_grpc && !has_origin {
            return self.grpc.clone().handle(head, body);
        }
        Box::pin(async move {
            let served = if has_origin {
                // Otherwise, any web page could write to a node on the machine of its visitor.
                Err(Status::permission_denied("kvorum: requests from web pages are not allowed"))
            } else {
                self.serve_json(head, body).await
            };
            self.grpc.count(served.as_ref().err());
            let (code, body) = match served {
                Ok(response) => response,
                Err(status) if is_grpc => return status.into_http(),
                Err(status) => (http_status(status.code()), Body::new(error_json(&status).to_string())),
            };
            let mut response = Response::new(body);
            *response.status_mut() = code;
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        })
    }
}

/// etcd's clients send their token without a scheme, in the header `token` or `authorization`.
fn convert_token(head: &mut CallHead) {
    let Some(token) = head.header(&TOKEN).or(head.header(header::AUTHORIZATION)) else { return };
    let token = Some(token.trim_start_matches("Bearer ")).filter(|token| !token.is_empty());
    match token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok()) {
        Some(value) => head.http.headers.insert(header::AUTHORIZATION, value),
        None => head.http.headers.remove(header::AUTHORIZATION),
    };
}

impl EtcdPort {
    /// Creates the API. All keys are stored with the prefix `prefix`.
    pub fn new(gateway: Arc<dyn GatewayNode>, node: Arc<dyn EtcdNode>, prefix: Bytes) -> Arc<Self> {
        let api = EtcdApi::new(&gateway, node, KeyPrefix(prefix));
        let methods = METHODS.iter().map(|method| method.bind(api.clone())).collect();
        Arc::new(Self { api, grpc: GrpcApi::new(gateway, &DIALECT, methods) })
    }

    async fn serve_json(&self, mut head: Box<CallHead>, body: Body) -> Result<(StatusCode, Body), Status> {
        let path = head.path();
        if matches!(path, "/version" | "/health") {
            return self.describe_node(head).await.map(|(code, json)| (code, Body::new(json.to_string())));
        }
        let short = path.strip_prefix("/v3beta").or_else(|| path.strip_prefix("/v3")).unwrap_or_default();
        let method = METHODS.iter().find(|method| method.json_paths.contains(&short));
        let found = method.and_then(|method| Some((method.grpc_path, json::method(method.grpc_path)?)));
        let (path, descriptor) = found.ok_or_else(|| Status::not_found("Not Found"))?;
        if head.http.method != Method::POST {
            let error = error_json(&Status::unimplemented("Method Not Allowed"));
            return Ok((StatusCode::METHOD_NOT_ALLOWED, Body::new(error.to_string())));
        }
        head.http.uri = Uri::from_static(path);
        // This makes `EtcdCall` encode the responses as JSON.
        head.http.extensions.insert(descriptor.clone());
        // Base64 and the names of fields make JSON larger than protobuf.
        let requests = json::requests(descriptor, body, 2 * self.grpc.method(path)?.max_request_bytes);
        Ok(match self.grpc.call(head, Body::new(StreamBody::new(requests.map_ok(Frame::data)))).await? {
            GrpcReplies::One(json) => (StatusCode::OK, Body::new(Full::new(json))),
            GrpcReplies::Stream(lines) => (StatusCode::OK, json_lines(lines)),
        })
    }

    async fn describe_node(&self, head: Box<CallHead>) -> Result<(StatusCode, serde_json::Value), Status> {
        let admitted = admit(&self.grpc.node, head, CallRoute::DATA).await.map_err(DIALECT.refused)?;
        let call = EtcdCall::new(self.api.clone(), Arc::new(admitted)).await?;
        Ok(if call.admitted.head.path() == "/version" {
            (StatusCode::OK, json!({ "etcdserver": cluster::VERSION, "etcdcluster": cluster::VERSION }))
        } else if cluster::check_health(&call).await.is_some() {
            (StatusCode::OK, json!({ "health": "true", "reason": "" }))
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": "RAFT NO LEADER" }))
        })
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
    let mut json =
        json!({ "error": status.message(), "code": status.code() as i32, "message": status.message() });
    if let Some(details) = status.metadata().get(errors::DETAILS).and_then(|details| details.to_str().ok()) {
        json["kvorum_error"] = details.into();
    }
    json
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::OutOfRange | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
