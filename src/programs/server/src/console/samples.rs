//! The call with which a console collects the measurements of each node.

use std::sync::Arc;

use kvorum_console::{NodeSample, ProblemSample, ReplicaSample, SampleRequest};
use kvorum_control_plane::status;
use kvorum_multiraft::{Group, Role};
use kvorum_node::measurements::now_unix_ms;
use kvorum_node::{Feature, FeatureContext};
use kvorum_replica::peer_call::{CallHandlers, CallKind, PeerCall};
use kvorum_types::Result;

/// Every node can answer.
pub const CALL: PeerCall<SampleRequest, NodeSample> = PeerCall::new(CallKind::Sample);

kvorum_replica::peer_calls!(CALL);

pub struct ConsoleFeature(Arc<FeatureContext>);

impl Feature for ConsoleFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self(node)
    }

    fn name(&self) -> &'static str {
        "console"
    }

    fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        handlers.add(CALL, &self.0, answer);
    }
}

async fn answer(node: Arc<FeatureContext>, request: SampleRequest) -> Result<NodeSample> {
    let FeatureContext { member, security, .. } = &*node;
    let warnings = security.problems(kvorum_platform::wall_time());
    let mut sample = NodeSample {
        problems: status::problems(member).into_iter().chain(warnings).map(ProblemSample::from).collect(),
        tolerated_failures: kvorum_control_plane::placement::redundancy::tolerated_failures(member),
        uptime_s: member.uptime().as_secs(),
        ..NodeSample::default()
    };
    match request {
        SampleRequest::Traffic(since_unix_ms) => {
            sample.traffic = member.traffic.since(now_unix_ms(), since_unix_ms)
        }
        SampleRequest::Lag(since_unix_ms) => sample.lag = member.lag.since(since_unix_ms),
        SampleRequest::Replicas => {
            sample.replicas =
                member.multiraft().active_groups().iter().filter_map(|group| progress(group)).collect()
        }
    }
    Ok(sample)
}

fn progress(group: &Group) -> Option<(u64, ReplicaSample)> {
    let status = group.status();
    let fault = (status.role == Role::Stopped).then_some(status.fault);
    (fault.is_some() || !status.is_hibernating)
        .then_some((group.id().0, ReplicaSample { applied_index: status.applied_index, fault }))
}
