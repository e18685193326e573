//! Applies the reports of workers about activities, and takes back the tasks that didn't reach their workers.
//!
//! Here, `id` is the id of the event that has scheduled the activity, and the *activity id* is the text by which clients
//! name it. A *standalone* activity has no workflow.

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::api::common::Payloads;
use crate::api::failure::Failure;
use crate::api::history;
use crate::checks::is_oversized;
use crate::error::{ApiError, ApiResult};
use crate::limits::MAX_PENDING_BYTES;
use crate::machine::retry::{self, server_failure};
use crate::machine::state::{ActivityPhase, PendingActivity};
use crate::machine::transition::WorkflowTransition;
use crate::proto::Proto;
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

/// The state that an activity must have for a report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequiredState {
    /// A worker is running an attempt.
    Running,
    /// If the report names the activity by its activity id, it may also be waiting for an attempt. With the token of an
    /// attempt, it must still be running.
    RunningOrWaiting,
}

impl ActivityReport {
    /// Replaces an oversized report with a permanent failure. A failure whose heartbeat details are too large only
    /// loses them. `other_heartbeats_bytes` returns the size of the details of the run's other activities.
    fn within_limits(self, other_heartbeats_bytes: impl Fn() -> usize) -> Self {
        const SMALL_DETAILS_BYTES: usize = 1_024;
        let is_too_large = |payloads: &Option<Proto<Payloads>>| is_oversized(payloads.as_deref());
        let details_exceed_limit = |details: &Option<Proto<Payloads>>| {
            // Small details skip the sum over all activities.
            let size_bytes = details.as_deref().map_or(0, Message::encoded_len);
            if size_bytes <= SMALL_DETAILS_BYTES {
                return false;
            }
            is_too_large(details) || size_bytes + other_heartbeats_bytes() > MAX_PENDING_BYTES
        };

        let failure = match &self {
            Self::Heartbeat(details) if details_exceed_limit(details) => {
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
            Self::Failed(failure, details) if details_exceed_limit(details) => failure.0.clone(),
            _ => return self,
        };
        Self::Failed(Box::new(Proto(failure)), None)
    }
}

impl WorkflowTransition<'_> {
    /// Applies a worker's report. The return value is only meaningful for heartbeats.
    pub fn report_activity(
        &mut self,
        token: &WorkerToken,
        identity: &str,
        report: ActivityReport,
    ) -> ApiResult<ActivityStatus> {
        // A client may complete an activity that no worker has started. All other reports are about a running attempt.
        let required = match report {
            ActivityReport::Completed(_) => RequiredState::RunningOrWaiting,
            _ => RequiredState::Running,
        };
        let (id, activity) = self.activity_of(token, required)?;
        let cancel_event_id = activity.cancel_event_id;
        let identity = identity.to_owned();
        let mut status = ActivityStatus {
            is_cancel_requested: cancel_event_id > 0,
            is_paused: activity.is_paused,
            is_reset: activity.is_reset,
        };

        match report.within_limits(|| self.other_heartbeats_bytes(id)) {
            ActivityReport::Heartbeat(details) => {
                self.record_heartbeat(id, details);
                if self.workflow.is_standalone_activity() {
                    self.change_extras(id, |extras| extras.heartbeats += 1);
                }
            }
            ActivityReport::Completed(result) => self.complete_activity(id, result, identity),
            ActivityReport::Failed(failure, details) => {
                if details.is_some() {
                    self.record_heartbeat(id, details);
                }
                self.fail_activity(id, failure.0, identity);
                // The report may have been an oversized heartbeat, whose worker must now stop.
                status.is_cancel_requested = true;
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

    /// Finds the activity to which a token belongs. Returns the id of its scheduled event, and its state.
    fn activity_of(
        &self,
        token: &WorkerToken,
        required: RequiredState,
    ) -> ApiResult<(i64, &PendingActivity)> {
        let may_be_waiting = required == RequiredState::RunningOrWaiting;
        let any_first_run = "";
        if let Err(error) = self.check_running(&token.run_id, any_first_run) {
            // A client that completes a closed standalone activity by its id gets a different error.
            let is_by_id = matches!(token.task, TokenTask::ActivityId(_));
            if may_be_waiting
                && is_by_id
                && self.workflow.is_standalone_activity()
                && error == ApiError::completed()
            {
                let status = self.run().status();
                return Err(ApiError::precondition(format!(
                    "invalid transition from {status:?}"
                )));
            }
            return Err(error);
        }

        let activities = &self.workflow.activities;
        match &token.task {
            TokenTask::Activity {
                scheduled_id,
                start,
            } => {
                // `start` counts the dispatches, so the token of an earlier attempt doesn't match.
                if let Some(activity) = activities.get(scheduled_id)
                    && activity.starts == *start
                    && activity.started_ms().is_some()
                {
                    return Ok((*scheduled_id, activity));
                }
            }
            TokenTask::ActivityId(id) => {
                let entry = activities.iter().find(|(_, activity)| activity.id == *id);
                let Some((scheduled_id, activity)) = entry else {
                    return Err(ApiError::not_found(format!(
                        "cannot find pending activity with ActivityID {id}, check workflow execution history for more details"
                    )));
                };
                if may_be_waiting || activity.started_ms().is_some() {
                    return Ok((*scheduled_id, activity));
                }
            }
            TokenTask::Workflow(_) | TokenTask::Query(_) | TokenTask::Nexus { .. } => {
                return Err(token::malformed());
            }
        }
        Err(ApiError::not_found(
            "invalid activityID or activity already timed out or invoking workflow is completed",
        ))
    }

    /// Returns the size of the heartbeat details of all activities except `id`.
    fn other_heartbeats_bytes(&self, id: i64) -> usize {
        let mut size_bytes = 0;
        for (other_id, other) in self.workflow.activities.iter() {
            if *other_id != id
                && let Some(details) = &other.heartbeat_details
            {
                size_bytes += details.0.encoded_len();
            }
        }
        size_bytes
    }

    fn record_heartbeat(&mut self, id: i64, details: Option<Proto<Payloads>>) {
        let now_ms = self.now_ms;
        self.change_activity(id, |activity| {
            activity.heartbeat_ms = now_ms;
            activity.heartbeat_details = details;
        });
    }

    fn complete_activity(&mut self, id: i64, result: Option<Proto<Payloads>>, identity: String) {
        // A client can complete a waiting activity by its id. The history still needs a started event.
        let now_ms = self.now_ms;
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

    /// Makes a task of any kind ready again, because it didn't reach its worker.
    pub fn return_task(&mut self, token: &WorkerToken) -> ApiResult<()> {
        match token.task {
            TokenTask::Workflow(_) => {
                self.task_of(token)?;
                self.replace_undelivered_task();
                Ok(())
            }
            TokenTask::Nexus { .. } => self.return_nexus_task(token),
            _ => self.return_activity(token),
        }
    }

    fn return_activity(&mut self, token: &WorkerToken) -> ApiResult<()> {
        // The activity never ran, so it is cancelled at once if that was requested, and otherwise keeps its attempt.
        let (id, activity) = self.activity_of(token, RequiredState::Running)?;
        if activity.cancel_event_id > 0 {
            let no_worker = "";
            self.report_activity(token, no_worker, ActivityReport::Canceled(None))?;
            return Ok(());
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
