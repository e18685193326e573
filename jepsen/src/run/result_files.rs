//! Writes the results of a run.

use std::fs;
use std::path::Path;

use super::checking;
use crate::history::History;
use crate::hosts::{HarnessError, Result};
use crate::report::{RunResults, html};

/// Writes the results and the report of a run to a directory.
pub fn write(directory: &Path, results: &RunResults, history: &History) -> Result<()> {
    write_results(directory, results)?;
    checking::export_registers(directory, results.parameters.workload, history)?;
    if let Some(image) = html::anomaly_image(results, history) {
        put(&directory.join("anomaly.svg"), &image)?;
    }
    put(
        &directory.join("report.html"),
        &html::page(results, history),
    )
}

pub(super) fn write_results(directory: &Path, results: &RunResults) -> Result<()> {
    let json = serde_json::to_string_pretty(results)
        .map_err(|error| HarnessError::Other(error.to_string()))?;
    put(&directory.join("results.json"), &(json + "\n"))
}

fn put(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(|source| HarnessError::Io {
        what: format!("write {}", path.display()),
        source,
    })
}
