//! Drives schedules: serves their calls, and starts and stops their workflows.
//! [`kvorum_temporal_scheduler::schedule`] makes all decisions, and describes the steps.
//!
//! A *search* computes the next times at which a schedule is due. It can take much CPU time, so all code that may
//! search waits for its turn: in `request_searches` to apply a call, and in `action_searches` to do the work that is
//! due.
//!
//! A *held* schedule is being imported. It takes no actions, and rejects updates and patches.
//!
//! A schedule *tracks* the run that it has started, until that run closes. Its *overlap policy* says what happens if another
//! start is due before then: for example, the start is skipped, or the tracked run is cancelled.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::calls::{ScheduleCall, WorkflowCall};
use crate::engine::serve::until_abandoned;
use crate::engine::state::{WorkflowEngine, encode};
use crate::tuning::{SCHEDULE_TIME_SLICE, WORKFLOW_CALL_TIMEOUT};
use kvorum_process_driver::{LoadedRecord, WaitDeadline};
use kvorum_temporal_scheduler::schedule::{
    ScheduleEffect, ScheduleRecord, ScheduledRunProgress, schedule_not_found,
};
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::keys::WORKFLOW_SCHEDULE;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto, checks, require};

type LoadedSchedule = LoadedRecord<ScheduleRecord>;

/// Applies a call to a schedule in memory, and returns the reply.
fn apply_call(
    name: &ObjectName,
    call: ScheduleCall,
    loaded: &mut LoadedSchedule,
    now_ms: u64,
) -> ApiResult<Bytes> {
    match (call, &mut loaded.value) {
        (ScheduleCall::Create(request, namespace), None) => {
            let schedule = loaded
                .value
                .insert(ScheduleRecord::create(request.0, &namespace, now_ms)?);
            return Ok(encode(&schedule.conflict_token()));
        }
        (ScheduleCall::Import(imported), stored) => {
            let is_free = stored.as_ref().is_none_or(ScheduleRecord::is_held);
            require!(is_free, "kvorum has another schedule with this id")?;
            *stored = Some(*imported);
        }
        (_, None) => return Err(schedule_not_found(&name.id)),
        (ScheduleCall::IsHeld, Some(schedule)) => return Ok(encode(&schedule.is_held())),
        (ScheduleCall::Release, Some(schedule)) => schedule.release(),
        (ScheduleCall::Update(..) | ScheduleCall::Patch(_), Some(schedule))
            if schedule.is_held() =>
        {
            let message = "the schedule is being imported. Nothing was done: retry when the import has finished";
            return Err(ApiError::new(ApiCode::ResourceExhausted, message));
        }
        (ScheduleCall::Create(request, _), Some(schedule)) => {
            schedule.check_repeated_create(&request.request_id)?;
            return Ok(encode(&schedule.conflict_token()));
        }
        (ScheduleCall::Update(request, namespace), Some(schedule)) => {
            schedule.update(request.0, &namespace, now_ms)?;
        }
        (ScheduleCall::Patch(Proto(request)), Some(schedule)) => {
            schedule.patch(
                request.patch.unwrap_or_default(),
                &request.request_id,
                now_ms,
            )?;
        }
        (ScheduleCall::MatchingTimes(request), Some(schedule)) => {
            let start_time = schedule.matching_times(&request.start_time, &request.end_time);
            return Ok(encode(&Proto(rpc::ListScheduleMatchingTimesResponse {
                start_time,
            })));
        }
        (ScheduleCall::Describe, Some(schedule)) => {
            return Ok(encode(&Proto(schedule.describe(now_ms))));
        }
        (ScheduleCall::Delete, Some(_)) => loaded.value = None,
    }
    Ok(encode(&()))
}

impl WorkflowEngine {
    /// Applies a call to a stored schedule under its lock, and returns the encoded reply.
    pub(in crate::engine) async fn serve_schedule(
        &self,
        name: &ObjectName,
        call: ScheduleCall,
        limit: &WaitDeadline,
        deadline: Instant,
    ) -> ApiResult<Bytes> {
        // A call waits twice: for the schedule's lock, and for its turn to search the schedule's times. It stops waiting
        // when its caller has given up. Otherwise, the caller's retries would wait behind it, and time out too.
        let key = name.key(WORKFLOW_SCHEDULE);
        let _lock = until_abandoned(limit, deadline, self.driver.lock_record(&key)).await?;
        let mut loaded: LoadedSchedule =
            self.driver.load_record(name.key(WORKFLOW_SCHEDULE)).await?;

        // Do the pending work first, because clients expect to see the effect of a trigger immediately.
        if matches!(call, ScheduleCall::Describe)
            && let Err(error) = self.drive_schedule(name, &mut loaded).await
        {
            tracing::debug!(%error, schedule = name.id, "can't continue a schedule; describing its stored state");
            loaded = self.driver.load_record(name.key(WORKFLOW_SCHEDULE)).await?;
        }

        let now_ms = self.clock.now_ms();
        let is_read = matches!(
            call,
            ScheduleCall::Describe | ScheduleCall::MatchingTimes(_) | ScheduleCall::IsHeld
        );
        let apply = self
            .limits
            .request_searches
            .run(|| apply_call(name, call, &mut loaded, now_ms));
        let reply = until_abandoned(limit, deadline, apply).await??;
        if !is_read {
            self.driver.save_record(&mut loaded).await?;
        }
        Ok(reply)
    }

    /// The caller must hold the schedule's lock.
    pub(in crate::engine) async fn tick_schedule(&self, name: &ObjectName) -> ApiResult<()> {
        let mut loaded = self.driver.load_record(name.key(WORKFLOW_SCHEDULE)).await?;
        self.drive_schedule(name, &mut loaded).await
    }

    /// Does the work that is due, for about [`SCHEDULE_TIME_SLICE`] at most, and sets a timer for the next work.
    async fn drive_schedule(
        &self,
        name: &ObjectName,
        loaded: &mut LoadedSchedule,
    ) -> ApiResult<()> {
        let began = Instant::now();
        let Some(schedule) = &mut loaded.value else {
            return Ok(());
        };
        if schedule.is_held() {
            return Ok(());
        }

        // The overlap policy must know whether the workflow is still running. If the tracked run has continued as new,
        // `observe` tracks its successor. So repeat until the tracked run is open, or the workflow has ended.
        while let Some(progress) = self.end_of_tracked_run(schedule).await? {
            schedule.observe(progress);
            if schedule.tracked_run().is_some() && began.elapsed() > SCHEDULE_TIME_SLICE {
                // No timer is needed, because each write of a record makes the driver call `tick_schedule` again.
                return Ok(self.driver.save_record(loaded).await?);
            }
        }

        // Plan the starts that are due. They are stored before any of them is made.
        let now_ms = self.clock.now_ms();
        let advance = || {
            schedule.advance(now_ms);
            schedule.expires_ms()
        };
        let expires_ms = self.limits.action_searches.run(advance).await;
        if expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms) {
            loaded.value = None;
        }

        self.driver.save_record(loaded).await?;

        // Start and stop workflows, and store the result of each step.
        while let Some(schedule) = &mut loaded.value
            && let Some(effect) = schedule.next_effect()
        {
            self.perform_for_schedule(schedule, effect).await?;
            self.driver.save_record(loaded).await?;
            if began.elapsed() > SCHEDULE_TIME_SLICE {
                break;
            }
        }

        // Set the timer for the next work.
        let find_due_ms = || loaded.value.as_ref()?.due_ms(now_ms);
        if let Some(due_ms) = self.limits.action_searches.run(find_due_ms).await {
            self.driver
                .wake_record(&name.key(WORKFLOW_SCHEDULE), due_ms);
        }
        Ok(())
    }

    /// Returns how the tracked run has closed. Returns `None` if it is still open, or if no run is tracked.
    async fn end_of_tracked_run(
        &self,
        schedule: &ScheduleRecord,
    ) -> ApiResult<Option<ScheduledRunProgress>> {
        let Some(run) = schedule.tracked_run() else {
            return Ok(None);
        };

        let name = ObjectName::new(&schedule.name.namespace, &run.workflow_id);
        let request = rpc::GetWorkflowExecutionHistoryRequest {
            execution: Some(run),
            history_event_filter_type: HistoryEventFilterType::CloseEvent.into(),
            ..Default::default()
        };
        match self
            .call_briefly(&name, WorkflowCall::History(Proto(request), 0))
            .await
        {
            Ok(Proto(rpc::GetWorkflowExecutionHistoryResponse { history, .. })) => {
                let close_event = history.unwrap_or_default().events.pop();
                Ok(close_event.and_then(ScheduledRunProgress::from_event))
            }
            Err(error) if error.code == ApiCode::NotFound => {
                Ok(Some(ScheduledRunProgress::Deleted))
            }
            Err(error) => Err(error),
        }
    }

    /// Starts or stops a workflow, and records the result in the schedule. After an error, the effect remains pending.
    async fn perform_for_schedule(
        &self,
        schedule: &mut ScheduleRecord,
        effect: ScheduleEffect,
    ) -> ApiResult<()> {
        let call = match effect {
            ScheduleEffect::Start(request) => {
                return self.start_for_schedule(schedule, *request).await;
            }
            ScheduleEffect::Cancel(request) => WorkflowCall::Cancel(Proto(*request)),
            ScheduleEffect::Terminate(request) => WorkflowCall::Terminate(Proto(*request)),
        };
        let run = schedule.tracked_run().unwrap_or_default();
        let name = ObjectName::new(&schedule.name.namespace, &run.workflow_id);
        match self.call_briefly(&name, call).await {
            Ok(()) => {}
            Err(error) if error.is_temporary() => return Err(error),
            // The workflow has closed in the meantime.
            Err(error) if error.code == ApiCode::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, schedule = schedule.name.id, "a schedule can't stop its workflow")
            }
        }
        schedule.finish_stop();
        Ok(())
    }

    async fn start_for_schedule(
        &self,
        schedule: &mut ScheduleRecord,
        mut request: rpc::StartWorkflowExecutionRequest,
    ) -> ApiResult<()> {
        let name = ObjectName::new(&request.namespace, &request.workflow_id);
        let started = async {
            checks::start(&mut request)?;
            self.call_briefly(&name, WorkflowCall::Start(Proto(request), None))
                .await
        };
        let run_id = match started.await {
            // If the request is a repetition, the workflow may already be in a later run.
            Ok(Proto(rpc::StartWorkflowExecutionResponse {
                first_execution_run_id,
                ..
            })) => Some(first_execution_run_id),
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => {
                tracing::warn!(%error, schedule = schedule.name.id, "a schedule skips an action, because its workflow can't start");
                None
            }
        };
        schedule.finish_start(run_id.as_deref(), self.clock.now_ms());
        Ok(())
    }

    /// Calls a workflow with the short time limit [`WORKFLOW_CALL_TIMEOUT`].
    async fn call_briefly<R: DeserializeOwned>(
        &self,
        name: &ObjectName,
        call: WorkflowCall,
    ) -> ApiResult<R> {
        let reply = timeout(WORKFLOW_CALL_TIMEOUT, self.router.workflow(name, call)).await;
        reply.map_err(|_| {
            ApiError::unavailable(format!("the shard of workflow {:?} doesn't reply", name.id))
        })?
    }
}
