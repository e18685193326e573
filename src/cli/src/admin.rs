//! Calls to the cluster service of individual nodes.

use std::time::Duration;

use futures::future::join_all;
use tonic::transport::{Channel, Endpoint};

use super::context::CliContext;
use kvorum_rpc::convert;
use kvorum_rpc::v1::cluster_client::ClusterClient;
use kvorum_rpc::v1::{GetMapReply, GetMapRequest, GetStatusReply, GetStatusRequest, Node};
use kvorum_types::Error;
use kvorum_types::Result;
use kvorum_types::limits::MAX_MESSAGE_BYTES;

pub async fn connect(address: &str, deadline: Duration) -> Result<ClusterClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| Error::invalid(format!("invalid address {address:?}: {error}")))?
        .connect_timeout(deadline.min(Duration::from_secs(5)))
        .timeout(deadline);
    let channel = endpoint.connect().await.map_err(|error| {
        Error::unavailable(format!("can't connect to a node at {address}: {}", root_cause(&error)))
    })?;
    Ok(ClusterClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Returns the message of the root cause of an error. The outer messages only say that the connection failed.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

/// Returns the cluster map from the first endpoint that replies and belongs to the expected cluster
/// (`--cluster-id`).
///
/// # Errors
/// The error of the last endpoint, for example `Denied` if it belongs to another cluster.
pub async fn get_map(context: &CliContext) -> Result<GetMapReply> {
    try_each(context, async |endpoint| {
        let map = map_of(endpoint, context.deadline).await?;
        check_cluster(context, &map.cluster_id, endpoint)?;
        Ok(map)
    })
    .await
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

pub async fn map_of(address: &str, deadline: Duration) -> Result<GetMapReply> {
    let reply = connect(address, deadline).await?.get_map(GetMapRequest {}).await;
    Ok(reply.map_err(|status| convert::error_from_status(&status))?.into_inner())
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

pub async fn status_of(address: &str, deadline: Duration) -> Result<GetStatusReply> {
    let reply = connect(address, deadline).await?.get_status(GetStatusRequest {}).await;
    Ok(reply.map_err(|status| convert::error_from_status(&status))?.into_inner())
}

pub async fn status_of_all(nodes: &[Node], deadline: Duration) -> Vec<Result<GetStatusReply>> {
    join_all(nodes.iter().map(|node| status_of(&node.grpc_addr, deadline))).await
}
