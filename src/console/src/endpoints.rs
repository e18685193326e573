//! The table of endpoints. `web/src/schema.ts` documents them, and is the source of the OpenAPI description.

use axum::http::Method;
use futures::future::BoxFuture;
use serde::Serialize;

use crate::handlers::{
    changes, consumers, indexes, keys, overview, problems, sagas, session, shards, workflows,
};
use crate::node::ConsoleRule::{self, AnyGrant, Login, ReadCluster};
use crate::request::ApiRequest;
use kvorum_types::{Error, Result};

pub struct ApiEndpoint {
    pub method: Method,
    pub path: &'static str,
    pub parameters: &'static [&'static str],
    pub rule: ConsoleRule,
    /// Returns JSON. If that is `null`, the reply has the status 204 and no body.
    pub handler: fn(&ApiRequest) -> BoxFuture<'_, Result<Vec<u8>>>,
}

fn to_json(reply: impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(&reply).map_err(|error| Error::corrupt(format!("can't encode the reply: {error}")))
}

macro_rules! endpoints {
    ($($method:ident $path:literal [$($parameter:literal),*] $rule:ident $handler:path;)*) => {
        &[$(ApiEndpoint {
            method: Method::$method,
            path: concat!("/api/v1/", $path),
            parameters: &[$($parameter),*],
            rule: $rule,
            handler: |request| Box::pin(async move { to_json($handler(request).await?) }),
        }),*]
    };
}

pub static ENDPOINTS: &[ApiEndpoint] = endpoints! {
    POST "login" [] Login session::log_in;
    GET "session" [] AnyGrant session::get;
    GET "overview" ["seconds"] ReadCluster overview::get;
    GET "problems" [] AnyGrant problems::of_applications;
    GET "shards" ["known_unix_ms"] ReadCluster shards::list;
    GET "keys" ["prefix", "delimiter", "from", "at_ts", "limit"] AnyGrant keys::list;
    GET "key" ["key", "at_ts"] AnyGrant keys::get;
    POST "key" [] AnyGrant keys::write;
    GET "changes" ["prefix", "after_ts", "wait_ms"] AnyGrant changes::poll;
    GET "consumers" ["seconds"] AnyGrant consumers::list;
    GET "indexes" ["seconds"] AnyGrant indexes::list;
    GET "query" ["index", "where", "order", "group_by", "aggregates", "limit", "page"] AnyGrant indexes::query;
    GET "sagas" ["search", "status", "name", "attribute", "limit", "page"] AnyGrant sagas::list;
    GET "saga" ["id", "history_from"] AnyGrant sagas::get;
    POST "saga" [] AnyGrant sagas::control;
    GET "workflows" ["namespace", "query", "limit", "page"] AnyGrant workflows::list;
    GET "workflow" ["namespace", "id", "run", "known_events", "page"] AnyGrant workflows::get;
    POST "workflow" [] AnyGrant workflows::control;
};

/// Returns the method and path of each endpoint, such as `GET /api/v1/keys`, and who may use it.
pub fn endpoint_rules() -> Vec<(String, ConsoleRule)> {
    ENDPOINTS
        .iter()
        .map(|endpoint| (format!("{} {}", endpoint.method, endpoint.path), endpoint.rule))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The browser tests check the replies against the same description.
    #[test]
    fn the_openapi_description_has_the_same_endpoints_and_parameters() {
        let description: serde_json::Value = serde_json::from_slice(crate::assets::OPENAPI).unwrap();
        let mut described = BTreeMap::new();
        for (path, operations) in description["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap().iter();
                let names: Vec<&str> =
                    parameters.map(|parameter| parameter["name"].as_str().unwrap()).collect();
                described.insert(format!("{} {path}", method.to_uppercase()), names);
            }
        }
        let served =
            ENDPOINTS.iter().map(|one| (format!("{} {}", one.method, one.path), one.parameters.to_vec()));
        assert_eq!(described, served.collect());
    }
}
