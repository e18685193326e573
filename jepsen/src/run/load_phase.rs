//! The phase of a run in which clients send requests and faults are injected.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::load::ClientLoad;
use super::observations::Observations;
use super::{RunProgress, RunSetup, TestRun, checking, finding};
use crate::history::Recorder;
use crate::hosts::{HarnessError, Result, TestCluster};
use crate::nemesis::{self, FaultContext, InjectedFault};
use crate::workload::WorkloadKind;

/// If the clients have done too little for a verdict, they continue in rounds of this length.
const EXTRA_ROUND_S: u64 = 2;
const MAX_EXTRA_ROUNDS: usize = 45;

impl TestRun {
    /// Runs the clients and injects faults at the same time. Returns the faults.
    pub(super) async fn run_workload(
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
}

/// Lets the clients continue without faults until the checker has enough operations, which can take longer than
/// planned on a busy machine. Returns a note if this was necessary.
pub(super) async fn extend_workload(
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
