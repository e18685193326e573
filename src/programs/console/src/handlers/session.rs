//! Logins and logouts, and what the current user may see.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::ClusterCache;
use crate::endpoints::endpoints;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::key_text;
use kvorum_types::{KeyRange, Result};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoginBody {
    user: String,
    password: String,
}

pub async fn log_in(request: &ApiRequest) -> Result<Value> {
    let LoginBody { user, password } = request.json()?;
    let reply = request
        .caller
        .node
        .log_in(
            &request.caller.caller,
            v1::LoginRequest {
                user,
                password,
                ..Default::default()
            },
        )
        .await?;
    Ok(json!({ "token": reply.token, "lifetime_s": reply.lifetime_s }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogoutBody {}

pub async fn log_out(request: &ApiRequest) -> Result<Value> {
    let LogoutBody {} = request.json()?;
    request.caller.node.log_out(&request.caller).await?;
    Ok(json!({}))
}

pub async fn get(request: &ApiRequest) -> Result<Value> {
    let permissions = &request.caller.user.permissions;
    let can_read = |scope| permissions.allows_any(AccessLevel::Read, scope);
    let prefixes = |level| -> BTreeSet<String> {
        if permissions.allows_range(level, &KeyRange::all()) {
            return [String::new()].into();
        }
        let grants = permissions.grants().iter().filter(|grant| {
            matches!(grant.scope, GrantScope::Keys | GrantScope::Tuple) && grant.level >= level
        });
        grants.map(|grant| key_text(&grant.target)).collect()
    };
    let features = ClusterCache::of(request).node.features();
    let has_workflows = endpoints(features).any(|endpoint| endpoint.path == "/api/v1/workflows");
    Ok(json!({
        "user": request.user(),
        "readable_prefixes": prefixes(AccessLevel::Read),
        "writable_prefixes": prefixes(AccessLevel::Write),
        "can_read": {
            "cluster": can_read(GrantScope::Cluster),
            "keys": can_read(GrantScope::Keys),
            "consumers": can_read(GrantScope::Consumer),
            "indexes": can_read(GrantScope::Index),
            "sagas": can_read(GrantScope::Saga),
            "workflows": has_workflows && can_read(GrantScope::Namespace),
        },
    }))
}
