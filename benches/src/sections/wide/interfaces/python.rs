//! Executes actions in a Python process, with kvorum's package or with Temporal's SDK.
//!
//! The process gets an address and the action as arguments. It prints an empty line when it has connected, waits for the end
//! of its input, executes the action, and prints the number of items.

use std::fs::{self, File};
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{Action, Interface};
use crate::Result;
use crate::options::BenchOptions;
use crate::sections::wide::trial::{Sample, Trial};

const CLIENT: &str = include_str!("../../../../python/wide_client.py");
const TEMPORAL_CLIENT: &str = include_str!("../../../../python/wide_temporal.py");

/// Returns why a package can't be used.
pub async fn obstacle(options: &BenchOptions, package: &str) -> Option<String> {
    let Some(python) = &options.python else {
        return Some("the option --python is missing".to_owned());
    };
    let output = Command::new(python)
        .args(["-c", &format!("import {package}")])
        .output()
        .await;
    let is_installed = output.is_ok_and(|output| output.status.success());
    (!is_installed).then(|| format!("{} can't import {package}", python.display()))
}

pub async fn measure(trial: &Trial, action: Action) -> Result<Sample> {
    let (program, address) = if trial.interface == Interface::Temporal {
        (
            TEMPORAL_CLIENT,
            trial
                .servers
                .temporal_endpoint()
                .ok_or("the node has no port for Temporal")?,
        )
    } else {
        (CLIENT, trial.servers.endpoints[0].as_str())
    };
    let log = trial.path("python.log");
    let mut process = Command::new(
        trial
            .options
            .python
            .as_ref()
            .ok_or("the option --python is missing")?,
    )
    .args(["-c", program, address, &serde_json::to_string(&action)?])
    .stdin(Stdio::piped())
    .stdout(Stdio::piped())
    .stderr(File::create(&log)?)
    .kill_on_drop(true)
    .spawn()?;
    let mut lines = BufReader::new(process.stdout.take().ok_or("Python has no output")?).lines();
    lines.next_line().await?;
    let work = async {
        drop(process.stdin.take());
        let items = lines.next_line().await?;
        // The CPU time of a child process counts only after its exit.
        process.wait().await?;
        let errors = fs::read_to_string(&log)?;
        let failure = || {
            format!(
                "Python has failed: {}",
                errors.lines().last().unwrap_or_default()
            )
        };
        Ok(items.ok_or_else(failure)?.parse()?)
    };
    trial.measure(work).await
}
