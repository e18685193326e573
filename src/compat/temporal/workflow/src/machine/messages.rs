//! Messages between workflows, which may be in different shards.
//!
//! This is a [transactional outbox] without a message broker: the sender's engine delivers the messages
//! itself.
//!
//! ```text
//! sender     stores the message in its outbox, together with the event that causes it
//! receiver   `receive`: applies the message, unless it has done so before
//! sender     `confirm`: removes the message, and records the outcome
//! ```
//!
//! A child sends `ChildClosed` to its parent when it closes. A run that was rebuilt by a reset or an import may have
//! missed this message. So it sends `AskChild` to each started child, and the engine answers it instead of `receive`:
//!
//! ```text
//! parent     sends `AskChild`
//! engine     reads the child's last event from its history; does nothing more if the child is still open
//! engine     `child_result`: builds a `ChildClosed`, unless the child has closed before `since_ms`
//! parent     `receive`: records the child's end
//! ```
//!
//! Every message names its sender in `from`. Despite its type `ParentRun`, this can be any run, including a child.
//! `from.initiated_id` is the sender's event that has caused the message. In a child's message to its parent, it is the
//! parent's event that has initiated the child.
//!
//! Both sides add events to their own history with `deliver`. `notify` does the same, and also schedules a workflow task,
//! so that the workflow's code sees the event.
//!
//! [transactional outbox]: https://microservices.io/patterns/data/transactional-outbox.html

use super::requests::ChildOrigin;
use super::state::{MessageBody, MessageKey, OutboxMessage, ParentRun};
use super::tasks::SERVER_IDENTITY;
use super::transition::WorkflowTransition;
use crate::api::common::{Header, WorkflowType};
use crate::api::enums::{
    CancelExternalWorkflowExecutionFailedCause as CancelCause,
    SignalExternalWorkflowExecutionFailedCause as SignalCause,
    StartChildWorkflowExecutionFailedCause as StartCause,
};
use crate::api::execution;
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::error::{ApiCode, ApiError, ApiResult};
use crate::namespace::namespace_id;
use crate::nexus::operation::NexusMessage;
use crate::proto::Proto;

/// The receiver's answer to a message. For a started child, it contains the id of the child's first run.
pub type MessageReceipt = ApiResult<String>;

impl OutboxMessage {
    /// Returns the body of a Nexus message. Each kind has its own function for its result, and `confirm` ignores them.
    pub fn nexus(&self) -> Option<&NexusMessage> {
        if let MessageBody::Nexus(message) = &self.body {
            Some(message)
        } else {
            None
        }
    }

    /// If the message asks for the result of a child, returns the child's first run and the earliest time of a result.
    pub fn asked_child(&self) -> Option<(&str, u64)> {
        let MessageBody::AskChild {
            first_run_id,
            since_ms,
        } = &self.body
        else {
            return None;
        };
        Some((first_run_id.as_str(), *since_ms))
    }

    /// If the message starts a child, returns the child's header.
    fn child_header(&self) -> Option<Header> {
        match &self.body {
            MessageBody::StartChild { request, .. }
            | MessageBody::StartVersionedChild { request, .. } => request.header.clone(),
            _ => None,
        }
    }

    /// Returns the answer to this message for a child whose last run `run_id` has closed with `event`.
    pub fn child_result(&self, first_run_id: &str, run_id: String, event: HistoryEvent) -> Self {
        let from = ParentRun {
            workflow_id: self.to.clone(),
            run_id,
            initiated_id: self.from.initiated_id,
        };
        let body = MessageBody::ChildClosed {
            parent_run_id: self.from.run_id.clone(),
            first_run_id: first_run_id.to_owned(),
            event: Box::new(Proto(event)),
        };
        Self {
            to: self.from.workflow_id.clone(),
            from,
            body,
        }
    }
}

impl WorkflowTransition<'_> {
    /// Applies a message from another workflow. A repeated message has no further effect.
    pub fn receive(&mut self, message: &OutboxMessage) -> MessageReceipt {
        let from = &message.from;
        match &message.body {
            MessageBody::StartChild { request, root }
            | MessageBody::StartVersionedChild { request, root, .. } => {
                let versions = match &message.body {
                    MessageBody::StartVersionedChild { versions, .. } => Some(&**versions),
                    _ => None,
                };
                if !self.is_repeated_start(request) {
                    let parent = ChildOrigin {
                        run: from,
                        root: &root.0,
                        versions,
                    };
                    self.begin_chain(request, Some(parent))?;
                    self.schedule_task();
                }
                return Ok(self.run().first_id.clone());
            }
            MessageBody::Signal {
                run_id,
                child_only,
                signal,
            } => {
                self.check_sender(from, *child_only)?;
                let signal = history::WorkflowExecutionSignaledEventAttributes {
                    identity: SERVER_IDENTITY.to_owned(),
                    // This id lets the receiver recognize a repeated delivery.
                    request_id: format!("{}/{}", from.run_id, from.initiated_id),
                    external_workflow_execution: from.execution(),
                    ..signal.0.clone()
                };
                self.add_signal(run_id, signal, Vec::new())?;
            }
            MessageBody::Cancel {
                run_id,
                child_only,
                reason,
            } => {
                self.check_sender(from, *child_only)?;
                self.add_cancel_request(run_id, "", self.cancel_event(from, reason))?;
            }
            MessageBody::ParentClosed {
                first_run_id,
                terminates,
            } => {
                // The id may have been reused by a workflow that is not this parent's child.
                let run = self.run();
                let is_child = run.is_running()
                    && (run.parent.as_ref() == Some(from) || run.first_id == *first_run_id);
                if is_child && *terminates {
                    self.force_terminate("by parent close policy");
                } else if is_child {
                    self.add_cancel_request("", "", self.cancel_event(from, ""))?;
                }
            }
            MessageBody::ChildClosed {
                parent_run_id,
                first_run_id,
                event,
            } => {
                self.close_child(from, parent_run_id, first_run_id, event);
            }
            MessageBody::AskChild { .. } | MessageBody::Nexus(_) => {}
        }
        Ok(String::new())
    }

    /// A workflow can't send messages to itself, and a message for a child must not reach another workflow with its id.
    fn check_sender(&self, from: &ParentRun, child_only: bool) -> ApiResult<()> {
        let is_parent = self
            .run()
            .parent
            .as_ref()
            .is_some_and(|parent| parent.workflow_id == from.workflow_id);
        let is_allowed = from.workflow_id != self.workflow.name.id && (is_parent || !child_only);
        require!(is_allowed, not_found, "workflow execution not found")
    }

    fn cancel_event(&self, from: &ParentRun, reason: &str) -> HistoryEvent {
        self.event(history::WorkflowExecutionCancelRequestedEventAttributes {
            cause: reason.to_owned(),
            external_initiated_event_id: from.initiated_id,
            external_workflow_execution: from.execution(),
            identity: SERVER_IDENTITY.to_owned(),
        })
    }

    /// Records the start of a child, unless it is known already.
    fn record_child_start(
        &mut self,
        initiated_event_id: i64,
        run_id: &str,
        header: Option<Header>,
    ) {
        let child = match self.workflow.children.get(&initiated_event_id) {
            Some(child) if child.run_id.is_empty() => child,
            _ => return,
        };

        let namespace = self.workflow.name.namespace.clone();
        self.deliver(
            self.event(history::ChildWorkflowExecutionStartedEventAttributes {
                namespace_id: namespace_id(&namespace),
                namespace,
                initiated_event_id,
                workflow_execution: execution(&child.workflow_id, run_id),
                workflow_type: Some(WorkflowType {
                    name: child.type_name.clone(),
                }),
                header,
            }),
        );
    }

    /// Records that a child has closed with `event`, unless the run doesn't wait for this child.
    fn close_child(
        &mut self,
        from: &ParentRun,
        parent_run_id: &str,
        first_run_id: &str,
        event: &HistoryEvent,
    ) {
        let initiated_event_id = from.initiated_id;
        let Some(pending) = self.workflow.children.get(&initiated_event_id) else {
            return;
        };

        // Check that the message comes from the pending child. If the parent knows the child's first run, that id decides.
        // `parent_run_id` can't be used then: after a reset of the parent, the child still names the parent's old run.
        // If the child's start is not confirmed yet, its run id is unknown, and it must name the parent's current run.
        let is_same_child = pending.run_id == first_run_id;
        let is_unconfirmed_child = pending.run_id.is_empty() && self.run().id == parent_run_id;
        if !is_same_child && !is_unconfirmed_child {
            return;
        }

        // This message can arrive before the reply to the message that started the child. The history needs the child's
        // start before its end, so record the start now. Its header is in that message, which is still in the outbox.
        // The key there is the number of the run, and the id of the initiating event.
        let start = self
            .workflow
            .outbox
            .get(&(self.workflow.head.runs, initiated_event_id));
        let header = start.and_then(OutboxMessage::child_header);
        self.record_child_start(initiated_event_id, first_run_id, header);
        let Some(child) = self.workflow.children.get(&initiated_event_id) else {
            return;
        };

        // Convert the child's last event to the parent's event. All kinds share these fields.
        let namespace = self.workflow.name.namespace.clone();
        let started_event_id = child.started_id;
        let namespace_id = namespace_id(&namespace);
        let workflow_execution = from.execution();
        let workflow_type = Some(WorkflowType {
            name: child.type_name.clone(),
        });
        macro_rules! closed {
            ($kind:ident { $($field:ident: $value:expr),* }) => {
                Event::from(history::$kind {
                    namespace, namespace_id, workflow_execution, workflow_type, initiated_event_id, started_event_id,
                    $($field: $value),*
                })
            };
        }
        let closed = match event.attributes.clone() {
            Some(Event::WorkflowExecutionCompletedEventAttributes(completed)) => {
                closed!(ChildWorkflowExecutionCompletedEventAttributes {
                    result: completed.result
                })
            }
            Some(Event::WorkflowExecutionFailedEventAttributes(failed)) => {
                closed!(ChildWorkflowExecutionFailedEventAttributes {
                    failure: failed.failure,
                    retry_state: failed.retry_state
                })
            }
            Some(Event::WorkflowExecutionCanceledEventAttributes(canceled)) => {
                closed!(ChildWorkflowExecutionCanceledEventAttributes {
                    details: canceled.details
                })
            }
            Some(Event::WorkflowExecutionTimedOutEventAttributes(timed_out)) => {
                closed!(ChildWorkflowExecutionTimedOutEventAttributes {
                    retry_state: timed_out.retry_state
                })
            }
            _ => closed!(ChildWorkflowExecutionTerminatedEventAttributes {}),
        };
        self.notify(self.event(closed));
    }

    /// Removes a delivered message from the outbox, and records its outcome. `message` is what was delivered.
    pub fn confirm(&mut self, key: MessageKey, message: &OutboxMessage, receipt: &MessageReceipt) {
        // Ignore a repeated confirmation, and one for another message that had the same key.
        let Some(stored) = self.workflow.outbox.get(&key) else {
            return;
        };
        if stored.from != message.from || stored.nexus().is_some() {
            return;
        }
        self.workflow.outbox.remove(&key);

        // Only the run that has sent the message records an outcome, and only while it is open.
        if message.from.run_id != self.run().id || !self.run().is_running() {
            return;
        }

        let starts_child = matches!(
            message.body,
            MessageBody::StartChild { .. } | MessageBody::StartVersionedChild { .. }
        );
        if starts_child && let Ok(run_id) = receipt {
            self.record_child_start(message.from.initiated_id, run_id, message.child_header());
            self.schedule_task();
            return;
        }

        let error = receipt.as_ref().err();
        if let Some(outcome) = outcome(&self.workflow.name.namespace, message, error) {
            self.notify(self.event(outcome));
        }
    }
}

/// Returns the event that tells the sender's code about the outcome of a message.
#[allow(
    clippy::needless_update,
    reason = "only some of the events have further fields"
)]
fn outcome(namespace: &str, message: &OutboxMessage, error: Option<&ApiError>) -> Option<Event> {
    let namespace_id = namespace_id(namespace);
    let namespace = namespace.to_owned();
    let initiated_event_id = message.from.initiated_id;

    // Builds an event from the fields that all outcomes share, and further ones.
    macro_rules! event {
        ($kind:ident { $($field:ident: $value:expr),* }) => {
            Some(history::$kind { namespace, namespace_id, initiated_event_id, $($field: $value,)* ..Default::default() }.into())
        };
    }
    let target = |run_id| execution(&message.to, run_id);
    // `error` is `None` if the message was applied. `confirm` has handled the successful start of a child.
    match (&message.body, error) {
        (
            MessageBody::StartChild { request, .. }
            | MessageBody::StartVersionedChild { request, .. },
            _,
        ) => {
            let is_unknown_version = request.versioning_override.is_some()
                && error.is_some_and(|error| error.code == ApiCode::FailedPrecondition);
            let cause = if is_unknown_version {
                StartCause::InvalidVersioningOverride
            } else {
                StartCause::WorkflowAlreadyExists
            };
            event!(StartChildWorkflowExecutionFailedEventAttributes {
                workflow_id: message.to.clone(),
                workflow_type: request.workflow_type.clone(),
                cause: cause.into()
            })
        }
        (MessageBody::Signal { run_id, .. }, None) => {
            event!(ExternalWorkflowExecutionSignaledEventAttributes {
                workflow_execution: target(run_id)
            })
        }
        (MessageBody::Signal { run_id, .. }, Some(error)) => {
            let is_full = error.code == ApiCode::InvalidArgument;
            let cause = if is_full {
                SignalCause::SignalCountLimitExceeded
            } else {
                SignalCause::ExternalWorkflowExecutionNotFound
            };
            event!(SignalExternalWorkflowExecutionFailedEventAttributes {
                workflow_execution: target(run_id),
                cause: cause.into()
            })
        }
        (MessageBody::Cancel { run_id, .. }, None) => {
            event!(ExternalWorkflowExecutionCancelRequestedEventAttributes {
                workflow_execution: target(run_id)
            })
        }
        (MessageBody::Cancel { run_id, .. }, Some(_)) => {
            event!(
                RequestCancelExternalWorkflowExecutionFailedEventAttributes {
                    workflow_execution: target(run_id),
                    cause: CancelCause::ExternalWorkflowExecutionNotFound.into()
                }
            )
        }
        (MessageBody::ParentClosed { .. } | MessageBody::ChildClosed { .. }, _) => None,
        (MessageBody::AskChild { .. } | MessageBody::Nexus(_), _) => None,
    }
}
