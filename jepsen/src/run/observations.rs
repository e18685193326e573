//! Findings, caveats and notes that don't come from the checker.

use crate::check::Anomaly;

/// Observations that are not part of the history.
#[derive(Default)]
pub(super) struct Observations {
    pub findings: Vec<Anomaly>,
    pub caveats: Vec<String>,
    pub notes: Vec<String>,
}

/// Returns an anomaly that was not found in the history.
pub fn finding(name: &str, explanation: String) -> Anomaly {
    Anomaly {
        name: name.to_owned(),
        explanation,
        ..Anomaly::default()
    }
}
