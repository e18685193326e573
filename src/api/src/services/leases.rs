//! The public service for leases.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};

use kvorum_client::Client;
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_rpc::lease::not_found;
use kvorum_rpc::v1::lease_request::What;
use kvorum_rpc::v1::leases_server::Leases;
use kvorum_rpc::{convert, v1, validate};
use kvorum_types::{Error, Result};

pub struct LeaseService(pub Arc<NodeCore>);

impl LeaseService {
    /// Runs `call` with a client that has the caller's permissions and deadline.
    async fn serve<T, F: Future<Output = Result<T>>>(
        &self,
        header: Option<v1::Header>,
        call: impl FnOnce(Client) -> F,
    ) -> Result<Response<T>, Status> {
        let served = async {
            let header = validate::header(header.as_ref())?;
            header.check_cluster(self.0.member()?.cluster())?;
            call(self.0.client_for_caller().await?.with_deadline(header.deadline)).await
        };
        served.await.map(Response::new).map_err(|error| convert::error_to_status(&error))
    }
}

#[tonic::async_trait]
impl Leases for LeaseService {
    async fn grant(&self, request: Request<v1::GrantLeaseRequest>) -> Result<Response<v1::Lease>, Status> {
        let v1::GrantLeaseRequest { header, ttl_ms } = request.into_inner();
        self.serve(header, |client| async move { client.grant_lease(Duration::from_millis(ttl_ms)).await })
            .await
    }

    async fn keep_alive(&self, request: Request<v1::LeaseRef>) -> Result<Response<v1::Lease>, Status> {
        let v1::LeaseRef { header, id } = request.into_inner();
        self.serve(
            header,
            |client| async move { client.keep_lease_alive(id).await?.ok_or_else(|| not_found(id)) },
        )
        .await
    }

    async fn revoke(&self, request: Request<v1::LeaseRef>) -> Result<Response<v1::CommitReply>, Status> {
        let v1::LeaseRef { header, id } = request.into_inner();
        self.serve(header, |client| async move {
            Ok(v1::CommitReply { commit_ts: client.revoke_lease(id).await?.ok_or_else(|| not_found(id))?.0 })
        })
        .await
    }

    async fn get_lease(&self, request: Request<v1::LeaseRef>) -> Result<Response<v1::Lease>, Status> {
        let v1::LeaseRef { header, id } = request.into_inner();
        self.serve(header, |client| async move { client.lease(id).await?.ok_or_else(|| not_found(id)) }).await
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> Result<Response<v1::LeaseReply>, Status> {
        let header = request.into_inner().header;
        self.serve(header, |client| async move { client.lease_request(0, What::List(true)).await }).await
    }

    async fn put_with_lease(
        &self,
        request: Request<v1::PutWithLeaseRequest>,
    ) -> Result<Response<v1::CommitReply>, Status> {
        let v1::PutWithLeaseRequest { header, put } = request.into_inner();
        self.serve(header, |client| async move {
            let put = put.ok_or_else(|| Error::invalid("the request is empty: set `put`"))?;
            Ok(v1::CommitReply { commit_ts: client.put_with_lease(put.key, put.value, put.lease).await?.0 })
        })
        .await
    }
}
