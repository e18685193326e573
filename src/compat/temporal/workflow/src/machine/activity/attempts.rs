//! The attempts of activities: their start, retries and timeouts. `reports` applies the messages of their workers.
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
//! stored as a run of its own.

use crate::api::common::ActivityType;
use crate::api::enums::{RetryState, TimeoutType, WorkflowExecutionStatus as Status};
use crate::api::execution;
use crate::api::failure::Failure;
use crate::api::history::{self, history_event::Attributes as Event};
use crate::api::service::PollActivityTaskQueueResponse;
use crate::limits::MAX_LAST_FAILURE_BYTES;
use crate::machine::extras::ActivityExtras;
use crate::machine::retry::{self, timeout_failure};
use crate::machine::state::{ActivityPhase, PendingActivity, WorkflowTaskId};
use crate::machine::tracking::start_reference;
use crate::machine::transition::{WorkflowTransition, event_at};
use crate::observation::MetricEvent;
use crate::proto::{Proto, unwrapped};
use crate::time::{duration, timestamp};
use crate::token::TokenTask;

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
    pub(super) fn fail_activity(&mut self, id: i64, mut failure: Failure, identity: String) {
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
        let next = next_attempt(activity, failure, is_standalone, now_ms)?;

        // Only a standalone activity remembers when its last failed attempt had started.
        let started_ms = if is_standalone {
            activity.started_ms()
        } else {
            None
        };
        self.change_extras(id, |extras| extras.started_ms = started_ms);
        self.change_activity(id, |activity| activity.record_failure(failure, now_ms));
        self.await_attempt(id, next.number, now_ms + next.delay_ms);
        Ok(())
    }

    /// Ends the running attempt, and schedules the attempt with the number `attempt` for `ready_ms`.
    ///
    /// An operator's reset can discard the heartbeat details, and restore the original options. While an attempt is
    /// running, these changes are only noted in the activity's extras. They are applied here.
    pub(super) fn await_attempt(&mut self, id: i64, attempt: i32, ready_ms: u64) {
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

    pub(super) fn close_activity(&mut self, id: i64, result: Event) {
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
            // The result refers to the start by its event id, which `deliver` assigns. While a workflow task is
            // running, both events are buffered, and the id is still 0.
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

        match activity.timeout() {
            Some((due_ms, kind)) if due_ms <= self.now_ms => self.time_out_activity(id, kind),
            // No timeout has expired, so it is the backoff that has ended.
            _ => self.change_activity(id, |activity| activity.phase = ActivityPhase::Ready),
        }
    }

    /// Applies a timeout that has expired. Schedules the next attempt, or delivers the failure.
    fn time_out_activity(&mut self, id: i64, kind: TimeoutType) {
        let Some(activity) = self.workflow.activities.get(&id) else {
            return;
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
        let retry_result = if matches!(kind, TimeoutType::StartToClose | TimeoutType::Heartbeat) {
            self.retry_activity(id, &timeout(&message, kind, None))
        } else {
            self.observe(WorkflowTaskId::Activity(id), MetricEvent::TaskFailed);
            Err(if is_cancel_requested {
                RetryState::CancelRequested
            } else {
                RetryState::Timeout
            })
        };
        let Err(state) = retry_result else { return };

        // The activity fails for good. `RetryState::Timeout` means that no time is left for another attempt. The failure
        // then names the overall timeout, `ScheduleToClose`, with a message about retries. The exceptions, which keep
        // their own kind and message, are the timeout in the queue, and the overall timeout of a standalone activity.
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
}

struct NextAttempt {
    /// Counted from 1.
    number: i32,
    delay_ms: u64,
}

/// Decides how an activity continues after an attempt has failed. The error is the reason why it is not retried.
fn next_attempt(
    activity: &PendingActivity,
    failure: &Failure,
    is_standalone: bool,
    now_ms: u64,
) -> Result<NextAttempt, RetryState> {
    let is_cancel_requested = activity.cancel_event_id > 0;
    if is_cancel_requested {
        return Err(RetryState::CancelRequested);
    }
    if is_standalone && activity.is_reset {
        // An operator has reset the activity during this attempt, so it begins again at once. In a workflow, the reset
        // has already set `attempt` to 1, and the retry policy applies as usual.
        return Ok(NextAttempt {
            number: 1,
            delay_ms: 0,
        });
    }

    let number = activity.attempt.saturating_add(1);
    let policy = Some(&*activity.retry_policy);
    let left_ms = activity
        .expires_ms()
        .map(|expires_ms| expires_ms.saturating_sub(now_ms));
    match retry::delay_ms(policy, activity.attempt, Some(failure), left_ms) {
        Ok(delay_ms) => Ok(NextAttempt { number, delay_ms }),
        // The retry policy allows no further attempt. But the activity was paused while it was running, and the worker
        // may have failed the attempt only because of that. So it gets another one when it is unpaused.
        Err(RetryState::MaximumAttemptsReached | RetryState::Timeout)
            if activity.is_paused && !is_standalone =>
        {
            Ok(NextAttempt {
                number,
                delay_ms: 0,
            })
        }
        Err(state) => Err(state),
    }
}
