//! Lists the objects that an import never copies.
//!
//! The methods search the Temporal server for such objects, and add them to the report about the namespace. `refuse`
//! adds an *obstacle*, such as running work that would be lost. `warn` adds a warning, such as a setting that the operator
//! has to repeat in kvorum.

use std::collections::BTreeSet;

use crate::report::ImportedNamespace;
use crate::source::{SourcePages, TemporalSource};
use crate::tuning::PAGE_ENTRIES;
use kvorum_temporal_workflow::api::enums::{BatchOperationState, TaskQueueType};
use kvorum_temporal_workflow::api::{normal_queue, operator, service as rpc};
use kvorum_temporal_workflow::time::unix_ms;
use kvorum_temporal_workflow::{ApiCode, ApiResult};

/// A worker that is still running repeats its poll within this time.
const POLL_INTERVAL_MS: u64 = 70_000;

/// Evaluates `$body` for each entry of a list, unless the server doesn't offer the list.
macro_rules! for_each_listed {
    ($self:ident, $source:ident, $request:expr, $response:ty, $entry:ident in $field:ident => $body:expr) => {
        let mut pages = SourcePages::default();
        let mut request = $request;
        while let Some(token) = pages.advance() {
            request.next_page_token = token;
            let Some(page) = $self.optional::<$response>($source.call(request.clone()).await)?
            else {
                break;
            };
            pages.token = page.next_page_token;
            for $entry in page.$field {
                $body;
            }
        }
    };
}

impl ImportedNamespace {
    /// Handles the response to a call without which the import can continue. Returns `None` if the server doesn't
    /// implement the call. Also returns `None` after any other permanent error, but then adds a warning to the report.
    pub(crate) fn optional<T>(&mut self, response: ApiResult<T>) -> ApiResult<Option<T>> {
        match response {
            Err(error) if error.code == ApiCode::Unimplemented => Ok(None),
            Err(error) if !error.is_temporary() => {
                let reason = format!("the check is incomplete, because {}", error.message);
                self.warn("namespace", &self.namespace.clone(), reason);
                Ok(None)
            }
            response => response.map(Some),
        }
    }

    /// Adds the work that doesn't belong to a workflow.
    pub(crate) async fn add_work(&mut self, source: &TemporalSource) -> ApiResult<()> {
        const RUNNING: &str = "it is running: wait until it has finished, or stop it";
        let name = &source.namespace;
        let page_size = PAGE_ENTRIES;
        let mut closed = 0_u64;
        let request = rpc::ListActivityExecutionsRequest {
            namespace: name.clone(),
            page_size,
            ..Default::default()
        };
        for_each_listed!(self, source, request, rpc::ListActivityExecutionsResponse, activity in executions => {
            if unix_ms(&activity.close_time) > 0 {
                closed += 1;
            } else {
                self.refuse("standalone activity", &activity.activity_id, RUNNING);
            }
        });

        let request = rpc::ListNexusOperationExecutionsRequest {
            namespace: name.clone(),
            page_size,
            ..Default::default()
        };
        for_each_listed!(self, source, request, rpc::ListNexusOperationExecutionsResponse, operation in operations => {
            if unix_ms(&operation.close_time) > 0 {
                closed += 1;
            } else {
                self.refuse("Nexus operation", &operation.operation_id, RUNNING);
            }
        });

        let request = rpc::ListBatchOperationsRequest {
            namespace: name.clone(),
            page_size,
            ..Default::default()
        };
        for_each_listed!(self, source, request, rpc::ListBatchOperationsResponse, batch in operation_info => {
            if batch.state() == BatchOperationState::Running {
                self.refuse("batch operation", &batch.job_id, RUNNING);
            } else {
                closed += 1;
            }
        });

        if closed > 0 {
            let what =
                "finished standalone activities, standalone Nexus operations and batch operations";
            self.warn(
                "namespace",
                name,
                format!("its {what} ({closed}) are not copied"),
            );
        }
        Ok(())
    }

    /// Adds the work that clients have started since the last call of [`add_work`](Self::add_work).
    pub(crate) async fn add_new_work(&mut self, source: &TemporalSource) -> ApiResult<()> {
        self.add_work(source).await?;

        // The second pass finds the earlier work again, so remove the duplicates.
        for findings in [&mut self.obstacles, &mut self.warnings] {
            let mut seen = BTreeSet::new();
            findings.retain(|finding| seen.insert(finding.clone()));
        }
        Ok(())
    }

    /// Lists the worker deployments. Adds a warning if the server refuses this.
    pub(crate) async fn deployment_names(
        &mut self,
        source: &TemporalSource,
    ) -> ApiResult<BTreeSet<String>> {
        let namespace = source.namespace.clone();
        let page_size = PAGE_ENTRIES;
        let mut names = BTreeSet::new();
        let request = rpc::ListWorkerDeploymentsRequest {
            namespace,
            page_size,
            ..Default::default()
        };
        for_each_listed!(self, source, request, rpc::ListWorkerDeploymentsResponse, deployment in worker_deployments => {
            names.insert(deployment.name)
        });
        Ok(names)
    }

    /// Adds the settings that an operator has to repeat.
    pub(crate) async fn add_settings(&mut self, source: &TemporalSource) -> ApiResult<()> {
        let name = &source.namespace;
        let page_size = PAGE_ENTRIES;
        let request = operator::ListNexusEndpointsRequest {
            page_size,
            ..Default::default()
        };
        for_each_listed!(self, source, request, operator::ListNexusEndpointsResponse, endpoint in endpoints => {
            self.warn("Nexus endpoint", &endpoint.spec.unwrap_or_default().name, "it is not copied: create it again")
        });
        let request = rpc::ListWorkflowRulesRequest {
            namespace: name.clone(),
            ..Default::default()
        };
        for_each_listed!(self, source, request, rpc::ListWorkflowRulesResponse, rule in rules => {
            self.warn("workflow rule", &rule.spec.unwrap_or_default().id, "kvorum has no workflow rules")
        });
        Ok(())
    }

    /// Adds the settings and the recent workers of a task queue.
    pub(crate) async fn add_queue(
        &mut self,
        source: &TemporalSource,
        name: &str,
        now_ms: u64,
    ) -> ApiResult<()> {
        let mut workers = BTreeSet::new();
        for kind in [TaskQueueType::Workflow, TaskQueueType::Activity] {
            let request = rpc::DescribeTaskQueueRequest {
                namespace: source.namespace.clone(),
                task_queue: normal_queue(name),
                task_queue_type: kind.into(),
                report_config: true,
                ..Default::default()
            };
            let queue =
                self.optional::<rpc::DescribeTaskQueueResponse>(source.call(request).await)?;
            let queue = queue.unwrap_or_default();
            if queue
                .config
                .is_some_and(|config| config != Default::default())
            {
                let reason = "its rate limits and fairness weights are not copied: set them again";
                self.warn("task queue", name, reason);
            }

            let recent = queue
                .pollers
                .into_iter()
                .filter(|poller| unix_ms(&poller.last_access_time) + POLL_INTERVAL_MS > now_ms);
            workers.extend(recent.map(|poller| poller.identity));
        }

        if let Some(worker) = workers.first() {
            let reason =
                format!("the worker {worker:?} has polled recently: make sure that it has stopped");
            self.warn("task queue", name, reason);
        }
        Ok(())
    }
}
