//! Queries. A worker answers them from the workflow's code, and nothing is stored.
//!
//! A query first waits until a worker has processed all earlier events, so that its answer includes them. Then the
//! client's call and the worker's calls meet in the map `queries`:
//!
//! ```text
//! client   `query` adds an entry to the map, and `ask_worker` puts a task with its id into a task queue
//! worker   polls the queue: `query_task` builds the message from the entry
//! worker   responds: `answer_query` removes the entry, and passes the answer to the waiting `query`
//! ```
//!
//! A *sticky* queue is polled only by the worker that has the run in its cache.

use std::time::Duration;

use std::collections::hash_map::Entry;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::history::RunSnapshot;
use super::state::{
    ChangeNotification, FIRST_QUERY_ID, WaitingQuery, WorkflowEngine, workflow_key,
};
use super::workers::queue_key;
use crate::calls::{DispatchedTask, QueueKind};
use crate::tuning::QUERY_REPEAT_AFTER;
use kvorum_process_driver::{ChangeSubscription, ReadyTask, WaitDeadline};
use kvorum_temporal_workflow::api::details::{QueryFailedFailure, WorkflowNotReadyFailure};
use kvorum_temporal_workflow::api::enums::{
    QueryRejectCondition, QueryResultType, WorkflowExecutionStatus,
};
use kvorum_temporal_workflow::api::history::History;
use kvorum_temporal_workflow::api::query::QueryRejected;
use kvorum_temporal_workflow::api::service::{
    PollWorkflowTaskQueueResponse, QueryWorkflowRequest, QueryWorkflowResponse,
    RespondQueryTaskCompletedRequest,
};
use kvorum_temporal_workflow::api::{execution, normal_queue};
use kvorum_temporal_workflow::deployment::versioned_queue;
use kvorum_temporal_workflow::machine::run_id_in;
use kvorum_temporal_workflow::token::{TokenTask, WorkerToken};
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto};

fn not_ready(message: &str) -> ApiError {
    ApiError::precondition(message).with_detail(&WorkflowNotReadyFailure {})
}

fn timed_out() -> ApiError {
    ApiError::new(
        ApiCode::DeadlineExceeded,
        "query timed out before a worker could process it",
    )
}

/// Fails if the workflow tasks of an open run keep failing. This is checked only when a query arrives. Later failures
/// don't end its wait, because they may only be the timeouts of a slow worker.
fn check_tasks_succeed(run: &RunSnapshot) -> ApiResult<()> {
    const MAX_FAILED_TASKS: i32 = 1;
    if run.run.is_running() && run.run.failed_tasks > MAX_FAILED_TASKS {
        return Err(not_ready(
            "Unable to query workflow due to Workflow Task in failed state.",
        ));
    }
    Ok(())
}

impl WorkflowEngine {
    /// Sends a query to a worker, and waits for its answer.
    pub(super) async fn query(
        &self,
        name: &ObjectName,
        request: QueryWorkflowRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<QueryWorkflowResponse> {
        let run = self.find_run(name, run_id_in(&request.execution)).await?;
        let is_rejected = match request.query_reject_condition() {
            QueryRejectCondition::NotOpen => !run.run.is_running(),
            QueryRejectCondition::NotCompletedCleanly => {
                !run.run.is_running() && run.run.status() != WorkflowExecutionStatus::Completed
            }
            QueryRejectCondition::None | QueryRejectCondition::Unspecified => false,
        };
        if is_rejected || run.run.is_paused() {
            let query_rejected = Some(QueryRejected {
                status: run.run.status().into(),
            });
            return Ok(QueryWorkflowResponse {
                query_rejected,
                ..Default::default()
            });
        }

        let run = self.wait_for_earlier_events(run, limit).await?;

        // The query is a task that exists only in memory, for as long as this call waits. Its number is also the
        // query's id. The highest bit is set, which distinguishes it from the numbers of the workflow's other tasks.
        let number = kvorum_platform::random::<u64>() | FIRST_QUERY_ID;
        let (answer, answered) = oneshot::channel();
        let id = number.into();
        let query = request.query.unwrap_or_default();
        let task = self.ready_query(&run).await?;
        self.queries.lock().insert(
            id,
            WaitingQuery {
                workflow: name.clone(),
                run_id: run.run.id.clone(),
                query,
                task: task.clone(),
                answer,
            },
        );

        // Clean up before returning an error.
        let answer = self
            .ask_worker(&run, id, &task.queue, answered, limit)
            .await;
        self.queries.lock().remove(&id);
        self.driver
            .queues
            .remove(&workflow_key(name), number, &task);

        let answer = answer?;
        if answer.completed_type() != QueryResultType::Answered {
            let detail = QueryFailedFailure {
                failure: answer.failure,
            };
            return Err(ApiError::invalid(answer.error_message).with_detail(&detail));
        }
        Ok(QueryWorkflowResponse {
            query_result: answer.query_result,
            ..Default::default()
        })
    }

    /// Returns the queues in which a query for the run waits. It has the highest priority.
    async fn ready_query(&self, run: &RunSnapshot) -> ApiResult<ReadyTask> {
        let namespace = self.routed_namespace(&run.name.namespace).await?;
        let version = run.run.target_version(&namespace.deployments, &run.name.id);

        // Prefer the worker that has the run in its cache, unless the run has closed or moves to another version.
        let may_be_cached = run.run.is_running() && version == run.run.versions.route;
        let sticky = if may_be_cached {
            run.run.sticky.as_ref()
        } else {
            None
        };
        let queue = versioned_queue(&run.run.queue, version.as_ref());
        Ok(ReadyTask {
            queue: queue_key(&namespace.name, QueueKind::Workflow, &queue),
            preferred_queue: sticky
                .map(|sticky| queue_key(&run.name.namespace, QueueKind::Sticky, &sticky.name)),
            priority: u8::MAX,
            ready_ms: self.clock.now_ms(),
            size_bytes: 0,
            finish_tag: None,
        })
    }

    /// Waits until a worker has processed the events that `run` has now, and returns the run at that time.
    async fn wait_for_earlier_events(
        &self,
        mut run: RunSnapshot,
        limit: &WaitDeadline,
    ) -> ApiResult<RunSnapshot> {
        // Events that have arrived during a workflow task are processed by the following one.
        let remaining_tasks = if run.run.has_buffered_events() { 2 } else { 1 };
        let needed_tasks = run.run.completed_tasks + remaining_tasks;
        let mut changes: Option<ChangeSubscription<'_, ChangeNotification>> = None;
        loop {
            let is_first_check = changes.is_none();
            self.check_start_delay(&run, limit)?;
            if is_first_check {
                check_tasks_succeed(&run)?;
            }

            // A worker can answer only after it has completed at least one workflow task of the run.
            let has_completed_task = run.run.previous_started_id > 0;
            if !has_completed_task && !run.run.is_running() {
                return Err(not_ready(
                    "Workflow execution closed before WorkflowTaskStarted event",
                ));
            }
            let has_caught_up = !run.run.has_task() || run.run.completed_tasks >= needed_tasks;
            if has_completed_task && has_caught_up {
                return Ok(run);
            }

            // After subscribing, read the run again before the first wait, so that no change is missed.
            if let Some(changes) = &mut changes {
                let notices = changes.next(limit).await?;
                if notices.is_empty() {
                    return Err(timed_out());
                }
            } else {
                let wants_only_close = false;
                changes = Some(
                    self.waiters
                        .subscribe(workflow_key(&run.name), wants_only_close),
                );
            }
            run = self.find_run(&run.name, &run.run.id).await?;
        }
    }

    /// Fails if the start of a run is delayed beyond the query's time limit, so that waiting would be useless.
    fn check_start_delay(&self, run: &RunSnapshot, limit: &WaitDeadline) -> ApiResult<()> {
        let delay = Duration::from_millis(run.run.execution_ms.saturating_sub(self.clock.now_ms()));
        if run.run.is_delayed && delay > limit.until.saturating_duration_since(Instant::now()) {
            return Err(not_ready("Workflow task is not scheduled yet."));
        }
        Ok(())
    }

    /// Offers the query to the worker that has the workflow in its cache, and then to all workers.
    async fn ask_worker(
        &self,
        run: &RunSnapshot,
        id: u128,
        queue: &str,
        mut answered: oneshot::Receiver<RespondQueryTaskCompletedRequest>,
        limit: &WaitDeadline,
    ) -> ApiResult<RespondQueryTaskCompletedRequest> {
        for attempt in 0.. {
            let is_first_attempt = attempt == 0;
            self.offer_query(&run.name, id, is_first_attempt);
            match limit
                .wait(tokio::time::timeout(QUERY_REPEAT_AFTER, &mut answered))
                .await?
            {
                Some(Ok(answer)) => return answer.map_err(|_| timed_out()),
                // `QUERY_REPEAT_AFTER` has passed without an answer.
                Some(Err(_)) => {}
                // The time limit of the call has passed.
                None => break,
            }

            // The query waits in the queue of one version, which may no longer be the run's version.
            let current = self.find_run(&run.name, &run.run.id).await?;
            if self.ready_query(&current).await?.queue != queue {
                return Err(ApiError::unavailable(
                    "the workflow has moved to another version: retry",
                ));
            }
        }

        if self.workers.list(queue, self.clock.now_ms()).is_empty() {
            Err(ApiError::precondition(
                "no poller seen for task queue recently, worker may be down",
            ))
        } else {
            Err(timed_out())
        }
    }

    /// Returns the task for a query, or `None` if its caller no longer waits.
    pub(super) async fn query_task(
        &self,
        name: &ObjectName,
        id: u128,
        is_sticky: bool,
    ) -> ApiResult<Option<DispatchedTask>> {
        let pending = self
            .queries
            .lock()
            .get(&id)
            .map(|pending| (pending.run_id.clone(), pending.query.clone()));
        let Some((run_id, query)) = pending else {
            return Ok(None);
        };

        let run = self.find_run(name, &run_id).await?;
        let mut task = PollWorkflowTaskQueueResponse {
            workflow_execution: execution(&name.id, &run_id),
            task_token: WorkerToken {
                workflow: name.clone(),
                run_id,
                task: TokenTask::Query(id),
            }
            .encode(),
            workflow_type: run.run.workflow_type(),
            workflow_execution_task_queue: normal_queue(&run.run.queue),
            previous_started_event_id: run.run.previous_started_id,
            attempt: 1,
            history: Some(History::default()),
            query: Some(query),
            ..Default::default()
        };

        // The worker of a sticky queue has the run in its cache, and needs no history.
        if !is_sticky {
            self.add_history(&run, &mut task, false).await?;
        }
        Ok(Some(DispatchedTask::Workflow(Box::new(Proto(task)))))
    }

    /// Passes an answer to the caller of a query. The worker has chosen both `name` and `id` through its token, and was
    /// authorised only for `name`.
    pub(super) fn answer_query(
        &self,
        name: &ObjectName,
        id: u128,
        answer: RespondQueryTaskCompletedRequest,
    ) -> ApiResult<()> {
        if let Entry::Occupied(pending) = self.queries.lock().entry(id)
            && pending.get().workflow == *name
            && pending.remove().answer.send(answer).is_ok()
        {
            return Ok(());
        }
        Err(ApiError::not_found(
            "query task not found, or already expired",
        ))
    }
}
