//! Connects [`kvorum_console`] to this node: Temporal's API, and calls to other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::{placement, samples};
use kvorum_console::{ConsoleNode, NodeSample, SampleRequest};
use kvorum_gateway::{AdmittedCall, GatewayNode};
use kvorum_rpc::v1;
use kvorum_temporal::{ApiResult, TemporalApi};
use kvorum_types::{ClusterId, Error, NodeId, NodeRecord, Result, codec};

/// A node that needs longer is shown as unreachable.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(1200);

pub struct ConsoleHost {
    pub core: Arc<NodeCore>,
    pub gateway: Arc<dyn GatewayNode>,
    pub temporal: Arc<TemporalApi>,
}

#[tonic::async_trait]
impl ConsoleNode for ConsoleHost {
    fn gateway(&self) -> &Arc<dyn GatewayNode> {
        &self.gateway
    }

    async fn call_temporal(&self, caller: Arc<AdmittedCall>, name: &str, request: &[u8]) -> ApiResult<Bytes> {
        self.temporal.call_encoded(caller, name, request).await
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
}
