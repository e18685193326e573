//! `kvorum kubernetes zone`: write the zone of a Kubernetes node to a configuration file.
//!
//! This is necessary because Kubernetes' downward API can't pass the labels of a node to its pods.

use std::path::PathBuf;

use serde_json::json;

use super::api::KubernetesApi;
use crate::context::CliContext;
use crate::exit::{CliError, Exit, file_error};

#[derive(clap::Args, Debug)]
#[command(after_help = super::EXAMPLES)]
pub struct Args {
    /// The name of the Kubernetes node.
    node: String,
    /// The label that contains the zone. If the node lacks it, the zone is empty.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "topology.kubernetes.io/zone"
    )]
    label: String,
    /// The configuration file to create or replace.
    #[arg(long, value_name = "FILE.toml")]
    file: PathBuf,
}

pub async fn run(context: &CliContext, api: &KubernetesApi, args: Args) -> Result<Exit, CliError> {
    let Args { node, label, file } = args;
    let object = api.get(&format!("/api/v1/nodes/{node}")).await?;
    let zone = object["metadata"]["labels"][label.as_str()].as_str();
    // The value of a label has no characters that TOML would have to escape.
    let config = format!("zone = \"{}\"\n", zone.unwrap_or_default());
    std::fs::write(&file, config).map_err(|error| file_error(&file, "write", &error))?;
    let text = match zone {
        Some(zone) => format!("{node} is in zone {zone}"),
        None => format!("{node} has no label {label}, so its pod counts as a zone of its own"),
    };
    context.finish(text, json!({ "zone": zone }))
}
