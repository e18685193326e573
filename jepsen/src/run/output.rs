//! Records the history of a run, and builds the results from it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufWriter;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use super::checking;
use super::observations::Observations;
use crate::check::{CheckResult, Validity};
use crate::history::{History, Recorder};
use crate::hosts::{HarnessError, Result};
use crate::nemesis::InjectedFault;
use crate::report::{CrashReport, FORMAT, Parameters, RunResults, latencies};

pub(super) const INTERRUPTED: &str =
    "the run was interrupted, so only the recorded part of its history was checked";

/// The history of a run, and everything else that was observed before the history is checked.
pub(super) struct RunOutput {
    pub history: History,
    pub faults: Vec<InjectedFault>,
    pub crashes: Vec<CrashReport>,
    pub observations: Observations,
}

/// Returns the results to report if the run is interrupted.
pub(super) fn initial_results(parameters: &Parameters) -> RunResults {
    RunResults {
        format: FORMAT,
        valid: Validity::Unknown,
        parameters: parameters.clone(),
        began_unix_ms: unix_ms(),
        verdict: unchecked("The run was interrupted before its history was checked.".to_owned()),
        findings: Vec::new(),
        caveats: vec![INTERRUPTED.to_owned()],
        notes: Vec::new(),
        counts: BTreeMap::new(),
        latencies: BTreeMap::new(),
        faults: Vec::new(),
        crashes: Vec::new(),
    }
}

pub(super) fn open_recorder(directory: &Path) -> Result<Recorder> {
    let file = |name: &str| {
        let path = directory.join(name);
        let made = File::create(&path).map(BufWriter::new);
        made.map_err(|source| HarnessError::Io {
            what: format!("create {}", path.display()),
            source,
        })
    };
    Ok(Recorder::new(file("history.edn")?, file("history.jsonl")?))
}

pub(super) fn finish_history(
    recorder: Arc<Recorder>,
    observations: &mut Observations,
) -> Result<History> {
    let ops = match Arc::try_unwrap(recorder) {
        Ok(recorder) => recorder.finish().map_err(|source| HarnessError::Io {
            what: "write the history".into(),
            source,
        })?,
        Err(recorder) => {
            observations
                .caveats
                .push("a client was still running after the end of the workload".into());
            recorder.since(0)
        }
    };
    History::new(ops)
        .map_err(|error| HarnessError::Other(format!("the history is invalid: {error}")))
}

/// Checks the history of a run, and completes its results.
pub(super) async fn check_output(
    initial: RunResults,
    output: RunOutput,
) -> Result<(RunResults, Arc<History>)> {
    let (counts, latencies) = latencies(&output.history);
    let workload = initial.parameters.workload;
    let history = Arc::new(output.history);
    let verdict = {
        let history = Arc::clone(&history);
        kvorum_platform::spawn_blocking(move || checking::check(workload, &history)).await
    };
    let mut results = RunResults {
        // Even if the checker has failed, report the other findings, such as crashed nodes.
        verdict: match verdict {
            Ok(verdict) => verdict?,
            Err(error) => unchecked(format!("The checker failed: {error}.")),
        },
        findings: output.observations.findings,
        caveats: output.observations.caveats,
        notes: output.observations.notes,
        counts,
        latencies,
        faults: output.faults,
        crashes: output.crashes,
        ..initial
    };
    results.conclude();
    Ok((results, history))
}

/// Returns the result for a history that could not be checked.
fn unchecked(why: String) -> CheckResult {
    CheckResult {
        valid: Validity::Unknown,
        notes: vec![why],
        anomalies: Vec::new(),
        stats: BTreeMap::new(),
    }
}

fn unix_ms() -> u64 {
    // If the clock shows a time before 1970, return 0.
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}
