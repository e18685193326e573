//! The effect of each event on the pending Nexus operations, the callbacks, and the ids of requests.
//!
//! An operation sends up to two requests to its handler: one to start it, and one to cancel it. Its *phase* is the
//! progress of the current request. Events begin and end these requests:
//!
//! ```text
//! Scheduled                               begins the start request: Resolving
//! Started                                 ends the start request: Idle
//! CancelRequested                         begins the cancel request, but not before Started: Resolving
//! CancelRequestCompleted or -Failed       ends the cancel request: Idle
//! Completed, Failed, Canceled, TimedOut   removes the operation, and its message in the outbox
//! ```
//!
//! In between, `requests.rs` takes each attempt from `Resolving` (the endpoint is being looked up) to `Ready` (in the
//! handler's task queue) and `Running`. These steps add no events.
//!
//! A *callback* is attached to a run or to one of its updates, and receives the outcome. An empty `update_id` stands
//! for the run.

use crate::api::common::{Callback, Link};
use crate::api::enums::{CallbackState, EventType};
use crate::api::history::{
    HistoryEvent, NexusOperationScheduledEventAttributes, history_event::Attributes as Event,
};
use crate::api::workflow::CallbackInfo;
use crate::api::workflow::callback_info::{self, Trigger, trigger::Variant};
use crate::api::{Timestamp, update};
use crate::machine::state::{MessageBody, Workflow};
use crate::nexus::endpoint::SYSTEM_ENDPOINT;
use crate::nexus::links::{event_link, namespace_of, request_link};
use crate::nexus::operation::{AttachedCallback, NexusMessage, NexusPhase, PendingOperation};
use crate::proto::Proto;
use crate::time::unix_ms;

/// If the event closes an operation, returns the id of the event that has scheduled it, and its request id.
pub fn closed_operation(event: &Event) -> Option<(i64, &str)> {
    match event {
        Event::NexusOperationCompletedEventAttributes(it) => {
            Some((it.scheduled_event_id, &it.request_id))
        }
        Event::NexusOperationFailedEventAttributes(it) => {
            Some((it.scheduled_event_id, &it.request_id))
        }
        Event::NexusOperationCanceledEventAttributes(it) => {
            Some((it.scheduled_event_id, &it.request_id))
        }
        Event::NexusOperationTimedOutEventAttributes(it) => {
            Some((it.scheduled_event_id, &it.request_id))
        }
        _ => None,
    }
}

/// Like `closed_operation`, but also for the event that starts an operation.
pub fn operation_result(event: &Event) -> Option<(i64, &str)> {
    match event {
        Event::NexusOperationStartedEventAttributes(it) => {
            Some((it.scheduled_event_id, &it.request_id))
        }
        other => closed_operation(other),
    }
}

impl Workflow {
    pub(crate) fn track_nexus(&mut self, event: &HistoryEvent, attributes: &Event) {
        self.track_operations(event, attributes);
        self.track_callbacks(event.event_time, attributes);
        self.track_request_id(event);
    }

    fn track_operations(&mut self, event: &HistoryEvent, attributes: &Event) {
        match attributes {
            Event::NexusOperationScheduledEventAttributes(attributes) => {
                self.track_scheduled(event, attributes.clone())
            }
            Event::NexusOperationStartedEventAttributes(attributes) => {
                let Some(operation) = self.operations.get_mut(&attributes.scheduled_event_id)
                else {
                    return;
                };
                operation.token.clone_from(&attributes.operation_token);
                operation.started_ms = Some(unix_ms(&event.event_time));
                operation.phase = NexusPhase::Idle;
                // The handler has chosen these links. After a reset, only they tell where its workflow runs.
                for namespace in event.links.iter().filter_map(namespace_of) {
                    operation.allow_namespace(namespace);
                }

                // A cancellation can only be sent once the operation has started. If one is waiting, send it now.
                if operation.cancel_event.is_some() {
                    self.find_endpoint(attributes.scheduled_event_id);
                }
            }
            Event::NexusOperationCancelRequestedEventAttributes(attributes) => {
                let Some(operation) = self.operations.get_mut(&attributes.scheduled_event_id)
                else {
                    return;
                };
                operation.cancel_event = Some((event.event_id, unix_ms(&event.event_time)));
                if operation.started_ms.is_some() {
                    self.find_endpoint(attributes.scheduled_event_id);
                }
            }
            Event::NexusOperationCancelRequestCompletedEventAttributes(attributes) => {
                self.set_phase(
                    attributes.scheduled_event_id,
                    NexusPhase::Idle,
                    unix_ms(&event.event_time),
                );
            }
            Event::NexusOperationCancelRequestFailedEventAttributes(attributes) => {
                self.set_phase(
                    attributes.scheduled_event_id,
                    NexusPhase::Idle,
                    unix_ms(&event.event_time),
                );
            }
            other => {
                if let Some((id, _)) = closed_operation(other) {
                    self.operations.remove(&id);
                    self.outbox.remove(&(self.head.runs, id));
                }
            }
        }
    }

    fn track_scheduled(
        &mut self,
        event: &HistoryEvent,
        mut attributes: NexusOperationScheduledEventAttributes,
    ) {
        let id = event.event_id;
        let input = attributes.input.take();
        let request_id = attributes.request_id.clone();
        let is_system = attributes.endpoint == SYSTEM_ENDPOINT;
        let scheduled_ms = unix_ms(&event.event_time);
        self.operations.insert(
            id,
            PendingOperation {
                scheduled: Proto(attributes),
                scheduled_ms,
                ..Default::default()
            },
        );

        // The server itself handles the system endpoint, so it needs no lookup.
        if is_system {
            let link = Proto(event_link(
                &self.name,
                &self.run().id,
                id,
                EventType::NexusOperationScheduled,
            ));
            let input = Proto(input.unwrap_or_default());
            self.send_nexus(
                id,
                NexusMessage::SignalWithStart {
                    request_id,
                    link,
                    input,
                },
            );
        } else {
            self.find_endpoint(id);
        }
    }

    pub(super) fn set_phase(&mut self, id: i64, phase: NexusPhase, at_ms: u64) {
        if let Some(operation) = self.operations.get_mut(&id) {
            operation.phase = phase;
            operation.phase_ms = at_ms;
        }
    }

    /// Begins an attempt. Each attempt looks up the endpoint, because its target can change.
    pub(super) fn find_endpoint(&mut self, scheduled_id: i64) {
        let Some(operation) = self.operations.get_mut(&scheduled_id) else {
            return;
        };
        operation.phase = NexusPhase::Resolving;
        let id = operation.scheduled.endpoint_id.clone();
        let name = operation.scheduled.endpoint.clone();
        self.send_nexus(scheduled_id, NexusMessage::FindEndpoint { id, name });
    }

    /// Adds a Nexus message to the outbox. `position` identifies it among the messages of the run. For a message of an
    /// operation, this is the id of the event that has scheduled the operation.
    ///
    /// The outbox delivers messages with the same receiver name in order. Nexus messages need no order, and the engine
    /// finds their real receivers itself. So each gets a made-up name of its own, and never waits for another message.
    pub(super) fn send_nexus(&mut self, position: i64, message: NexusMessage) {
        self.send(
            position,
            format!("nexus {position}"),
            position,
            MessageBody::Nexus(Box::new(message)),
        );
    }

    fn track_callbacks(&mut self, time: Option<Timestamp>, attributes: &Event) {
        match attributes {
            Event::WorkflowExecutionStartedEventAttributes(started)
                if !started.completion_callbacks.is_empty() =>
            {
                let link = self.run().link(&self.name);
                self.add_callbacks(&started.completion_callbacks, "", &link, time);
            }
            Event::WorkflowExecutionOptionsUpdatedEventAttributes(attributes) => {
                let kind = EventType::WorkflowExecutionOptionsUpdated;
                let link = request_link(
                    &self.name,
                    &self.run().id,
                    &attributes.attached_request_id,
                    kind,
                );
                self.add_callbacks(&attributes.attached_completion_callbacks, "", &link, time);
                for update in &attributes.workflow_update_options {
                    let link = request_link(
                        &self.name,
                        &self.run().id,
                        &update.attached_request_id,
                        kind,
                    );
                    self.add_callbacks(
                        &update.attached_completion_callbacks,
                        &update.update_id,
                        &link,
                        time,
                    );
                }
            }
            Event::WorkflowExecutionUpdateAdmittedEventAttributes(attributes) => {
                self.add_update_callbacks(attributes.request.as_ref(), time);
            }
            Event::WorkflowExecutionUpdateAcceptedEventAttributes(attributes) => {
                self.add_update_callbacks(attributes.accepted_request.as_ref(), time);
            }
            _ => {}
        }
    }

    pub(super) fn add_update_callbacks(
        &mut self,
        request: Option<&update::Request>,
        time: Option<Timestamp>,
    ) {
        let Some(request) = request else { return };
        let Some(meta) = &request.meta else { return };
        if request.completion_callbacks.is_empty() {
            return;
        }

        let kind = EventType::WorkflowExecutionUpdateAccepted;
        let link = request_link(&self.name, &self.run().id, &request.request_id, kind);
        self.add_callbacks(&request.completion_callbacks, &meta.update_id, &link, time);
    }

    pub(super) fn has_callback(&self, callback: Option<&Callback>, update_id: &str) -> bool {
        self.callbacks.values().any(|attached| {
            attached.update_id == update_id && attached.info.callback.as_ref() == callback
        })
    }

    /// Attaches callbacks, except for those that are attached already.
    fn add_callbacks(
        &mut self,
        callbacks: &[Callback],
        update_id: &str,
        link: &Link,
        time: Option<Timestamp>,
    ) {
        for callback in callbacks {
            if self.has_callback(Some(callback), update_id) {
                continue;
            }

            let variant = match update_id {
                "" => Variant::WorkflowClosed(callback_info::WorkflowClosed {}),
                _ => Variant::UpdateWorkflowExecutionCompleted(
                    callback_info::UpdateWorkflowExecutionCompleted {
                        update_id: update_id.to_owned(),
                    },
                ),
            };
            let info = Proto(CallbackInfo {
                callback: Some(callback.clone()),
                trigger: Some(Trigger {
                    variant: Some(variant),
                }),
                registration_time: time,
                state: CallbackState::Standby.into(),
                ..Default::default()
            });
            let number = self.callbacks.keys().next_back().map_or(1, |last| last + 1);
            let link = Proto(link.clone());
            self.callbacks.insert(
                number,
                AttachedCallback {
                    info,
                    update_id: update_id.to_owned(),
                    link,
                },
            );
        }
    }

    /// Remembers which event a request has caused, if a link may refer to the request. Call this again when a buffered
    /// event receives its id.
    pub(crate) fn track_request_id(&mut self, event: &HistoryEvent) {
        let request_id = match &event.attributes {
            Some(Event::WorkflowExecutionOptionsUpdatedEventAttributes(options)) => {
                match options.workflow_update_options.first() {
                    Some(update) => Some(&update.attached_request_id),
                    None => Some(&options.attached_request_id),
                }
            }
            // Only signals and updates with links are remembered.
            _ if event.links.is_empty() => None,
            Some(Event::WorkflowExecutionSignaledEventAttributes(it)) => Some(&it.request_id),
            Some(Event::WorkflowExecutionUpdateAcceptedEventAttributes(it)) => it
                .accepted_request
                .as_ref()
                .map(|request| &request.request_id),
            _ => None,
        };
        if let Some(request_id) = request_id.filter(|id| !id.is_empty()) {
            self.request_events.insert(
                request_id.clone(),
                (event.event_type as u64, event.event_id),
            );
        }
    }
}
