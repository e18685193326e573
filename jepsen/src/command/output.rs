//! Prints the results of runs, and the list of workloads, nemeses and bugs.

use std::path::Path;

use anstream::println;
use comfy_table::{Table, presets};
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::hosts::Capabilities;
use kvorum_jepsen::nemesis::{self, Nemesis};
use kvorum_jepsen::report::RunResults;
use kvorum_jepsen::run::bugs::BUG_CASES;
use kvorum_jepsen::workload::{WorkloadKind, WorkloadReadLevel};

use super::ResultFormat;

pub(super) fn print_list(capabilities: &Capabilities, nodes: usize) {
    println!("Workloads:");
    for kind in WorkloadKind::ALL {
        println!("  {:<12} {}", kind.name(), kind.about());
    }
    println!("\nNemeses:");
    for kind in Nemesis::ALL {
        println!("  {:<21} {}", kind.name(), kind.about());
        if let Some(why) = kind.missing(capabilities, nodes) {
            println!("  {:<21} unavailable: {why}", "");
        }
    }
    println!("\nGroups of nemeses:");
    for (group, about) in nemesis::GROUPS {
        println!("  {group:<21} {about}");
    }
    println!("\nInjected bugs (--bugs):");
    for case in BUG_CASES {
        let limit = if case.needs_simulation {
            "; only in the simulation"
        } else {
            ""
        };
        println!(
            "  {:<29} {} ({}, {}{limit})",
            case.bug, case.about, case.workload, case.nemeses
        );
    }
    println!(
        "\nRead levels: {}",
        WorkloadReadLevel::ALL
            .map(WorkloadReadLevel::name)
            .join(", ")
    );
}

pub(super) fn print(results: &RunResults, directory: &Path, output: ResultFormat) {
    if output == ResultFormat::Json {
        // Write errors are ignored, because the results are also in `results.json`.
        let _ = serde_json::to_writer(std::io::stdout(), results);
        println!();
        return;
    }
    let parameters = &results.parameters;
    let total = results.total();
    let nodes = if parameters.existing.is_some() {
        "endpoints"
    } else {
        "nodes"
    };
    println!(
        "{}: {} (seed {}, {} s, {} {nodes}): {} operations ok, {} failed, {} unknown; {}; {}",
        parameters.workload,
        label(results.valid),
        parameters.seed,
        parameters.seconds,
        parameters.nodes,
        total.ok,
        total.fail,
        total.info,
        results.count_faults(),
        directory.join("report.html").display()
    );
    for anomaly in results.anomalies().take(10) {
        println!(
            "  {}: {}",
            anomaly.name,
            anomaly.explanation.replace('\n', "\n    ")
        );
    }
    let checker_notes: &[_] = if results.valid == Validity::Valid {
        &[]
    } else {
        &results.verdict.notes
    };
    for note in results
        .caveats
        .iter()
        .chain(checker_notes)
        .chain(&results.notes)
    {
        println!("  note: {note}");
    }
}

pub(super) fn label(valid: Validity) -> &'static str {
    match valid {
        Validity::Valid => "valid",
        Validity::Invalid => "INVALID",
        Validity::Unknown => "unknown",
    }
}

pub(super) fn table(done: &[RunResults]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_header([
        "workload",
        "verdict",
        "seed",
        "ok",
        "failed",
        "unknown",
        "faults",
        "anomalies",
    ]);
    for results in done {
        let total = results.total();
        table.add_row([
            results.parameters.workload.name().to_owned(),
            label(results.valid).to_owned(),
            results.parameters.seed.to_string(),
            total.ok.to_string(),
            total.fail.to_string(),
            total.info.to_string(),
            results.count_faults(),
            names_of_anomalies(results),
        ]);
    }
    table
}

pub(super) fn names_of_anomalies(results: &RunResults) -> String {
    let names: std::collections::BTreeSet<&str> =
        results.anomalies().map(|one| one.name.as_str()).collect();
    names.into_iter().collect::<Vec<_>>().join(", ")
}
