//! Draws the operations that prove an anomaly, one in each row, and marks the one whose result is impossible.
//!
//! Operations take milliseconds, but can be seconds apart. The horizontal axis therefore shows only the order of their
//! beginnings and ends.

use super::anomalies::{Picture, WIDTH};
use super::put;
use super::text::{class, describe, label, seconds, shortened};
use crate::check::{Anomaly, Culprit};
use crate::history::{ClientCall, History};
use crate::report::RunResults;

const MAX_OPERATIONS: usize = 30;
const TOP: f64 = 44.0;
const ROW: f64 = 38.0;
const LINE: f64 = 20.0;
const MARGIN: f64 = 12.0;
const LINE_CHARS: usize = 125;

pub(super) fn draw(anomaly: &Anomaly, results: &RunResults, history: &History) -> Option<Picture> {
    let is_evidence = |call: &ClientCall<'_>| {
        call.indexes()
            .iter()
            .any(|index| anomaly.ops.contains(index))
    };
    let mut calls: Vec<ClientCall<'_>> = history.calls().filter(is_evidence).collect();
    let culprit = anomaly
        .culprit
        .clone()
        .or_else(|| last_to_complete(anomaly, &calls))?;

    // If there are too many operations, keep those next to the culprit.
    let count = calls.len();
    calls.sort_by_key(|call| call.invoke.index.abs_diff(culprit.op));
    calls.truncate(MAX_OPERATIONS);
    calls.sort_by_key(|call| call.invoke.index);

    let mut svg = String::new();
    label(
        &mut svg,
        "title",
        MARGIN,
        26.0,
        &format!(
            "{}: a correct store can't return the result in red",
            anomaly.name
        ),
    );
    let axis = Axis::of(&calls);
    let mut y = TOP;
    for call in &calls {
        if call.invoke.index == culprit.op {
            y = draw_culprit(&mut svg, &axis, y, call, &explain(&culprit, call, results));
        } else {
            draw_row(&mut svg, &axis, y, call, class(call.outcome()));
            y += ROW;
        }
    }

    let first_ns = calls.first()?.invoke.time_ns;
    let last_ns = calls.iter().map(end_ns).max()?;
    let mut legend = format!(
        "Time runs from {} s to {} s, and is not to scale.",
        seconds(first_ns),
        seconds(last_ns)
    );
    if count > calls.len() {
        legend += &format!(" {} of {count} operations are shown.", calls.len());
    }
    label(&mut svg, "dim", MARGIN, y + 14.0, &legend);
    Some(Picture {
        elements: svg,
        height: y + 26.0,
    })
}

/// If the checker names no culprit, the contradiction became visible with the last result.
fn last_to_complete(anomaly: &Anomaly, calls: &[ClientCall<'_>]) -> Option<Culprit> {
    let last = calls.iter().max_by_key(|call| (call.is_ok(), call.end))?;
    let first_line = anomaly.explanation.lines().next().unwrap_or_default();
    Some(Culprit {
        op: last.invoke.index,
        why: first_line.trim_end_matches(':').to_owned(),
    })
}

fn end_ns(call: &ClientCall<'_>) -> u64 {
    call.complete.unwrap_or(call.invoke).time_ns
}

/// Returns the lines below the culprit: why it is impossible, which node has answered, and which faults were active.
fn explain(culprit: &Culprit, call: &ClientCall<'_>, results: &RunResults) -> Vec<String> {
    let mut lines = vec![culprit.why.clone()];
    if let Some(nodes) = call.complete.and_then(|complete| complete.node.as_ref()) {
        lines.push(format!("Answered by {nodes}."));
    }
    for fault in results.injected_faults() {
        if fault.begin_ns <= end_ns(call) && call.invoke.time_ns <= fault.end_ns {
            lines.push(format!(
                "Active fault, since {} s: {}",
                seconds(fault.begin_ns),
                fault.what
            ));
        }
    }
    lines
}

/// Returns the top of the next row.
fn draw_culprit(
    svg: &mut String,
    axis: &Axis,
    top: f64,
    call: &ClientCall<'_>,
    lines: &[String],
) -> f64 {
    let height = ROW + LINE * lines.len() as f64;
    put(
        svg,
        format_args!(
            "<rect class=\"frame\" x=\"4\" y=\"{}\" width=\"{}\" height=\"{height}\" rx=\"6\"/>",
            top - 1.0,
            WIDTH - 8.0
        ),
    );
    draw_row(svg, axis, top, call, "culprit");
    for (position, line) in lines.iter().enumerate() {
        let y = top + ROW + 8.0 + LINE * position as f64;
        label(svg, "guilty", MARGIN, y, &shortened(line, LINE_CHARS));
    }
    top + height + 6.0
}

fn draw_row(svg: &mut String, axis: &Axis, top: f64, call: &ClientCall<'_>, class: &str) {
    label(
        svg,
        "name",
        MARGIN,
        top + 15.0,
        &shortened(&describe(call), LINE_CHARS),
    );
    let from = axis.x(call.invoke.index);
    let to = call
        .complete
        .map_or(WIDTH - MARGIN, |complete| axis.x(complete.index));
    put(
        svg,
        format_args!(
            "<rect class=\"{class}\" x=\"{from:.1}\" y=\"{}\" width=\"{:.1}\" height=\"10\" rx=\"3\"/>",
            top + 21.0,
            to - from
        ),
    );
}

/// Places the beginnings and ends of operations at equal distances.
struct Axis {
    /// Indexes in the history, in ascending order.
    events: Vec<u64>,
}

impl Axis {
    fn of(calls: &[ClientCall<'_>]) -> Self {
        let mut events: Vec<u64> = calls.iter().flat_map(ClientCall::indexes).collect();
        events.sort_unstable();
        Self { events }
    }

    /// The last step stays free, for operations that never complete.
    fn x(&self, index: u64) -> f64 {
        let rank = self.events.partition_point(|event| *event < index);
        MARGIN + (WIDTH - 2.0 * MARGIN) * rank as f64 / self.events.len() as f64
    }
}
