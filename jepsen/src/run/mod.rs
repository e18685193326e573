//! A test run, from starting the cluster to the result.
//!
//! ```text
//! start nodes -> run clients and inject faults -> heal the cluster -> final reads
//!    -> compare replicas -> stop nodes -> check the history -> write the report
//! ```

pub mod bugs;
mod caveats;
mod checking;
mod corruption;
mod execution;
mod existing;
mod load;
mod load_phase;
mod monitor;
mod observations;
mod output;
mod phases;
mod plan;
mod progress;
mod readiness;
mod result_files;
mod setup;
mod subscribers;
pub mod swarm;
mod target;
mod verification;

use std::path::PathBuf;
use std::time::Duration;

use crate::hosts::Capabilities;
use crate::report::Parameters;

pub use checking::{check, check_again, exit_code, read};
pub use existing::{Access, ExistingRun};
pub use observations::finding;
pub use progress::RunProgress;
pub use result_files::write;
pub use setup::RunSetup;

/// How long a healed cluster may take until all nodes serve requests and all replicas are in place. If it
/// takes longer, the run reports the anomaly `not-recovered`.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct TestRun {
    pub parameters: Parameters,
    /// The directory for all results. It is new or empty.
    pub directory: PathBuf,
    pub capabilities: Capabilities,
    /// Whether to keep the nodes' data even if the run is valid.
    pub keep_data: bool,
    /// Usually [`RECOVERY_TIMEOUT`]. Subscribers get the same time to catch up.
    pub recovery_timeout: Duration,
}
