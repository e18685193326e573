//! Connects [`kvorum_console`] to this node: its features, and calls to other nodes.

mod samples;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;

use crate::tuning::CONSOLE_SAMPLE_TIMEOUT;
use kvorum_console::{ConsoleNode, NodeSample, SampleRequest};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_control_plane::placement;
use kvorum_gateway::GatewayNode;
use kvorum_protocol::v1;
use kvorum_registration::Registration;
use kvorum_types::{ClusterId, NodeId, NodeRecord, Result};
pub use samples::ConsoleFeature;

pub struct ConsoleHost {
    pub core: Arc<NodeLifecycle>,
    pub gateway: Arc<dyn GatewayNode>,
    pub features: &'static [Registration],
}

impl ConsoleNode for ConsoleHost {
    fn gateway(&self) -> &Arc<dyn GatewayNode> {
        &self.gateway
    }

    fn features(&self) -> &'static [Registration] {
        self.features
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
            call.send(member.multiraft(), node, &request, CONSOLE_SAMPLE_TIMEOUT)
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    /// The browser tests check the replies against the same description.
    #[test]
    fn the_openapi_description_has_the_same_endpoints_and_parameters() {
        let description: serde_json::Value =
            serde_json::from_slice(kvorum_console::OPENAPI).unwrap();
        let mut described = BTreeMap::new();
        for (path, operations) in description["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let parameters = operation["parameters"].as_array().unwrap().iter();
                let names: Vec<&str> = parameters
                    .map(|parameter| parameter["name"].as_str().unwrap())
                    .collect();
                described.insert(format!("{} {path}", method.to_uppercase()), names);
            }
        }
        let served = kvorum_console::endpoints(crate::FEATURES).map(|one| {
            (
                format!("{} {}", one.method, one.path),
                one.parameters.to_vec(),
            )
        });
        assert_eq!(described, served.collect());
    }
}
