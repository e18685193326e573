//! The interface between the console and the node that serves it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use kvorum_client::Client;
use kvorum_core::access::{GrantScope, Permissions};
use kvorum_core::health::{Impact, Problem};
use kvorum_node::measurements::{LagPoint, LagSource, TrafficInterval};
use kvorum_rpc::v1;
use kvorum_tls::RemotePeer;
use kvorum_types::{ClusterId, Error, NodeId, NodeRecord, Result};
use kvorum_workflow::ApiResult;

/// Who may use an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConsoleRule {
    /// Everyone, because the request itself contains the credentials.
    Login,
    /// Users with at least one grant. The cluster checks each request that the handler makes for them.
    AnyGrant,
    /// Users with the grant `read cluster`.
    ReadCluster,
}

/// Why a request has failed.
#[derive(Debug)]
pub enum ConsoleRefusal {
    /// The credentials are missing or invalid.
    Unauthenticated(Error),
    /// Any other error.
    Other(Error),
}

impl From<Error> for ConsoleRefusal {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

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
        let is_warning = kind.impact() == Impact::Warning;
        Self { kind: kind.name().to_owned(), is_warning, message, runbook: kind.runbook().to_owned() }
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
#[tonic::async_trait]
pub trait ConsoleNode: Send + Sync + 'static {
    /// Authenticates the sender of a request, and checks `rule`. `authorization` is the HTTP header of this name.
    async fn admit(
        &self,
        peer: &RemotePeer,
        authorization: Option<&str>,
        path: &'static str,
        rule: ConsoleRule,
    ) -> Result<Arc<dyn ConsoleCaller>, ConsoleRefusal>;

    /// Whether the node uses TLS, and therefore checks users.
    fn uses_tls(&self) -> bool;

    /// Returns the record of this node.
    fn record(&self) -> NodeRecord;

    /// Returns the ID of the cluster, and all of its nodes in the order of their IDs.
    fn members(&self) -> Result<(ClusterId, Vec<NodeRecord>)>;

    /// Requests a sample from a node. Fails with `Unavailable` if the node doesn't reply promptly.
    async fn sample(&self, node: NodeId, request: SampleRequest) -> Result<NodeSample>;

    /// Returns the placement driver's latest survey and its time, or `None` if that time is `known_unix_ms`.
    async fn placement(&self, known_unix_ms: u64) -> Result<Option<(u64, v1::GetPlacementReply)>>;

    /// Returns a token that is cancelled when the node starts to shut down.
    fn stopping(&self) -> &CancellationToken;
}

/// The sender of an admitted request.
#[tonic::async_trait]
pub trait ConsoleCaller: Send + Sync + 'static {
    /// Returns the user's name, or `None` if the node doesn't use TLS.
    fn user(&self) -> Option<&str>;

    /// Returns the caller's permissions. The console uses them to offer only the actions that are allowed.
    fn permissions(&self) -> &Permissions;

    /// Returns a client with the caller's permissions.
    async fn client(&self) -> Result<Client>;

    /// Makes a call of Temporal's API with the caller's permissions. The messages are encoded.
    async fn call_temporal(&self, name: &str, request: &[u8]) -> ApiResult<Bytes>;

    /// Checks that the caller's credentials are still valid.
    async fn check_valid(&self) -> Result<()>;

    /// Verifies a password, and issues a token.
    async fn log_in(&self, request: v1::LoginRequest) -> Result<v1::LoginReply>;

    /// Runs a change, and writes its outcome to the audit log. `entry` contains the action and its target.
    ///
    /// Refuses users who may change nothing in `scope`. Only some of these denials are logged, so that such users can't
    /// fill the log.
    async fn audited(
        &self,
        scope: GrantScope,
        entry: (&str, &str),
        run: BoxFuture<'_, Result<Value>>,
    ) -> Result<Value>;
}
