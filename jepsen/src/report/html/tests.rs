//! Tests of the HTML report.

use super::*;
use crate::check::Anomaly;
use crate::history::{Function, Op, OpValue};
use crate::nemesis::{InjectedFault, Nemesis};
use crate::report::results::tests::sample;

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
        read.ok(OpValue::Nil),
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
