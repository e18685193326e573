//! The table of endpoints. `web/src/schema.ts` documents them, and is the source of the OpenAPI description.

use axum::http::Method;
use futures::future::BoxFuture;
use serde::Serialize;

#[cfg(feature = "temporal")]
use crate::handlers::workflows;
use crate::handlers::{
    activity, changes, consumers, indexes, keys, overview, problems, sagas, session, shards,
};
use crate::request::ApiRequest;
use kvorum_gateway::CallRoute;
use kvorum_types::{Error, Result};

pub struct ApiEndpoint {
    pub method: Method,
    pub path: &'static str,
    pub parameters: &'static [&'static str],
    pub route: CallRoute,
    /// Returns JSON. If that is `null`, the reply has the status 204 and no body.
    pub handler: fn(&ApiRequest) -> BoxFuture<'_, Result<Vec<u8>>>,
}

fn to_json(reply: impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_string(&reply)
        .map_err(|error| Error::corrupt(format!("can't encode the reply: {error}")))?;
    // Scripts often print replies to a terminal.
    Ok(match kvorum_types::escape_controls(&json) {
        std::borrow::Cow::Owned(escaped) => escaped.into(),
        std::borrow::Cow::Borrowed(_) => json.into(),
    })
}

macro_rules! endpoints {
    ($($(#[$condition:meta])? $method:ident $path:literal [$($parameter:literal),*] $route:ident $handler:path;)*) => {
        &[$($(#[$condition])? ApiEndpoint {
            method: Method::$method,
            path: concat!("/api/v1/", $path),
            parameters: &[$($parameter),*],
            route: CallRoute::$route,
            handler: |request| Box::pin(async move { to_json($handler(request).await?) }),
        }),*]
    };
}

pub static ENDPOINTS: &[ApiEndpoint] = endpoints! {
    POST "login" [] LOGIN session::log_in;
    POST "logout" [] LOGOUT session::log_out;
    GET "session" [] DISCOVERY session::get;
    GET "overview" ["seconds"] STATUS overview::get;
    GET "problems" [] ANY_GRANT problems::of_applications;
    GET "shards" ["known_unix_ms"] READ_CLUSTER shards::list;
    GET "shard" ["key"] READ_CLUSTER shards::find;
    GET "keys" ["prefix", "delimiter", "from", "at_ts", "limit"] ANY_GRANT keys::list;
    GET "key" ["key", "at_ts"] ANY_GRANT keys::get;
    POST "key" [] ANY_GRANT keys::write;
    GET "changes" ["prefix", "after_ts", "wait_ms"] ANY_GRANT changes::poll;
    GET "locks" ["prefix"] ANY_GRANT activity::locks;
    POST "cancel" [] ANY_GRANT activity::cancel;
    GET "hot_keys" ["prefix", "limit"] ANY_GRANT activity::hot_keys;
    GET "size" ["prefix"] ANY_GRANT activity::estimate_size;
    GET "count" ["prefix"] ANY_GRANT activity::count;
    GET "consumers" ["seconds"] ANY_GRANT consumers::list;
    GET "indexes" ["seconds"] ANY_GRANT indexes::list;
    GET "query" ["index", "where", "order", "search", "weights", "group_by", "aggregates", "allow_incomplete", "limit", "page"] ANY_GRANT indexes::query;
    GET "sagas" ["search", "status", "name", "attribute", "limit", "page"] ANY_GRANT sagas::list;
    GET "saga" ["id", "history_from"] ANY_GRANT sagas::get;
    POST "saga" [] ANY_GRANT sagas::control;
    #[cfg(feature = "temporal")]
    GET "workflows" ["namespace", "query", "limit", "page"] ANY_GRANT workflows::list;
    #[cfg(feature = "temporal")]
    GET "workflow" ["namespace", "id", "run", "known_events", "page"] ANY_GRANT workflows::get;
    #[cfg(feature = "temporal")]
    POST "workflow" [] ANY_GRANT workflows::control;
};

/// Returns the method and path of each endpoint, such as `GET /api/v1/keys`, and who may use it.
pub fn endpoint_rules() -> Vec<(String, CallRoute)> {
    ENDPOINTS
        .iter()
        .map(|endpoint| {
            (
                format!("{} {}", endpoint.method, endpoint.path),
                endpoint.route,
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The browser tests check the replies against the same description.
    #[test]
    fn the_openapi_description_has_the_same_endpoints_and_parameters() {
        let description: serde_json::Value =
            serde_json::from_slice(crate::assets::OPENAPI).unwrap();
        let mut described = BTreeMap::new();
        for (path, operations) in description["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap().iter();
                let names: Vec<&str> = parameters
                    .map(|parameter| parameter["name"].as_str().unwrap())
                    .collect();
                described.insert(format!("{} {path}", method.to_uppercase()), names);
            }
        }
        let served = ENDPOINTS.iter().map(|one| {
            (
                format!("{} {}", one.method, one.path),
                one.parameters.to_vec(),
            )
        });
        assert_eq!(described, served.collect());
    }
}
