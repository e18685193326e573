//! The namespace in kvorum that receives the copy. The calls go directly to the engines, and need `admin cluster`.
//!
//! An imported run or schedule is *held* until the import releases it. Until then, only the import may change it.

use std::time::Duration;

use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::source::SourcePages;
use kvorum_client::Client;
use kvorum_pacing::Backoff;
use kvorum_temporal_server::{
    EngineRouter, ListKind, ListScan, NamespaceChange, ScheduleCall, ShardCall, WorkflowCall,
};
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::schedule::ScheduleListEntry;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::api::{execution, service as rpc};
use kvorum_temporal_workflow::deployment::DeploymentRequest;
use kvorum_temporal_workflow::machine::ImportProgress;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto, ignore_not_found};

pub struct TargetNamespace {
    router: EngineRouter,
    name: String,
    retry_timeout: Duration,
}

impl TargetNamespace {
    pub fn new(client: Client, name: &str, retry_timeout: Duration) -> Self {
        Self {
            router: EngineRouter::new(client),
            name: name.to_owned(),
            retry_timeout,
        }
    }

    async fn retry<T, F: Future<Output = ApiResult<T>>>(
        &self,
        attempt: impl FnMut() -> F,
    ) -> ApiResult<T> {
        let until = Instant::now() + self.retry_timeout;
        // `Aborted` is temporary too, but repeating this call doesn't help: the caller must read the source again first.
        let may_retry = |error: &ApiError| {
            error.is_temporary() && error.code != ApiCode::Aborted && Instant::now() < until
        };
        Backoff::BACKGROUND.retry(attempt, may_retry).await
    }

    /// Sends a call to the engine of its partition, or to that of the first partition if the call names none.
    async fn call<R: DeserializeOwned>(&self, call: ShardCall) -> ApiResult<R> {
        self.retry(|| self.router.call(call.partition().unwrap_or(0), &call))
            .await
    }

    pub async fn settings(&self) -> ApiResult<Option<Namespace>> {
        self.call(ShardCall::ReadNamespace(self.name.clone())).await
    }

    pub async fn change(&self, change: NamespaceChange) -> ApiResult<Namespace> {
        self.call(ShardCall::ChangeNamespace(
            self.name.clone(),
            Box::new(change),
        ))
        .await
    }

    /// Returns once all shards use the deployment's routing.
    pub async fn add_deployment(&self, request: DeploymentRequest) -> ApiResult<()> {
        let revision = self
            .change(NamespaceChange::Deployment(request))
            .await?
            .deployments
            .revision;
        self.retry(|| self.router.reroute(&self.name, revision))
            .await
            .map(drop)
    }

    pub async fn workflow<R: DeserializeOwned>(
        &self,
        id: &str,
        call: WorkflowCall,
    ) -> ApiResult<R> {
        self.call(ShardCall::Workflow(
            ObjectName::new(&self.name, id),
            Box::new(call),
        ))
        .await
    }

    /// Returns `None` if the schedule doesn't exist.
    pub async fn schedule<R: DeserializeOwned>(
        &self,
        id: &str,
        call: ScheduleCall,
    ) -> ApiResult<Option<R>> {
        ignore_not_found(
            self.call(ShardCall::Schedule(
                ObjectName::new(&self.name, id),
                Box::new(call),
            ))
            .await,
        )
    }

    pub async fn progress(&self, id: &str) -> ApiResult<ImportProgress> {
        self.workflow(id, WorkflowCall::ImportProgress).await
    }

    /// Returns `None` if the run doesn't exist.
    pub async fn describe(
        &self,
        id: &str,
        run_id: &str,
    ) -> ApiResult<Option<WorkflowExecutionInfo>> {
        let call = WorkflowCall::Describe(run_id.to_owned());
        let description: Option<Proto<rpc::DescribeWorkflowExecutionResponse>> =
            ignore_not_found(self.workflow(id, call).await)?;
        Ok(description.map(|found| found.0.workflow_execution_info.unwrap_or_default()))
    }

    pub async fn has_event(&self, id: &str, run_id: &str, event: &HistoryEvent) -> ApiResult<bool> {
        let mut pages = SourcePages::default();
        while let Some(next_page_token) = pages.advance() {
            let request = rpc::GetWorkflowExecutionHistoryRequest {
                namespace: self.name.clone(),
                execution: execution(id, run_id),
                next_page_token,
                ..Default::default()
            };
            let Proto(page): Proto<rpc::GetWorkflowExecutionHistoryResponse> = self
                .workflow(id, WorkflowCall::History(Proto(request), 0))
                .await?;
            let events = page.history.unwrap_or_default().events;
            if let Some(own) = events.iter().find(|own| own.event_id == event.event_id) {
                return Ok(own == event);
            }
            pages.token = page.next_page_token;
        }
        Ok(false)
    }

    /// Deletes the latest run of a workflow id if it is a copy that is still held. Any other run stays.
    pub async fn discard(&self, id: &str) -> ApiResult<()> {
        let progress = self.progress(id).await?;
        if progress.is_held {
            ignore_not_found(
                self.workflow::<()>(id, WorkflowCall::Delete(progress.run_id))
                    .await,
            )?;
        }
        Ok(())
    }

    pub async fn open_workflow_ids(&self, settings: &Namespace) -> ApiResult<Vec<String>> {
        let scan = ListScan::new(
            ListKind::Runs,
            settings,
            "ExecutionStatus IN ('Running', 'Paused')",
        );
        self.ids(scan, |run: WorkflowExecutionInfo| {
            run.execution.unwrap_or_default().workflow_id
        })
        .await
    }

    pub async fn schedule_ids(&self, settings: &Namespace) -> ApiResult<Vec<String>> {
        self.ids(
            ListScan::new(ListKind::Schedules, settings, ""),
            |entry: ScheduleListEntry| entry.schedule_id,
        )
        .await
    }

    async fn ids<T: Message + Default>(
        &self,
        mut scan: ListScan,
        id_of: fn(T) -> String,
    ) -> ApiResult<Vec<String>> {
        let mut ids = Vec::new();
        let mut pages = SourcePages::default();
        while let Some(token) = pages.advance() {
            scan.after = token.into();
            let (entries, token) = self.retry(|| self.router.list::<T>(scan.clone())).await?;
            ids.extend(entries.into_iter().map(id_of));
            pages.token = token;
        }
        Ok(ids)
    }
}
