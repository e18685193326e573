//! The internal service between nodes: bootstrap, joining, and the connections that carry Raft messages.

use std::sync::Arc;

use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_control_plane::membership::{addresses, bootstrap, registration};
use kvorum_control_plane::peer_client::peer_from_proto;
use kvorum_control_plane::placement;
use kvorum_gateway::{Caller, status};
use kvorum_platform::task;
use kvorum_protocol::internal::v1::node_server::Node;
use kvorum_protocol::internal::v1::{
    AdoptReply, AdoptRequest, Frames, JoinReply, JoinRequest, ProbeReply, ProbeRequest,
    RetireReply, RetireRequest, SnapshotChunk, SnapshotReply,
};
use kvorum_types::{ClusterVersion, Error};

pub struct PeerService(pub Arc<NodeLifecycle>);

#[tonic::async_trait]
impl Node for PeerService {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let reply = match self.0.member() {
            Ok(member) => addresses::answer_probe(&member, request.into_inner(), self.0.probe()),
            Err(_) => self.0.probe(),
        };
        Ok(Response::new(reply))
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Result<Response<AdoptReply>, Status> {
        let core = self.0.clone();
        // Assign this node to the cluster in a separate task, so that the assignment is completed even if the
        // caller disconnects. An incomplete assignment would leave the node unusable.
        let adopting = task::spawn(async move {
            let assignment =
                bootstrap::parse_assignment(core.record().store, request.into_inner())?;
            core.adopt(assignment).await
        });
        let aborted =
            |error| Status::internal(format!("the assignment to a cluster was aborted: {error}"));
        let adopted = adopting.await.map_err(aborted)?;
        respond(adopted.map(|()| AdoptReply {}))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let caller = caller
            .ok_or_else(|| Status::unauthenticated("the caller of this request is unknown"))?;
        let JoinRequest {
            node,
            forwarded,
            cluster_version,
        } = request.into_inner();
        let node = node.ok_or_else(|| Error::invalid("the join request has no node: set `node`"));
        let joining = node.and_then(peer_from_proto).map_err(status)?;
        let addr = joining.grpc_addr.clone();
        let security = &self.0.security;
        let join = async {
            let accepted = ClusterVersion::sent_by("the new node", cluster_version)?;
            registration::register(
                &security.connector,
                &self.0.config,
                &self.0.member()?,
                joining,
                accepted,
                forwarded,
            )
            .await
        };
        let audited = security
            .audit
            .record(&caller, ("cluster.join", &addr), join);
        respond(audited.await)
    }

    async fn retire(
        &self,
        request: Request<RetireRequest>,
    ) -> Result<Response<RetireReply>, Status> {
        let RetireRequest { node } = request.into_inner();
        let node = node.ok_or_else(|| Error::invalid("the request has no node: set `node`"));
        let node = node.and_then(peer_from_proto).map_err(status)?;
        let member = self.0.member().map_err(status)?;
        let retired = member.call_system_leader(placement::RETIRE, &node).await;
        respond(retired.map(|()| RetireReply {}))
    }

    type ChannelStream = BoxStream<'static, Result<Frames, Status>>;

    async fn channel(
        &self,
        request: Request<Streaming<Frames>>,
    ) -> Result<Response<Self::ChannelStream>, Status> {
        let member = self.0.member().map_err(status)?;
        let frames = member
            .multiraft()
            .accept_channel(request.into_inner())
            .await?;
        Ok(Response::new(Box::pin(frames)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let member = self.0.member().map_err(status)?;
        let is_disk_full = member.disk.own().if_full().is_some();
        member
            .multiraft()
            .accept_snapshot(request.into_inner(), is_disk_full)
            .await
            .map(Response::new)
    }
}

fn respond<T>(reply: Result<T, Error>) -> Result<Response<T>, Status> {
    reply.map(Response::new).map_err(status)
}
