//! `kvorum kubernetes enlarge`: request a larger size for a volume.
//!
//! This is necessary because a StatefulSet can't change the size of its volumes, not even that of future ones.

use serde_json::json;

use super::api::KubernetesApi;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

#[derive(clap::Args, Debug)]
#[command(after_help = super::EXAMPLES)]
pub struct Args {
    /// The name of the PersistentVolumeClaim.
    claim: String,
    /// The new size, such as 200Gi.
    #[arg(long, value_name = "SIZE")]
    size: String,
}

pub async fn run(context: &CliContext, api: &KubernetesApi, args: Args) -> Result<Exit, CliError> {
    let Args { claim, size } = args;
    let path = format!(
        "/api/v1/namespaces/{}/persistentvolumeclaims/{claim}",
        api.namespace
    );
    let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
    let patched = api.patch(&path, &patch).await;
    let text = match &patched {
        Ok(_) => format!("{claim} requests {size}"),
        Err(error) => format!(
            "warning: can't enlarge {claim} to {size}: {error}. Correct the cause, and restart the pod"
        ),
    };
    context.finish(
        text,
        json!({ "requested": patched.is_ok(), "error": patched.err().map(|error| error.message) }),
    )
}
