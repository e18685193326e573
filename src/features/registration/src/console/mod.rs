//! The interface for the handlers of the console's HTTP API.

mod request;
pub mod text;

pub use axum::http::Method;
use futures::future::BoxFuture;
use serde::Serialize;

pub use kvorum_gateway::CallRoute;
use kvorum_types::{Error, Result};
pub use request::{ApiRequest, parse_query};

pub struct ApiEndpoint {
    pub method: Method,
    pub path: &'static str,
    pub parameters: &'static [&'static str],
    pub route: CallRoute,
    /// Returns JSON. If that is `null`, the reply has the status 204 and no body.
    pub handler: fn(&ApiRequest) -> BoxFuture<'_, Result<Vec<u8>>>,
}

#[doc(hidden)]
pub fn to_json(reply: impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_string(&reply)
        .map_err(|error| Error::corrupt(format!("can't encode the reply: {error}")))?;
    // Scripts often print replies to a terminal.
    Ok(match kvorum_types::escape_controls(&json) {
        std::borrow::Cow::Owned(escaped) => escaped.into(),
        std::borrow::Cow::Borrowed(_) => json.into(),
    })
}

/// Returns a slice of [`ApiEndpoint`]s. Each line has the method, the path below `/api/v1/`, the parameters, the
/// [`CallRoute`] and the handler: `GET "key" ["key", "at_ts"] ANY_GRANT keys::get;`.
#[macro_export]
macro_rules! endpoints {
    ($($method:ident $path:literal [$($parameter:literal),*] $route:ident $handler:path;)*) => {
        &[$($crate::console::ApiEndpoint {
            method: $crate::console::Method::$method,
            path: concat!("/api/v1/", $path),
            parameters: &[$($parameter),*],
            route: $crate::console::CallRoute::$route,
            handler: |request| Box::pin(async move { $crate::console::to_json($handler(request).await?) }),
        }),*]
    };
}
