//! Imports: runs that another server has executed so far.
//!
//! ```text
//! import(events)  ...  import(events, description)         release
//! |-------------------------- held ------------------------|---- running ---->
//! ```
//!
//! A *held* run can be read, but has no timers and no tasks, sends no messages, and rejects all changes. Its history is
//! therefore always a prefix of the original, and the import can continue it at any time. The runs of a workflow id are
//! imported from the oldest to the latest. An event that closes a run also ends the hold.
//!
//! The *original* is the run on the other server. Its *description* supplies the state that no event shows, such as the
//! attempts of activities, and is compared with the state that the events have rebuilt.
//!
//! `Workflow::hold` is a map with the single key `()`. It has an entry while the run is held. Its value is the id of the
//! run's last event if a description has confirmed the run up to there, and otherwise `UNCONFIRMED`.

use serde::{Deserialize, Serialize};

use crate::api::enums::WorkflowExecutionStatus as Status;
use crate::api::history::{HistoryEvent, history_event::Attributes as Event};
use crate::api::service::DescribeWorkflowExecutionResponse;
use crate::api::workflow::{PendingActivityInfo, WorkflowExecutionInfo};
use crate::checks;
use crate::error::{ApiCode, ApiError, ApiResult};
use crate::limits::MAX_PENDING_TIMERS;
use crate::machine::state::{ActivityPhase, PendingActivity, Workflow, WorkflowTaskKind};
use crate::machine::transition::WorkflowTransition;
use crate::proto::Proto;
use crate::time::{optional_unix_ms, unix_ms};

/// The value of the hold while no description has confirmed the imported events. Such a run can't be released.
const UNCONFIRMED: u64 = 0;

/// A part of a run. Repeating it has no effect.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunImport {
    pub run_id: String,
    /// The run that must be the latest one when this run begins. Empty if the workflow id must be unused.
    pub previous_run_id: String,
    /// The request that has started the run.
    pub request_id: String,
    /// After a reset, the start time and the execution time differ from those in the first event.
    pub started_ms: u64,
    pub execution_ms: u64,
    pub events: Vec<Proto<HistoryEvent>>,
    /// The state after the events. Only the last part of an open run has it.
    pub description: Option<Box<Proto<DescribeWorkflowExecutionResponse>>>,
}

/// The state of the latest run of a workflow id.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImportProgress {
    /// Empty if there is no run.
    pub run_id: String,
    pub last_event_id: i64,
    pub is_running: bool,
    pub is_held: bool,
}

impl Workflow {
    pub fn import_progress(&self) -> ImportProgress {
        let run = self.run();
        let run_id = run.id.clone();
        let last_event_id = run.last_event_id;
        ImportProgress {
            run_id,
            last_event_id,
            is_running: run.is_running(),
            is_held: self.is_held(),
        }
    }
}

impl WorkflowTransition<'_> {
    /// Adds a part to the latest run, or begins a new run with it.
    ///
    /// # Errors
    ///
    /// `Aborted` if the original is in the middle of a step, so that a later attempt may succeed. Other errors give the
    /// reason why the run can't be imported.
    pub fn import(&mut self, part: &RunImport) -> ApiResult<ImportProgress> {
        let has_new_events = part
            .events
            .last()
            .is_some_and(|last| last.event_id > self.run().last_event_id);
        let adds_nothing = !has_new_events && part.description.is_none();
        if self.run().id != part.run_id {
            self.begin_import(part)?;
        } else if adds_nothing || !self.workflow.is_held() {
            return Ok(self.workflow.import_progress());
        }

        // The hold stores the last event that a description has confirmed. New events invalidate that, and any task that
        // only the description has shown.
        self.workflow.hold.insert((), UNCONFIRMED);
        if let Some(task) = &self.run().task
            && task.kind != WorkflowTaskKind::Recorded
        {
            self.run_mut().task = None;
        }

        let known_id = self.run().last_event_id;
        for event in part.events.iter().filter(|event| event.event_id > known_id) {
            self.import_event(part, event.0.clone())?;
        }

        require!(
            self.workflow.timers.len() <= MAX_PENDING_TIMERS,
            "it has more than {MAX_PENDING_TIMERS} pending timers"
        )?;
        if let Some(description) = &part.description {
            self.restore(description)?;
        }
        Ok(self.workflow.import_progress())
    }

    /// Begins an imported run, in place of the previous run of its workflow id.
    fn begin_import(&mut self, part: &RunImport) -> ApiResult<()> {
        checks::id("WorkflowId", &self.workflow.name.id)?;
        checks::id("RunId", &part.run_id)?;
        checks::run_id(&part.run_id)?;
        require!(
            part.events.first().is_some_and(|event| event.event_id == 1),
            "its first event is missing"
        )?;

        // The previous run may have reached the end of its retention period.
        let run = self.run();
        let is_free = run.id.is_empty() || (run.id == part.previous_run_id && !run.is_running());
        require!(is_free, "kvorum has another workflow with this id")?;

        // Only the request ids of the previous run are still needed.
        let previous = self.workflow.head.runs;
        self.workflow.request_ids.retain(|run| *run == previous);
        self.replace_run(part.run_id.clone(), part.request_id.clone());
        Ok(())
    }

    /// Appends the next event of the original.
    fn import_event(&mut self, part: &RunImport, event: HistoryEvent) -> ApiResult<()> {
        let id = event.event_id;
        let is_first = matches!(
            event.attributes,
            Some(Event::WorkflowExecutionStartedEventAttributes(_))
        );
        let is_next = id == self.run().last_event_id + 1 && is_first == (id == 1);
        require!(
            is_next && self.workflow.is_held(),
            "its event {id} is out of order"
        )?;
        let unknown = || {
            ApiError::invalid(format!(
                "its event {id} has the unknown type {}",
                event.event_type
            ))
        };
        let attributes = event.attributes.as_ref().ok_or_else(unknown)?;

        if let Event::WorkflowExecutionSignaledEventAttributes(signal) = attributes {
            self.record_request(&signal.request_id)?;
        }
        match status_after(attributes) {
            Some(status) => self.import_close(status, event),
            None => self.replay(event),
        }
        if is_first {
            self.run_mut().started_ms = part.started_ms;
            self.run_mut().execution_ms = part.execution_ms;
        }
        Ok(())
    }

    /// Closes the run without any effect on other workflows. Their own copies have these effects.
    fn import_close(&mut self, status: Status, event: HistoryEvent) {
        // The run must get its original close time.
        let now_ms = std::mem::replace(&mut self.now_ms, unix_ms(&event.event_time));
        self.end_run(status, event, &[]);
        self.now_ms = now_ms;
        let run_id = self.run().id.clone();
        self.workflow
            .outbox
            .retain(|message| message.from.run_id != run_id);
        self.workflow.callbacks.clear();
        self.workflow.hold.clear();
    }

    /// Adds the state that no event shows, and checks that the rebuilt state agrees with the description.
    fn restore(&mut self, original: &DescribeWorkflowExecutionResponse) -> ApiResult<()> {
        let info = original.workflow_execution_info.clone().unwrap_or_default();
        self.check_rebuilt(original, &info)?;
        for pending in &original.pending_activities {
            self.restore_activity(pending)?;
        }
        self.workflow.update_pause_attribute();

        let extended = original.workflow_extended_info.as_ref();
        let expires_ms =
            extended.and_then(|extended| optional_unix_ms(&extended.execution_expiration_time));
        let run = self.run_mut();
        run.expires_ms = expires_ms.or(run.expires_ms);
        run.failed_tasks = 0;
        run.versions.route.clone_from(&run.versions.reported);
        run.versions.revision_number = info
            .versioning_info
            .as_ref()
            .map_or(0, |versioning| versioning.revision_number);

        // A task that has no event yet is only in the description.
        if let Some(task) = &original.pending_workflow_task
            && !run.has_task()
        {
            run.failed_tasks = task.attempt.max(1) - 1;
            self.schedule_task_of_kind(WorkflowTaskKind::Speculative);
        }

        // The run is now complete, and may be released.
        self.workflow
            .hold
            .insert((), info.history_length.cast_unsigned());
        Ok(())
    }

    /// Copies an activity's current options and attempt from its description.
    fn restore_activity(&mut self, original: &PendingActivityInfo) -> ApiResult<()> {
        let mut activities = self.workflow.activities.iter();
        let (&id, scheduled) = activities
            .find(|(_, activity)| activity.id == original.activity_id)
            .ok_or_else(|| disagreement("pending activities"))?;
        let mut activity = scheduled.clone();
        if let Some(options) = &original.activity_options {
            activity.set_options(options);
            activity.priority = activity.priority.or_else(|| scheduled.priority.clone());
        }

        restore_attempt(&mut activity, original, self.run().started_ms);
        self.workflow.activity_extras.change(id, |extras| {
            extras.pause = original.pause_info.clone().map(Proto);
            if activity.options() != scheduled.options() {
                extras
                    .original_options
                    .get_or_insert_with(|| Proto(scheduled.options()));
            }
        });
        self.workflow.activities.insert(id, activity);
        Ok(())
    }

    /// Fails if the run has undelivered messages, exceeds the limits, or disagrees with the original's description.
    fn check_rebuilt(
        &self,
        original: &DescribeWorkflowExecutionResponse,
        info: &WorkflowExecutionInfo,
    ) -> ApiResult<()> {
        let workflow = &*self.workflow;
        let run = self.run();
        if let Some(message) = workflow
            .outbox
            .values()
            .find(|message| message.from.run_id == run.id)
        {
            let reason = format!(
                "its message to the workflow {:?} is still in transit",
                message.to
            );
            return Err(ApiError::new(ApiCode::Aborted, reason));
        }

        let max_events = workflow.limits.events as i64;
        let max_bytes = workflow.limits.history_bytes as u64;
        require!(
            run.last_event_id <= max_events && run.history_bytes <= max_bytes,
            "its history has {} events and {} bytes, but the limits are {max_events} and {max_bytes}",
            run.last_event_id,
            run.history_bytes
        )?;

        // Compare the rebuilt state with the description, part by part.
        let versioning = |info: &WorkflowExecutionInfo| {
            let versioning = info.versioning_info.clone().unwrap_or_default();
            (
                versioning.behavior,
                versioning.deployment_version,
                versioning.versioning_override.is_some(),
            )
        };
        let rebuilt = workflow
            .describe()
            .workflow_execution_info
            .unwrap_or_default();
        let agreements = [
            ("number of events", run.last_event_id == info.history_length),
            ("status", run.is_running() && rebuilt.status == info.status),
            ("workflow task", !run.is_task_running()),
            (
                "pending activities",
                workflow.activities.len() == original.pending_activities.len(),
            ),
            (
                "pending children",
                workflow.children.len() == original.pending_children.len(),
            ),
            ("worker version", versioning(&rebuilt) == versioning(info)),
        ];
        for (what, agrees) in agreements {
            if !agrees {
                return Err(disagreement(what));
            }
        }
        Ok(())
    }

    /// Lets a held run continue. Does nothing for other runs.
    pub fn release(&mut self) -> ApiResult<()> {
        let Some(described_id) = self.workflow.hold.remove(&()) else {
            return Ok(());
        };
        require!(
            described_id != UNCONFIRMED,
            "the run is only partly imported"
        )?;

        // No task was ready during the hold. Marking the activities as changed puts them into their queues.
        self.workflow.activities.touch(|_| true);

        // A child that has closed may have sent its result only to the original, so ask the children again. A run that
        // a reset has created asks only for results since its start, because Temporal gives it no earlier ones.
        let run = self.run();
        let since_ms = if run.started_ms > run.original_started_ms {
            run.started_ms
        } else {
            0
        };
        self.ask_children(since_ms);
        Ok(())
    }

    /// Prepares the deletion of a held run, so that its termination affects no other workflow.
    pub fn abandon_import(&mut self) {
        if self.workflow.hold.remove(&()).is_some() {
            self.workflow.children.clear();
            self.workflow.callbacks.clear();
            self.workflow.outbox.clear();
            self.run_mut().parent = None;
        }
    }

    /// Fails if an operation other than the import has changed a held run. Call this after each operation.
    pub fn check_hold(&mut self) -> ApiResult<()> {
        // Each step of the import writes the hold, and no other operation does so while the run stays held. So a
        // changed hold identifies the current operation as an import.
        let is_import = self.workflow.hold.has_changed(&());
        if self.workflow.is_held() && !is_import && self.has_changes() {
            let message = "the workflow is being imported. Nothing was done: retry when the import has finished";
            return Err(ApiError::new(ApiCode::ResourceExhausted, message));
        }
        Ok(())
    }
}

fn disagreement(what: &str) -> ApiError {
    ApiError::invalid(format!(
        "its history doesn't explain the {what} in its description"
    ))
}

/// Returns `None` if the event doesn't close its run.
fn status_after(event: &Event) -> Option<Status> {
    Some(match event {
        Event::WorkflowExecutionCompletedEventAttributes(_) => Status::Completed,
        Event::WorkflowExecutionFailedEventAttributes(_) => Status::Failed,
        Event::WorkflowExecutionTimedOutEventAttributes(_) => Status::TimedOut,
        Event::WorkflowExecutionCanceledEventAttributes(_) => Status::Canceled,
        Event::WorkflowExecutionTerminatedEventAttributes(_) => Status::Terminated,
        Event::WorkflowExecutionContinuedAsNewEventAttributes(_) => Status::ContinuedAsNew,
        _ => return None,
    })
}

/// Copies the state of an activity's current attempt, which has no events, from its description.
fn restore_attempt(
    activity: &mut PendingActivity,
    original: &PendingActivityInfo,
    run_started_ms: u64,
) {
    use crate::api::enums::PendingActivityState::{Paused, Scheduled};
    // A reset restarts the timeouts.
    activity.scheduled_ms = activity.scheduled_ms.max(run_started_ms);
    let started_ms = unix_ms(&original.last_started_time);
    let retry_ms = unix_ms(&original.next_attempt_schedule_time);
    activity.ready_ms = unix_ms(&original.scheduled_time)
        .max(retry_ms)
        .max(activity.scheduled_ms);
    activity.phase = if started_ms > 0 && !matches!(original.state(), Scheduled | Paused) {
        ActivityPhase::Running(started_ms)
    } else if original.paused || activity.ready_ms > activity.scheduled_ms {
        ActivityPhase::BackingOff
    } else {
        ActivityPhase::Ready
    };
    activity.attempt = original.attempt.max(1);
    activity.is_paused = original.paused;
    activity.identity.clone_from(&original.last_worker_identity);
    activity.heartbeat_ms = unix_ms(&original.last_heartbeat_time);
    activity.heartbeat_details = original.heartbeat_details.clone().map(Proto);
    activity.failed_ms = unix_ms(&original.last_attempt_complete_time);
    activity.last_failure = original.last_failure.clone().map(Proto);
}
