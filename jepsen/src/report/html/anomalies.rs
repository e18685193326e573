//! The anomalies, each with the operations that prove it.

use super::put;
use super::scale::WIDTH;
use super::text::{class, describe, escaped, seconds};
use crate::check::Anomaly;
use crate::history::{ClientCall, History};
use crate::report::RunResults;

/// The maximum number of operations drawn for each anomaly.
const MAX_OPERATIONS: usize = 30;
const ROW: f64 = 34.0;

/// Writes the explanation and a small timeline of each anomaly.
pub(super) fn write(page: &mut String, results: &RunResults, history: &History) {
    let count = results.anomalies().count();
    if count == 0 {
        return;
    }
    put(page, format_args!("<h2>Anomalies ({count})</h2>\n"));
    for anomaly in results.anomalies() {
        put(
            page,
            format_args!(
                "<section><h3>{}</h3><pre>{}</pre>\n",
                escaped(&anomaly.name),
                escaped(&anomaly.explanation)
            ),
        );
        draw(page, anomaly, history);
        page.push_str("</section>\n");
    }
}

/// Draws a timeline of the operations of an anomaly, with one operation per row.
fn draw(page: &mut String, anomaly: &Anomaly, history: &History) {
    let calls: Vec<ClientCall<'_>> = history
        .calls()
        .filter(|call| {
            call.indexes()
                .iter()
                .any(|index| anomaly.ops.contains(index))
        })
        .collect();
    let shown = &calls[..calls.len().min(MAX_OPERATIONS)];
    let Some(first) = shown.first() else { return };
    let begin_ns = first.invoke.time_ns;
    let known_end = shown
        .iter()
        .filter_map(|call| call.complete)
        .map(|op| op.time_ns)
        .max();
    let end_ns = known_end.unwrap_or(begin_ns).max(begin_ns + 1000);
    let x = |ns: u64| {
        10.0 + (WIDTH - 20.0) * ((ns.min(end_ns) - begin_ns) as f64 / (end_ns - begin_ns) as f64)
    };
    let height = ROW * shown.len() as f64 + 18.0;
    put(
        page,
        format_args!("<svg class=\"fit\" viewBox=\"0 0 {WIDTH} {height:.0}\">"),
    );
    for (row, call) in shown.iter().enumerate() {
        let y = ROW * row as f64;
        let from = x(call.invoke.time_ns);
        let to = x(call.complete.map_or(end_ns, |op| op.time_ns));
        put(
            page,
            format_args!(
                "<text class=\"name\" x=\"10\" y=\"{:.0}\">{}</text><rect class=\"{}\" x=\"{from:.1}\" \
                 y=\"{:.0}\" width=\"{:.1}\" height=\"9\"/>",
                y + 13.0,
                escaped(&describe(call)),
                class(call.outcome()),
                y + 18.0,
                (to - from).max(2.0)
            ),
        );
    }
    put(
        page,
        format_args!(
            "<text x=\"10\" y=\"{0:.0}\">{1} s</text><text x=\"{2:.0}\" y=\"{0:.0}\" text-anchor=\"end\">{3} \
             s</text></svg>\n",
            height - 4.0,
            seconds(begin_ns),
            WIDTH - 10.0,
            seconds(end_ns)
        ),
    );
    if calls.len() > MAX_OPERATIONS {
        put(
            page,
            format_args!(
                "<p class=\"dim\">{} of {} operations are shown.</p>\n",
                MAX_OPERATIONS,
                calls.len()
            ),
        );
    }
}
