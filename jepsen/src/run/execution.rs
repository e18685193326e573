//! The entry points of a run: with real hosts and a report, or with hosts that the caller has started.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use super::output::{check_output, initial_results};
use super::result_files::write_results;
use super::{RunProgress, RunSetup, TestRun, caveats, write};
use crate::check::Validity;
use crate::history::History;
use crate::hosts::{HarnessError, RealHosts, Result};
use crate::nemesis::RollingUpgrade;
use crate::report::RunResults;

const MONITOR_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for idle shards to hibernate.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

impl TestRun {
    /// Executes the run and writes all results to its directory.
    ///
    /// # Errors
    ///
    /// Returns an error if the run itself failed. Such an error says nothing about the store. Processes,
    /// networks and mounts are cleaned up if the run fails or is dropped.
    pub async fn execute(&self, progress: &RunProgress) -> Result<RunResults> {
        fs::create_dir_all(&self.directory).map_err(|source| HarnessError::Io {
            what: format!("create {}", self.directory.display()),
            source,
        })?;
        // Write `results.json` before the run starts, because `--check` needs it if the run is interrupted.
        write_results(&self.directory, &initial_results(&self.parameters))?;
        progress.phase("starting nodes");
        let hosts = Arc::new(RealHosts::start(self.settings())?);
        let upgrade = |old| RollingUpgrade {
            hosts: Arc::clone(&hosts),
            old,
            new: self.parameters.server.clone(),
        };
        let setup = RunSetup {
            upgrade: self.parameters.upgrade_from.clone().map(upgrade),
            hosts,
            simulator: None,
            workload: Arc::from(self.parameters.make_workload()),
            schedule: self.schedule(),
            placement: None,
            monitor_interval: MONITOR_INTERVAL,
            probe_pause: Some(PROBE_PAUSE),
            writes_history: true,
        };
        let (mut results, history) = self.execute_with(setup, progress).await?;
        if results.valid == Validity::Valid && !self.keep_data {
            let data = self.directory.join("data");
            if let Err(error) = fs::remove_dir_all(&data) {
                results
                    .notes
                    .push(format!("cannot remove {}: {error}", data.display()));
            }
        }
        write(&self.directory, &results, &history)?;
        Ok(results)
    }

    /// Executes the run on hosts that have been started, and checks its history. Doesn't write the report.
    ///
    /// # Errors
    ///
    /// The same as for [`execute`](Self::execute).
    pub async fn execute_with(
        &self,
        setup: RunSetup,
        progress: &RunProgress,
    ) -> Result<(RunResults, Arc<History>)> {
        let initial = initial_results(&self.parameters);
        let mut output = self.perform(setup, progress).await?;

        let missing = self.missing();
        let observations = &mut output.observations;
        observations
            .caveats
            .extend(caveats::caveats(&self.parameters, &missing, &output.faults));
        observations
            .notes
            .extend(caveats::notes(&self.parameters, &missing, &output.faults));

        progress.phase("checking the history");
        check_output(initial, output).await
    }
}
