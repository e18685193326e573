//! Resets: a new run that has the history of another run up to a workflow task.
//!
//! ```text
//! base run   1 2 3 4 5 ... signal ...                  reset to the task that ends with event 4
//! new run    1 2 3 WorkflowTaskFailed, signal, WorkflowTaskScheduled
//! ```

use super::requests::run_id_in;
use super::state::WorkflowRun;
use super::tasks::SERVER_IDENTITY;
use super::tracking::closed_child;
use super::transition::WorkflowTransition;
use crate::api::enums::{
    ResetReapplyExcludeType as Exclude, ResetReapplyType, UpdateAdmittedEventOrigin,
    WorkflowExecutionStatus as Status, WorkflowTaskFailedCause,
};
use crate::api::failure::{Failure, ResetWorkflowFailureInfo, failure::FailureInfo};
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::service::ResetWorkflowExecutionRequest;
use crate::error::{ApiError, ApiResult};
use crate::keys::ObjectName;
use crate::namespace::derived_uuid;

/// Returns the id of the run that a reset creates. If this run exists, the request has already been applied.
pub fn reset_run_id(name: &ObjectName, request: &ResetWorkflowExecutionRequest) -> String {
    let (base, event_id) = (run_id_in(&request.workflow_execution), request.workflow_task_finish_event_id);
    derived_uuid(&format!("reset {} {base} {event_id} {:?} {}", name.namespace, name.id, request.request_id))
}

impl WorkflowTransition<'_> {
    /// Whether a reset needs this event of the base run.
    pub fn is_needed_for_reset(request: &ResetWorkflowExecutionRequest, event: &HistoryEvent) -> bool {
        event.event_id < request.workflow_task_finish_event_id
            || reapplied(request, event).is_some()
            || event.attributes.as_ref().and_then(closed_child).is_some()
    }

    /// Terminates the latest run if it is running, and creates a run from `events`. These are the events of the run
    /// `base` for which [`is_needed_for_reset`](Self::is_needed_for_reset) is true. Returns the new run's id, or `None` if
    /// `base` has had further events since. The caller must check that the run [`reset_run_id`] doesn't exist.
    pub fn reset(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
        base: &WorkflowRun,
        events: &[HistoryEvent],
    ) -> ApiResult<Option<String>> {
        if self.run().reset_request_id == request.request_id {
            return Ok(Some(self.run().id.clone()));
        }
        let is_latest = self.run().id == base.id;
        if is_latest && self.run().last_event_id != base.last_event_id {
            return Ok(None);
        }
        let buffered = Vec::from_iter(
            self.workflow.buffered.values().filter(|_| is_latest).map(|event| event.0.clone()),
        );
        let (kept, later) = events
            .split_at(events.partition_point(|event| event.event_id < request.workflow_task_finish_event_id));
        let (scheduled_event_id, started_id) = pending_task(kept).ok_or_else(|| {
            ApiError::invalid(format!(
                "Can only reset workflow to event ID in range [WorkflowTaskScheduled +1, WorkflowTaskStarted + 1]: {}",
                request.workflow_task_finish_event_id
            ))
        })?;
        if self.run().is_running() {
            self.interrupt_task();
            let (reason, identity) = (request.reason.clone(), "history-resetter".to_owned());
            let terminated =
                history::WorkflowExecutionTerminatedEventAttributes { reason, identity, details: None };
            if self.run().first_id == base.first_id {
                // The new run takes over the parent, and the children that have started before the reset point.
                self.end_run(Status::Terminated, self.event(terminated), &started_children(kept))
            } else {
                self.close(Status::Terminated, self.event(terminated), None)
            }
        }
        let new_run_id = reset_run_id(&self.workflow.name, request);
        self.replace_run(new_run_id.clone(), self.run().request_id.clone());
        for event in kept {
            self.append(event.clone());
        }
        self.restart_clocks(&request.request_id);
        let started_event_id = started_id.unwrap_or_else(|| {
            let (identity, request_id) = (SERVER_IDENTITY.to_owned(), "emptyUuid".to_owned());
            self.record(history::WorkflowTaskStartedEventAttributes {
                scheduled_event_id,
                identity,
                request_id,
                ..Default::default()
            })
        });
        let failure_info = Some(FailureInfo::ResetWorkflowFailureInfo(ResetWorkflowFailureInfo::default()));
        self.record(history::WorkflowTaskFailedEventAttributes {
            scheduled_event_id,
            started_event_id,
            cause: WorkflowTaskFailedCause::ResetWorkflow.into(),
            failure: Some(Failure { message: request.reason.clone(), failure_info, ..Failure::default() }),
            identity: SERVER_IDENTITY.to_owned(),
            base_run_id: base.id.clone(),
            new_run_id: new_run_id.clone(),
            ..Default::default()
        });
        for event in later.iter().chain(&buffered) {
            if let Some(event) = reapplied(request, event).or_else(|| self.result_of_kept_child(event)) {
                self.record(event);
            }
        }
        self.schedule_task();
        Ok(Some(new_run_id))
    }

    /// A child sends its result only once. So if the new run waits for the child, it needs a copy of this event.
    fn result_of_kept_child(&self, event: &HistoryEvent) -> Option<Event> {
        let child = self.workflow.children.get(&closed_child(event.attributes.as_ref()?)?)?;
        event.attributes.clone().filter(|_| child.started_id > 0)
    }

    /// Restarts the timeouts of the run and its activities from the current time.
    fn restart_clocks(&mut self, request_id: &str) {
        let now_ms = self.now_ms;
        let run = self.run_mut();
        run.reset_request_id = request_id.to_owned();
        (run.started_ms, run.execution_ms, run.is_delayed) = (now_ms, now_ms, false);
        run.expires_ms = run.expires_ms.map(|_| now_ms + run.execution_timeout_ms);
        for id in Vec::from_iter(self.workflow.activities.keys().copied()) {
            self.change_activity(id, |it| (it.scheduled_ms, it.ready_ms) = (now_ms, now_ms));
        }
    }
}

/// If a workflow task is pending after the events, returns the ids of the events that have scheduled and started it.
fn pending_task(events: &[HistoryEvent]) -> Option<(i64, Option<i64>)> {
    events.iter().fold(None, |task, event| match &event.attributes {
        Some(Event::WorkflowTaskScheduledEventAttributes(_)) => Some((event.event_id, None)),
        Some(Event::WorkflowTaskStartedEventAttributes(it)) => {
            Some((it.scheduled_event_id, Some(event.event_id)))
        }
        Some(
            Event::WorkflowTaskCompletedEventAttributes(_)
            | Event::WorkflowTaskFailedEventAttributes(_)
            | Event::WorkflowTaskTimedOutEventAttributes(_)
            | Event::WorkflowExecutionTerminatedEventAttributes(_)
            | Event::WorkflowExecutionTimedOutEventAttributes(_),
        ) => None,
        _ => task,
    })
}

/// Returns the event with which the new run receives a signal or an update from after the reset point.
fn reapplied(request: &ResetWorkflowExecutionRequest, event: &HistoryEvent) -> Option<Event> {
    let (kind, is_allowed) =
        (request.reset_reapply_type(), |it| request.reset_reapply_exclude_types().all(|other| other != it));
    let has_signals = kind != ResetReapplyType::None && is_allowed(Exclude::Signal);
    let has_updates =
        !matches!(kind, ResetReapplyType::None | ResetReapplyType::Signal) && is_allowed(Exclude::Update);
    match event.attributes.as_ref()? {
        signal @ Event::WorkflowExecutionSignaledEventAttributes(_) if has_signals => Some(signal.clone()),
        update @ Event::WorkflowExecutionUpdateAdmittedEventAttributes(_) if has_updates => {
            Some(update.clone())
        }
        Event::WorkflowExecutionUpdateAcceptedEventAttributes(accepted) if has_updates => {
            let (request, origin) =
                (Some(accepted.accepted_request.clone()?), UpdateAdmittedEventOrigin::Reapply.into());
            Some(history::WorkflowExecutionUpdateAdmittedEventAttributes { request, origin }.into())
        }
        _ => None,
    }
}

/// Returns the first run of each child that the events start.
fn started_children(events: &[HistoryEvent]) -> Vec<&str> {
    let children = events.iter().filter_map(|event| match event.attributes.as_ref()? {
        Event::ChildWorkflowExecutionStartedEventAttributes(it) => it.workflow_execution.as_ref(),
        _ => None,
    });
    children.map(|child| &*child.run_id).collect()
}
