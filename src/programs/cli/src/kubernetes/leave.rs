//! `kvorum kubernetes leave`: the `preStop` hook of a pod.
//!
//! A StatefulSet that is scaled down deletes all surplus pods at once, although they may hold the majority of a shard.
//! Kubernetes keeps a node running until this hook returns, or until the pod's grace period ends.
//!
//! The pods of a StatefulSet have ordinals from 0. A pod is *surplus* if its ordinal is at least the wanted number of
//! pods. The hook of a surplus pod decommissions its node, and waits until the node has left the cluster. Any other pod
//! is only being restarted, so its hook returns as soon as the node is [safe to stop](super::restart).

use std::path::PathBuf;
use std::time::Instant;

use serde_json::json;

use super::api::KubernetesApi;
use super::init::probe;
use super::restart::RestartGuard;
use crate::cluster::placement;
use crate::tuning;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{NodeState, SetNodeState};
use kvorum_types::{Error, ErrorKind, Result};

#[derive(clap::Args, Debug)]
#[command(after_help = super::EXAMPLES)]
pub struct Args {
    /// The name of the pod, which consists of the name of its StatefulSet and its ordinal.
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pod: String,
    /// The gRPC address of the pod's node.
    #[arg(long, env = "KVORUM_ADVERTISE", value_name = "HOST:PORT")]
    address: String,
    /// A file to create if the pod is surplus, for `kvorum serve --rejoin-unless`.
    #[arg(long, env = "KVORUM_REJOIN_UNLESS", value_name = "FILE")]
    marker: Option<PathBuf>,
}

pub async fn run(context: &CliContext, api: &KubernetesApi, args: Args) -> Result<Exit, CliError> {
    let parts = args
        .pod
        .rsplit_once('-')
        .and_then(|(set, ordinal)| Some((set, ordinal.parse::<u64>().ok()?)));
    let (set, ordinal) = parts.ok_or_else(|| {
        Error::invalid(format!(
            "--pod is {:?}, but must end with an ordinal, as in kvorum-3",
            args.pod
        ))
    })?;
    let is_removed = leave(context, api, set, ordinal, &args).await?;
    let text = if is_removed {
        "the node is not a member of the cluster"
    } else {
        "the node remains a member"
    };
    context.finish(text, json!({ "removed": is_removed }))
}

/// Returns whether the node has left its cluster.
async fn leave(
    context: &CliContext,
    api: &KubernetesApi,
    set: &str,
    ordinal: u64,
    args: &Args,
) -> Result<bool> {
    let began = Instant::now();
    let may_retry = |error: &Error| {
        error.kind == ErrorKind::Unavailable && began.elapsed() < tuning::KUBERNETES_API_TIMEOUT
    };
    let mut guard = RestartGuard::new(context, api, set, &args.address);
    loop {
        let wanted = Backoff::BACKGROUND
            .retry(|| wanted_pods(api, set), may_retry)
            .await;
        let pods = match wanted {
            Ok(pods) if ordinal < pods => Some(pods),
            Ok(pods) => {
                if decommission(context, api, set, ordinal, pods, args).await? {
                    return Ok(true);
                }
                // The pod is only being restarted if the StatefulSet was scaled up again.
                match wanted_pods(api, set).await? {
                    pods if ordinal < pods => Some(pods),
                    _ => return Ok(false),
                }
            }
            Err(error) if error.kind == ErrorKind::Unavailable => {
                tracing::warn!(%error, "assuming that the pod is not surplus");
                None
            }
            Err(error) => return Err(error),
        };
        if guard.may_stop(pods).await {
            return Ok(false);
        }
        tokio::time::sleep(tuning::LEAVE_POLL_INTERVAL).await;
    }
}

/// Removes the node of a surplus pod from its cluster, if possible. Returns whether it has left.
async fn decommission(
    context: &CliContext,
    api: &KubernetesApi,
    set: &str,
    ordinal: u64,
    mut pods: u64,
    args: &Args,
) -> Result<bool> {
    // A node that runs with `--rejoin` would join the cluster again after its removal, unless the marker exists.
    if let Some(marker) = &args.marker
        && let Err(error) = std::fs::write(marker, "")
    {
        tracing::warn!(%error, file = %marker.display(), "can't create the marker, so the node may join again");
    }
    let join_deadline = Instant::now() + tuning::LEAVE_JOIN_TIMEOUT;
    let mut last_reply = Instant::now();
    // Read the wanted number of pods again in each iteration, because the StatefulSet may be scaled meanwhile. If the
    // number is 0, the whole cluster is being stopped, and all nodes remain members.
    while pods > 0 {
        match reconcile(context, &args.address, ordinal, pods, join_deadline).await {
            Ok(Membership::Left) => return Ok(true),
            Ok(Membership::Stays) => return Ok(false),
            Ok(Membership::Undecided) => last_reply = Instant::now(),
            Err(error) if last_reply.elapsed() >= tuning::LEAVE_OUTAGE_TIMEOUT => {
                return Err(error);
            }
            Err(error) => tracing::warn!(%error, "can't reach the cluster; retrying"),
        }
        tokio::time::sleep(tuning::LEAVE_POLL_INTERVAL).await;
        match wanted_pods(api, set).await {
            Ok(now) => pods = now,
            Err(error) if error.kind == ErrorKind::Unavailable => {
                tracing::warn!(%error, pods, "assuming that the number of pods is unchanged");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

async fn wanted_pods(api: &KubernetesApi, set: &str) -> Result<u64> {
    let scale = api
        .get(&format!(
            "/apis/apps/v1/namespaces/{}/statefulsets/{set}/scale",
            api.namespace
        ))
        .await?;
    // The API server omits the number 0.
    Ok(scale["spec"]["replicas"].as_u64().unwrap_or(0))
}

/// What has become of the pod's node.
enum Membership {
    /// The node is not a member of the cluster.
    Left,
    /// The node remains a member, although its pod stops.
    Stays,
    /// The pod must keep running.
    Undecided,
}

/// Checks the state of the pod's node once, and begins or cancels its decommissioning if necessary. `pods` is the wanted
/// number of pods.
async fn reconcile(
    context: &CliContext,
    address: &str,
    ordinal: u64,
    pods: u64,
    join_deadline: Instant,
) -> Result<Membership> {
    let id = probe(context, address).await?.node_id;
    // The id 0 means that the node has not joined a cluster. Its request to join may be under way, so it only counts as
    // a non-member after the deadline.
    if id == 0 {
        if Instant::now() < join_deadline {
            return Ok(Membership::Undecided);
        }
        return Ok(Membership::Left);
    }

    let cluster = placement::get(context).await?;
    let Some(node) = placement::find_node(&cluster, id) else {
        return Ok(Membership::Left);
    };
    let set_state = |state: NodeState| {
        let wanted = SetNodeState {
            node: id,
            state: state.into(),
        };
        placement::change(context, What::NodeState(wanted), false)
    };

    let replicas = cluster
        .settings
        .as_ref()
        .and_then(|settings| settings.replicas)
        .unwrap_or(0);
    let was_scaled_up_again = ordinal < pods;
    let would_lack_replicas = pods < u64::from(replicas);
    if was_scaled_up_again || would_lack_replicas {
        // The node must stay, so cancel a decommissioning that has begun.
        if node.state() == NodeState::Decommissioning {
            set_state(NodeState::Active).await?;
        }
        return Ok(Membership::Stays);
    }

    let is_leaving = matches!(node.state(), NodeState::Decommissioning | NodeState::Lost);
    if is_leaving {
        return Ok(Membership::Undecided);
    }
    let decommissioned = set_state(NodeState::Decommissioning).await;
    if let Err(error) = decommissioned {
        tracing::warn!(%error, "can't decommission the node yet; retrying");
    }
    Ok(Membership::Undecided)
}
