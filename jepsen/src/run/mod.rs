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
mod monitor;
mod progress;
mod readiness;
mod result_files;
mod subscribers;
pub mod swarm;
mod target;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use kvorum_protocol::v1::PlacementSettings;
use kvorum_protocol::v1::change_placement_request::What;
use tokio_util::sync::CancellationToken;

use crate::check::{Anomaly, CheckResult, Validity};
use crate::history::{History, Recorder};
use crate::hosts::{
    AnyHosts, Capabilities, ClusterSettings, DiskKind, HarnessError, RealHosts, ReplicaComparison,
    Result, TestCluster,
};
use crate::nemesis::{
    self, FaultContext, FaultSimulator, InjectedFault, Nemesis, PlannedFault, Requirement,
    RollingUpgrade, ScheduleParams,
};
use crate::report::{CrashReport, FORMAT, Parameters, RunResults, latencies};
use crate::workload::{self, SagaWorkers, Workload, WorkloadKind};

pub use checking::{check, check_again, exit_code, read};
pub use existing::{Access, ExistingRun};
pub use progress::RunProgress;
pub use result_files::write;

use load::ClientLoad;
use monitor::ReplicaMonitor;
use readiness::ReadinessMonitor;
use result_files::write_results;
use subscribers::Subscribers;
use target::LoadTarget;

/// How long the nodes may take to bootstrap a cluster, even on a busy machine.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a healed cluster may take until all nodes serve requests and all replicas are in place. If it
/// takes longer, the run reports the anomaly `not-recovered`.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of each node's data disk, if the run needs separate file systems.
const DISK_MEBIBYTES: u32 = 256;
/// If the clients have done too little for a verdict, they continue in rounds of this length.
const EXTRA_ROUND_S: u64 = 2;
const MAX_EXTRA_ROUNDS: usize = 45;
const MONITOR_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for idle shards to hibernate.
const PROBE_PAUSE: Duration = Duration::from_secs(1);

const INTERRUPTED: &str =
    "the run was interrupted, so only the recorded part of its history was checked";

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
    /// Returns the requested faults that are unavailable on this machine or for this workload, each with the reason.
    pub fn missing(&self) -> Vec<(Nemesis, String)> {
        self.parameters
            .nemeses
            .iter()
            .filter_map(|kind| Some((*kind, self.obstacle(*kind)?)))
            .collect()
    }

    /// Returns why a fault is unavailable in this run.
    fn obstacle(&self, kind: Nemesis) -> Option<String> {
        let workload = self.parameters.workload;
        if kind == Nemesis::Restore && !workload.survives_restore() {
            return Some(format!(
                "the workload {workload} can't continue in a restored cluster"
            ));
        }
        if self.parameters.upgrade_from.is_some() && kind.runs_alone() {
            return Some("it must not overlap with the restarts of an upgrade".to_owned());
        }
        kind.missing(&self.capabilities, self.parameters.nodes)
    }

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
        let readiness = ReadinessMonitor::new(recorder.began(), Arc::clone(&clock_faults));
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
        cluster.bootstrap(BOOTSTRAP_TIMEOUT).await?;
        if let Some(settings) = setup.placement {
            cluster.change_anywhere(What::Settings(settings)).await?;
        }
        Ok(Arc::new(cluster))
    }

    /// Runs the clients and injects faults at the same time. Returns the faults.
    async fn run_workload(
        &self,
        cluster: &Arc<TestCluster>,
        load: &ClientLoad,
        setup: &RunSetup,
        recorder: &Arc<Recorder>,
        progress: &RunProgress,
        observations: &mut Observations,
    ) -> Result<Vec<InjectedFault>> {
        let hot = Arc::clone(&setup.workload);
        let context = FaultContext {
            cluster: Arc::clone(cluster),
            recorder: Arc::clone(recorder),
            fault_target: Arc::new(move || hot.fault_target()),
            clock_faults: load.clock_faults(),
            wipe_lock: Arc::default(),
            simulator: setup.simulator.clone(),
        };
        progress.load(self.parameters.seconds);
        let faults = nemesis::inject(
            setup.schedule.clone(),
            Duration::from_secs(self.parameters.seconds),
            context.clone(),
        );
        let work = async {
            let (faults, done) = tokio::join!(
                faults,
                self.run_clients(load, setup, &context, progress, observations)
            );
            observations.notes.extend(
                extend_workload(self.parameters.workload, load, done?, recorder, progress).await?,
            );
            Ok(faults)
        };
        tokio::select! {
            faults = work => faults,
            failed = cluster.supervise() => match failed? {},
        }
    }

    /// Runs the clients for the planned time, and until the upgrade has ended, if there is one. Returns their last round.
    async fn run_clients(
        &self,
        load: &ClientLoad,
        setup: &RunSetup,
        context: &FaultContext,
        progress: &RunProgress,
        observations: &mut Observations,
    ) -> Result<usize> {
        let seconds = self.parameters.seconds;
        let outcome = OnceLock::new();
        let Some(upgrade) = &setup.upgrade else {
            return load.run(0, seconds, progress).await.map(|()| 0);
        };
        let upgrading = async {
            let upgraded = upgrade.run(context, Duration::from_secs(seconds)).await;
            Ok::<_, HarnessError>(
                outcome
                    .get_or_init(|| upgraded.map_err(|error| error.to_string()))
                    .clone(),
            )
        };
        let clients = async {
            let mut round = 0;
            load.run(round, seconds, progress).await?;
            while outcome.get().is_none() {
                round += 1;
                load.run(round, EXTRA_ROUND_S, progress).await?;
            }
            Ok::<_, HarnessError>(round)
        };
        let (upgraded, last_round) = tokio::try_join!(upgrading, clients)?;
        match upgraded {
            Ok(summary) => observations.notes.push(summary),
            Err(why) => observations.findings.push(finding("upgrade-failed", why)),
        }
        Ok(last_round)
    }

    /// Heals the cluster, performs the final reads, waits for subscribers and compares the replicas.
    async fn verify_cluster(
        &self,
        cluster: &Arc<TestCluster>,
        load: &ClientLoad,
        subscribers: &mut Subscribers,
        saga_workers: Option<&SagaWorkers>,
        progress: &RunProgress,
        observations: &mut Observations,
    ) -> Result<()> {
        progress.phase("healing");
        if !self.recover(cluster, &mut observations.findings).await? {
            return Ok(());
        }
        if let Some(saga_workers) = saga_workers {
            progress.phase("waiting for sagas to end");
            saga_workers.finish().await;
        }
        progress.phase("performing the final reads");
        let final_reads = load.perform_final_reads().await?;
        if let Some(why) = final_reads.failed.last() {
            let text = format!(
                "all nodes serve, but {} of the final reads fail, the last one with: {why}",
                final_reads.failed.len()
            );
            observations
                .findings
                .push(finding("final-read-failed", text));
        }
        if final_reads.out_of_time > 0 {
            observations.caveats.push(format!(
                "there was not enough time for {} of the final reads",
                final_reads.out_of_time
            ));
        }
        let behind = subscribers.finish(self.recovery_timeout).await?;
        if !behind.is_empty() {
            let text = format!(
                "all nodes serve, but these subscribers do not catch up: {}",
                behind.join(", ")
            );
            observations
                .findings
                .push(finding("subscriber-stalled", text));
        }
        progress.phase("comparing replicas");
        match cluster.compare_replicas().await {
            ReplicaComparison::Equal => {}
            ReplicaComparison::Differ(table) => observations
                .findings
                .push(finding("replicas-differ", table)),
            ReplicaComparison::Incomparable(why) => observations
                .findings
                .push(finding("replicas-not-comparable", why)),
        }
        Ok(())
    }

    /// Ends all faults and waits until the cluster has recovered. If it does not recover, reports this and
    /// restarts all nodes, so that their data can still be checked. Returns whether the cluster has recovered
    /// at the end.
    async fn recover(
        &self,
        cluster: &Arc<TestCluster>,
        findings: &mut Vec<Anomaly>,
    ) -> Result<bool> {
        cluster.blocking(|cluster| cluster.heal()).await?;
        let Err(error) = self.wait_recovered(cluster).await? else {
            return Ok(true);
        };
        findings.push(finding("not-recovered", error.to_string()));
        cluster.blocking(TestCluster::restart_all).await?;
        let again = self.wait_recovered(cluster).await?;
        if let Err(error) = &again {
            findings.push(finding(
                "not-recovered",
                format!("after a restart of all nodes: {error}"),
            ));
        }
        Ok(again.is_ok())
    }

    /// Waits until all nodes serve requests and no replicas move any more, because replicas can only be
    /// compared while they don't move. Returns `Ok(Err(_))` if this takes longer than `recovery_timeout`,
    /// and `Err(_)` if a node cannot be restarted.
    async fn wait_recovered(&self, cluster: &TestCluster) -> Result<Result<()>> {
        tokio::select! {
            recovered = cluster.wait_settled(self.recovery_timeout) => Ok(recovered),
            failed = cluster.supervise() => match failed? {},
        }
    }

    /// Stops the nodes and reports crashes, panics and slow shutdowns.
    async fn finish(
        cluster: &Arc<TestCluster>,
        recorder: &Recorder,
        observations: &mut Observations,
    ) -> Vec<CrashReport> {
        if let Err(error) = cluster.restart_crashed() {
            observations
                .caveats
                .push(format!("a node that had exited was not restarted: {error}"));
        }
        let late = cluster.stop().await;
        if !late.is_empty() {
            let nodes: Vec<String> = late.iter().map(|node| (node + 1).to_string()).collect();
            let text = format!(
                "node {} did not stop within the time limit after SIGTERM",
                nodes.join(", ")
            );
            observations
                .findings
                .push(finding("shutdown-timeout", text));
        }
        let report = |crash: crate::hosts::Crash| CrashReport {
            node: crash.node + 1,
            at_ns: crash
                .at
                .saturating_duration_since(recorder.began())
                .as_nanos() as u64,
            status: crash.status,
            disk_full: crash.disk_full,
        };
        let crashes: Vec<CrashReport> = cluster.crashes().into_iter().map(report).collect();
        // A node is allowed to exit if its disk is full, so this is not a finding.
        for crash in crashes.iter().filter(|crash| !crash.disk_full) {
            observations
                .findings
                .push(finding("node-crash", crash.to_string()));
        }
        for (node, line) in cluster.panics() {
            observations.findings.push(finding(
                "panic",
                format!("in nodes/{}.log: {line}", node + 1),
            ));
        }
        if let Err(error) = cluster.keep_data() {
            observations
                .notes
                .push(format!("the nodes' data was not kept: {error}"));
        }
        crashes
    }

    fn settings(&self) -> ClusterSettings {
        let needs = |need: Requirement| self.kinds().iter().any(|kind| kind.requirement() == need);
        let breaks_disks =
            self.kinds().contains(&Nemesis::PermanentFault) && self.capabilities.disks.is_ok();
        let mut environment = self.parameters.environment.clone();
        if let Some(time) = self.changelog_retention() {
            environment.push((
                "KVORUM_CHANGELOG_RETENTION".to_owned(),
                format!("{}s", time.as_secs()),
            ));
        }
        ClusterSettings {
            server: self
                .parameters
                .upgrade_from
                .as_ref()
                .unwrap_or(&self.parameters.server)
                .clone(),
            environment,
            nodes: self.parameters.nodes,
            directory: self.directory.clone(),
            namespaces: self.capabilities.namespaces.is_ok(),
            disk: match (
                needs(Requirement::Power),
                needs(Requirement::Disks) || breaks_disks,
            ) {
                (true, _) => DiskKind::Power {
                    mebibytes: DISK_MEBIBYTES,
                },
                (false, true) => DiskKind::Small {
                    mebibytes: DISK_MEBIBYTES,
                },
                (false, false) => DiskKind::Directory,
            },
            clocks: if needs(Requirement::Clocks) {
                self.capabilities.clocks.clone().ok()
            } else {
                None
            },
        }
    }

    /// Returns a longer retention if the checker needs all changes, although the cluster's time may leap ahead.
    pub fn changelog_retention(&self) -> Option<Duration> {
        let may_leap = self
            .kinds()
            .iter()
            .any(|kind| matches!(kind, Nemesis::ClockAtStart | Nemesis::TimeLeap));
        (may_leap && !self.parameters.workload.survives_restore())
            .then_some(Duration::from_hours(1000 * 24))
    }

    /// Returns the requested faults that are available.
    pub fn kinds(&self) -> Vec<Nemesis> {
        let nemeses = self.parameters.nemeses.iter();
        nemeses
            .copied()
            .filter(|kind| self.obstacle(*kind).is_none())
            .collect()
    }

    /// Returns the faults that the parameters determine.
    pub fn schedule(&self) -> Vec<PlannedFault> {
        nemesis::schedule(&ScheduleParams {
            kinds: self.kinds(),
            nodes: self.parameters.nodes,
            length_ms: self.parameters.seconds * 1000,
            seed: self.parameters.seed,
            can_isolate: self.capabilities.namespaces.is_ok() && self.parameters.nodes > 1,
        })
    }
}

/// Returns the results to report if the run is interrupted.
fn initial_results(parameters: &Parameters) -> RunResults {
    RunResults {
        format: FORMAT,
        valid: Validity::Unknown,
        parameters: parameters.clone(),
        began_unix_ms: unix_ms(),
        verdict: unchecked("The run was interrupted before its history was checked.".to_owned()),
        findings: Vec::new(),
        caveats: vec![INTERRUPTED.to_owned()],
        notes: Vec::new(),
        counts: BTreeMap::new(),
        latencies: BTreeMap::new(),
        faults: Vec::new(),
        crashes: Vec::new(),
    }
}

fn open_recorder(directory: &Path) -> Result<Recorder> {
    let file = |name: &str| {
        let path = directory.join(name);
        let made = File::create(&path).map(BufWriter::new);
        made.map_err(|source| HarnessError::Io {
            what: format!("create {}", path.display()),
            source,
        })
    };
    Ok(Recorder::new(file("history.edn")?, file("history.jsonl")?))
}

fn finish_history(recorder: Arc<Recorder>, observations: &mut Observations) -> Result<History> {
    let ops = match Arc::try_unwrap(recorder) {
        Ok(recorder) => recorder.finish().map_err(|source| HarnessError::Io {
            what: "write the history".into(),
            source,
        })?,
        Err(recorder) => {
            observations
                .caveats
                .push("a client was still running after the end of the workload".into());
            recorder.since(0)
        }
    };
    History::new(ops)
        .map_err(|error| HarnessError::Other(format!("the history is invalid: {error}")))
}

/// Checks the history of a run, and completes its results.
async fn check_output(
    initial: RunResults,
    output: RunOutput,
) -> Result<(RunResults, Arc<History>)> {
    let (counts, latencies) = latencies(&output.history);
    let workload = initial.parameters.workload;
    let history = Arc::new(output.history);
    let verdict = {
        let history = Arc::clone(&history);
        kvorum_platform::spawn_blocking(move || checking::check(workload, &history)).await
    };
    let mut results = RunResults {
        // Even if the checker has failed, report the other findings, such as crashed nodes.
        verdict: match verdict {
            Ok(verdict) => verdict?,
            Err(error) => unchecked(format!("The checker failed: {error}.")),
        },
        findings: output.observations.findings,
        caveats: output.observations.caveats,
        notes: output.observations.notes,
        counts,
        latencies,
        faults: output.faults,
        crashes: output.crashes,
        ..initial
    };
    results.conclude();
    Ok((results, history))
}

/// Lets the clients continue without faults until the checker has enough operations, which can take longer than
/// planned on a busy machine. Returns a note if this was necessary.
async fn extend_workload(
    workload: WorkloadKind,
    load: &ClientLoad,
    last_round: usize,
    recorder: &Recorder,
    progress: &RunProgress,
) -> Result<Option<String>> {
    let mut rounds = 0;
    while rounds < MAX_EXTRA_ROUNDS && checking::needs_more_work(workload, recorder).await {
        rounds += 1;
        progress.phase("continuing, because too few operations have succeeded");
        load.run(last_round + rounds, EXTRA_ROUND_S, progress)
            .await?;
    }
    let extra_s = rounds as u64 * EXTRA_ROUND_S;
    Ok((rounds > 0).then(|| {
        format!(
            "too few operations succeeded, so the clients continued for {extra_s} s without faults"
        )
    }))
}

/// Returns the result for a history that could not be checked.
fn unchecked(why: String) -> CheckResult {
    CheckResult {
        valid: Validity::Unknown,
        notes: vec![why],
        anomalies: Vec::new(),
        stats: BTreeMap::new(),
    }
}

fn failed_recovery(fault: &InjectedFault) -> Option<Anomaly> {
    let (name, problem) = match &fault.no_progress {
        Some(problem) => (nemesis::NO_PROGRESS, problem),
        None => ("not-recovered", fault.not_recovered.as_ref()?),
    };
    Some(finding(
        name,
        format!("{} ({}): {problem}", fault.nemesis, fault.what),
    ))
}

/// Returns an anomaly that was not found in the history.
pub fn finding(name: &str, explanation: String) -> Anomaly {
    Anomaly {
        name: name.to_owned(),
        explanation,
        ..Anomaly::default()
    }
}

fn unix_ms() -> u64 {
    // If the clock shows a time before 1970, return 0.
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

/// Returns how much time is left before `until`. Returns zero if `until` has passed.
fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
