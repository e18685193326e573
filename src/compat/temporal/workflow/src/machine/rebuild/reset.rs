//! Resets: a new run that has the history of another run up to a workflow task.
//!
//! ```text
//! base run   1 2 3 4 5 ... signal ...                  reset to the task that ends with event 4
//! new run    1 2 3 WorkflowTaskFailed, signal, WorkflowTaskScheduled
//! ```
//!
//! The *base run* is the run whose events are copied. Signals and updates after the reset point are *reapplied* to the
//! new run, unless the request excludes them.
//!
//! The *latest run* is the workflow's newest run before the reset, and is terminated if it is still running. It can be the
//! base run, a run in which the base run has continued as new, or an unrelated run with the same workflow id.
//!
//! An *answer* is an event that reports the result of a command, such as a delivered signal or a closed child. If the
//! command precedes the reset point and its answer follows it, the new run gets a copy of the answer.

use prost::Message;

use crate::api::enums::{
    ResetReapplyExcludeType as Exclude, ResetReapplyType, UpdateAdmittedEventOrigin,
    WorkflowExecutionStatus as Status, WorkflowTaskFailedCause,
};
use crate::api::failure::failure::FailureInfo;
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::service::ResetWorkflowExecutionRequest;
use crate::error::{ApiError, ApiResult};
use crate::keys::ObjectName;
use crate::limits::MAX_RESET_BYTES;
use crate::machine::nexus::operation_result;
use crate::machine::requests::run_id_in;
use crate::machine::state::WorkflowRun;
use crate::machine::tasks::SERVER_IDENTITY;
use crate::machine::tracking::{closed_child, delivered_message, start_reference};
use crate::machine::transition::WorkflowTransition;
use crate::namespace::derived_uuid;
use crate::nexus::failures::failure;

/// The identity with which a reset terminates the previous run.
const RESET_IDENTITY: &str = "history-resetter";

/// Returns the id of the run that a reset creates. If this run exists, the request has already been applied.
pub fn reset_run_id(name: &ObjectName, request: &ResetWorkflowExecutionRequest) -> String {
    let base = run_id_in(&request.workflow_execution);
    let event_id = request.workflow_task_finish_event_id;
    derived_uuid(&format!(
        "reset {} {base} {event_id} {:?} {}",
        name.namespace, name.id, request.request_id
    ))
}

/// The events that a reset needs, from the base run and from the runs in which it has continued as new.
#[derive(Default)]
pub struct ResetSource {
    base: WorkflowRun,
    /// The events before the reset point.
    kept: Vec<HistoryEvent>,
    /// The later signals and updates, and the answers that the base run has received from other workflows.
    later: Vec<HistoryEvent>,
    size_bytes: usize,
    /// The run whose events are being added.
    run_id: String,
    /// The id of the last added event. If the run has newer ones at the time of the reset, this source is outdated.
    last_event_id: i64,
    /// The run in which `run_id` has continued as new.
    next_run_id: Option<String>,
}

impl ResetSource {
    pub fn new(base: WorkflowRun) -> Self {
        Self {
            run_id: base.id.clone(),
            base,
            ..Self::default()
        }
    }

    /// Takes the next event: first those of the base run, and then those of each [`next_run`](Self::next_run).
    pub fn add(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
        event: HistoryEvent,
    ) -> ApiResult<()> {
        self.last_event_id = event.event_id;
        if let Some(Event::WorkflowExecutionContinuedAsNewEventAttributes(continued)) =
            &event.attributes
        {
            self.next_run_id = Some(continued.new_execution_run_id.clone());
        }

        let is_kept =
            self.run_id == self.base.id && event.event_id < request.workflow_task_finish_event_id;
        if is_kept || self.needs_later(request, &event) {
            self.size_bytes += event.encoded_len();
            if is_kept {
                self.kept.push(event);
            } else {
                self.later.push(event);
            }
        }

        require!(
            self.size_bytes <= MAX_RESET_BYTES,
            precondition,
            "the reset would copy more than {MAX_RESET_BYTES} bytes of events. Nothing was done: choose an earlier \
             event, or exclude signals and updates"
        )
    }

    /// Moves on to the run in which the current one has continued as new, and returns its id. The caller must add its
    /// events next. Returns `None` if there is no such run, or if the request reapplies neither signals nor updates.
    pub fn next_run(&mut self, request: &ResetWorkflowExecutionRequest) -> Option<String> {
        let next_run_id = self.next_run_id.take()?;
        if !reapplies_signals(request) && !reapplies_updates(request) {
            return None;
        }
        self.run_id = next_run_id;
        Some(self.run_id.clone())
    }

    /// Whether the new run may need an event that follows the reset point.
    fn needs_later(&self, request: &ResetWorkflowExecutionRequest, event: &HistoryEvent) -> bool {
        // If the event answers a command of the workflow, find the event of this command.
        let mut cause_id = None;
        if let Some(attributes) = &event.attributes {
            cause_id = delivered_message(attributes).or(closed_child(attributes));
            if cause_id.is_none() && !excludes(request, Exclude::Nexus) {
                cause_id = operation_result(attributes).map(|(id, _)| id);
            }
        }

        let answers_kept_command =
            cause_id.is_some_and(|id| id < request.workflow_task_finish_event_id);
        (answers_kept_command && self.run_id == self.base.id) || reapplied(request, event).is_some()
    }
}

impl WorkflowTransition<'_> {
    /// Terminates the latest run if it is running, and creates a run from `source`. Returns the new run's id, or `None` if
    /// `source` is outdated. The caller must check that the run [`reset_run_id`] doesn't exist.
    pub fn reset(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
        source: &ResetSource,
    ) -> ApiResult<Option<String>> {
        // A repeated request finds the run that it has created.
        if self.run().reset_request_id == request.request_id {
            return Ok(Some(self.run().id.clone()));
        }

        let base = &source.base;

        // The source was read before this transition. It is outdated if its last run has added events since then.
        let is_latest = self.run().id == source.run_id;
        if is_latest && self.run().last_event_id != source.last_event_id {
            return Ok(None);
        }

        // The buffered events of the latest run are not in its history yet, but may have to be reapplied too.
        let mut buffered = Vec::new();
        if is_latest {
            for event in self.workflow.buffered.values() {
                if source.needs_later(request, event) {
                    buffered.push(event.0.clone());
                }
            }
        }

        let later = source.later.iter().chain(&buffered);
        if self.run().is_running() {
            self.interrupt_task();
            let terminated = self.terminated_event(&request.reason, RESET_IDENTITY);
            // Runs that continue each other have the same first run.
            let is_in_chain_of_base = self.run().first_id == base.first_id;
            if is_in_chain_of_base {
                // The new run takes over the parent, and the children that were initiated before the reset point.
                let children = started_children(source.kept.iter().chain(later.clone()));
                self.end_run(Status::Terminated, terminated, &children)
            } else {
                self.close(Status::Terminated, terminated, None)
            }
        }

        // Rebuild the state at the reset point in a new run.
        let callbacks = self.waiting_callbacks();
        let new_run_id = reset_run_id(&self.workflow.name, request);
        if self.run().id == base.id {
            self.run_mut().extras.reset_run_id.clone_from(&new_run_id);
        }

        self.replace_run(new_run_id.clone(), self.run().request_id.clone());
        for event in &source.kept {
            self.replay(event.clone());
        }
        self.restart_clocks(&request.request_id);
        self.fail_reset_task(request, &base.id)?;

        // Add the later events that the new run must not miss.
        for event in later {
            self.carry_over(request, event);
        }

        self.adopt_callbacks(callbacks);
        // A child may have sent its result to the base run after that run had closed, so that no event records it. Ask
        // the children that have closed at any time to send their results again.
        if !base.is_running() {
            let closed_since_ms = 0;
            self.ask_children(closed_since_ms);
        }
        self.apply_post_reset_operations(request)?;
        self.schedule_task();
        Ok(Some(new_run_id))
    }

    /// Gives the new run its copy of an event from after the reset point, if it needs one.
    fn carry_over(&mut self, request: &ResetWorkflowExecutionRequest, event: &HistoryEvent) {
        self.copy_operation_result(event);
        let Some(copy) = reapplied(request, event).or_else(|| self.awaited_answer(event)) else {
            return;
        };
        if self.is_known_update(&copy) {
            return;
        }

        let worker_may_ignore = matches!(
            copy,
            Event::WorkflowExecutionOptionsUpdatedEventAttributes(_)
        );
        self.append(HistoryEvent {
            worker_may_ignore,
            ..self.event(copy)
        });
    }

    /// Ends the workflow task that is pending at the reset point.
    fn fail_reset_task(
        &mut self,
        request: &ResetWorkflowExecutionRequest,
        base_run_id: &str,
    ) -> ApiResult<()> {
        let task = self.run_mut().task.take().ok_or_else(|| {
            ApiError::invalid(format!(
                "Can only reset workflow to event ID in range [WorkflowTaskScheduled +1, WorkflowTaskStarted + 1]: {}",
                request.workflow_task_finish_event_id
            ))
        })?;
        let scheduled_event_id = task.scheduled_id;
        let started_event_id = match task.started {
            Some(started) => started.event_id,
            // Only a task that has started can fail.
            None => self.record(history::WorkflowTaskStartedEventAttributes {
                scheduled_event_id,
                identity: SERVER_IDENTITY.to_owned(),
                request_id: "emptyUuid".to_owned(),
                ..Default::default()
            }),
        };
        let info = FailureInfo::ResetWorkflowFailureInfo(Default::default());
        self.record(history::WorkflowTaskFailedEventAttributes {
            scheduled_event_id,
            started_event_id,
            cause: WorkflowTaskFailedCause::ResetWorkflow.into(),
            failure: Some(failure(&request.reason, info)),
            identity: SERVER_IDENTITY.to_owned(),
            base_run_id: base_run_id.to_owned(),
            new_run_id: self.run().id.clone(),
            ..Default::default()
        });
        Ok(())
    }

    /// Returns a copy of another workflow's answer if the new run waits for it. The run would otherwise start a child or
    /// send a signal for the second time, or miss a child's result.
    fn awaited_answer(&self, event: &HistoryEvent) -> Option<Event> {
        let mut answer = event.attributes.clone()?;
        if let Some(id) = delivered_message(&answer) {
            let message_key = (self.workflow.head.runs, id);
            let is_awaited = self.workflow.outbox.contains_key(&message_key);
            return if is_awaited { Some(answer) } else { None };
        }

        // Otherwise, the event may close a child. It must then refer to the child's start event in the new run.
        let (initiated_id, started_id) = start_reference(&mut answer)?;
        let child = self.workflow.children.get(&initiated_id)?;
        let has_started = child.started_id > 0;
        if !has_started {
            return None;
        }
        *started_id = child.started_id;
        Some(answer)
    }

    /// Returns whether the event admits an update whose id the new run already has. Updates are reapplied from several
    /// runs, which may have used the same id. But within the new run, each id must be unique.
    fn is_known_update(&self, event: &Event) -> bool {
        let Event::WorkflowExecutionUpdateAdmittedEventAttributes(admitted) = event else {
            return false;
        };
        let meta = admitted
            .request
            .as_ref()
            .and_then(|request| request.meta.as_ref());
        meta.is_some_and(|meta| self.workflow.updates.contains_key(&meta.update_id))
    }

    /// Restarts the timeouts of the run and its activities from the current time.
    fn restart_clocks(&mut self, request_id: &str) {
        let now_ms = self.now_ms;
        let run = self.run_mut();
        run.reset_request_id = request_id.to_owned();
        run.started_ms = now_ms;
        run.execution_ms = now_ms;
        run.is_delayed = false;
        if run.expires_ms.is_some() {
            run.expires_ms = Some(now_ms + run.execution_timeout_ms.unwrap_or(0));
        }

        let ids: Vec<i64> = self.workflow.activities.keys().copied().collect();
        for id in ids {
            self.change_activity(id, |activity| {
                activity.scheduled_ms = now_ms;
                activity.ready_ms = now_ms;
            });
        }
    }
}

fn excludes(request: &ResetWorkflowExecutionRequest, kind: Exclude) -> bool {
    request
        .reset_reapply_exclude_types()
        .any(|excluded| excluded == kind)
}

fn reapplies_signals(request: &ResetWorkflowExecutionRequest) -> bool {
    request.reset_reapply_type() != ResetReapplyType::None && !excludes(request, Exclude::Signal)
}

fn reapplies_updates(request: &ResetWorkflowExecutionRequest) -> bool {
    let kind = request.reset_reapply_type();
    !matches!(kind, ResetReapplyType::None | ResetReapplyType::Signal)
        && !excludes(request, Exclude::Update)
}

/// Returns the event with which the new run receives a signal, an update or a change of options from after the reset point.
fn reapplied(request: &ResetWorkflowExecutionRequest, event: &HistoryEvent) -> Option<Event> {
    let has_signals = reapplies_signals(request);
    let has_updates = reapplies_updates(request);
    match event.attributes.as_ref()? {
        signal @ Event::WorkflowExecutionSignaledEventAttributes(_) if has_signals => {
            Some(signal.clone())
        }
        update @ Event::WorkflowExecutionUpdateAdmittedEventAttributes(_) if has_updates => {
            Some(update.clone())
        }
        Event::WorkflowExecutionOptionsUpdatedEventAttributes(options)
            if options.unset_versioning_override || options.versioning_override.is_some() =>
        {
            Some(options.clone().into())
        }
        Event::WorkflowExecutionUpdateAcceptedEventAttributes(accepted) if has_updates => {
            let request = Some(accepted.accepted_request.clone()?);
            let origin = UpdateAdmittedEventOrigin::Reapply.into();
            Some(history::WorkflowExecutionUpdateAdmittedEventAttributes { request, origin }.into())
        }
        _ => None,
    }
}

/// Returns the first run of each child that the events start.
fn started_children<'e>(events: impl Iterator<Item = &'e HistoryEvent>) -> Vec<&'e str> {
    let children = events.filter_map(|event| match event.attributes.as_ref()? {
        Event::ChildWorkflowExecutionStartedEventAttributes(it) => it.workflow_execution.as_ref(),
        _ => None,
    });
    children.map(|child| &*child.run_id).collect()
}
