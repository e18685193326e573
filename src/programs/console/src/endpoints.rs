//! The table of endpoints. `web/src/schema.ts` documents them, and is the source of the OpenAPI description.

use crate::handlers::{
    activity, changes, consumers, indexes, keys, overview, problems, sagas, session, shards,
};
use kvorum_gateway::CallRoute;
use kvorum_registration::Registration;
use kvorum_registration::console::ApiEndpoint;

static ENDPOINTS: &[ApiEndpoint] = kvorum_registration::endpoints! {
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
};

/// Returns the console's own endpoints, and those of the features.
pub fn endpoints(features: &[Registration]) -> impl Iterator<Item = &'static ApiEndpoint> {
    let registered = features
        .iter()
        .flat_map(|feature| feature.console_endpoints);
    ENDPOINTS.iter().chain(registered)
}

/// Returns the method and path of each endpoint, such as `GET /api/v1/keys`, and who may use it.
pub fn endpoint_rules(features: &[Registration]) -> Vec<(String, CallRoute)> {
    endpoints(features)
        .map(|endpoint| {
            (
                format!("{} {}", endpoint.method, endpoint.path),
                endpoint.route,
            )
        })
        .collect()
}
