//! The phases of a run in their order, from the bootstrap of the cluster to the finished history.

use std::sync::Arc;
use std::time::Duration;

use kvorum_protocol::v1::change_placement_request::What;
use tokio_util::sync::CancellationToken;

use super::load::ClientLoad;
use super::monitor::ReplicaMonitor;
use super::observations::Observations;
use super::output::{RunOutput, finish_history, open_recorder};
use super::readiness::ReadinessMonitor;
use super::subscribers::Subscribers;
use super::target::LoadTarget;
use super::verification::failed_recovery;
use super::{RunProgress, RunSetup, TestRun};
use crate::history::Recorder;
use crate::hosts::{Result, TestCluster};
use crate::workload;

/// How long the nodes may take to bootstrap a cluster, even on a busy machine.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(120);

impl TestRun {
    /// Executes the run, except for the check of its history. After the clients have started, most errors of
    /// the harness only add a caveat, so that the history and all findings are still reported.
    pub(super) async fn perform(
        &self,
        setup: RunSetup,
        progress: &RunProgress,
    ) -> Result<RunOutput> {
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
