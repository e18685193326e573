//! The results of a run: `results.json` for programs and `report.html` for people.

pub mod html;
mod results;

pub use results::{
    CrashReport, ExistingCluster, FORMAT, LatencySummary, OutcomeCounts, Parameters, RunResults,
    latencies,
};

#[cfg(test)]
pub(crate) use results::tests::sample;
