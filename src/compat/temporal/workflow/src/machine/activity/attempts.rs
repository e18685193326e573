//! Activities: attempts, heartbeats, retries and timeouts.
//!
//! Retries add no events. `ActivityTaskStarted` is recorded together with the result, and describes the last attempt.
//!
//! ```text
//! Ready ── start_activity ──> Running ── result, or a final failure ──> closed
//!   ^                            │ a failure or timeout that is retried
//!   └────── tick_activity ── BackingOff
//! ```
//!
//! Here, `id` is the id of the event that has scheduled the activity. A *standalone* activity has no workflow, and is
//! stored as a run of its own. This file also takes back tasks of any kind that didn't reach their workers.

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::common::{ActivityType, Payloads};
use crate::api::enums::{RetryState, TimeoutType, WorkflowExecutionStatus as Status};
use crate::api::execution;
use crate::api::failure::Failure;
use crate::api::history::{self, history_event::Attributes as Event};
use crate::api::service::PollActivityTaskQueueResponse;
use crate::checks::is_oversized;
use crate::error::{ApiError, ApiResult};
use crate::limits::{MAX_LAST_FAILURE_BYTES, MAX_PENDING_BYTES};
use crate::machine::extras::ActivityExtras;
use crate::machine::retry::{self, server_failure, timeout_failure};
use crate::machine::state::{ActivityPhase, PendingActivity, WorkflowTaskId};
use crate::machine::tracking::start_reference;
use crate::machine::transition::{WorkflowTransition, event_at};
use crate::observation::MetricEvent;
use crate::proto::{Proto, unwrapped};
use crate::time::{duration, timestamp};
use crate::token::{self, TokenTask, WorkerToken};

/// A message from the worker that executes an activity.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ActivityReport {
    Heartbeat(Option<Proto<Payloads>>),
    Completed(Option<Proto<Payloads>>),
    /// Also contains the details of the last heartbeat.
    Failed(Box<Proto<Failure>>, Option<Proto<Payloads>>),
    Canceled(Option<Proto<Payloads>>),
}

/// The reasons for a worker to stop an activity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ActivityStatus {
    pub is_cancel_requested: bool,
    pub is_paused: bool,
    pub is_reset: bool,
}

impl PendingActivity {
    /// Makes the next attempt wait until `ready_ms`, and until the activity is not paused.
    pub(crate) fn wait_until(&mut self, ready_ms: u64, now_ms: u64) {
        self.ready_ms = ready_ms;
        self.phase = if self.is_paused || ready_ms > now_ms {
            ActivityPhase::BackingOff
        } else {
            ActivityPhase::Ready
        };
    }

    pub(crate) fn record_failure(&mut self, failure: &Failure, now_ms: u64) {
        self.last_failure = Some(Proto(retry::limited(failure, MAX_LAST_FAILURE_BYTES)));
        self.failed_ms = now_ms;
    }
}

impl ActivityReport {
    /// Replaces an oversized report with a permanent failure. A failure whose heartbeat details are too large only
    /// loses them. `other_heartbeats_bytes` returns the size of the details of the run's other activities.
    fn within_limits(self, other_heartbeats_bytes: impl Fn() -> usize) -> Self {
        let is_too_large = |payloads: &Option<Proto<Payloads>>| is_oversized(payloads.as_deref());
        let is_too_much = |details: &Option<Proto<Payloads>>| {
            // Small details skip the sum over all activities.
            let size_bytes = details.as_deref().map_or(0, Message::encoded_len);
            if size_bytes <= 1_024 {
                return false;
            }
            is_too_large(details) || size_bytes + other_heartbeats_bytes() > MAX_PENDING_BYTES
        };

        let failure = match &self {
            Self::Heartbeat(details) if is_too_much(details) => {
                server_failure("Heartbeat details exceed size limit.", true)
            }
            Self::Completed(result) if is_too_large(result) => {
                server_failure("Complete result exceeds size limit.", true)
            }
            Self::Canceled(details) if is_too_large(details) => {
                server_failure("Cancel details exceed size limit.", true)
            }
            Self::Failed(failure, _) if is_oversized(Some(&failure.0)) => {
                retry::shortened(failure, true)
            }
            Self::Failed(failure, details) if is_too_much(details) => failure.0.clone(),
            _ => return self,
        };
        Self::Failed(Box::new(Proto(failure)), None)
    }
}

impl WorkflowTransition<'_> {
    /// Gives an activity to a worker. Returns `None` if it isn't ready.
    ///
    /// The caller must copy `input` and `header` from the event `scheduled_id` to the response.
    pub fn start_activity(
        &mut self,
        scheduled_id: i64,
        identity: &str,
    ) -> Option<PollActivityTaskQueueResponse> {
        let activity = self.workflow.activities.get(&scheduled_id)?;
        if activity.phase != ActivityPhase::Ready || self.run().is_paused() {
            return None;
        }

        self.observe_start(WorkflowTaskId::Activity(scheduled_id));
        let activity = self.workflow.activities.get_mut(&scheduled_id)?;
        activity.starts += 1;
        activity.phase = ActivityPhase::Running(self.now_ms);
        activity.identity = identity.to_owned();

        let activity = self.workflow.activities.get(&scheduled_id)?;
        let run = self.run();
        let name = &self.workflow.name;
        let mut response = PollActivityTaskQueueResponse {
            task_token: self.token(TokenTask::Activity {
                scheduled_id,
                start: activity.starts,
            }),
            workflow_namespace: name.namespace.clone(),
            activity_type: Some(ActivityType {
                name: activity.type_name.clone(),
            }),
            activity_id: activity.id.clone(),
            scheduled_event_id: scheduled_id,
            heartbeat_details: unwrapped(&activity.heartbeat_details),
            scheduled_time: timestamp(activity.scheduled_ms),
            current_attempt_scheduled_time: timestamp(activity.ready_ms),
            started_time: timestamp(self.now_ms),
            attempt: activity.attempt,
            schedule_to_close_timeout: duration(activity.schedule_to_close_ms),
            start_to_close_timeout: duration(activity.start_to_close_ms),
            heartbeat_timeout: duration(activity.heartbeat_timeout_ms),
            retry_policy: Some(activity.retry_policy.0.clone()),
            priority: run.inherited_priority(unwrapped(&activity.priority)),
            ..Default::default()
        };

        // A standalone activity is stored as a run, but workers must not see a workflow.
        if self.workflow.is_standalone_activity() {
            response.workflow_execution = execution("", "");
            response.activity_run_id = run.id.clone();
        } else {
            response.workflow_execution = execution(&name.id, &run.id);
            response.workflow_type = run.workflow_type();
        }
        Some(response)
    }

    /// Finds the running activity to which a token belongs. With `may_be_waiting`, an activity that is identified by its
    /// id doesn't have to be running.
    fn activity_of(
        &self,
        token: &WorkerToken,
        may_be_waiting: bool,
    ) -> ApiResult<(i64, &PendingActivity)> {
        let is_forced = may_be_waiting && matches!(token.task, TokenTask::ActivityId(_));
        let checked = self.check_running(&token.run_id, "");
        if is_forced
            && self.workflow.is_standalone_activity()
            && checked == Err(ApiError::completed())
        {
            return Err(ApiError::precondition(format!(
                "invalid transition from {:?}",
                self.run().status()
            )));
        }

        checked?;
        let activities = &self.workflow.activities;
        let is_running = |activity: &PendingActivity| activity.started_ms().is_some();
        let found = match &token.task {
            // `start` counts the dispatches, so the token of an earlier attempt doesn't match.
            TokenTask::Activity {
                scheduled_id,
                start,
            } => activities
                .get_key_value(scheduled_id)
                .filter(|(_, activity)| activity.starts == *start && is_running(activity)),
            TokenTask::ActivityId(id) => {
                let found = activities.iter().find(|(_, activity)| activity.id == *id);
                let Some((scheduled_id, activity)) = found else {
                    return Err(ApiError::not_found(format!(
                        "cannot find pending activity with ActivityID {id}, check workflow execution history for more details"
                    )));
                };
                (may_be_waiting || is_running(activity)).then_some((scheduled_id, activity))
            }
            TokenTask::Workflow(_) | TokenTask::Query(_) | TokenTask::Nexus { .. } => {
                return Err(token::malformed());
            }
        };
        let late = || {
            ApiError::not_found(
                "invalid activityID or activity already timed out or invoking workflow is completed",
            )
        };
        found.map(|(id, activity)| (*id, activity)).ok_or_else(late)
    }

    /// Applies a worker's report. The return value is only meaningful for heartbeats.
    pub fn report_activity(
        &mut self,
        token: &WorkerToken,
        identity: &str,
        report: ActivityReport,
    ) -> ApiResult<ActivityStatus> {
        let (id, activity) =
            self.activity_of(token, matches!(report, ActivityReport::Completed(_)))?;
        let cancel_event_id = activity.cancel_event_id;
        let identity = identity.to_owned();
        let now_ms = self.now_ms;
        let status = ActivityStatus {
            is_cancel_requested: cancel_event_id > 0,
            is_paused: activity.is_paused,
            is_reset: activity.is_reset,
        };

        let others_bytes = || {
            let others = self
                .workflow
                .activities
                .iter()
                .filter(|(other, _)| **other != id);
            let details = others.filter_map(|(_, other)| other.heartbeat_details.as_deref());
            details.map(Message::encoded_len).sum()
        };

        match report.within_limits(others_bytes) {
            ActivityReport::Heartbeat(details) => {
                self.change_activity(id, |activity| {
                    activity.heartbeat_ms = now_ms;
                    activity.heartbeat_details = details;
                });
                if self.workflow.is_standalone_activity() {
                    self.change_extras(id, |extras| extras.heartbeats += 1);
                }
            }
            ActivityReport::Completed(result) => {
                // A client can complete a waiting activity by its id. The history still needs a started event.
                self.change_activity(id, |activity| {
                    if activity.started_ms().is_none() {
                        activity.phase = ActivityPhase::Running(now_ms);
                        activity.identity = identity.clone();
                    }
                });
                let completed = history::ActivityTaskCompletedEventAttributes {
                    result: result.map(|result| result.0),
                    scheduled_event_id: id,
                    identity,
                    ..Default::default()
                };
                self.close_activity(id, completed.into());
            }
            ActivityReport::Failed(failure, details) => {
                if details.is_some() {
                    self.change_activity(id, |activity| {
                        activity.heartbeat_ms = now_ms;
                        activity.heartbeat_details = details;
                    });
                }
                self.fail_activity(id, failure.0, identity);
                // The report may have been an oversized heartbeat, whose worker must now stop.
                return Ok(ActivityStatus {
                    is_cancel_requested: true,
                    ..status
                });
            }
            ActivityReport::Canceled(details) => {
                require!(
                    cancel_event_id > 0,
                    "unable to mark activity as canceled without activity being request canceled first",
                )?;
                let canceled = history::ActivityTaskCanceledEventAttributes {
                    details: details.map(|details| details.0),
                    latest_cancel_requested_event_id: cancel_event_id,
                    scheduled_event_id: id,
                    identity,
                    ..Default::default()
                };
                self.close_activity(id, canceled.into());
            }
        }
        Ok(status)
    }

    /// Changes a pending activity, if it exists. The run of a standalone activity mirrors the change.
    pub(crate) fn change_activity(&mut self, id: i64, change: impl FnOnce(&mut PendingActivity)) {
        let is_standalone = self.workflow.is_standalone_activity();
        let Some(activity) = self.workflow.activities.get_mut(&id) else {
            return;
        };

        change(activity);
        if is_standalone {
            // Lists show these fields of the run.
            let run = &mut self.workflow.head.run;
            let is_paused = activity.is_paused && activity.started_ms().is_none();
            let status = if is_paused {
                Status::Paused
            } else {
                Status::Running
            };
            run.status = status.into();
            run.queue.clone_from(&activity.queue);
            run.execution_ms = activity.scheduled_ms;
        }
    }

    pub(crate) fn change_extras(&mut self, id: i64, change: impl FnOnce(&mut ActivityExtras)) {
        self.workflow.activity_extras.change(id, change);
    }

    /// Ends an attempt that has failed. Schedules the next one, or closes the activity.
    fn fail_activity(&mut self, id: i64, mut failure: Failure, identity: String) {
        retry::cut_causes(&mut failure);
        if self.workflow.is_standalone_activity() {
            self.change_activity(id, |activity| activity.identity.clone_from(&identity));
        }
        let Err(state) = self.retry_activity(id, &failure) else {
            return;
        };
        let failed = history::ActivityTaskFailedEventAttributes {
            failure: Some(failure),
            scheduled_event_id: id,
            identity,
            retry_state: state.into(),
            ..Default::default()
        };
        self.close_activity(id, failed.into());
    }

    /// Schedules the next attempt, or returns the reason why there is none.
    fn retry_activity(&mut self, id: i64, failure: &Failure) -> Result<(), RetryState> {
        self.observe(WorkflowTaskId::Activity(id), MetricEvent::TaskFailed);
        let now_ms = self.now_ms;
        let is_standalone = self.workflow.is_standalone_activity();
        let activity = self
            .workflow
            .activities
            .get(&id)
            .ok_or(RetryState::InternalServerError)?;
        if activity.cancel_event_id > 0 {
            return Err(RetryState::CancelRequested);
        }

        let left_ms = activity
            .expires_ms()
            .map(|expires_ms| expires_ms.saturating_sub(now_ms));
        let next = activity.attempt.saturating_add(1);
        let policy = Some(&*activity.retry_policy);
        let by_policy = retry::delay_ms(policy, activity.attempt, Some(failure), left_ms);
        let (attempt, delay_ms) = match by_policy {
            _ if is_standalone && activity.is_reset => (1, 0),
            // The pause itself may have made the last attempt fail.
            Err(RetryState::MaximumAttemptsReached | RetryState::Timeout)
                if activity.is_paused && !is_standalone =>
            {
                (next, 0)
            }
            delay_ms => (next, delay_ms?),
        };

        let started_ms = if is_standalone {
            activity.started_ms()
        } else {
            None
        };
        self.change_extras(id, |extras| extras.started_ms = started_ms);
        self.change_activity(id, |activity| activity.record_failure(failure, now_ms));
        self.await_attempt(id, attempt, now_ms + delay_ms);
        Ok(())
    }

    /// Ends the running attempt, and applies the parts of a reset that have waited for this.
    fn await_attempt(&mut self, id: i64, attempt: i32, ready_ms: u64) {
        let now_ms = self.now_ms;
        let extras = self
            .workflow
            .activity_extras
            .get(&id)
            .cloned()
            .unwrap_or_default();
        self.change_extras(id, |extras| {
            extras.resets_heartbeat = false;
            extras.restores_options = false;
        });
        self.change_activity(id, |activity| {
            if extras.resets_heartbeat {
                activity.heartbeat_ms = 0;
                activity.heartbeat_details = None;
            }
            if extras.restores_options
                && let Some(options) = extras.original_options
            {
                activity.set_options(&options);
            }
            activity.attempt = attempt;
            activity.is_reset = false;
            activity.wait_until(ready_ms, now_ms);
        });
    }

    fn close_activity(&mut self, id: i64, result: Event) {
        self.deliver_result(id, result);
        self.schedule_task();
    }

    /// Adds the events for the start of the last attempt and for the result. Doesn't schedule a workflow task.
    fn deliver_result(&mut self, id: i64, mut result: Event) {
        if self.workflow.is_standalone_activity() {
            return self.close_standalone_activity(result);
        }
        let Some(activity) = self.workflow.activities.get(&id) else {
            return;
        };

        if let ActivityPhase::Running(started_ms) = activity.phase {
            let started = history::ActivityTaskStartedEventAttributes {
                request_id: format!("{id}/{}", activity.starts),
                scheduled_event_id: id,
                identity: activity.identity.clone(),
                attempt: activity.attempt,
                last_failure: unwrapped(&activity.last_failure),
                ..Default::default()
            };
            let started_id = self.deliver(event_at(0, started_ms, started.into()));
            if let Some((_, field)) = start_reference(&mut result) {
                *field = started_id;
            }
        }
        self.deliver(self.event(result));
    }

    /// Handles an activity whose timeout has expired, or whose next attempt is due. Doesn't schedule a workflow task.
    pub(crate) fn tick_activity(&mut self, id: i64) {
        let Some(activity) = self.workflow.activities.get(&id) else {
            return;
        };

        // If no timeout has expired, it is the backoff that has ended.
        let Some((_, kind)) = activity
            .timeout()
            .filter(|(due_ms, _)| *due_ms <= self.now_ms)
        else {
            return self.change_activity(id, |activity| activity.phase = ActivityPhase::Ready);
        };

        let details = unwrapped(&activity.heartbeat_details);
        let cause = unwrapped(&activity.last_failure).map(Box::new);
        let is_standalone = self.workflow.is_standalone_activity();
        let timeout = |message: &str, kind, details| {
            let mut failure = timeout_failure(message, kind, details);
            if is_standalone {
                failure.source.clear();
            }
            failure
        };
        let message = format!("activity {kind:?} timeout");
        let is_cancel_requested = activity.cancel_event_id > 0;

        // Only the timeout of an attempt can lead to another attempt.
        let retried = if matches!(kind, TimeoutType::StartToClose | TimeoutType::Heartbeat) {
            self.retry_activity(id, &timeout(&message, kind, None))
        } else {
            self.observe(WorkflowTaskId::Activity(id), MetricEvent::TaskFailed);
            Err(if is_cancel_requested {
                RetryState::CancelRequested
            } else {
                RetryState::Timeout
            })
        };
        let Err(state) = retried else { return };

        // If no time is left for a retry, the failure names the overall timeout.
        let keeps_kind = kind == TimeoutType::ScheduleToStart
            || (is_standalone && kind == TimeoutType::ScheduleToClose);
        let failure = match state {
            RetryState::Timeout if !keeps_kind => timeout(
                "Not enough time to schedule next retry before activity ScheduleToClose timeout, giving up retrying",
                TimeoutType::ScheduleToClose,
                details,
            ),
            _ => timeout(&message, kind, details),
        };
        let timed_out = history::ActivityTaskTimedOutEventAttributes {
            failure: Some(Failure { cause, ..failure }),
            scheduled_event_id: id,
            started_event_id: 0,
            retry_state: state.into(),
        };
        self.deliver_result(id, timed_out.into());
    }

    /// Makes a task ready again, because it didn't reach its worker.
    pub fn return_task(&mut self, token: &WorkerToken) -> ApiResult<()> {
        match token.task {
            TokenTask::Workflow(_) => return self.task_of(token).map(|_| self.time_out_task()),
            TokenTask::Nexus { .. } => return self.return_nexus_task(token),
            _ => {}
        }

        // The activity never ran, so it is cancelled at once if that was requested, and otherwise keeps its attempt.
        let (id, activity) = self.activity_of(token, false)?;
        if activity.cancel_event_id > 0 {
            return self
                .report_activity(token, "", ActivityReport::Canceled(None))
                .map(drop);
        }

        let attempt = if activity.is_reset {
            1
        } else {
            activity.attempt
        };
        let ready_ms = activity.ready_ms;
        self.await_attempt(id, attempt, ready_ms);
        Ok(())
    }
}
