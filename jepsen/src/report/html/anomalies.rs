//! The anomalies, each with a picture of the operations that prove it.

use super::text::escaped;
use super::{STYLE, cycle, operations, put};
use crate::check::Anomaly;
use crate::history::History;
use crate::report::RunResults;

/// The width of a picture, in pixels.
pub(super) const WIDTH: f64 = 900.0;

/// The elements of an SVG image.
pub(super) struct Picture {
    pub elements: String,
    pub height: f64,
}

pub(super) fn write(page: &mut String, results: &RunResults, history: &History) {
    let count = results.anomalies().count();
    if count == 0 {
        return;
    }
    put(page, format_args!("<h2>Anomalies ({count})</h2>\n"));
    for anomaly in results.anomalies() {
        put(
            page,
            format_args!("<section><h3>{}</h3>\n", escaped(&anomaly.name)),
        );
        if let Some(Picture { elements, height }) = draw(anomaly, results, history) {
            put(
                page,
                format_args!(
                    "<svg class=\"anomaly\" viewBox=\"0 0 {WIDTH} {height:.0}\">{elements}</svg>\n"
                ),
            );
        }
        put(
            page,
            format_args!("<pre>{}</pre></section>\n", escaped(&anomaly.explanation)),
        );
    }
}

/// Returns an SVG file of the anomaly with the fewest operations. Returns `None` if no anomaly has operations.
pub fn anomaly_image(results: &RunResults, history: &History) -> Option<String> {
    let with_operations = results
        .anomalies()
        .filter(|anomaly| !anomaly.ops.is_empty());
    let simplest = with_operations.min_by_key(|anomaly| anomaly.ops.len())?;
    let Picture { elements, height } = draw(simplest, results, history)?;
    Some(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"anomaly\" width=\"{WIDTH}\" height=\"{height:.0}\" \
         viewBox=\"0 0 {WIDTH} {height:.0}\"><style>\n{STYLE}</style><rect class=\"back\" width=\"100%\" \
         height=\"100%\"/>{elements}</svg>\n"
    ))
}

fn draw(anomaly: &Anomaly, results: &RunResults, history: &History) -> Option<Picture> {
    if anomaly.cycle.is_empty() {
        operations::draw(anomaly, results, history)
    } else {
        cycle::draw(anomaly, history)
    }
}
