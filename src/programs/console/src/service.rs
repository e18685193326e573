//! Handles the HTTP requests for the console.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::json;

use crate::cluster::ClusterCache;
use crate::endpoints::endpoints;
use crate::node::ConsoleNode;
use crate::tuning::BODY_TIMEOUT;
use crate::{assets, origin};
use kvorum_gateway::{CallHead, CallRoute, MAX_LOGIN_BYTES, Rejection, admit};
use kvorum_memory::REQUEST_COPIES;
use kvorum_registration::console::{ApiEndpoint, ApiRequest, parse_query};
use kvorum_requests::feature::SharedValues;
use kvorum_types::{Error, ErrorKind, Result, limits};

/// Escapes make a value longer in JSON.
const MAX_BODY_BYTES: usize = 2 * limits::MAX_VALUE_BYTES;

/// The page may only load its own files, and may only connect to its own node. Trusted Types forbid all functions that
/// parse text as HTML, so stored data can never become markup.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// The console of a node. Cheap to clone.
#[derive(Clone)]
pub struct Console {
    node: Arc<dyn ConsoleNode>,
    shared: Arc<SharedValues>,
}

impl Console {
    /// Creates a console. It does no work until it receives requests.
    pub fn new(node: Arc<dyn ConsoleNode>) -> Self {
        let shared = Arc::<SharedValues>::default();
        shared.get_or_create(|| ClusterCache::new(node.clone()));
        Self { node, shared }
    }

    /// Replies to a request for a static file or for the API.
    pub async fn handle(&self, head: Box<CallHead>, body: Body) -> Response {
        let is_read = matches!(head.http.method, Method::GET | Method::HEAD);
        let asset = if is_read {
            assets::serve(head.path(), &head.http.headers)
        } else {
            None
        };
        let mut response = match asset {
            Some(asset) => asset,
            None => {
                let reply = self.api(head, body).await;
                ([(header::CACHE_CONTROL, "no-store")], reply).into_response()
            }
        };

        let headers = response.headers_mut();
        for (name, value) in SECURITY_HEADERS {
            headers.insert(
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
        }
        response
    }

    async fn api(&self, head: Box<CallHead>, body: Body) -> Response {
        let method = &head.http.method;
        let path = head.path();
        let Some(endpoint) = endpoints(self.node.features())
            .find(|known| known.method == method && known.path == path)
        else {
            let error = Error::invalid(format!(
                "there is no endpoint {method} {path}: see /api/v1/openapi.json"
            ));
            return error_response(StatusCode::NOT_FOUND, &error);
        };
        match self.call(endpoint, head, body).await {
            Ok(json) if json == b"null" => StatusCode::NO_CONTENT.into_response(),
            Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
            Err(Rejection::Unauthenticated(error, _)) => (
                [(header::WWW_AUTHENTICATE, "Bearer")],
                error_response(StatusCode::UNAUTHORIZED, &error),
            )
                .into_response(),
            Err(Rejection::Other(error)) => error_response(status_of(error.kind), &error),
        }
    }

    async fn call(
        &self,
        endpoint: &ApiEndpoint,
        head: Box<CallHead>,
        body: Body,
    ) -> Result<Vec<u8>, Rejection> {
        let node = &self.node;
        origin::check(
            &head.http.method,
            &head.http.headers,
            node.gateway().uses_tls(),
            &node.record().grpc_addr,
        )?;
        let caller = Arc::new(admit(node.gateway(), head, endpoint.route).await?);
        let parameters = parse_query(
            caller.head.http.uri.query().unwrap_or_default(),
            endpoint.parameters,
        )?;
        let body = match endpoint.route {
            _ if endpoint.method == Method::GET => Bytes::new(),
            CallRoute::LOGIN => read_body(body, MAX_LOGIN_BYTES).await?,
            _ => {
                let body = read_body(body, MAX_BODY_BYTES).await?;
                // The token may have become invalid while the body was arriving.
                caller.check_valid().await.map_err(Error::from)?;
                body
            }
        };
        let request = ApiRequest {
            shared: self.shared.clone(),
            caller,
            parameters,
            body,
        };
        let json = (endpoint.handler)(&request).await?;
        Ok(json)
    }
}

async fn read_body(body: Body, max_bytes: usize) -> Result<Bytes> {
    let announced_bytes = body
        .size_hint()
        .upper()
        .and_then(|size_bytes| usize::try_from(size_bytes).ok());
    kvorum_memory::charge(REQUEST_COPIES * announced_bytes.unwrap_or(max_bytes).min(max_bytes))?;
    let reading = axum::body::to_bytes(body, max_bytes);
    let Ok(result) = tokio::time::timeout(BODY_TIMEOUT, reading).await else {
        return Err(Error::invalid(format!(
            "the request has not arrived within {BODY_TIMEOUT:?}. Nothing was done"
        )));
    };
    result.map_err(|error| {
        Error::invalid(format!(
            "can't read the request, which may have at most {max_bytes} bytes: {error}. Nothing was done"
        ))
    })
}

fn status_of(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::Denied => StatusCode::FORBIDDEN,
        ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::TooOld => StatusCode::GONE,
        ErrorKind::Unavailable | ErrorKind::Moved => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::Undetermined => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn error_response(status: StatusCode, error: &Error) -> Response {
    let json = json!({ "error": { "kind": error.kind.name(), "message": error.message } });
    let body = kvorum_types::escape_controls(&json.to_string()).into_owned();
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
