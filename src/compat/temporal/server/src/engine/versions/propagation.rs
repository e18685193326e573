//! The background work on the deployments of a namespace: propagating their routing, and draining old versions.
//!
//! The *routing* says which version of the workers receives new tasks. Each change gets a new *revision*, which is
//! *propagated* once all shards have moved their waiting tasks accordingly.
//!
//! A run that is *pinned* stays on one version. A version that no longer receives new runs is *draining*: its open pinned
//! runs are counted from time to time. When a count finds none, the version is *drained*, and may be deleted.

use crate::calls::NamespaceChange;
use crate::engine::state::WorkflowEngine;
use crate::tuning::PROPAGATION_PAUSE_MS;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::workflow::VersioningOverride;
use kvorum_temporal_workflow::deployment::{
    DeploymentChange, DeploymentRequest, WorkerVersion, check_override, override_version,
};
use kvorum_temporal_workflow::keys::namespace_key;
use kvorum_temporal_workflow::machine::{pinned_runs_query, run_id_in};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiResult, ExecutionKind, ObjectName};

fn record_runs(version: &WorkerVersion, has_runs: bool, at_ms: u64) -> NamespaceChange {
    let change = DeploymentChange::RecordRuns { has_runs, at_ms };
    NamespaceChange::Deployment(DeploymentRequest::for_version(version, "", change))
}

impl WorkflowEngine {
    /// Takes the next step of this work. The driver calls this again after each write of the namespace, and at the time
    /// that is passed to `wake_record`.
    pub(in crate::engine) async fn tick_deployments(&self, namespace: &Namespace) -> ApiResult<()> {
        let name = &namespace.name;
        let deployments = &namespace.deployments;
        let now_ms = self.clock.now_ms();

        // First, all shards must follow the latest routing.
        if deployments.propagated_revision < deployments.revision {
            if self.router.reroute(name, deployments.revision).await? {
                let confirmation = NamespaceChange::Propagated(deployments.revision);
                self.change_namespace(name, confirmation).await?;
            } else {
                self.driver
                    .wake_record(&namespace_key(name), now_ms + PROPAGATION_PAUSE_MS);
            }
            return Ok(());
        }

        // Then count the open runs that are pinned to a draining version, if that is due.
        let Some((due_ms, version)) = deployments.next_drainage_check() else {
            return Ok(());
        };
        if due_ms > now_ms {
            self.driver.wake_record(&namespace_key(name), due_ms);
            return Ok(());
        }

        let query = pinned_runs_query(&version);
        let runs = self
            .router
            .count(ExecutionKind::Workflow, namespace, &query)
            .await?;
        let result = record_runs(&version, runs.total() > 0, now_ms);
        self.change_namespace(name, result).await?;
        Ok(())
    }

    pub(in crate::engine) async fn update_options(
        &self,
        name: &ObjectName,
        request: &rpc::UpdateWorkflowExecutionOptionsRequest,
    ) -> ApiResult<rpc::UpdateWorkflowExecutionOptionsResponse> {
        // The check converts the fields of older SDKs. The transition reports invalid overrides.
        if let Some(options) = &request.workflow_execution_options
            && let Some(mut overriding) = options.versioning_override.clone()
            && check_override(&mut overriding).is_ok()
        {
            self.prepare_override(&name.namespace, &overriding).await?;
        }

        let options = self
            .change_run(name, run_id_in(&request.workflow_execution), |run| {
                run.update_options(request)
            })
            .await?;
        Ok(rpc::UpdateWorkflowExecutionOptionsResponse {
            workflow_execution_options: Some(options),
            ..Default::default()
        })
    }

    /// Call this before an override is applied, because its version may be newer than the cached settings.
    pub(in crate::engine) async fn prepare_override(
        &self,
        namespace: &str,
        overriding: &VersioningOverride,
    ) -> ApiResult<()> {
        if override_version(overriding).is_some() {
            self.read_routing(namespace).await?;
        }
        Ok(())
    }

    /// Announces a run that is about to be pinned to `version`. Returns false if the version has been deleted.
    ///
    /// A count of the pinned runs can't see this run before its commit, and could declare the version drained. To prevent
    /// this, the version is recorded as having runs now. An unused version thereby becomes draining, a count that is due
    /// soon is postponed, and the result of one that is in progress is ignored.
    pub(in crate::engine) async fn record_pin(
        &self,
        namespace: &str,
        version: &WorkerVersion,
    ) -> ApiResult<bool> {
        let mut settings = self.read_routing(namespace).await?;
        let now_ms = self.clock.now_ms();
        if settings.deployments.may_miss_pin(version, now_ms) {
            let recorded = self
                .router
                .change_namespace(namespace, record_runs(version, true, now_ms))
                .await;
            settings = self.read_routing(namespace).await?;

            // The write may have failed because of a concurrent write for another run, which protects this run too. So
            // an error only matters if the version is still unprotected.
            if settings.deployments.may_miss_pin(version, now_ms) {
                recorded?;
            }
        }
        Ok(settings.deployments.version(version).is_some())
    }
}
