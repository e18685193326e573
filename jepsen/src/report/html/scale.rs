//! The time axis of all plots, with faults in the background.

use super::put;
use super::text::{escaped, seconds};
use crate::history::History;
use crate::report::RunResults;

/// The width of a plot that fills the page.
pub(super) const WIDTH: f64 = 1100.0;
/// The left margin, which contains the labels of the vertical axis.
pub(super) const LEFT: f64 = 58.0;
const RIGHT: f64 = 12.0;

#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    /// The end of the time axis in nanoseconds; never 0.
    pub(super) end_ns: u64,
    /// The total width, including the vertical axis.
    pub(super) width: f64,
}

impl Scale {
    /// Returns a scale as wide as the page. Its time range includes the whole history and all faults.
    pub(super) fn of(results: &RunResults, history: &History) -> Self {
        let last = history.ops().last().map_or(0, |op| op.time_ns);
        let end_ns = results
            .faults
            .iter()
            .map(|fault| fault.end_ns)
            .fold(last, u64::max);
        Self {
            end_ns: end_ns.max(1),
            width: WIDTH,
        }
    }

    /// Returns a scale with the same time range and another width: `width` or [`WIDTH`], whichever is larger.
    pub(super) fn wide(self, width: f64) -> Self {
        Self {
            width: width.max(WIDTH),
            ..self
        }
    }

    pub(super) fn x(&self, ns: u64) -> f64 {
        LEFT + (self.width - LEFT - RIGHT) * (ns.min(self.end_ns) as f64 / self.end_ns as f64)
    }

    /// Draws vertical grid lines with time labels, at least 90 pixels apart.
    pub(super) fn axis(&self, page: &mut String, top: f64, bottom: f64) {
        let max_steps = ((self.width - LEFT) / 90.0).max(1.0);
        let whole = self.end_ns as f64 / 1e9;
        let steps = [
            0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0,
        ];
        let step = steps
            .into_iter()
            .find(|step| whole / step <= max_steps)
            .unwrap_or(7200.0);
        let mut at = 0.0;
        while at <= whole {
            let x = self.x((at * 1e9) as u64);
            put(
                page,
                format_args!(
                    "<line class=\"grid\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{top}\" y2=\"{bottom}\"/><text \
                     x=\"{x:.1}\" y=\"{:.0}\" text-anchor=\"middle\">{at} s</text>",
                    bottom + 14.0
                ),
            );
            at = ((at + step) * 10.0).round() / 10.0;
        }
    }

    /// Shades the background of the plot during each fault.
    pub(super) fn shade(&self, page: &mut String, results: &RunResults, top: f64, bottom: f64) {
        for fault in results.injected_faults() {
            let x = self.x(fault.begin_ns);
            let end = self.x(fault.end_ns);
            put(
                page,
                format_args!(
                    "<rect class=\"fault\" x=\"{x:.1}\" y=\"{top}\" width=\"{:.1}\" \
                     height=\"{:.1}\"><title>{}: {} ({} to {} s)</title></rect>",
                    (end - x).max(1.0),
                    bottom - top,
                    fault.nemesis,
                    escaped(&fault.what),
                    seconds(fault.begin_ns),
                    seconds(fault.end_ns)
                ),
            );
        }
    }

    /// Draws a labeled bar for each fault, in as few rows as possible. Returns the bottom of the last row.
    pub(super) fn bars(&self, page: &mut String, results: &RunResults, top: f64) -> f64 {
        let mut rows: Vec<f64> = Vec::new();
        for fault in results.injected_faults() {
            let x = self.x(fault.begin_ns);
            let end = self.x(fault.end_ns);
            // Leave room for the name of the fault. A letter is at most seven pixels wide.
            let needed = end.max(x + 7.0 * fault.label().len() as f64);
            let row = rows.iter().position(|free| *free <= x).unwrap_or_else(|| {
                rows.push(0.0);
                rows.len() - 1
            });
            rows[row] = needed + 4.0;
            let y = top + 18.0 * row as f64;
            put(
                page,
                format_args!(
                    "<rect class=\"bar\" x=\"{x:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"4\"/><text \
                     class=\"name\" x=\"{x:.1}\" y=\"{:.1}\">{}</text>",
                    y + 11.0,
                    (end - x).max(1.0),
                    y + 9.0,
                    escaped(fault.label())
                ),
            );
        }
        top + 18.0 * rows.len() as f64
    }
}
