//! `kvorum kubernetes zone`: write the zone of a Kubernetes node to a configuration file.
//!
//! This is necessary because Kubernetes' downward API can't pass the labels of a node to its pods.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::api::KubernetesApi;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_types::Error;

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
    /// The configuration file to create or replace. It must have no other settings.
    #[arg(long, value_name = "FILE.toml")]
    file: PathBuf,
}

pub async fn run(context: &CliContext, api: &KubernetesApi, args: Args) -> Result<Exit, CliError> {
    let Args { node, label, file } = args;
    check_replaceable(&file)?;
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

/// Fails if the file contains more than a zone.
fn check_replaceable(file: &Path) -> Result<(), Error> {
    let text = match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|error| file_error(file, "read", &error))?,
    };
    if text.lines().all(|line| line.starts_with("zone = ")) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{} contains more than a zone. Nothing was written: choose another --file",
        file.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_other_settings_is_not_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("zone.toml");
        check_replaceable(&file).expect("it is new");
        std::fs::write(&file, "zone = \"a\"\n").expect("written");
        check_replaceable(&file).expect("it is from an earlier start");
        std::fs::write(&file, "zone = \"a\"\ndata = \"/data\"\n").expect("written");
        check_replaceable(&file).expect_err("it has another setting");
    }
}
