//! `kvorum kubernetes`: the steps of the Helm chart that use Kubernetes' API. The image has no shell and no `kubectl`.

mod api;
mod enlarge;
mod init;
mod leave;
mod restart;
mod zone;

use clap::Subcommand;

use api::KubernetesApi;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

const EXAMPLES: &str = "\
Examples:
  kvorum kubernetes zone worker-1 --file /etc/kvorum/zone.toml
  kvorum kubernetes init kvorum-bootstrap --nodes kvorum-0.kvorum:7400,kvorum-1.kvorum:7400,kvorum-2.kvorum:7400
  kvorum kubernetes enlarge data-kvorum-0 --size 200Gi
  kvorum kubernetes leave --pod kvorum-3 --address kvorum-3.kvorum:7400

These commands use the pod's service account. docs/guides/helm.md describes the chart that runs them.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Write the zone of a Kubernetes node to a configuration file for `kvorum serve`.
    Zone(zone::Args),
    /// Wait for the nodes, and bootstrap their cluster at most once. This needs a node's certificate.
    #[command(after_help = EXAMPLES)]
    Init(init::Args),
    /// Request a larger size for a volume. A failure is only a warning, so that the node can still start.
    Enlarge(enlarge::Args),
    /// Wait until the node of a pod is safe to stop. If its StatefulSet was scaled down, decommission it first.
    Leave(leave::Args),
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    let api = KubernetesApi::in_pod(context.deadline)?;
    match command {
        Command::Zone(args) => zone::run(context, &api, args).await,
        Command::Init(args) => init::run(context, &api, args).await,
        Command::Enlarge(args) => enlarge::run(context, &api, args).await,
        Command::Leave(args) => leave::run(context, &api, args).await,
    }
}
