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
mod existing;
mod load;
mod load_phase;
mod monitor;
mod output;
mod plan;
mod progress;
mod readiness;
mod result_files;
mod subscribers;
pub mod swarm;
mod target;
mod verification;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_protocol::v1::PlacementSettings;
use kvorum_protocol::v1::change_placement_request::What;
use tokio_util::sync::CancellationToken;

use crate::check::{Anomaly, Validity};
use crate::history::{History, Recorder};
use crate::hosts::{AnyHosts, Capabilities, HarnessError, RealHosts, Result, TestCluster};
use crate::nemesis::{FaultSimulator, InjectedFault, PlannedFault, RollingUpgrade};
use crate::report::{CrashReport, Parameters, RunResults};
use crate::workload::{self, Workload};

pub use checking::{check, check_again, exit_code, read};
pub use existing::{Access, ExistingRun};
pub use progress::RunProgress;
pub use result_files::write;

use load::ClientLoad;
use monitor::ReplicaMonitor;
use output::{check_output, finish_history, initial_results, open_recorder};
use readiness::ReadinessMonitor;
use result_files::write_results;
use subscribers::Subscribers;
use target::LoadTarget;
use verification::failed_recovery;

/// How long the nodes may take to bootstrap a cluster, even on a busy machine.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a healed cluster may take until all nodes serve requests and all replicas are in place. If it
/// takes longer, the run reports the anomaly `not-recovered`.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const MONITOR_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for idle shards to hibernate.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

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

/// The history of a run, and everything else that was observed before the history is checked.
struct RunOutput {
    history: History,
    faults: Vec<InjectedFault>,
    crashes: Vec<CrashReport>,
    observations: Observations,
}

/// Observations that are not part of the history.
#[derive(Default)]
struct Observations {
    findings: Vec<Anomaly>,
    caveats: Vec<String>,
    notes: Vec<String>,
}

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

    /// Executes the run, except for the check of its history. After the clients have started, most errors of
    /// the harness only add a caveat, so that the history and all findings are still reported.
    async fn perform(&self, setup: RunSetup, progress: &RunProgress) -> Result<RunOutput> {
        let cluster = self.bootstrap(&setup).await?;
        let recorder = Arc::new(if setup.writes_history {
            open_recorder(&self.directory)?
        } else {
            Recorder::in_memory()
        });
        let workload = Arc::clone(&setup.workload);
        workload.connect(
            &cluster,
            Duration::from_millis(self.parameters.deadline_ms),
            self.parameters.seed,
        )?;
        let target = LoadTarget::Own(Arc::clone(&cluster));
        let load = ClientLoad::new(
            &self.parameters,
            target,
            &workload,
            &recorder,
            CancellationToken::new(),
        );
        load.open().await?;
        let mut subscribers = Subscribers::start(&self.parameters, &cluster, &workload, &recorder);
        let saga_workers = workload.saga_workers(&cluster, &recorder, self.parameters.seed);
        let mut observations = Observations::default();
        let began_ts = cluster
            .client(0, BOOTSTRAP_TIMEOUT)
            .await?
            .timestamp()
            .await?;
        let mut monitor = ReplicaMonitor::new(cluster.shard_ids().await, began_ts.0);
        let clock_faults = load.clock_faults();
        let readiness = ReadinessMonitor::new(
            recorder.began(),
            Arc::clone(&clock_faults),
            workload.locked_range(),
        );
        let ran = tokio::select! {
            ran = self.run_workload(&cluster, &load, &setup, &recorder, progress, &mut observations) => ran,
            never = monitor.watch(&cluster, setup.monitor_interval, &clock_faults) => match never {},
            never = readiness.watch(&cluster, setup.probe_pause) => match never {},
        };
        observations.notes.extend(readiness.note());
        observations
            .findings
            .extend(monitor.findings().chain(readiness.findings()));
        let faults = match ran {
            Ok(faults) => faults,
            Err(error) => {
                observations
                    .caveats
                    .push(format!("the workload was interrupted: {error}"));
                Vec::new()
            }
        };
        observations
            .findings
            .extend(faults.iter().filter_map(failed_recovery));
        let verified = self
            .verify_cluster(
                &cluster,
                &load,
                &mut subscribers,
                saga_workers.as_ref(),
                progress,
                &mut observations,
            )
            .await;
        if let Err(error) = verified {
            observations.caveats.push(format!(
                "the cluster could not be healed, read or compared completely: {error}"
            ));
        }
        observations.findings.extend(load.corruption());
        observations.findings.extend(subscribers.end().await);
        if let Some(saga_workers) = saga_workers {
            saga_workers.end().await;
        }
        let crashes = Self::finish(&cluster, &recorder, &mut observations).await;
        drop(load);
        let history = finish_history(recorder, &mut observations)?;
        Ok(RunOutput {
            history,
            faults,
            crashes,
            observations,
        })
    }

    async fn bootstrap(&self, setup: &RunSetup) -> Result<Arc<TestCluster>> {
        let hosts = Arc::clone(&setup.hosts);
        let split_keys = workload::split_keys(self.parameters.shards);
        let cluster = TestCluster::new(
            hosts,
            self.parameters.nodes,
            split_keys,
            self.directory.clone(),
        );
        tokio::select! {
            biased;
            done = cluster.bootstrap(BOOTSTRAP_TIMEOUT) => done?,
            failed = cluster.fail_on_exit() => match failed? {},
        }
        if let Some(settings) = setup.placement {
            cluster.change_anywhere(What::Settings(settings)).await?;
        }
        Ok(Arc::new(cluster))
    }
}

/// Returns an anomaly that was not found in the history.
pub fn finding(name: &str, explanation: String) -> Anomaly {
    Anomaly {
        name: name.to_owned(),
        explanation,
        ..Anomaly::default()
    }
}

/// Returns how much time is left before `until`. Returns zero if `until` has passed.
fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
