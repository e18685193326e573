//! The calls about Nexus endpoints. An *endpoint* is a cluster-wide name for its *target*: the task queue in a
//! namespace whose workers handle the endpoint's operations.
//!
//! Administrators of the cluster change endpoints. Other users see an endpoint if they may read its target namespace.

use prost::Message;

use crate::calls::{EndpointCall, EndpointChange, ShardCall};
use crate::service::call::TemporalCall;
use kvorum_temporal_workflow::api::nexus::{Endpoint, EndpointSpec};
use kvorum_temporal_workflow::api::{normal_queue, operator as rpc};
use kvorum_temporal_workflow::namespace::derived_uuid;
use kvorum_temporal_workflow::nexus::endpoint::{
    MAX_NAME_BYTES, check_id, check_spec, name_of, target_of,
};
use kvorum_temporal_workflow::{ApiError, ApiResult, Proto, checks, require};

/// The calls about all endpoints go to the shard with this partition.
const ENDPOINT_PARTITION: u8 = 0;
const DEFAULT_PAGE_ENTRIES: usize = 100;
const MAX_PAGE_ENTRIES: usize = 1_000;
/// Clients accept responses of up to 4 MiB.
const MAX_PAGE_BYTES: usize = 2 * 1024 * 1024;

fn is_visible(call: &TemporalCall, endpoint: &Endpoint) -> bool {
    target_of(endpoint).is_some_and(|target| call.may_read(&target.namespace))
}

/// Authorizes a change of the endpoint with this name or id. The text goes into the audit log before it has been
/// validated, so it is truncated to the maximum length of a name.
async fn authorize(call: &TemporalCall, endpoint: &str) -> ApiResult<()> {
    call.authorize(&format!("{endpoint:.MAX_NAME_BYTES$}"))
        .await
}

/// Authorizes the call, and checks the new settings of an endpoint.
async fn authorize_and_check(
    call: &TemporalCall,
    spec: Option<EndpointSpec>,
) -> ApiResult<Proto<EndpointSpec>> {
    let spec = spec.unwrap_or_default();
    authorize(call, &spec.name).await?;
    let target = check_spec(&spec)?;
    match call.router.current_namespace(&target.namespace).await {
        Err(error) if !error.is_temporary() => {
            let problem = "could not verify namespace referenced by target exists";
            return Err(ApiError::precondition(format!(
                "{problem}: {}",
                error.message
            )));
        }
        result => result?,
    };

    checks::queue(&normal_queue(&target.task_queue)).map_err(|error| {
        ApiError::invalid(format!("invalid target task queue: {:?}", error.message))
    })?;
    Ok(Proto(spec))
}

async fn change(
    call: &TemporalCall,
    id: String,
    change: EndpointChange,
) -> ApiResult<Option<Endpoint>> {
    check_id(&id)?;
    let change = ShardCall::Endpoints(EndpointCall::Change(id, Box::new(change)));
    let endpoint: Option<Proto<Endpoint>> = call.router.call(ENDPOINT_PARTITION, &change).await?;
    Ok(endpoint.map(|endpoint| endpoint.0))
}

pub async fn create(
    call: &TemporalCall,
    request: rpc::CreateNexusEndpointRequest,
) -> ApiResult<rpc::CreateNexusEndpointResponse> {
    let create = EndpointChange::Create(authorize_and_check(call, request.spec).await?);
    let id = derived_uuid(&kvorum_platform::random::<u128>().to_string());
    Ok(rpc::CreateNexusEndpointResponse {
        endpoint: change(call, id, create).await?,
    })
}

pub async fn update(
    call: &TemporalCall,
    request: rpc::UpdateNexusEndpointRequest,
) -> ApiResult<rpc::UpdateNexusEndpointResponse> {
    let update = EndpointChange::Update(
        request.version,
        authorize_and_check(call, request.spec).await?,
    );
    Ok(rpc::UpdateNexusEndpointResponse {
        endpoint: change(call, request.id, update).await?,
    })
}

/// As in Temporal, the version doesn't have to be the current one.
pub async fn delete(
    call: &TemporalCall,
    request: rpc::DeleteNexusEndpointRequest,
) -> ApiResult<()> {
    authorize(call, &request.id).await?;
    require!(request.version > 0, "endpoint version is non-positive")?;
    change(call, request.id, EndpointChange::Delete)
        .await
        .map(drop)
}

pub async fn get(
    call: &TemporalCall,
    request: rpc::GetNexusEndpointRequest,
) -> ApiResult<rpc::GetNexusEndpointResponse> {
    check_id(&request.id)?;
    if let Some(endpoint) = call.router.find_endpoint(&request.id, "").await?
        && is_visible(call, &endpoint)
    {
        return Ok(rpc::GetNexusEndpointResponse {
            endpoint: Some(endpoint),
        });
    }
    let message = format!("Nexus endpoint with ID `{}` not found", request.id);
    Err(ApiError::not_found(message))
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListNexusEndpointsRequest,
) -> ApiResult<rpc::ListNexusEndpointsResponse> {
    if !request.name.is_empty() {
        let mut response = rpc::ListNexusEndpointsResponse::default();
        if let Some(endpoint) = call.router.find_endpoint("", &request.name).await?
            && is_visible(call, &endpoint)
        {
            response.endpoints.push(endpoint);
        }
        return Ok(response);
    }

    let max_entries = match usize::try_from(request.page_size) {
        Ok(0) => DEFAULT_PAGE_ENTRIES,
        Ok(size @ 1..=MAX_PAGE_ENTRIES) => size,
        Ok(_) => {
            return Err(ApiError::invalid(format!(
                "page_size exceeds limit of {MAX_PAGE_ENTRIES}"
            )));
        }
        Err(_) => return Err(ApiError::invalid("page_size is negative")),
    };
    visible_page(call, request.next_page_token, max_entries).await
}

/// Returns a page of the endpoints that the caller may see. Its token is the id of the next visible endpoint, so neither
/// the token nor the length of the page depends on hidden ones.
async fn visible_page(
    call: &TemporalCall,
    mut token: Vec<u8>,
    max_entries: usize,
) -> ApiResult<rpc::ListNexusEndpointsResponse> {
    let entries_per_read = DEFAULT_PAGE_ENTRIES.max(max_entries + 1);
    let mut page = rpc::ListNexusEndpointsResponse::default();
    let mut size_bytes = 0;

    // The cluster's limit on the number of endpoints bounds this loop.
    loop {
        let stored = stored_page(call, token, entries_per_read).await?;
        for endpoint in stored.endpoints {
            if !is_visible(call, &endpoint) {
                continue;
            }
            size_bytes += endpoint.encoded_len();
            if page.endpoints.len() == max_entries || size_bytes > MAX_PAGE_BYTES {
                page.next_page_token = endpoint.id.into_bytes();
                return Ok(page);
            }
            page.endpoints.push(endpoint);
        }

        token = stored.next_page_token;
        if token.is_empty() {
            return Ok(page);
        }
    }
}

/// Returns a page of all endpoints, including those that the caller may not see.
async fn stored_page(
    call: &TemporalCall,
    token: Vec<u8>,
    max_entries: usize,
) -> ApiResult<rpc::ListNexusEndpointsResponse> {
    let from_id = match String::from_utf8(token) {
        Ok(id) if id.is_empty() || check_id(&id).is_ok() => id,
        _ => return Err(ApiError::invalid("Invalid NextPageToken.")),
    };
    let list = ShardCall::Endpoints(EndpointCall::List {
        from_id,
        max_entries,
    });
    let Proto(page) = call.router.call(ENDPOINT_PARTITION, &list).await?;
    Ok(page)
}

/// Checks that no endpoint leads to a namespace that is about to be deleted.
pub async fn check_not_target(call: &TemporalCall, namespace: &str) -> ApiResult<()> {
    let mut token = Vec::new();
    loop {
        let page = stored_page(call, token, MAX_PAGE_ENTRIES).await?;
        let is_target = |endpoint: &&Endpoint| {
            target_of(endpoint).is_some_and(|target| target.namespace == namespace)
        };
        if let Some(name) = page.endpoints.iter().find(is_target).map(name_of) {
            let problem = "cannot delete a namespace that is a target of a Nexus endpoint";
            return Err(ApiError::precondition(format!("{problem} {name}")));
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(());
        }
    }
}
