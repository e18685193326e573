//! The last phase of a run: heals the cluster, checks its state and stops the nodes.

use std::sync::Arc;

use super::load::ClientLoad;
use super::observations::Observations;
use super::subscribers::Subscribers;
use super::{RunProgress, TestRun, finding};
use crate::check::Anomaly;
use crate::history::Recorder;
use crate::hosts::{Crash, ReplicaComparison, Result, TestCluster};
use crate::nemesis::{self, InjectedFault};
use crate::report::CrashReport;
use crate::workload::SagaWorkers;

impl TestRun {
    /// Heals the cluster, performs the final reads, waits for subscribers and compares the replicas.
    pub(super) async fn verify_cluster(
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
    pub(super) async fn finish(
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
        let report = |crash: &Crash| CrashReport {
            node: crash.node + 1,
            at_ns: crash
                .at
                .saturating_duration_since(recorder.began())
                .as_nanos() as u64,
            status: crash.status.clone(),
            disk_full: crash.disk_full,
        };
        let crashes = cluster.crashes();
        // A node is allowed to exit if its disk is full, so this is not a finding.
        for crash in crashes.iter().filter(|crash| !crash.disk_full) {
            let text = format!("{}{}", report(crash), crash.log_excerpt());
            observations.findings.push(finding("node-crash", text));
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
        crashes.iter().map(report).collect()
    }
}

pub(super) fn failed_recovery(fault: &InjectedFault) -> Option<Anomaly> {
    let (name, problem) = match &fault.no_progress {
        Some(problem) => (nemesis::NO_PROGRESS, problem),
        None => ("not-recovered", fault.not_recovered.as_ref()?),
    };
    Some(finding(
        name,
        format!("{} ({}): {problem}", fault.nemesis, fault.what),
    ))
}
