//! The calls about endpoints. Administrators of the cluster change them. Other users see an endpoint if they may read
//! its target namespace.

use crate::calls::{EndpointCall, EndpointChange, ShardCall};
use crate::service::call::TemporalCall;
use kvorum_temporal_workflow::api::nexus::{Endpoint, EndpointSpec};
use kvorum_temporal_workflow::api::{normal_queue, operator as rpc};
use kvorum_temporal_workflow::namespace::derived_uuid;
use kvorum_temporal_workflow::nexus::endpoint::{
    MAX_NAME_BYTES, check_id, check_spec, name_of, target_of,
};
use kvorum_temporal_workflow::{ApiError, ApiResult, Proto, checks, require};

const DEFAULT_PAGE_ENTRIES: usize = 100;
const MAX_PAGE_ENTRIES: usize = 1_000;

fn is_visible(call: &TemporalCall, endpoint: &Endpoint) -> bool {
    target_of(endpoint).is_some_and(|target| call.may_read(&target.namespace))
}

/// The audit log names the endpoint, whose name or id has not been checked yet.
async fn authorize(call: &TemporalCall, endpoint: &str) -> ApiResult<()> {
    call.authorize(&format!("{endpoint:.MAX_NAME_BYTES$}"))
        .await
}

/// Authorizes the call, and checks the new settings of an endpoint.
async fn checked(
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
        found => found?,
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
    Ok(call
        .router
        .call::<Option<Proto<Endpoint>>>(0, &change)
        .await?
        .map(|endpoint| endpoint.0))
}

pub async fn create(
    call: &TemporalCall,
    request: rpc::CreateNexusEndpointRequest,
) -> ApiResult<rpc::CreateNexusEndpointResponse> {
    let create = EndpointChange::Create(checked(call, request.spec).await?);
    let id = derived_uuid(&rand::random::<u128>().to_string());
    Ok(rpc::CreateNexusEndpointResponse {
        endpoint: change(call, id, create).await?,
    })
}

pub async fn update(
    call: &TemporalCall,
    request: rpc::UpdateNexusEndpointRequest,
) -> ApiResult<rpc::UpdateNexusEndpointResponse> {
    let update = EndpointChange::Update(request.version, checked(call, request.spec).await?);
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
    match call
        .router
        .find_endpoint(&request.id, "")
        .await?
        .filter(|endpoint| is_visible(call, endpoint))
    {
        None => Err(ApiError::not_found(format!(
            "Nexus endpoint with ID `{}` not found",
            request.id
        ))),
        endpoint => Ok(rpc::GetNexusEndpointResponse { endpoint }),
    }
}

async fn page(
    call: &TemporalCall,
    token: Vec<u8>,
    max_entries: usize,
) -> ApiResult<rpc::ListNexusEndpointsResponse> {
    let from_id = String::from_utf8(token)
        .ok()
        .filter(|id| id.is_empty() || check_id(id).is_ok());
    let from_id = from_id.ok_or_else(|| ApiError::invalid("Invalid NextPageToken."))?;
    let Proto(page) = call
        .router
        .call(
            0,
            &ShardCall::Endpoints(EndpointCall::List {
                from_id,
                max_entries,
            }),
        )
        .await?;
    Ok(page)
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListNexusEndpointsRequest,
) -> ApiResult<rpc::ListNexusEndpointsResponse> {
    let mut found = match usize::try_from(request.page_size) {
        _ if !request.name.is_empty() => rpc::ListNexusEndpointsResponse {
            endpoints: Vec::from_iter(call.router.find_endpoint("", &request.name).await?),
            next_page_token: Vec::new(),
        },
        Ok(0) => page(call, request.next_page_token, DEFAULT_PAGE_ENTRIES).await?,
        Ok(size @ 1..=MAX_PAGE_ENTRIES) => page(call, request.next_page_token, size).await?,
        Ok(_) => {
            return Err(ApiError::invalid(format!(
                "page_size exceeds limit of {MAX_PAGE_ENTRIES}"
            )));
        }
        Err(_) => return Err(ApiError::invalid("page_size is negative")),
    };
    found
        .endpoints
        .retain(|endpoint| is_visible(call, endpoint));
    Ok(found)
}

/// Checks that no endpoint leads to a namespace that is about to be deleted.
pub async fn check_not_target(call: &TemporalCall, namespace: &str) -> ApiResult<()> {
    let mut token = Vec::new();
    loop {
        let found = page(call, token, MAX_PAGE_ENTRIES).await?;
        let is_target = |endpoint: &&Endpoint| {
            target_of(endpoint).is_some_and(|target| target.namespace == namespace)
        };
        if let Some(name) = found.endpoints.iter().find(is_target).map(name_of) {
            let problem = "cannot delete a namespace that is a target of a Nexus endpoint";
            return Err(ApiError::precondition(format!("{problem} {name}")));
        }
        token = found.next_page_token;
        if token.is_empty() {
            return Ok(());
        }
    }
}
