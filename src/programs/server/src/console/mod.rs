//! Connects [`kvorum_console`] to this node: Temporal's API, and calls to other nodes.

mod samples;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use kvorum_console::{ConsoleNode, NodeSample, SampleRequest};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_control_plane::placement;
use kvorum_gateway::GatewayNode;
use kvorum_protocol::v1;
#[cfg(feature = "temporal")]
use kvorum_temporal_server::{ApiResult, TemporalApi};
use kvorum_types::{ClusterId, NodeId, NodeRecord, Result};
pub use samples::ConsoleFeature;

/// A node that needs longer is shown as unreachable.
const SAMPLE_TIMEOUT: Duration = Duration::from_millis(1200);

pub struct ConsoleHost {
    pub core: Arc<NodeLifecycle>,
    pub gateway: Arc<dyn GatewayNode>,
    #[cfg(feature = "temporal")]
    pub temporal: Arc<TemporalApi>,
}

impl ConsoleNode for ConsoleHost {
    fn gateway(&self) -> &Arc<dyn GatewayNode> {
        &self.gateway
    }

    #[cfg(feature = "temporal")]
    fn call_temporal<'a>(
        &'a self,
        caller: Arc<kvorum_gateway::AdmittedCall>,
        name: &'a str,
        request: &'a [u8],
    ) -> BoxFuture<'a, ApiResult<bytes::Bytes>> {
        Box::pin(self.temporal.call_encoded(caller, name, request))
    }

    fn record(&self) -> NodeRecord {
        self.core.record()
    }

    fn members(&self) -> Result<(ClusterId, Vec<NodeRecord>)> {
        let member = self.core.member()?;
        let mut by_id = BTreeMap::new();
        for peer in member.multiraft().peers().all() {
            by_id.insert(peer.id, peer);
        }
        by_id.insert(member.record.id, member.record.clone());
        Ok((member.cluster, by_id.into_values().collect()))
    }

    fn sample(&self, node: NodeId, request: SampleRequest) -> BoxFuture<'_, Result<NodeSample>> {
        Box::pin(async move {
            let member = self.core.member()?;
            let call = samples::CALL;
            call.send(member.multiraft(), node, &request, SAMPLE_TIMEOUT)
                .await
        })
    }

    fn placement(
        &self,
        known_unix_ms: u64,
    ) -> BoxFuture<'_, Result<Option<(u64, v1::GetPlacementReply)>>> {
        Box::pin(async move {
            let member = self.core.member()?;
            let newer = member
                .call_system_leader(placement::LAST_REPORT, &known_unix_ms)
                .await?;
            Ok(newer.map(|(unix_ms, report)| (unix_ms, report.0)))
        })
    }
}
