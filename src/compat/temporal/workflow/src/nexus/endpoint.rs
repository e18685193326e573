//! Endpoints: names for the task queues that handle operations. They belong to the cluster.
//!
//! Each `Endpoint` message is stored twice in the first partition: under its id, and under its name.

use bytes::Bytes;
use prost::Message;

use crate::api::nexus::endpoint_target::{Variant, Worker};
use crate::api::nexus::{Endpoint, EndpointSpec};
use crate::error::{ApiError, ApiResult};
use crate::keys::WORKFLOW_ENDPOINT;
use crate::time::timestamp;
use kvorum_types::codec::keyspace::partition_prefix;

/// The endpoint whose operations the server handles itself.
pub const SYSTEM_ENDPOINT: &str = "__temporal_system";
pub const MAX_NAME_BYTES: usize = 200;
const MAX_DESCRIPTION_BYTES: usize = 20_000;

pub fn id_key(id: &str) -> Bytes {
    [
        &partition_prefix(0, WORKFLOW_ENDPOINT)[..],
        b"i",
        id.as_bytes(),
    ]
    .concat()
    .into()
}

pub fn name_key(name: &str) -> Bytes {
    [
        &partition_prefix(0, WORKFLOW_ENDPOINT)[..],
        b"n",
        name.as_bytes(),
    ]
    .concat()
    .into()
}

pub fn name_of(endpoint: &Endpoint) -> &str {
    endpoint.spec.as_ref().map_or("", |spec| &spec.name)
}

pub fn target_of(endpoint: &Endpoint) -> Option<&Worker> {
    match endpoint.spec.as_ref()?.target.as_ref()?.variant.as_ref()? {
        Variant::Worker(worker) => Some(worker),
        Variant::External(_) => None,
    }
}

pub fn check_id(id: &str) -> ApiResult<()> {
    require!(!id.is_empty(), "endpoint ID not set")?;
    require!(
        uuid::Uuid::try_parse(id).is_ok(),
        "malformed endpoint ID: it must be a UUID"
    )
}

pub(super) fn is_valid_name(name: &str) -> bool {
    let [first, inner @ .., last] = name.as_bytes() else {
        return false;
    };
    first.is_ascii_alphabetic()
        && last.is_ascii_alphanumeric()
        && inner
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
}

/// Returns the target, whose namespace and queue the caller must check.
pub fn check_spec(spec: &EndpointSpec) -> ApiResult<&Worker> {
    require!(!spec.name.is_empty(), "endpoint name not set")?;
    require!(
        spec.name.len() <= MAX_NAME_BYTES,
        "endpoint name exceeds length limit of {MAX_NAME_BYTES}"
    )?;
    let regex = r#""^[a-zA-Z][a-zA-Z0-9\\-]*[a-zA-Z0-9]$""#;
    require!(
        is_valid_name(&spec.name),
        "endpoint name must match the regex: {regex}"
    )?;
    let bytes = spec.description.as_ref().map_or(0, Message::encoded_len);
    require!(
        bytes <= MAX_DESCRIPTION_BYTES,
        "description size exceeds limit of {MAX_DESCRIPTION_BYTES}"
    )?;
    match spec
        .target
        .as_ref()
        .and_then(|target| target.variant.as_ref())
    {
        None => Err(ApiError::invalid("empty target variant")),
        Some(Variant::External(_)) => {
            Err(ApiError::unimplemented("Nexus endpoints with a target URL"))
        }
        Some(Variant::Worker(worker)) => {
            require!(!worker.namespace.is_empty(), "target namespace not set")?;
            Ok(worker)
        }
    }
}

pub fn created(id: &str, spec: EndpointSpec, now_ms: u64) -> Endpoint {
    Endpoint {
        version: 1,
        id: id.to_owned(),
        spec: Some(spec),
        created_time: timestamp(now_ms),
        last_modified_time: None,
        url_prefix: format!("/nexus/endpoints/{id}/services"),
    }
}

/// `version` is the version that the request expects.
pub fn updated(
    old: Endpoint,
    version: i64,
    spec: EndpointSpec,
    now_ms: u64,
) -> ApiResult<Endpoint> {
    if old.version != version {
        return Err(ApiError::precondition(format!(
            "nexus endpoint version mismatch. received: {version} expected {}",
            old.version
        )));
    }
    Ok(Endpoint {
        version: version + 1,
        spec: Some(spec),
        last_modified_time: timestamp(now_ms),
        ..old
    })
}
