//! The call with which a console collects the measurements of each node.

use bytes::Bytes;

use crate::status;
use kvorum_console::{NodeSample, ProblemSample, ReplicaSample, SampleRequest};
use kvorum_node::measurements::now_unix_ms;
use kvorum_node::member::Member;
use kvorum_node::security::NodeSecurity;
use kvorum_raft::{Group, Role};
use kvorum_types::{Result, codec};

/// The ID of the call. Every node can answer.
pub const CALL: u32 = 30;

pub fn answer(member: &Member, security: &NodeSecurity, body: &[u8]) -> Result<Bytes> {
    let warnings = security.problems(std::time::SystemTime::now());
    let mut sample = NodeSample {
        problems: status::problems(member).into_iter().chain(warnings).map(ProblemSample::from).collect(),
        uptime_s: member.uptime().as_secs(),
        ..NodeSample::default()
    };
    match codec::decode(body, "a request for a sample")? {
        SampleRequest::Traffic(since_unix_ms) => {
            sample.traffic = member.traffic().since(now_unix_ms(), since_unix_ms)
        }
        SampleRequest::Lag(since_unix_ms) => sample.lag = member.lag().since(since_unix_ms),
        SampleRequest::Replicas => {
            sample.replicas =
                member.host().active_groups().iter().filter_map(|group| progress(group)).collect()
        }
    }
    Ok(codec::encode(&sample).into())
}

fn progress(group: &Group) -> Option<(u64, ReplicaSample)> {
    let status = group.status();
    let fault = (status.role == Role::Stopped).then_some(status.fault);
    (fault.is_some() || !status.is_hibernating)
        .then_some((group.id().0, ReplicaSample { applied_index: status.applied_index, fault }))
}
