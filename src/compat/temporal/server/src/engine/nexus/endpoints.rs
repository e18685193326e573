//! Stores the endpoints. Only the engine of the first partition receives these calls.

use bytes::Bytes;
use prost::Message;

use crate::calls::EndpointChange;
use crate::engine::state::WorkflowEngine;
use kvorum_memory::CallMemory;
use kvorum_temporal_workflow::api::nexus::Endpoint;
use kvorum_temporal_workflow::api::operator::ListNexusEndpointsResponse;
use kvorum_temporal_workflow::nexus::endpoint::{created, id_key, name_key, name_of, updated};
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult};
use kvorum_types::{Error, ErrorKind, KeyRange, ReadAt, Timestamp, TxnWrite};

/// Creating an endpoint and deleting a namespace read all endpoints.
const MAX_ENDPOINTS: usize = 500;
const MAX_PAGE_BYTES: usize = 2 * 1024 * 1024;

fn decode(row: &[u8]) -> ApiResult<Endpoint> {
    Endpoint::decode(row)
        .map_err(|error| Error::corrupt(format!("an endpoint is damaged: {error}")).into())
}

/// An endpoint is stored twice: under its id, and under its name.
fn keys_of(endpoint: &Endpoint) -> [Bytes; 2] {
    [id_key(&endpoint.id), name_key(name_of(endpoint))]
}

impl WorkflowEngine {
    pub(crate) async fn find_endpoint(&self, id: &str, name: &str) -> ApiResult<Option<Endpoint>> {
        let keys = [id_key(id), name_key(name)];
        let (_, endpoint) = self.read_endpoint(&keys, ReadAt::Latest).await?;
        Ok(endpoint)
    }

    /// Returns the endpoint under the first of the keys that exists.
    async fn read_endpoint(
        &self,
        keys: &[Bytes],
        at: ReadAt,
    ) -> ApiResult<(Timestamp, Option<Endpoint>)> {
        let (at, row) = self.store.find(keys, at).await?;
        match row {
            Some(row) => Ok((at, Some(decode(&row.value)?))),
            None => Ok((at, None)),
        }
    }

    pub(crate) async fn list_endpoints(
        &self,
        from_id: &str,
        max_entries: usize,
    ) -> ApiResult<ListNexusEndpointsResponse> {
        let _permit = self.limits.scans.acquire(&CallMemory::current()).await;
        let mut range = Some(KeyRange::new(
            id_key(from_id),
            KeyRange::prefix(id_key("")).end,
        ));
        let at = self.store.now().await?;
        let mut page = ListNexusEndpointsResponse::default();
        let mut size_bytes = 0;
        while let Some(rows) = self
            .store
            .next_page(&mut range, at, max_entries + 1)
            .await?
        {
            for (_, row) in rows {
                let endpoint = decode(&row.value)?;
                size_bytes += row.value.len();
                if page.endpoints.len() == max_entries || size_bytes > MAX_PAGE_BYTES {
                    page.next_page_token = endpoint.id.into_bytes();
                    return Ok(page);
                }
                page.endpoints.push(endpoint);
            }
        }
        Ok(page)
    }

    async fn check_endpoint_limit(&self, at: Timestamp) -> ApiResult<()> {
        let mut range = Some(KeyRange::prefix(id_key("")));
        let mut count = 0;
        while let Some(rows) = self.store.next_page(&mut range, at, MAX_ENDPOINTS).await? {
            count += rows.len();
            if count >= MAX_ENDPOINTS {
                return Err(ApiError::precondition(format!(
                    "the cluster has reached its limit of {MAX_ENDPOINTS} Nexus endpoints. Nothing was \
                     created: delete an unused endpoint, or let several services share one"
                )));
            }
        }
        Ok(())
    }

    /// Returns the endpoint after the change.
    pub(crate) async fn change_endpoint(
        &self,
        id: &str,
        change: EndpointChange,
    ) -> ApiResult<Option<Endpoint>> {
        let _guard = self.endpoint_changes.lock().await;
        let (at, old) = self.read_endpoint(&[id_key(id)], ReadAt::Latest).await?;
        let (verb, new) = match (change, old.clone()) {
            (EndpointChange::Create(spec), None) => {
                ("creating", Some(created(id, spec.0, at.unix_ms())))
            }
            // The id is random, so this is a repetition of the call.
            (EndpointChange::Create(_), Some(_)) => return Ok(old),
            (EndpointChange::Update(version, spec), Some(old)) => (
                "updating",
                Some(updated(old, version, spec.0, at.unix_ms())?),
            ),
            (EndpointChange::Update(..), None) => {
                return Err(ApiError::not_found(format!(
                    "error updating Nexus endpoint. endpoint ID {id} not found"
                )));
            }
            (EndpointChange::Delete, Some(_)) => ("deleting", None),
            (EndpointChange::Delete, None) => {
                return Err(ApiError::not_found(format!(
                    "error deleting nexus endpoint with ID: {id}"
                )));
            }
        };

        // Delete the old rows, except those that the new ones replace.
        let mut writes = Vec::new();
        if let Some(old) = &old {
            writes.extend(keys_of(old).map(|key| TxnWrite::Delete { key }));
        }
        if let Some(new) = &new {
            let name = name_of(new);
            let keys = keys_of(new);
            let (_, owner) = self
                .read_endpoint(&[name_key(name)], ReadAt::Snapshot(at))
                .await?;
            if owner.is_some_and(|owner| owner.id != id) {
                let message = format!(
                    "error {verb} Nexus endpoint. Endpoint with name {name} already registered"
                );
                return Err(ApiError::new(ApiCode::AlreadyExists, message));
            }
            if old.is_none() {
                self.check_endpoint_limit(at).await?;
            }
            writes.retain(|write| !keys.contains(write.key()));
            writes.extend(keys.map(|key| TxnWrite::put(key, new.encode_to_vec().into())));
        }

        // Listing the keys as read makes the commit fail if another leader has changed them since the snapshot.
        let reads = writes.iter().map(|write| write.key().clone()).collect();
        match self.store.commit(at, reads, writes).await {
            Ok(_) => Ok(new),
            // The sender repeats the call.
            Err(error) if error.kind == ErrorKind::Conflict => {
                Err(Error::unavailable(error.message).into())
            }
            Err(error) => Err(error.into()),
        }
    }
}
