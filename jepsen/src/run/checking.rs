//! Checks histories, including those of earlier runs.

use std::fs;
use std::io::Read;
use std::path::Path;

use kvorum_input_formats::text;
use serde::de::IgnoredAny;

use super::write;
use crate::check::{self, CheckResult, Validity};
use crate::history::{History, Recorder, jsonl, knossos};
use crate::hosts::{HarnessError, IoContext, Result};
use crate::read_text;
use crate::report::{FORMAT, RunResults, latencies};
use crate::workload::WorkloadKind;

/// Checks a history with the checker of its workload.
///
/// # Errors
///
/// Returns an error if the workload has no checker.
pub fn check(workload: WorkloadKind, history: &History) -> Result<CheckResult> {
    let checker = check::by_name(workload.name());
    let checker = checker
        .ok_or_else(|| HarnessError::Other(format!("workload {workload} has no checker")))?;
    Ok(checker.check(&history.relaxed()))
}

/// Returns whether a run in progress has done too little for a verdict. Returns false if its history can't be checked:
/// the final check reports this.
pub(super) async fn needs_more_work(workload: WorkloadKind, recorder: &Recorder) -> bool {
    /// A run with more entries was not short of time, and checking it twice would be slow.
    const MAX_ENTRIES: usize = 20_000;
    if recorder.len() > MAX_ENTRIES {
        return false;
    }
    let (Some(checker), Ok(history)) = (
        check::by_name(workload.name()),
        History::new(recorder.since(0)),
    ) else {
        return false;
    };
    kvorum_platform::spawn_blocking(move || checker.needs_more_work(&history.relaxed()))
        .await
        .unwrap_or(false)
}

/// Checks the history of an earlier run again and updates its results and report. Keeps the anomalies from
/// other sources than the history, such as crashes.
///
/// # Errors
///
/// Returns an error if the directory does not contain the results of a run.
pub fn check_again(directory: &Path) -> Result<RunResults> {
    let path = directory.join("results.json");
    let text = read_text(&path)?;
    let results: Result<RunResults, _> = serde_json::from_str(&text);
    let mut results = results.map_err(|error| {
        HarnessError::Other(format!(
            "{} does not have format {FORMAT}: {error}",
            path.display()
        ))
    })?;
    let history = read(directory)?;
    results.verdict = check(results.parameters.workload, &history)?;
    (results.counts, results.latencies) = latencies(&history);
    results.conclude();
    write(directory, &results, &history)?;
    Ok(results)
}

/// Reads the history from `history.jsonl` in a directory. An incomplete last line, which an interrupted run
/// may leave, is ignored.
///
/// # Errors
///
/// Returns an error if there is no history or it is invalid.
pub fn read(directory: &Path) -> Result<History> {
    let path = directory.join("history.jsonl");
    let mut bytes = Vec::new();
    fs::File::open(&path)
        .and_then(|file| text::decode(Box::new(file))?.read_to_end(&mut bytes))
        .context(|| format!("read {}", path.display()))?;
    let last_line = bytes
        .rsplit(|byte| matches!(byte, b'\n' | b'\r'))
        .next()
        .unwrap_or_default();
    if serde_json::from_slice::<IgnoredAny>(last_line).is_err_and(|error| error.is_eof()) {
        bytes.truncate(bytes.len() - last_line.len());
    }
    let text = String::from_utf8(bytes)
        .map_err(|_| HarnessError::Other(format!("{} {}", path.display(), text::NOT_UTF_8)))?;
    jsonl::read(text::unify_line_ends(&text).as_bytes())
        .map_err(|error| HarnessError::Other(format!("{}: {error}", path.display())))
}

/// Writes `registers.edn` for Knossos, if the workload has registers.
pub(super) fn export_registers(
    directory: &Path,
    workload: WorkloadKind,
    history: &History,
) -> Result<()> {
    if !matches!(workload, WorkloadKind::Register | WorkloadKind::Etcd) {
        return Ok(());
    }
    let path = directory.join("registers.edn");
    let written = fs::File::create(&path).and_then(|mut file| knossos::write(&mut file, history));
    written.map_err(|source| HarnessError::Io {
        what: format!("write {}", path.display()),
        source,
    })
}

/// Returns the exit code for a result: 0 valid, 1 invalid, 2 unknown.
pub fn exit_code(valid: Validity) -> u8 {
    match valid {
        Validity::Valid => 0,
        Validity::Invalid => 1,
        Validity::Unknown => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Function, Op, OpValue};
    use crate::hosts::Capabilities;
    use crate::report::sample;
    use crate::run::TestRun;
    use crate::run::output::initial_results;
    use crate::run::result_files::write_results;

    fn run_in(directory: &Path) -> TestRun {
        let unavailable = || Err("not in tests".to_owned());
        TestRun {
            parameters: sample().parameters,
            directory: directory.to_owned(),
            capabilities: Capabilities {
                namespaces: unavailable(),
                disks: unavailable(),
                power: unavailable(),
                clocks: Err("not in tests".to_owned()),
            },
            keep_data: false,
            recovery_timeout: crate::run::RECOVERY_TIMEOUT,
        }
    }

    #[test]
    fn the_history_of_an_interrupted_run_can_be_checked() {
        let home = tempfile::tempdir().unwrap();
        write_results(home.path(), &initial_results(&sample().parameters)).unwrap();
        let lines = [
            r#"{"process":1,"type":"invoke","f":"read","key":"r","value":null}"#,
            r#"{"process":1,"type":"ok","f":"read","key":"r","value":7}"#,
            r#"{"process":1,"type":"invoke","f":"re"#,
        ];
        fs::write(
            home.path().join("history.jsonl"),
            lines[..1].join("\n") + "\n",
        )
        .unwrap();
        let results = check_again(home.path()).unwrap();
        assert_eq!(results.valid, Validity::Unknown, "{:?}", results.caveats);
        fs::write(home.path().join("history.jsonl"), lines.join("\n")).unwrap();
        let results = check_again(home.path()).unwrap();
        assert_eq!(results.valid, Validity::Invalid);
        assert_eq!(results.verdict.anomalies[0].name, "unwritten-value");
        assert!(home.path().join("report.html").exists());
        assert!(home.path().join("registers.edn").exists());
    }

    #[test]
    fn no_operation_of_a_saved_history_is_dropped() {
        let home = tempfile::tempdir().unwrap();
        let lines = [
            r#"{"process":1,"type":"invoke","f":"read","key":"r","value":null}"#,
            r#"{"process":1,"type":"ok","f":"read","key":"r","value":7}"#,
        ];
        let marked = format!("\u{feff}{}\r\n", lines.join("\r\n"));
        for content in [
            lines.join("\n").into_bytes(),
            (lines.join("\r") + "\r").into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.into_bytes(),
        ] {
            fs::write(home.path().join("history.jsonl"), content).unwrap();
            assert_eq!(read(home.path()).unwrap().ops().len(), 2);
        }
    }

    #[tokio::test]
    async fn a_run_needs_more_work_until_its_checker_has_enough_operations() {
        for workload in check::WORKLOADS {
            assert!(
                check::by_name(workload)
                    .unwrap()
                    .needs_more_work(&History::new(Vec::new()).unwrap()),
                "{workload}"
            );
        }
        let recorder = Recorder::in_memory();
        for value in 0..20 {
            assert!(needs_more_work(WorkloadKind::Register, &recorder).await);
            for (f, argument) in [
                (Function::Write, OpValue::Int(value)),
                (Function::Read, OpValue::Nil),
            ] {
                let invoke = Op::invoke(0, f, argument).with_key("k");
                recorder.record(invoke.clone()).unwrap();
                recorder.record(invoke.ok(OpValue::Int(value))).unwrap();
            }
        }
        assert!(!needs_more_work(WorkloadKind::Register, &recorder).await);
    }

    #[tokio::test]
    async fn a_run_that_fails_to_start_leaves_its_parameters() {
        let home = tempfile::tempdir().unwrap();
        let mut run = run_in(home.path());
        run.parameters.server = "/unavailable/such/program".into();
        assert!(
            run.execute(&crate::run::RunProgress::hidden())
                .await
                .is_err()
        );
        let text = fs::read_to_string(home.path().join("results.json")).unwrap();
        let results: RunResults = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (results.valid, results.parameters),
            (Validity::Unknown, run.parameters)
        );
    }
}
