//! Calls to the cluster service of individual nodes.

use std::time::Duration;

use futures::future::join_all;

use super::context::CliContext;
use kvorum_client::AuthenticatedChannel;
use kvorum_rpc::v1::cluster_client::ClusterClient;
use kvorum_rpc::v1::{GetMapReply, GetMapRequest, GetStatusReply, GetStatusRequest, Node};
use kvorum_types::Error;
use kvorum_types::Result;
use kvorum_types::limits::MAX_MESSAGE_BYTES;

/// Connects to a node. `deadline` is the time limit for each call.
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

/// Returns the cluster map from the first endpoint that replies and belongs to the expected cluster
/// (`--cluster-id`).
///
/// # Errors
/// The error of the last endpoint, for example `Denied` if it belongs to another cluster.
pub async fn get_map(context: &CliContext) -> Result<GetMapReply> {
    try_each(context, async |endpoint| checked_map(context, endpoint).await).await
}

/// Makes a call to the endpoints in turn. Returns the first success, or the last error.
pub async fn try_each<T>(context: &CliContext, call: impl AsyncFn(&str) -> Result<T>) -> Result<T> {
    let mut last = Error::invalid("--endpoints is empty: give at least one host:port");
    for endpoint in &context.endpoints {
        match call(endpoint).await {
            Ok(reply) => return Ok(reply),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns the cluster map of one node, and checks `--cluster-id`.
pub async fn checked_map(context: &CliContext, address: &str) -> Result<GetMapReply> {
    let reply = connect(context, address, context.deadline).await?.get_map(GetMapRequest {}).await;
    let map = read_reply(context, address, reply).await?;
    check_cluster(context, &map.cluster_id, address)?;
    Ok(map)
}

fn check_cluster(context: &CliContext, found: &str, endpoint: &str) -> Result<()> {
    match context.cluster_id {
        Some(wanted) if found != wanted.to_string() => Err(Error::denied(format!(
            "the node at {endpoint} belongs to cluster {found}, not to {wanted}: correct --endpoints or \
             --cluster-id"
        ))),
        _ => Ok(()),
    }
}

pub async fn status_of(context: &CliContext, address: &str, deadline: Duration) -> Result<GetStatusReply> {
    let reply = connect(context, address, deadline).await?.get_status(GetStatusRequest {}).await;
    read_reply(context, address, reply).await
}

/// Returns the status of each node, or an error if another node now has its address.
pub async fn status_of_all(context: &CliContext, nodes: &[Node]) -> Vec<Result<GetStatusReply>> {
    let ask = async |node: &Node| {
        let status = status_of(context, &node.grpc_addr, context.deadline).await?;
        if status.node.as_ref().is_some_and(|found| found.id == node.id) {
            return Ok(status);
        }
        Err(Error::unavailable(format!(
            "another node runs at {} instead of node {}",
            node.grpc_addr, node.id
        )))
    };
    join_all(nodes.iter().map(ask)).await
}
