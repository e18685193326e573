//! Calls about namespaces and their search attributes.

use super::call::{NamespaceAccess, TemporalCall};
use super::nexus::endpoints::check_not_target;
use crate::calls::{NamespaceChange, ShardCall};
use crate::listing::{check_page_token, page_entries};
use crate::tuning::MAX_NAMESPACE_AGE;
use kvorum_temporal_visibility::ListPage;
use kvorum_temporal_workflow::api::{operator, service as rpc};
use kvorum_temporal_workflow::attributes::built_in_attributes;
use kvorum_temporal_workflow::namespace::{
    DEFAULT_NAMESPACE, Namespace, check_namespace_name, namespace_id, namespace_not_found,
};
use kvorum_temporal_workflow::summary::CHANGELOG_PREFIX;
use kvorum_temporal_workflow::{ApiError, ApiResult, Proto, require};
use kvorum_types::codec;

/// The prefix is part of keys, which also contain a workflow id and a run id.
const MAX_CHANGELOG_PREFIX_BYTES: usize = 256;

/// The caller must have been authorized.
pub(super) async fn change(
    call: &TemporalCall,
    name: &str,
    change: NamespaceChange,
) -> ApiResult<Namespace> {
    check_namespace_name(name)?;
    let affects_engines = matches!(
        change,
        NamespaceChange::Update(_) | NamespaceChange::ConfigureQueue(_)
    );
    let namespace = call.router.change_namespace(name, change).await?;
    call.router.namespaces.forget(name);
    if affects_engines {
        let refresh = ShardCall::RefreshNamespace(name.to_owned());
        // A shard that misses this call sees the change when its cache expires.
        let _is_refreshed =
            tokio::time::timeout(MAX_NAMESPACE_AGE, call.router.call_all::<()>(&refresh)).await;
    }
    Ok(namespace)
}

/// A changelog prefix lets workflows write users' keys. The administrator of a namespace may not have this right.
async fn check_changelog_prefix(
    call: &TemporalCall,
    namespace: &str,
    prefix: Option<&String>,
) -> ApiResult<()> {
    let Some(prefix) = prefix else { return Ok(()) };
    call.check(NamespaceAccess::Cluster, namespace).await?;
    let fits = prefix.len() <= MAX_CHANGELOG_PREFIX_BYTES;
    require!(
        fits,
        "{CHANGELOG_PREFIX} can have at most {MAX_CHANGELOG_PREFIX_BYTES} bytes"
    )
}

/// Returns a page of the namespaces that the caller may read, and the token for the next page. Neither the token nor the
/// length of the page depends on hidden namespaces.
async fn readable_page(
    call: &TemporalCall,
    mut token: Vec<u8>,
    page_size: i32,
) -> ApiResult<(Vec<Namespace>, Vec<u8>)> {
    check_page_token(&token)?;
    let max_entries = page_entries(page_size);

    // Read until the list ends, or a readable namespace no longer fits, which gives the page its token.
    let mut readable = ListPage::new(max_entries);
    loop {
        let list = ShardCall::ListNamespaces(token.into(), max_entries + 1);
        let stored: ListPage = call.router.call(0, &list).await?;
        for entry in stored.entries() {
            let namespace: Namespace = codec::decode(entry, "a namespace")?;
            if call.may_read(&namespace.name) {
                readable.insert(namespace.name.into(), entry.clone());
            }
        }

        token = stored.next_token();
        if token.is_empty() || !readable.next_token().is_empty() {
            break;
        }
    }

    let mut namespaces = Vec::new();
    for entry in readable.entries() {
        let namespace: Namespace = codec::decode(entry, "a namespace")?;
        namespaces.push(namespace);
    }
    Ok((namespaces, readable.next_token()))
}

/// Returns the name of the namespace that a request gives by name or by id.
async fn resolve(call: &TemporalCall, name: String, id: &str) -> ApiResult<String> {
    require!(
        !name.is_empty() || !id.is_empty(),
        "Namespace not set on request."
    )?;
    if !name.is_empty() {
        return Ok(name);
    }

    let mut token = Vec::new();
    loop {
        let (namespaces, next_token) = readable_page(call, token, 0).await?;
        match namespaces
            .into_iter()
            .find(|namespace| namespace_id(&namespace.name) == id)
        {
            Some(namespace) => return Ok(namespace.name),
            None if next_token.is_empty() => return Err(namespace_not_found(id)),
            None => token = next_token,
        }
    }
}

pub async fn register(
    call: &TemporalCall,
    request: rpc::RegisterNamespaceRequest,
) -> ApiResult<()> {
    call.authorize(&request.namespace).await?;
    check_changelog_prefix(call, &request.namespace, request.data.get(CHANGELOG_PREFIX)).await?;
    let mut namespace = Namespace::register(&request)?;
    namespace.registration_id = kvorum_platform::random();
    change(
        call,
        &request.namespace,
        NamespaceChange::Register(namespace),
    )
    .await
    .map(drop)
}

pub async fn describe(
    call: &TemporalCall,
    request: rpc::DescribeNamespaceRequest,
) -> ApiResult<rpc::DescribeNamespaceResponse> {
    let name = resolve(call, request.namespace, &request.id).await?;
    Ok(call.current_namespace(&name).await?.describe())
}

pub async fn list(
    call: &TemporalCall,
    request: rpc::ListNamespacesRequest,
) -> ApiResult<rpc::ListNamespacesResponse> {
    let (namespaces, next_page_token) =
        readable_page(call, request.next_page_token, request.page_size).await?;
    Ok(rpc::ListNamespacesResponse {
        namespaces: namespaces.iter().map(Namespace::describe).collect(),
        next_page_token,
    })
}

pub async fn update(
    call: &TemporalCall,
    request: rpc::UpdateNamespaceRequest,
) -> ApiResult<rpc::UpdateNamespaceResponse> {
    let name = request.namespace.clone();
    call.authorize(&name).await?;
    let prefix = request
        .update_info
        .as_ref()
        .and_then(|info| info.data.get(CHANGELOG_PREFIX));
    check_changelog_prefix(call, &name, prefix).await?;

    let update = NamespaceChange::Update(Box::new(Proto(request)));
    let description = change(call, &name, update).await?.describe();
    Ok(rpc::UpdateNamespaceResponse {
        namespace_info: description.namespace_info,
        config: description.config,
        replication_config: description.replication_config,
        ..Default::default()
    })
}

pub async fn delete(
    call: &TemporalCall,
    request: operator::DeleteNamespaceRequest,
) -> ApiResult<operator::DeleteNamespaceResponse> {
    let name = resolve(call, request.namespace, &request.namespace_id).await?;
    call.current_namespace(&name).await?;
    if name == DEFAULT_NAMESPACE {
        return Err(ApiError::precondition(
            "the namespace default can't be deleted",
        ));
    }
    check_not_target(call, &name).await?;
    change(call, &name, NamespaceChange::Delete).await?;
    Ok(operator::DeleteNamespaceResponse {
        deleted_namespace: name,
    })
}

pub async fn add_attributes(
    call: &TemporalCall,
    request: operator::AddSearchAttributesRequest,
) -> ApiResult<()> {
    call.authorize(&request.namespace).await?;
    change(
        call,
        &request.namespace,
        NamespaceChange::AddAttributes(request.search_attributes),
    )
    .await
    .map(drop)
}

pub async fn remove_attributes(
    call: &TemporalCall,
    request: operator::RemoveSearchAttributesRequest,
) -> ApiResult<()> {
    call.authorize(&request.namespace).await?;
    change(
        call,
        &request.namespace,
        NamespaceChange::RemoveAttributes(request.search_attributes),
    )
    .await
    .map(drop)
}

pub async fn list_attributes(
    call: &TemporalCall,
    request: operator::ListSearchAttributesRequest,
) -> ApiResult<operator::ListSearchAttributesResponse> {
    Ok(call
        .current_namespace(&request.namespace)
        .await?
        .list_search_attributes())
}

/// The request has no namespace, so the response has no custom attributes.
pub async fn built_in(
    _: &TemporalCall,
    _: rpc::GetSearchAttributesRequest,
) -> ApiResult<rpc::GetSearchAttributesResponse> {
    let keys = built_in_attributes().map(|(name, value_type)| (name.to_owned(), value_type.into()));
    Ok(rpc::GetSearchAttributesResponse {
        keys: keys.collect(),
    })
}
