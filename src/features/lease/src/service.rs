//! The public service for leases.

use std::time::Duration;

use kvorum_client::LeaseId;
use kvorum_gateway::{CallRoute, GrpcMethod, GrpcService, refuse_request_id, request_id, required};
use kvorum_protocol::lease::not_found;
use kvorum_protocol::v1;
use kvorum_protocol::v1::lease_request::What;

pub fn methods() -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Leases", CallRoute::DATA, ())
        .unary("Grant", |call, request: v1::GrantLeaseRequest| async move {
            let id = request_id(request.header.as_ref())?;
            let client = call.client_for(request.header).await?;
            match id {
                Some(id) => {
                    client
                        .connection()
                        .grant_lease_once(request.ttl_ms, id)
                        .await
                }
                None => {
                    client
                        .connection()
                        .grant_lease(Duration::from_millis(request.ttl_ms))
                        .await
                }
            }
        })
        .unary("KeepAlive", |call, request: v1::LeaseRef| async move {
            let lease = call
                .client_for(request.header)
                .await?
                .connection()
                .keep_lease_alive(request.id)
                .await?;
            lease.ok_or_else(|| not_found(request.id))
        })
        .unary("Revoke", |call, request: v1::LeaseRef| async move {
            let revoked = call
                .client_for(request.header)
                .await?
                .connection()
                .revoke_lease(request.id)
                .await?;
            Ok(v1::CommitReply {
                commit_ts: revoked.ok_or_else(|| not_found(request.id))?.0,
            })
        })
        .unary("GetLease", |call, request: v1::LeaseRef| async move {
            let client = call.client_for(request.header).await?;
            client
                .connection()
                .lease(request.id)
                .await?
                .ok_or_else(|| not_found(request.id))
        })
        .unary(
            "ListLeases",
            |call, request: v1::ListLeasesRequest| async move {
                call.client_for(request.header)
                    .await?
                    .connection()
                    .lease_request(0, What::List(true))
                    .await
            },
        )
        .unary(
            "PutWithLease",
            |call, request: v1::PutWithLeaseRequest| async move {
                refuse_request_id(
                    request.header.as_ref(),
                    "use `Kv.Commit` with a `leased_put` if you need to retry",
                )?;
                let put = required(request.put, "put")?;
                let client = call.client_for(request.header).await?;
                Ok(v1::CommitReply {
                    commit_ts: client
                        .put_with_lease(put.key, put.value, LeaseId(put.lease))
                        .await?
                        .0,
                })
            },
        )
        .finish()
}
