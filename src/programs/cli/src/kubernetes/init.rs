//! `kvorum kubernetes init`: bootstrap a cluster at most once.
//!
//! Nodes that have lost their volumes look like new ones. So the store ID of the first node, the *founder*, is written to
//! an immutable ConfigMap before the bootstrap, and no other store is ever asked to create a cluster. The founder itself
//! resumes an interrupted bootstrap, and refuses a second one. The command can therefore be repeated after any step.

use futures::future::try_join_all;
use serde_json::json;

use super::api::KubernetesApi;
use crate::admin;
use crate::cluster::init;
use crate::signals::stop_on_signals;
use crate::tuning::INIT_BACKOFF;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{ProbeReply, ProbeRequest};
use kvorum_protocol::v1::InitRequest;
use kvorum_types::{Error, ErrorKind, Result};

#[derive(clap::Args, Debug)]
#[group(skip)]
pub struct Args {
    /// An existing ConfigMap in the pod's namespace, which records the bootstrap.
    config_map: String,
    #[command(flatten)]
    cluster: init::Args,
}

pub async fn run(context: &CliContext, api: &KubernetesApi, args: Args) -> Result<Exit, CliError> {
    let request = init::request(context, args.cluster)?;
    let repeat = async {
        let mut backoff = INIT_BACKOFF;
        loop {
            match attempt(context, api, &args.config_map, &request).await {
                Err(CliError::Error(error)) if error.kind != ErrorKind::Invalid => {
                    tracing::warn!(%error, "the bootstrap is not complete; retrying");
                }
                done => return done,
            }
            backoff.wait().await;
        }
    };
    // The first process of a container ignores signals for which it has no handler.
    let done = stop_on_signals()?.run_until_cancelled(repeat).await;
    done.ok_or_else(|| Error::unavailable("interrupted: repeat the command"))?
}

async fn attempt(
    context: &CliContext,
    api: &KubernetesApi,
    config_map: &str,
    request: &InitRequest,
) -> Result<Exit, CliError> {
    let path = format!(
        "/api/v1/namespaces/{}/configmaps/{config_map}",
        api.namespace
    );
    let mut record = api.get(&path).await?;
    // Choose the founder only when all nodes run. Until then, volumes can be replaced without consequences.
    let is_new = record["data"]["founder"].is_null();
    let needed_nodes = if is_new { request.nodes.len() } else { 1 };
    let addresses = request.nodes.iter().take(needed_nodes);
    let nodes = try_join_all(addresses.map(|address| probe(context, address))).await?;
    let first = nodes
        .first()
        .ok_or_else(|| Error::invalid("a cluster needs at least one node: give --nodes"))?;
    if is_new {
        let patch = json!({ "immutable": true, "data": { "founder": first.store_id } });
        record = api.patch(&path, &patch).await?;
    }

    if !first.cluster_id.is_empty() {
        let text = format!(
            "cluster {} already exists: nothing was done",
            first.cluster_id
        );
        return context.finish(text, json!({ "cluster_id": first.cluster_id }));
    }
    if record["data"]["founder"].as_str() != Some(first.store_id.as_str()) {
        let text = format!(
            "the ConfigMap {config_map} records an earlier bootstrap with another volume: nothing was done. New \
             nodes join the existing cluster. If all volumes are lost, run `kvorum cluster init`, and restore a backup"
        );
        return context.finish(text, json!({ "cluster_id": null }));
    }
    let reply = init::init(context, request.clone(), context.deadline).await?;
    init::print_created(context, reply)
}

/// Returns the identity of a node, even if it doesn't belong to a cluster.
pub async fn probe(context: &CliContext, address: &str) -> Result<ProbeReply> {
    let channel = context.dialer()?.connect(address, context.deadline).await?;
    let reply = NodeClient::new(channel)
        .probe(ProbeRequest::default())
        .await;
    admin::read_reply(context, address, reply).await
}
