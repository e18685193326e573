//! The interface between the console and the node that serves it.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use kvorum_gateway::GatewayNode;
use kvorum_health::{Problem, Severity};
use kvorum_member::measurements::{LagPoint, LagSource, TrafficInterval};
use kvorum_protocol::v1;
use kvorum_registration::Registration;
use kvorum_types::{ClusterId, NodeId, NodeRecord, Result};

/// Selects the contents of a [`NodeSample`]. Nodes exchange this type, so its encoding must not change.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub enum SampleRequest {
    /// The requests since this time, in milliseconds since 1970.
    Traffic(u64),
    /// The lag of consumers and indexes since this time, in milliseconds since 1970.
    Lag(u64),
    /// The replicas that don't hibernate.
    Replicas,
}

/// The measurements of one node. Nodes exchange this type, so its encoding must not change.
#[derive(Clone, Default, Serialize, Deserialize, Debug)]
pub struct NodeSample {
    /// Why the node is not healthy.
    pub problems: Vec<ProblemSample>,
    /// How many more nodes can fail, if this is known.
    pub tolerated_failures: Option<u32>,
    /// Whether the node can be stopped, and otherwise the reason. `None` if this is unknown.
    pub stop_check: Option<std::result::Result<(), String>>,
    /// The age of the newest complete backup that the node knows of.
    pub backup_age_ms: Option<u64>,
    /// The CPU time of the process per second, over two seconds.
    pub cpu_cores: Option<f64>,
    /// The resident memory of the process.
    pub memory_bytes: Option<u64>,
    /// The limit from `--memory-mib`.
    pub memory_limit_bytes: u64,
    /// The time since the node joined its cluster or was restarted.
    pub uptime_s: u64,
    /// The reply to [`SampleRequest::Traffic`].
    pub traffic: Vec<TrafficInterval>,
    /// The reply to [`SampleRequest::Lag`].
    pub lag: BTreeMap<LagSource, Vec<LagPoint>>,
    /// The reply to [`SampleRequest::Replicas`], by the ID of the shard.
    pub replicas: BTreeMap<u64, ReplicaSample>,
}

/// A [`Problem`] in a form that older releases can show, even if they don't know its kind.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ProblemSample {
    pub(crate) kind: String,
    pub(crate) is_warning: bool,
    pub(crate) message: String,
    pub(crate) runbook: String,
}

impl From<Problem> for ProblemSample {
    fn from(Problem { kind, message, .. }: Problem) -> Self {
        let is_warning = kind.severity() == Severity::Warning;
        Self {
            kind: kind.name().to_owned(),
            is_warning,
            message,
            runbook: kind.runbook().to_owned(),
        }
    }
}

/// The progress of a replica.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct ReplicaSample {
    /// The index of the last applied log entry.
    pub applied_index: u64,
    /// Why the replica has stopped, or `None` if it is running.
    pub fault: Option<String>,
}

/// The node that serves the console.
pub trait ConsoleNode: Send + Sync + 'static {
    /// Returns the state that all ports share.
    fn gateway(&self) -> &Arc<dyn GatewayNode>;

    /// Returns the features of the node, which can add endpoints.
    fn features(&self) -> &'static [Registration];

    /// Returns the record of this node.
    fn record(&self) -> NodeRecord;

    /// Returns the ID of the cluster, and all of its nodes in the order of their IDs.
    fn members(&self) -> Result<(ClusterId, Vec<NodeRecord>)>;

    /// Requests a sample from a node. Fails with `Unavailable` if the node doesn't reply promptly.
    fn sample(&self, node: NodeId, request: SampleRequest) -> BoxFuture<'_, Result<NodeSample>>;

    /// Returns the placement driver's latest report and its time, or `None` if that time is `known_unix_ms`.
    fn placement(
        &self,
        known_unix_ms: u64,
    ) -> BoxFuture<'_, Result<Option<(u64, v1::GetPlacementReply)>>>;
}
