//! Drives batch operations, one page of workflows at a time.

use bytes::Bytes;
use futures::{StreamExt, stream};

use crate::calls::{BatchOperationCall, ListKind, ListScan, ShardCall, WorkflowCall};
use crate::engine::state::{WorkflowEngine, encode};
use crate::tuning::{BATCH_BUSY_PAUSE_MS, CONCURRENT_BATCH_BYTES, CONCURRENT_BATCH_WORKFLOWS};
use kvorum_temporal_scheduler::batch::{
    BatchOperationEffect, BatchOperationRecord, batch_not_found, find_reset_event,
};
use kvorum_temporal_workflow::api::common::{WorkflowExecution, reset_options::Target};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::keys::WORKFLOW_BATCH;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto, ignore_not_found};

impl WorkflowEngine {
    /// Takes no lock, so that a request to stop doesn't wait for the current page.
    pub(in crate::engine) async fn serve_batch(
        &self,
        name: &ObjectName,
        call: BatchOperationCall,
    ) -> ApiResult<Bytes> {
        let mut loaded = self
            .driver
            .load_record::<BatchOperationRecord>(name.key(WORKFLOW_BATCH))
            .await?;
        let now_ms = self.clock.now_ms();
        match (call, &mut loaded.value) {
            (BatchOperationCall::Start(request, namespace, call_id), None) => {
                loaded.value = Some(BatchOperationRecord::start(
                    request.0, &namespace, call_id, now_ms,
                )?);
            }
            (_, None) => return Err(batch_not_found(&name.id)),
            (BatchOperationCall::Start(_, _, call_id), Some(batch)) => {
                batch.check_repeated_start(call_id)?
            }
            (BatchOperationCall::Stop, Some(batch)) => batch.stop(now_ms)?,
            (BatchOperationCall::Describe, Some(batch)) => {
                return Ok(encode(&Proto(batch.describe())));
            }
            (BatchOperationCall::Delete, Some(_)) => loaded.value = None,
        }
        self.driver.save_record(&mut loaded).await?;
        Ok(encode(&()))
    }

    /// Takes the next step of a batch operation: handles a page, or deletes the record at the end of its retention.
    pub(in crate::engine) async fn tick_batch(&self, name: &ObjectName) -> ApiResult<()> {
        // Only a few batch operations may work on a page at a time. The driver also limits its concurrent ticks, which
        // include the timers of workflows. Waiting for a permit would occupy one of these, so try again later instead.
        let Ok(_permit) = self.limits.batch_pages.try_acquire() else {
            self.driver.wake_record(
                &name.key(WORKFLOW_BATCH),
                self.clock.now_ms() + BATCH_BUSY_PAUSE_MS,
            );
            return Ok(());
        };

        let mut loaded = self
            .driver
            .load_record::<BatchOperationRecord>(name.key(WORKFLOW_BATCH))
            .await?;
        let Some(batch) = &mut loaded.value else {
            return Ok(());
        };

        // A batch operation is deleted together with its namespace.
        let Some(namespace) =
            ignore_not_found(self.router.current_namespace(&name.namespace).await)?
        else {
            loaded.value = None;
            return Ok(self.driver.save_record(&mut loaded).await?);
        };

        let due_ms = batch.due_ms(namespace.retention_ms);
        if due_ms > self.clock.now_ms() {
            self.driver.wake_record(&name.key(WORKFLOW_BATCH), due_ms);
        } else if batch.is_closed() {
            loaded.value = None;
        } else {
            match self.continue_batch(batch, &namespace).await {
                // For example, the query uses a search attribute that has been removed.
                Err(error) if !error.is_temporary() => {
                    tracing::warn!(%error, job = name.id, "a batch operation has failed");
                    batch.stop(self.clock.now_ms())?;
                }
                result => result?,
            }
        }
        Ok(self.driver.save_record(&mut loaded).await?)
    }

    /// Counts the workflows if their number is unknown, and otherwise handles one page.
    async fn continue_batch(
        &self,
        batch: &mut BatchOperationRecord,
        namespace: &Namespace,
    ) -> ApiResult<()> {
        let began_ms = self.clock.now_ms();
        let (runs, next_token) = match batch.query() {
            None => (batch.listed_page(), Vec::new()),
            Some(query) if batch.total.is_none() => {
                let counts = self
                    .router
                    .count(batch.target_kind(), namespace, &query)
                    .await?;
                batch.total = Some(counts.total().cast_unsigned());
                return Ok(());
            }
            Some(query) => {
                let scan = ListScan::new(ListKind::of(batch.target_kind()), namespace, &query)
                    .page(batch.page_token.clone(), batch.page_size());
                let (runs, next_token) = self.router.list::<WorkflowExecutionInfo>(scan).await?;
                let runs = runs.into_iter().filter(|run| batch.includes(run));
                (runs.filter_map(|run| run.execution).collect(), next_token)
            }
        };

        // The size of the record is an estimate for the size of each request.
        let request_bytes = encode(&*batch).len().max(1);
        let concurrent =
            (CONCURRENT_BATCH_BYTES / request_bytes).clamp(1, CONCURRENT_BATCH_WORKFLOWS);
        let requests = stream::iter(runs).map(|run| self.perform_for_batch(batch, run));
        let results: Vec<_> = requests.buffer_unordered(concurrent).collect().await;

        // After a temporary error, return without finishing the page, so that it is repeated. The exception is `Internal`:
        // it means that a workflow's rows are damaged, which a repetition can't fix. That workflow counts as failed.
        for result in &results {
            if let Err(error) = result
                && error.is_temporary()
                && error.code != ApiCode::Internal
            {
                return Err(error.clone());
            }
        }
        batch.finish_page(&results, next_token, began_ms..self.clock.now_ms());
        Ok(())
    }

    /// Applies the batch's operation to one run.
    async fn perform_for_batch(
        &self,
        batch: &BatchOperationRecord,
        run: WorkflowExecution,
    ) -> ApiResult<()> {
        let name = ObjectName::new(&batch.name.namespace, &run.workflow_id);
        let call = match batch.effect(&run)? {
            BatchOperationEffect::Terminate(request) => WorkflowCall::Terminate(Proto(request)),
            BatchOperationEffect::Cancel(request) => WorkflowCall::Cancel(Proto(request)),
            BatchOperationEffect::Signal(request) => WorkflowCall::Signal(Proto(request)),
            BatchOperationEffect::UpdateOptions(request) => {
                WorkflowCall::UpdateOptions(Proto(request))
            }
            BatchOperationEffect::ControlActivities(control) => {
                WorkflowCall::ControlActivities(control)
            }
            BatchOperationEffect::Delete => WorkflowCall::Delete(run.run_id),
            BatchOperationEffect::Reset(mut request, Target::BuildId(_)) => {
                let description: Proto<rpc::DescribeWorkflowExecutionResponse> = self
                    .router
                    .workflow(&name, WorkflowCall::Describe(run.run_id))
                    .await?;
                let info = description.0.workflow_execution_info.unwrap_or_default();
                let point = batch.build_reset_point(info, self.clock.now_ms())?;
                request.workflow_execution = Some(WorkflowExecution {
                    run_id: point.run_id,
                    ..run
                });
                request.workflow_task_finish_event_id = point.first_workflow_task_completed_id;
                WorkflowCall::Reset(Proto(request))
            }
            BatchOperationEffect::Reset(mut request, point) => {
                request.workflow_task_finish_event_id =
                    self.find_reset_point(&name, run, point).await?;
                WorkflowCall::Reset(Proto(request))
            }
        };
        self.router
            .send(name.partition(), &ShardCall::Workflow(name, Box::new(call)))
            .await
            .map(drop)
    }

    /// Searches a run's history for the event to which it must be reset.
    async fn find_reset_point(
        &self,
        name: &ObjectName,
        run: WorkflowExecution,
        point: Target,
    ) -> ApiResult<i64> {
        let mut request = rpc::GetWorkflowExecutionHistoryRequest {
            execution: Some(run),
            ..Default::default()
        };
        let mut event_id = None;
        loop {
            let call = WorkflowCall::History(Proto(request.clone()), 0);
            let Proto(page): Proto<rpc::GetWorkflowExecutionHistoryResponse> =
                self.router.workflow(name, call).await?;
            let events = page.history.unwrap_or_default().events;
            event_id = find_reset_event(&point, event_id, &events);

            // The last task is only known at the end of the history.
            let is_found = event_id.is_some() && point != Target::LastWorkflowTask(());
            if is_found || page.next_page_token.is_empty() {
                return event_id.ok_or_else(|| {
                    ApiError::precondition("the run has not completed a workflow task")
                });
            }
            request.next_page_token = page.next_page_token;
        }
    }
}
