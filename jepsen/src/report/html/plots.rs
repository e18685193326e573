//! Plots of latency and throughput.

use super::put;
use super::scale::{LEFT, Scale, WIDTH};
use crate::history::{ClientCall, History, OpType};
use crate::report::RunResults;

/// The maximum number of successful operations in the latency plot. If there are more, the plot shows a
/// sample.
const MAX_DOTS: usize = 15_000;
const HEIGHT: f64 = 260.0;
const OUTCOMES: [(OpType, &str); 3] = [(OpType::Ok, "o"), (OpType::Fail, "f"), (OpType::Info, "i")];

/// The maximum range of the latency axis: from 10^-1 ms (0.1 ms) to 10^5 ms (100 s).
const DECADES: (i32, i32) = (-1, 5);

/// Plots the latency of each operation over its start time, on a logarithmic scale.
pub(super) fn latency(page: &mut String, scale: &Scale, results: &RunResults, history: &History) {
    let slowest = history
        .calls()
        .filter_map(|call| took_ms(&call))
        .fold(1.0, f64::max);
    let decades = DECADES.1.min(slowest.log10().ceil() as i32).max(1) - DECADES.0;
    let mut inside = String::new();
    let top = scale.bars(&mut inside, results, 4.0) + 6.0;
    let bottom = top + HEIGHT;
    let y = |ms: f64| {
        bottom - HEIGHT * ((ms.log10() - f64::from(DECADES.0)) / f64::from(decades)).clamp(0.0, 1.0)
    };
    scale.shade(&mut inside, results, top, bottom);
    for decade in DECADES.0..=DECADES.0 + decades {
        let ms = 10_f64.powi(decade);
        let name = if ms < 1000.0 {
            format!("{ms} ms")
        } else {
            format!("{} s", ms / 1000.0)
        };
        line(&mut inside, y(ms), &name);
    }
    scale.axis(&mut inside, top, bottom);
    let every = history
        .calls()
        .filter(ClientCall::is_ok)
        .count()
        .div_ceil(MAX_DOTS)
        .max(1);
    for (outcome, class) in OUTCOMES {
        let calls = history.calls().filter(|call| call.outcome() == outcome);
        let step = if outcome == OpType::Ok { every } else { 1 };
        let dots = calls.step_by(step).filter_map(|call| {
            let ms = took_ms(&call)?;
            Some(format!(
                "M{:.1} {:.1}h0",
                scale.x(call.invoke.time_ns),
                y(ms)
            ))
        });
        put(
            &mut inside,
            format_args!(
                "<path class=\"p{class}\" d=\"{}\"/>",
                dots.collect::<String>()
            ),
        );
    }
    framed(page, bottom + 20.0, &inside);
    if every > 1 {
        put(
            page,
            format_args!("<p class=\"dim\">One in {every} successful operations is shown.</p>\n"),
        );
    }
}

/// Plots the number of operations that ended in each second, by outcome. An operation that never ended is
/// counted in the second in which it began.
pub(super) fn rate(page: &mut String, scale: &Scale, results: &RunResults, history: &History) {
    let seconds = (scale.end_ns / 1_000_000_000) as usize + 1;
    let counted = |outcome| {
        let mut counts = vec![0_u32; seconds];
        for call in history.calls().filter(|call| call.outcome() == outcome) {
            let end_ns = call.complete.map_or(call.invoke.time_ns, |op| op.time_ns);
            let second = (end_ns / 1_000_000_000) as usize;
            counts[second.min(seconds - 1)] += 1;
        }
        counts
    };
    let lines = OUTCOMES.map(|(outcome, class)| (counted(outcome), class));
    let max = lines
        .iter()
        .flat_map(|(counts, _)| counts)
        .copied()
        .max()
        .unwrap_or(0)
        .max(1);
    let top = 8.0;
    let bottom = 128.0;
    let y = |count: u32| bottom - (bottom - top) * f64::from(count) / f64::from(max);
    let mut inside = String::new();
    scale.shade(&mut inside, results, top, bottom);
    line(&mut inside, y(0), "0/s");
    line(&mut inside, y(max), &format!("{max}/s"));
    scale.axis(&mut inside, top, bottom);
    for (counts, class) in lines {
        let points = counts.iter().enumerate().map(|(second, count)| {
            format!(
                "{:.1},{:.1} ",
                scale.x(second as u64 * 1_000_000_000 + 500_000_000),
                y(*count)
            )
        });
        put(
            &mut inside,
            format_args!(
                "<polyline class=\"l{class}\" points=\"{}\"/>",
                points.collect::<String>()
            ),
        );
    }
    framed(page, bottom + 20.0, &inside);
}

fn took_ms(call: &ClientCall<'_>) -> Option<f64> {
    let complete = call.complete?;
    Some(complete.time_ns.saturating_sub(call.invoke.time_ns) as f64 / 1e6)
}

fn line(page: &mut String, y: f64, name: &str) {
    put(
        page,
        format_args!(
            "<line class=\"grid\" x1=\"{LEFT}\" x2=\"{WIDTH}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/><text \
             x=\"{:.0}\" y=\"{:.1}\" text-anchor=\"end\">{name}</text>",
            LEFT - 6.0,
            y + 4.0
        ),
    );
}

fn framed(page: &mut String, height: f64, inside: &str) {
    put(
        page,
        format_args!("<svg class=\"fit\" viewBox=\"0 0 {WIDTH} {height:.0}\">{inside}</svg>\n"),
    );
}
