//! The effect of each event on the pending activities, timers, children, messages and updates.
//!
//! New events and the events that a reset or an import copies take the same path, which rebuilds the state from the history.
//!
//! A pending activity or child is identified by the id of the event that has scheduled or initiated it. The event that ends
//! it refers to this id.
//!
//! A *message* is a request to another workflow: to start as a child, to receive a signal, or to be cancelled. It waits in
//! the `outbox` until an event records its outcome. Its key is the number of the run (`head.runs` for the latest one) and a
//! position, which is here the id of the initiating event:
//!
//! ```text
//! event 5   SignalExternalWorkflowExecutionInitiated     adds the message (run 1, position 5)
//! event 6   ExternalWorkflowExecutionSignaled, for 5     removes it
//! ```
//!
//! `details` and `restart` are maps with the single key `()`, because each is stored in one row.

use std::collections::HashMap;

use super::state::{
    MessageBody, OutboxMessage, ParentRun, PendingActivity, PendingChild, PendingTimer, RunDetails,
    UpdateProgress, Workflow,
};
use crate::api::common::{Payload, SearchAttributes, WorkflowExecution};
use crate::api::enums::WorkflowExecutionStatus;
use crate::api::history::history_event::Attributes as Event;
use crate::api::history::{self, HistoryEvent};
use crate::api::service::StartWorkflowExecutionRequest;
use crate::api::workflow::WorkflowExecutionPauseInfo;
use crate::proto::Proto;
use crate::time::{duration_ms, unix_ms};

impl Workflow {
    /// Updates the state for an event.
    ///
    /// An event that arrives during a workflow task is *buffered*: it is tracked at once, but enters the history only
    /// after this task, so its id is still 0. `flush_buffered` later assigns the id, and corrects the `started_id` of a
    /// child. The events that the workflow's code causes, such as scheduling an activity, already have their ids.
    pub(super) fn track(&mut self, event: &HistoryEvent) {
        let Some(attributes) = &event.attributes else {
            return;
        };

        let id = event.event_id;
        let at_ms = unix_ms(&event.event_time);
        self.track_nexus(event, attributes);

        // Remove whatever the event ends.
        if let Some(scheduled_id) = closed_activity(attributes) {
            self.activity_extras.remove(&scheduled_id);
            let activity = self.activities.remove(&scheduled_id);
            if activity.is_some_and(|activity| activity.is_paused) {
                self.update_pause_attribute();
            }
        }

        self.head.run.extras.count_external_payloads(attributes);
        if let Some(initiated_id) = closed_child(attributes) {
            self.children.remove(&initiated_id);
        }
        if let Some(initiated_id) = delivered_message(attributes) {
            self.outbox.remove(&(self.head.runs, initiated_id));
        }

        match attributes {
            Event::WorkflowExecutionStartedEventAttributes(started) => {
                self.track_start(event, started)
            }
            Event::WorkflowTaskCompletedEventAttributes(task) => {
                self.head.run.previous_started_id = task.started_event_id
            }
            Event::WorkflowExecutionSignaledEventAttributes(_) => self.head.run.signals += 1,
            Event::WorkflowExecutionCancelRequestedEventAttributes(_) => {
                self.head.run.is_cancel_requested = true
            }
            Event::WorkflowExecutionPausedEventAttributes(paused) => {
                let identity = paused.identity.clone();
                let reason = paused.reason.clone();
                self.track_pause(Some(WorkflowExecutionPauseInfo {
                    identity,
                    reason,
                    paused_time: event.event_time,
                }));
            }
            Event::WorkflowExecutionUnpausedEventAttributes(_) => self.track_pause(None),
            Event::ActivityTaskScheduledEventAttributes(scheduled) => {
                self.activities.insert(id, new_activity(scheduled, at_ms))
            }
            Event::ActivityTaskCancelRequestedEventAttributes(request) => {
                if let Some(activity) = self.activities.get_mut(&request.scheduled_event_id) {
                    activity.cancel_event_id = id;
                }
            }
            Event::TimerStartedEventAttributes(timer) => {
                let due_ms = at_ms + duration_ms(&timer.start_to_fire_timeout);
                self.timers.insert(
                    timer.timer_id.clone(),
                    PendingTimer {
                        started_id: id,
                        due_ms,
                    },
                );
            }
            Event::TimerFiredEventAttributes(timer) => self.track_fired_timer(timer),
            Event::TimerCanceledEventAttributes(timer) => {
                self.timers.remove(&timer.timer_id);
            }
            Event::UpsertWorkflowSearchAttributesEventAttributes(upsert) => {
                self.details.change((), |details| {
                    details.upsert_attributes(&upsert.search_attributes)
                });
            }
            Event::WorkflowPropertiesModifiedEventAttributes(upsert) => {
                self.details.change((), |details| {
                    merge(
                        &mut details.memo.fields,
                        upsert.upserted_memo.iter().flat_map(|memo| &memo.fields),
                    );
                })
            }
            _ => {
                self.track_messages(event, attributes);
                self.track_updates(id, attributes);
            }
        }
        self.track_versions(event, attributes);
    }

    /// Initializes the run from its first event.
    fn track_start(
        &mut self,
        event: &HistoryEvent,
        started: &history::WorkflowExecutionStartedEventAttributes,
    ) {
        let run = &mut self.head.run;
        run.status = WorkflowExecutionStatus::Running.into();
        run.first_id.clone_from(&started.first_execution_run_id);
        run.type_name = started.workflow_type.clone().unwrap_or_default().name;
        run.queue = started.task_queue.clone().unwrap_or_default().name;
        run.parent = started
            .parent_workflow_execution
            .as_ref()
            .map(|parent| ParentRun {
                workflow_id: parent.workflow_id.clone(),
                run_id: parent.run_id.clone(),
                initiated_id: started.parent_initiated_event_id,
            });
        run.root = started.root_workflow_execution.clone().map(Proto);
        run.priority = started.priority.clone().map(Proto);

        run.started_ms = unix_ms(&event.event_time);
        run.original_started_ms = run.started_ms;
        run.execution_ms = run.started_ms + duration_ms(&started.first_workflow_task_backoff);
        run.is_delayed = run.execution_ms > run.started_ms;
        run.execution_timeout_ms = started
            .workflow_execution_timeout
            .map(|timeout| duration_ms(&Some(timeout)));
        run.run_timeout_ms = started
            .workflow_run_timeout
            .map(|timeout| duration_ms(&Some(timeout)));
        run.task_timeout_ms = duration_ms(&started.workflow_task_timeout);
        run.expires_ms = started
            .workflow_execution_expiration_time
            .map(|time| unix_ms(&Some(time)));

        // A retry or the next cron run is started from a copy of this event.
        if started.retry_policy.is_some() || !started.cron_schedule.is_empty() {
            self.restart.insert((), Proto(started.clone()));
        }

        self.details.change((), |details| {
            details.memo.0 = started.memo.clone().unwrap_or_default();
            details.metadata = event.user_metadata.clone().map(Proto);
            details.upsert_attributes(&started.search_attributes);
        });
    }

    /// If a timer fires during a workflow task, this task can start another timer with the same id. The history then
    /// has the start of the second timer before the end of the first one.
    fn track_fired_timer(&mut self, fired: &history::TimerFiredEventAttributes) {
        if let Some(timer) = self.timers.get(&fired.timer_id)
            && timer.started_id == fired.started_event_id
        {
            self.timers.remove(&fired.timer_id);
        }
    }

    fn track_pause(&mut self, pause: Option<WorkflowExecutionPauseInfo>) {
        let status = if pause.is_some() {
            WorkflowExecutionStatus::Paused
        } else {
            WorkflowExecutionStatus::Running
        };
        self.head.run.status = status.into();
        self.head.run.extras.pause = pause.map(Proto).map(Box::new);
        self.update_pause_attribute();
    }

    /// Handles the events about children and other workflows. An event that initiates something sends a message.
    fn track_messages(&mut self, event: &HistoryEvent, attributes: &Event) {
        let id = event.event_id;
        match attributes {
            Event::StartChildWorkflowExecutionInitiatedEventAttributes(child) => {
                self.track_child(event, child)
            }
            Event::ChildWorkflowExecutionStartedEventAttributes(started) => {
                if let Some(child) = self.children.get_mut(&started.initiated_event_id) {
                    child.run_id = started
                        .workflow_execution
                        .clone()
                        .unwrap_or_default()
                        .run_id;
                    child.started_id = id;
                }
            }
            Event::SignalExternalWorkflowExecutionInitiatedEventAttributes(initiated) => {
                let target = initiated.workflow_execution.clone().unwrap_or_default();
                let signal = Box::new(Proto(history::WorkflowExecutionSignaledEventAttributes {
                    signal_name: initiated.signal_name.clone(),
                    input: initiated.input.clone(),
                    header: initiated.header.clone(),
                    ..Default::default()
                }));
                let body = MessageBody::Signal {
                    run_id: target.run_id,
                    child_only: initiated.child_workflow_only,
                    signal,
                };
                self.send(id, target.workflow_id, id, body);
            }
            Event::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(initiated) => {
                let target = initiated.workflow_execution.clone().unwrap_or_default();
                let body = MessageBody::Cancel {
                    run_id: target.run_id,
                    child_only: initiated.child_workflow_only,
                    reason: initiated.reason.clone(),
                };
                self.send(id, target.workflow_id, id, body);
            }
            _ => {}
        }
    }

    /// Adds a pending child, and the message that starts it.
    fn track_child(
        &mut self,
        event: &HistoryEvent,
        child: &history::StartChildWorkflowExecutionInitiatedEventAttributes,
    ) {
        let id = event.event_id;
        let child = child.clone();
        let pending = PendingChild {
            workflow_id: child.workflow_id.clone(),
            type_name: child.workflow_type.clone().unwrap_or_default().name,
            close_policy: child.parent_close_policy,
            run_id: String::new(),
            started_id: 0,
        };
        self.children.insert(id, pending);

        // The request id is derived from the event, so a repeated delivery doesn't start a second child.
        let run = self.run();
        let request = StartWorkflowExecutionRequest {
            workflow_id: child.workflow_id.clone(),
            request_id: format!("{}/{id}", run.id),
            workflow_type: child.workflow_type,
            task_queue: child.task_queue,
            input: child.input,
            workflow_execution_timeout: child.workflow_execution_timeout,
            workflow_run_timeout: child.workflow_run_timeout,
            workflow_task_timeout: child.workflow_task_timeout,
            workflow_id_reuse_policy: child.workflow_id_reuse_policy,
            retry_policy: child.retry_policy,
            cron_schedule: child.cron_schedule,
            header: child.header,
            memo: child.memo,
            versioning_override: child.versioning_override,
            search_attributes: child.search_attributes,
            user_metadata: event.user_metadata.clone(),
            priority: run.inherited_priority(child.priority),
            ..Default::default()
        };

        // A run without a root is itself the root of its tree.
        let own = || {
            Proto(WorkflowExecution {
                workflow_id: self.name.id.clone(),
                run_id: run.id.clone(),
            })
        };
        let root = run.root.clone().unwrap_or_else(own);
        let versions = self.inherited_versions(&request.task_queue, Default::default());
        let request = Box::new(Proto(request));
        let inherits_nothing = versions == Default::default();
        let start = if inherits_nothing {
            MessageBody::StartChild { request, root }
        } else {
            MessageBody::StartVersionedChild {
                request,
                root,
                versions: Box::new(versions),
            }
        };
        self.send(id, child.workflow_id, id, start);
    }

    /// Adds a message for the workflow `to` to the outbox. `position` orders the messages of a run. `initiated_id` is
    /// the event that has caused the message, or that has initiated the child.
    pub(super) fn send(&mut self, position: i64, to: String, initiated_id: i64, body: MessageBody) {
        let from = ParentRun {
            workflow_id: self.name.id.clone(),
            run_id: self.run().id.clone(),
            initiated_id,
        };
        self.outbox
            .insert((self.head.runs, position), OutboxMessage { to, from, body });
    }

    fn track_updates(&mut self, event_id: i64, attributes: &Event) {
        match attributes {
            Event::WorkflowExecutionUpdateAdmittedEventAttributes(admitted) => {
                let meta = admitted
                    .request
                    .as_ref()
                    .and_then(|request| request.meta.clone());
                let id = meta.unwrap_or_default().update_id;
                // The worker finds the request in this event, so the state needs no copy of it.
                let progress = UpdateProgress::Admitted {
                    order: 0,
                    request: None,
                };
                self.updates.insert(id, progress);
            }
            Event::WorkflowExecutionUpdateAcceptedEventAttributes(accepted) => {
                let id = accepted.protocol_instance_id.clone();
                self.updates.insert(id, UpdateProgress::Accepted(event_id));
            }
            Event::WorkflowExecutionUpdateCompletedEventAttributes(completed) => {
                let id = completed.meta.clone().unwrap_or_default().update_id;
                self.updates.insert(id, UpdateProgress::Completed(event_id));
            }
            _ => {}
        }
    }
}

impl RunDetails {
    fn upsert_attributes(&mut self, upsert: &Option<SearchAttributes>) {
        merge(
            &mut self.search_attributes.indexed_fields,
            upsert
                .iter()
                .flat_map(|attributes| &attributes.indexed_fields),
        );
    }
}

fn new_activity(
    scheduled: &history::ActivityTaskScheduledEventAttributes,
    at_ms: u64,
) -> PendingActivity {
    PendingActivity {
        id: scheduled.activity_id.clone(),
        type_name: scheduled.activity_type.clone().unwrap_or_default().name,
        queue: scheduled.task_queue.clone().unwrap_or_default().name,
        priority: scheduled.priority.clone().map(Proto),
        retry_policy: Proto(scheduled.retry_policy.clone().unwrap_or_default()),
        schedule_to_close_ms: duration_ms(&scheduled.schedule_to_close_timeout),
        schedule_to_start_ms: duration_ms(&scheduled.schedule_to_start_timeout),
        start_to_close_ms: duration_ms(&scheduled.start_to_close_timeout),
        heartbeat_timeout_ms: duration_ms(&scheduled.heartbeat_timeout),
        scheduled_ms: at_ms,
        ready_ms: at_ms,
        attempt: 1,
        ..PendingActivity::default()
    }
}

/// Applies an upsert. The values `null` and `[]` remove a field.
fn merge<'a>(
    fields: &mut HashMap<String, Payload>,
    upsert: impl Iterator<Item = (&'a String, &'a Payload)>,
) {
    for (name, value) in upsert {
        let is_null = value
            .metadata
            .get("encoding")
            .is_some_and(|encoding| encoding == b"binary/null");
        if is_null || matches!(&value.data[..], b"null" | b"[]") {
            fields.remove(name);
        } else {
            fields.insert(name.clone(), value.clone());
        }
    }
}

/// If the event closes an activity, returns the id of the event that has scheduled it.
pub fn closed_activity(event: &Event) -> Option<i64> {
    match event {
        Event::ActivityTaskCompletedEventAttributes(it) => Some(it.scheduled_event_id),
        Event::ActivityTaskFailedEventAttributes(it) => Some(it.scheduled_event_id),
        Event::ActivityTaskTimedOutEventAttributes(it) => Some(it.scheduled_event_id),
        Event::ActivityTaskCanceledEventAttributes(it) => Some(it.scheduled_event_id),
        _ => None,
    }
}

/// If the event closes a child, returns the id of the event that has initiated it.
pub fn closed_child(event: &Event) -> Option<i64> {
    match event {
        Event::StartChildWorkflowExecutionFailedEventAttributes(it) => Some(it.initiated_event_id),
        Event::ChildWorkflowExecutionCompletedEventAttributes(it) => Some(it.initiated_event_id),
        Event::ChildWorkflowExecutionFailedEventAttributes(it) => Some(it.initiated_event_id),
        Event::ChildWorkflowExecutionCanceledEventAttributes(it) => Some(it.initiated_event_id),
        Event::ChildWorkflowExecutionTimedOutEventAttributes(it) => Some(it.initiated_event_id),
        Event::ChildWorkflowExecutionTerminatedEventAttributes(it) => Some(it.initiated_event_id),
        _ => None,
    }
}

/// If the event is the outcome of a message, returns the id of the event that has caused the message.
pub fn delivered_message(event: &Event) -> Option<i64> {
    match event {
        Event::ChildWorkflowExecutionStartedEventAttributes(it) => Some(it.initiated_event_id),
        Event::StartChildWorkflowExecutionFailedEventAttributes(it) => Some(it.initiated_event_id),
        Event::ExternalWorkflowExecutionSignaledEventAttributes(it) => Some(it.initiated_event_id),
        Event::SignalExternalWorkflowExecutionFailedEventAttributes(it) => {
            Some(it.initiated_event_id)
        }
        Event::ExternalWorkflowExecutionCancelRequestedEventAttributes(it) => {
            Some(it.initiated_event_id)
        }
        Event::RequestCancelExternalWorkflowExecutionFailedEventAttributes(it) => {
            Some(it.initiated_event_id)
        }
        _ => None,
    }
}

/// If the event closes an activity or a child, returns the id of the event that has scheduled or initiated it, and
/// the field for the id of its start.
pub fn start_reference(event: &mut Event) -> Option<(i64, &mut i64)> {
    Some(match event {
        Event::ActivityTaskCompletedEventAttributes(it) => {
            (it.scheduled_event_id, &mut it.started_event_id)
        }
        Event::ActivityTaskFailedEventAttributes(it) => {
            (it.scheduled_event_id, &mut it.started_event_id)
        }
        Event::ActivityTaskTimedOutEventAttributes(it) => {
            (it.scheduled_event_id, &mut it.started_event_id)
        }
        Event::ActivityTaskCanceledEventAttributes(it) => {
            (it.scheduled_event_id, &mut it.started_event_id)
        }
        Event::ChildWorkflowExecutionCompletedEventAttributes(it) => {
            (it.initiated_event_id, &mut it.started_event_id)
        }
        Event::ChildWorkflowExecutionFailedEventAttributes(it) => {
            (it.initiated_event_id, &mut it.started_event_id)
        }
        Event::ChildWorkflowExecutionCanceledEventAttributes(it) => {
            (it.initiated_event_id, &mut it.started_event_id)
        }
        Event::ChildWorkflowExecutionTimedOutEventAttributes(it) => {
            (it.initiated_event_id, &mut it.started_event_id)
        }
        Event::ChildWorkflowExecutionTerminatedEventAttributes(it) => {
            (it.initiated_event_id, &mut it.started_event_id)
        }
        _ => return None,
    })
}
