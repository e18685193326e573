//! The hosts, workload and faults of a run.

use std::sync::Arc;
use std::time::Duration;

use kvorum_protocol::v1::PlacementSettings;

use crate::hosts::AnyHosts;
use crate::nemesis::{FaultSimulator, PlannedFault, RollingUpgrade};
use crate::workload::Workload;

/// The parts of a run that differ between real and simulated clusters.
pub struct RunSetup {
    pub hosts: Arc<AnyHosts>,
    pub simulator: Option<Arc<dyn FaultSimulator>>,
    pub upgrade: Option<RollingUpgrade>,
    pub workload: Arc<dyn Workload>,
    pub schedule: Vec<PlannedFault>,
    /// Settings that replace the defaults of the placement driver.
    pub placement: Option<PlacementSettings>,
    /// The time between two checks of all replicas.
    pub monitor_interval: Duration,
    /// The time between two checks of a node's readiness. `None` disables these checks.
    pub probe_pause: Option<Duration>,
    /// Whether to write the history to the directory of the run.
    pub writes_history: bool,
}
