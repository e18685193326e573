//! Connects [`kvorum_console`] to this node: authentication, the audit log, and calls to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::temporal::AdmittedTemporalCall;
use kvorum_api::admission::{self, AdmittedCall, CallOrigin, CallRoute};
use kvorum_api::authentication::{Rejection, RouteRule};
use kvorum_api::services::AccessService;
use kvorum_client::Client;
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::{placement, samples};
use kvorum_console::{ConsoleCaller, ConsoleNode, ConsoleRefusal, ConsoleRule, NodeSample, SampleRequest};
use kvorum_core::access::{AccessLevel, GrantScope, Permissions};
use kvorum_node::access::{QuotaPermit, UserRights, lacks};
use kvorum_node::caller::Caller;
use kvorum_node::requests::overload::CallClass;
use kvorum_rpc::v1;
use kvorum_temporal::{ApiResult, TemporalApi};
use kvorum_tls::RemotePeer;
use kvorum_types::{ClusterId, Error, NodeId, NodeRecord, Result, codec};

/// A node that needs longer is shown as unreachable.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(1200);

pub struct ConsoleHost {
    pub core: Arc<NodeCore>,
    /// Shared with the gRPC port, so that failed logins on both ports count together.
    pub access: Arc<AccessService>,
    pub temporal: Arc<TemporalApi>,
}

#[tonic::async_trait]
impl ConsoleNode for ConsoleHost {
    async fn admit(
        &self,
        peer: &RemotePeer,
        authorization: Option<&str>,
        path: &'static str,
        rule: ConsoleRule,
    ) -> Result<Arc<dyn ConsoleCaller>, ConsoleRefusal> {
        let (rule, class) = match rule {
            ConsoleRule::Login => (RouteRule::Login, CallClass::Login),
            ConsoleRule::AnyGrant => (RouteRule::AnyGrant, CallClass::Other),
            ConsoleRule::ReadCluster => (RouteRule::Cluster(AccessLevel::Read), CallClass::Other),
        };
        let origin = CallOrigin { peer, connection: None, authorization };
        let admitted = admission::admit(&self.core, origin, CallRoute { path, rule, class }).await;
        let AdmittedCall { caller, user, permit } = admitted.map_err(|rejection| match rejection {
            Rejection::Unauthenticated(error) => ConsoleRefusal::Unauthenticated(error),
            Rejection::Other(error) => ConsoleRefusal::Other(error),
        })?;
        Ok(Arc::new(AdmittedConsoleCall {
            core: self.core.clone(),
            access: self.access.clone(),
            temporal: self.temporal.clone(),
            path,
            caller,
            user,
            _permit: permit,
        }))
    }

    fn uses_tls(&self) -> bool {
        self.core.security().uses_tls()
    }

    fn record(&self) -> NodeRecord {
        self.core.record()
    }

    fn members(&self) -> Result<(ClusterId, Vec<NodeRecord>)> {
        let member = self.core.member()?;
        let all = member.host().peers().all().into_iter().chain([member.record().clone()]);
        let by_id: BTreeMap<NodeId, NodeRecord> = all.map(|node| (node.id, node)).collect();
        Ok((member.cluster(), by_id.into_values().collect()))
    }

    async fn sample(&self, node: NodeId, request: SampleRequest) -> Result<NodeSample> {
        let (member, body) = (self.core.member()?, codec::encode(&request).into());
        let reply = member.host().call(node, samples::CALL, body, SAMPLE_TIMEOUT).await?;
        codec::decode(&reply, "the sample of a node")
    }

    async fn placement(&self, known_unix_ms: u64) -> Result<Option<(u64, v1::GetPlacementReply)>> {
        let body = codec::encode(&known_unix_ms).into();
        let reply = self.core.member()?.call_system_leader(placement::LAST_SURVEY, body).await?;
        let newer: Option<(u64, Bytes)> = codec::decode(&reply, "the last survey")?;
        let Some((unix_ms, survey)) = newer else { return Ok(None) };
        let survey = v1::GetPlacementReply::decode(survey)
            .map_err(|error| Error::corrupt(format!("can't decode the last survey: {error}")))?;
        Ok(Some((unix_ms, survey)))
    }

    fn stopping(&self) -> &CancellationToken {
        self.core.stopping()
    }
}

struct AdmittedConsoleCall {
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    temporal: Arc<TemporalApi>,
    path: &'static str,
    caller: Caller,
    user: Arc<UserRights>,
    _permit: Option<QuotaPermit>,
}

#[tonic::async_trait]
impl ConsoleCaller for AdmittedConsoleCall {
    fn user(&self) -> Option<&str> {
        self.caller.principal.name()
    }

    fn permissions(&self) -> &Permissions {
        &self.user.permissions
    }

    async fn client(&self) -> Result<Client> {
        self.caller.clone().scope(self.core.client_for_caller()).await
    }

    async fn call_temporal(&self, name: &str, request: &[u8]) -> ApiResult<Bytes> {
        let (core, caller, user) = (self.core.clone(), self.caller.clone(), self.user.clone());
        let caller = AdmittedTemporalCall { core, caller, user, path: self.path, _permit: None };
        self.temporal.call_encoded(Arc::new(caller), name, request).await
    }

    async fn check_valid(&self) -> Result<()> {
        self.core.rights(&self.caller.principal).await.map(drop)
    }

    async fn log_in(&self, request: v1::LoginRequest) -> Result<v1::LoginReply> {
        self.caller.clone().scope(self.access.log_in(request)).await
    }

    async fn audited(
        &self,
        scope: GrantScope,
        entry: (&str, &str),
        run: BoxFuture<'_, Result<Value>>,
    ) -> Result<Value> {
        let audit = &self.core.security().audit;
        if !self.user.permissions.allows_any(AccessLevel::Write, scope) {
            let error = lacks(&self.user, AccessLevel::Write, &format!("the scope `{}`", scope.name()));
            return Err(audit.denied_for(&self.caller, entry, error));
        }
        audit.record(&self.caller, entry, run).await
    }
}
