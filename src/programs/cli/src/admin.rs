//! Calls to the cluster service of individual nodes.
//!
//! The addresses in `--endpoints` may belong to different clusters by mistake. There are three ways to call them:
//!
//! - [`try_in_turn`] tries the given endpoints until a call succeeds, whatever their cluster.
//! - [`try_each`] does the same, but only with the endpoints of one cluster: the one in `--cluster-id`, or by default the
//!   one to which most endpoints belong.
//! - [`try_each_for`] also repeats `try_each` after temporary errors.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use kvorum_command::context::CliContext;
use kvorum_pacing::Backoff;
use kvorum_protocol::convert;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{GetMapReply, GetMapRequest, GetStatusReply, GetStatusRequest, Node};
use kvorum_routing::endpoints::{ChosenCluster, choose_cluster};
use kvorum_routing::{AuthenticatedChannel, Dialer, NodeAddress};
use kvorum_types::limits::MAX_MESSAGE_BYTES;
use kvorum_types::{Error, ErrorKind, Result};

/// Connects to one node of the map, through another one if necessary.
pub async fn connect_to(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
    deadline: Duration,
) -> Result<ClusterClient<AuthenticatedChannel>> {
    let channel = context
        .dialer()?
        .connect_to(&NodeAddress::in_map(map, node), deadline)
        .await?;
    Ok(ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Connects to whichever node has an address. `deadline` is the time limit for each call.
pub async fn connect(
    context: &CliContext,
    address: &str,
    deadline: Duration,
) -> Result<ClusterClient<AuthenticatedChannel>> {
    let channel = context.dialer()?.connect(address, deadline).await?;
    Ok(ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Returns the reply to a call that changes nothing, or an error that explains its failure.
pub async fn read_reply<T>(
    context: &CliContext,
    address: &str,
    reply: Result<tonic::Response<T>, tonic::Status>,
) -> Result<T> {
    match reply {
        Ok(reply) => Ok(reply.into_inner()),
        Err(status) => Err(context.dialer()?.explain(address, &status).await),
    }
}

/// Returns the map of the cluster in `--cluster-id`, or by default of the cluster to which most endpoints belong.
///
/// # Errors
/// `Denied` if there is no such cluster. `Unavailable` if no endpoint replies.
pub async fn get_map(context: &CliContext) -> Result<GetMapReply> {
    match majority(context).await? {
        Some(chosen) => Ok(chosen.map),
        None => {
            try_in_turn(&context.endpoints, async |endpoint| {
                checked_map(context, endpoint).await
            })
            .await
        }
    }
}

/// Like [`try_in_turn`], with endpoints of the cluster that [`get_map`] chooses.
pub async fn try_each<T>(context: &CliContext, call: impl AsyncFn(&str) -> Result<T>) -> Result<T> {
    let endpoints = match majority(context).await? {
        Some(chosen) => chosen.endpoints.iter().map(ToString::to_string).collect(),
        None => context.endpoints.clone(),
    };
    try_in_turn(&endpoints, async |endpoint| {
        if context.cluster_id.is_some() {
            checked_map(context, endpoint).await?;
        }
        call(endpoint).await
    })
    .await
}

/// Repeats [`try_each`] for up to `retry_timeout` while the cluster is unavailable, for example during an election.
/// `read` must change nothing.
pub async fn try_each_for<T>(
    context: &CliContext,
    retry_timeout: Duration,
    read: impl AsyncFn(&str) -> Result<T>,
) -> Result<T> {
    let began = Instant::now();
    let may_retry = |error: &Error| {
        kvorum_routing::retry::is_transient(error) && began.elapsed() < retry_timeout
    };
    let result = Backoff::BACKGROUND
        .retry(|| try_each(context, &read), may_retry)
        .await;
    result.map_err(|error| match error.kind {
        ErrorKind::Moved => Error::unavailable(
            "the system shard has no known leader: see `kvorum status`, and retry",
        ),
        _ => error,
    })
}

/// Asks the endpoints for their maps, and returns the cluster to which most of them belong. Returns `None` without asking
/// if there is nothing to choose, because `--cluster-id` is set or there is only one endpoint.
async fn majority(context: &CliContext) -> Result<Option<ChosenCluster>> {
    if context.cluster_id.is_some() || context.endpoints.len() < 2 {
        return Ok(None);
    }
    let endpoints: Vec<_> = context
        .endpoints
        .iter()
        .map(|endpoint| endpoint.as_str().into())
        .collect();
    choose_cluster(
        &context.dialer()?,
        &endpoints,
        Instant::now() + context.deadline,
    )
    .await
    .map(Some)
}

/// Makes a call to the endpoints in turn. Returns the first success, or the last error.
pub async fn try_in_turn<T>(
    endpoints: &[String],
    call: impl AsyncFn(&str) -> Result<T>,
) -> Result<T> {
    let mut last = Error::invalid("--endpoints is empty: give at least one host:port");
    for endpoint in endpoints {
        match call(endpoint).await {
            Ok(reply) => return Ok(reply),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns the cluster map of one node, and checks `--cluster-id`.
pub async fn checked_map(context: &CliContext, address: &str) -> Result<GetMapReply> {
    let reply = connect(context, address, context.deadline)
        .await?
        .get_map(GetMapRequest {})
        .await;
    let map = read_reply(context, address, reply).await?;
    context.dialer()?.set_relay(address, &map);
    match context.cluster_id {
        Some(wanted) if map.cluster_id != wanted.to_string() => Err(Error::denied(format!(
            "the node at {address} belongs to cluster {}, not to {wanted}: correct --endpoints or --cluster-id",
            map.cluster_id
        ))),
        _ => Ok(map),
    }
}

pub async fn status_of(
    context: &CliContext,
    address: &str,
    deadline: Duration,
) -> Result<GetStatusReply> {
    let reply = connect(context, address, deadline)
        .await?
        .get_status(GetStatusRequest {})
        .await;
    read_reply(context, address, reply).await
}

/// Returns the time to allow for reading or rewriting all data of a node: one second for each MiB.
pub fn time_for_all_data(status: &GetStatusReply) -> Duration {
    Duration::from_secs(status.store_bytes >> 20)
}

/// Returns the status of each node. The error is `Conflict` if a node of another cluster has taken its place.
pub async fn status_of_all(context: &CliContext, map: &GetMapReply) -> Vec<Result<GetStatusReply>> {
    join_all(
        map.nodes
            .iter()
            .map(|node| checked_status(context, map, node)),
    )
    .await
}

/// Like [`status_of_all`], for one node.
pub async fn checked_status(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
) -> Result<GetStatusReply> {
    let id = node.id;
    let address = &node.grpc_addr;
    let status = context.dialer()?.status_of(&NodeAddress::in_map(map, node));
    match tokio::time::timeout(context.deadline, status).await {
        Ok(Err(error)) if error.has_cause(kvorum_types::ErrorCause::OtherCluster) => {
            let other = status_of(context, address, context.deadline)
                .await?
                .cluster_id;
            let message = format!(
                "a node of another cluster ({other}) runs at {address} instead of node {id}"
            );
            Err(Error::new(ErrorKind::Conflict, message))
        }
        Ok(Err(error)) if error.kind == ErrorKind::Unavailable => Err(Error::unavailable(format!(
            "can't reach node {id} at {address}: {error}"
        ))),
        Ok(status) => status,
        Err(_) => Err(Error::unavailable(format!(
            "node {id} at {address} has not replied before the deadline"
        ))),
    }
}

/// Returns the message of a reply. Unlike [`read_reply`], it keeps the kind `Undetermined`, as writes must.
pub fn message<T>(reply: Result<tonic::Response<T>, tonic::Status>) -> Result<T> {
    reply
        .map(tonic::Response::into_inner)
        .map_err(|status| convert::error_from_status(&status))
}
