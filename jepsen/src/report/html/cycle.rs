//! Draws a cycle of transactions as a graph.
//!
//! ```text
//! ┌─▶ T1  append x 1, read y []
//! │    │  T1 read y without 1, which T2 appended (rw)
//! │    ▼
//! │   T2  append y 1, read x []
//! └────┘  T2 read x without 1, which T1 appended (rw)
//! ```

use super::anomalies::{Picture, WIDTH};
use super::put;
use super::text::{describe, escaped, label, seconds, shortened};
use crate::check::Anomaly;
use crate::history::History;

const TOP: f64 = 44.0;
const BOX_LEFT: f64 = 48.0;
const BOX_HEIGHT: f64 = 46.0;
/// The distance between the tops of two boxes.
const STEP: f64 = 96.0;
/// The horizontal positions of the arrows that point down, and of the one that closes the cycle.
const DOWN_X: f64 = 80.0;
const BACK_X: f64 = 20.0;
const LINE_CHARS: usize = 108;

pub(super) fn draw(anomaly: &Anomaly, history: &History) -> Option<Picture> {
    let mut svg = String::new();
    let title = format!(
        "{}: each transaction must come before the next, so no order exists",
        anomaly.name
    );
    label(&mut svg, "title", 12.0, 26.0, &title);

    for (position, link) in anomaly.cycle.iter().enumerate() {
        let call = history.calls().find(|call| call.invoke.index == link.op)?;
        let top = TOP + STEP * position as f64;
        let bottom = top + BOX_HEIGHT;

        // The transaction.
        let width = WIDTH - BOX_LEFT - 12.0;
        put(
            &mut svg,
            format_args!(
                "<rect class=\"box\" x=\"{BOX_LEFT}\" y=\"{top}\" width=\"{width}\" height=\"{BOX_HEIGHT}\" rx=\"6\"><title>{}</title></rect>",
                escaped(&describe(&call))
            ),
        );
        label(
            &mut svg,
            "title",
            BOX_LEFT + 20.0,
            top + 29.0,
            &format!("T{}", position + 1),
        );
        label(
            &mut svg,
            "name",
            BOX_LEFT + 60.0,
            top + 19.0,
            &shortened(&describe(&call), LINE_CHARS),
        );
        let mut times = format!("began at {} s", seconds(call.invoke.time_ns));
        if let Some(complete) = call.complete {
            times += &format!(", ended at {} s", seconds(complete.time_ns));
        }
        label(&mut svg, "dim", BOX_LEFT + 60.0, top + 37.0, &times);

        // Its dependency leads to the next box, or back to the first.
        let is_last = position + 1 == anomaly.cycle.len();
        let path = if is_last {
            let y = TOP + BOX_HEIGHT / 2.0;
            format!("M{DOWN_X} {bottom} v25 H{BACK_X} V{y} H{BOX_LEFT} m-9 -6 l9 6 l-9 6")
        } else {
            format!("M{DOWN_X} {bottom} V{} m-6 -9 l6 9 l6 -9", top + STEP)
        };
        put(
            &mut svg,
            format_args!("<path class=\"edge\" d=\"{path}\"/>"),
        );
        label(
            &mut svg,
            "guilty",
            DOWN_X + 14.0,
            bottom + 29.0,
            &shortened(&link.why, LINE_CHARS),
        );
    }
    Some(Picture {
        elements: svg,
        height: TOP + STEP * anomaly.cycle.len() as f64,
    })
}
