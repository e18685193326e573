//! Tests of the HTML report.

use super::*;
use crate::check::Anomaly;
use crate::history::{Function, Op, OpValue, jsonl};
use crate::nemesis::{InjectedFault, Nemesis};
use crate::report::results::tests::sample;
use crate::workload::WorkloadKind;

/// Returns a write, a stale read, and a write with an unknown outcome.
fn history() -> History {
    let at = |mut op: Op, index: u64| {
        (op.index, op.time_ns) = (index, index * 1_000_000_000);
        op
    };
    let write = Op::invoke(0, Function::Write, OpValue::Int(1)).with_key("<r>");
    let read = Op::invoke(1, Function::Read, OpValue::Nil).with_key("<r>");
    let lost = Op::invoke(2, Function::Write, OpValue::Int(2)).with_key("<r>");
    let ops = [
        write.clone(),
        write.ok(OpValue::Int(1)),
        read.clone(),
        Op {
            node: Some("node 3".into()),
            ..read.ok(OpValue::Nil)
        },
        lost.clone(),
        lost.info("late"),
    ];
    History::new(
        ops.into_iter()
            .zip(0..)
            .map(|(op, index)| at(op, index))
            .collect(),
    )
    .unwrap()
}

fn invalid() -> RunResults {
    let mut results = sample();
    results.findings.push(Anomaly {
        name: "stale-read".into(),
        explanation: "the read began & missed it".into(),
        ops: vec![0, 1, 2, 3],
        ..Anomaly::default()
    });
    results.faults.push(InjectedFault {
        nemesis: Nemesis::Kill,
        what: "killed: node 1".into(),
        begin_ns: 1_000_000_000,
        end_ns: 2_000_000_000,
        error: None,
        not_recovered: None,
        no_progress: None,
    });
    results.conclude();
    results
}

#[test]
fn anomalies_are_shown_with_their_operations_and_the_page_is_self_contained() {
    let page = page(&invalid(), &history());
    for words in [
        "class=\"verdict invalid\"",
        "stale-read",
        "the read began &amp; missed it",
        "#0 process 0: write &lt;r&gt; 1",
        "#2 process 1: read &lt;r&gt; nil",
        "killed: node 1",
        "(info)",
        "prefers-color-scheme: dark",
    ] {
        assert!(page.contains(words), "{words:?} is not in the page");
    }
    for foreign in ["http://", "https://", "<script", "src=", "<r>"] {
        assert!(!page.contains(foreign), "{foreign:?} is in the page");
    }
    // Only the operations that prove the anomaly are marked in the timeline.
    assert_eq!(page.matches(" mark\"").count(), 2);
}

/// Checks a handwritten history, and returns the picture of its anomaly.
fn image_of(workload: WorkloadKind, history: &History) -> String {
    let mut results = sample();
    results.verdict = crate::run::check(workload, history).unwrap();
    anomaly_image(&results, history).expect("an anomaly with operations")
}

#[test]
fn the_stale_read_is_marked_with_its_node() {
    let image = image_of(WorkloadKind::Register, &history());
    let (before, marked) = image.split_once("class=\"frame\"").unwrap();
    assert!(before.contains("write &lt;r&gt; 1"), "{image}");
    for words in [
        "read &lt;r&gt; nil",
        "the register held 1",
        "Answered by node 3.",
    ] {
        assert!(marked.contains(words), "{words:?} is not in {marked}");
    }
}

#[test]
fn a_cycle_is_a_graph_with_a_reason_for_each_edge() {
    let file = std::fs::read("tests/histories/append/refuse-G1c.jsonl").unwrap();
    let image = image_of(WorkloadKind::Append, &jsonl::read(&file[..]).unwrap());
    for element in ["class=\"box\"", "class=\"edge\"", "(wr)<"] {
        assert_eq!(image.matches(element).count(), 2, "{element} in {image}");
    }
}

#[test]
fn every_opened_element_is_closed() {
    let page = page(&invalid(), &history());
    for element in [
        "svg", "table", "section", "div", "ul", "tr", "td", "text", "title", "pre",
    ] {
        let opened = page.matches(&format!("<{element}>")).count()
            + page.matches(&format!("<{element} ")).count();
        assert_eq!(
            opened,
            page.matches(&format!("</{element}>")).count(),
            "{element}"
        );
    }
}

#[test]
fn an_empty_run_has_a_report() {
    let page = page(&sample(), &History::default());
    assert!(
        page.contains(r#"<span class="verdict valid">valid</span>"#) && page.contains("</html>")
    );
}
