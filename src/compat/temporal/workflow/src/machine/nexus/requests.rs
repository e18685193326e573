//! The caller's side of Nexus operations: gives requests to handlers, and applies answers, callbacks and timeouts.
//!
//! An operation has one request at a time: first the one that starts it, and later perhaps one that cancels it. Each
//! attempt of a request goes through these phases:
//!
//! ```text
//! Resolving ── endpoint found ──> Ready ── a worker takes it ──> Running ── answer ──> Idle, or closed
//!     ^                                                             │ retryable failure
//!     └──────────────────────────── BackingOff <────────────────────┘
//! ```
//!
//! An `Idle` operation has started, and waits for the callback with its outcome. Here, `id` is the id of the event that
//! has scheduled the operation.
//!
//! An *endpoint* is the name under which a workflow calls a *handler*: the workers of a task queue, possibly in another
//! namespace. This crate does no I/O, so it can't look an endpoint up itself. It puts a *message* into the workflow's
//! *outbox*. The engine executes the message, and passes the result to one of the `confirm_` methods. The key of such a
//! message is the number of the run and the operation's `id`.
//!
//! The engine calls these methods for an operation whose handler starts a workflow:
//!
//! ```text
//! confirm_endpoint    the message `FindEndpoint` has found the handler's queue   Ready
//! start_nexus_task    a worker of the handler takes the request                  Running
//! answer_nexus_task   the worker answers that the operation has started          Idle
//! receive_callback    the handler's workflow has ended                           closed
//! ```
//!
//! A *standalone* operation is an execution of its own, and doesn't belong to a workflow.

use std::collections::HashMap;

use crate::api::common::Link;
use crate::api::enums::WorkflowExecutionStatus as Status;
use crate::api::failure::{Failure, NexusOperationFailureInfo, failure::FailureInfo};
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::nexus::{self, request};
use crate::api::service::PollNexusTaskQueueResponse;
use crate::error::{ApiCode, ApiError, ApiResult};
use crate::keys::ExecutionKind;
use crate::limits::MAX_LAST_FAILURE_BYTES;
use crate::machine::retry::{cut_causes, limited, timeout_failure};
use crate::machine::state::{MessageKey, WorkflowTaskId};
use crate::machine::transition::WorkflowTransition;
use crate::nexus::answer::{NexusAnswer, NexusOutcome};
use crate::nexus::callback::{CALLBACK_URL, CallbackAddress};
use crate::nexus::failures::{failure, handler_failure, is_retryable};
use crate::nexus::links::caller_url;
use crate::nexus::operation::{CallbackReceiver, NexusPhase, NexusTarget, PendingOperation};
use crate::observation::MetricEvent;
use crate::proto::Proto;
use crate::time::{earlier, optional_ms, timestamp};
use crate::token::{TokenTask, WorkerToken};
use crate::tuning::{ANSWER_MARGIN_MS, NEXUS_REQUEST_TIMEOUT_MS};

impl WorkflowTransition<'_> {
    /// Removes an operation's message from the outbox. Returns whether its result must be applied. That is false if the
    /// message has already been confirmed, or if it comes from an earlier run, whose `id` means nothing in the latest one.
    fn take_message(&mut self, key: MessageKey) -> bool {
        let (run_number, _) = key;
        self.workflow.outbox.remove(&key).is_some() && run_number == self.workflow.head.runs
    }

    /// Applies the result of the message `FindEndpoint`. It is a failure if the endpoint is missing or refuses the caller.
    pub fn confirm_endpoint(&mut self, key: MessageKey, target: Result<&NexusTarget, &Failure>) {
        let is_awaited = self.take_message(key);
        if !is_awaited {
            return;
        }
        let (_, id) = key;
        let Some(operation) = self.workflow.operations.get_mut(&id) else {
            return;
        };

        // The handler's namespace may send the callback, even if the operation no longer waits for this lookup.
        if let Ok(target) = target {
            operation.allow_namespace(&target.namespace);
        }
        if operation.phase != NexusPhase::Resolving {
            return;
        }

        match target {
            Ok(target) => {
                operation.target.clone_from(target);
                self.workflow.set_phase(id, NexusPhase::Ready, self.now_ms);
            }
            Err(failure) => self.fail_request(id, failure.clone()),
        }
    }

    /// Applies the result of the message `SignalWithStart`. This is the only operation of the endpoint
    /// `__temporal_system`, which has no workers: the engine executes the operation itself, and provides the answer.
    pub fn confirm_system_operation(&mut self, key: MessageKey, answer: NexusAnswer) {
        let (_, id) = key;
        let is_awaited = self.take_message(key);
        if is_awaited {
            self.apply_answer(id, answer);
        }
    }

    /// Gives an operation's request to a worker. Returns `None` if it isn't ready. The caller must add the input.
    pub fn start_nexus_task(&mut self, scheduled_id: i64) -> Option<PollNexusTaskQueueResponse> {
        if self.workflow.operations.get(&scheduled_id)?.phase != NexusPhase::Ready {
            return None;
        }

        self.observe_start(WorkflowTaskId::Nexus(scheduled_id));
        let operation = self.workflow.operations.get_mut(&scheduled_id)?;
        let scheduled_time = timestamp(operation.phase_ms);
        operation.phase = NexusPhase::Running;
        operation.phase_ms = self.now_ms;
        operation.dispatches += 1;
        let operation = self.workflow.operations.get(&scheduled_id)?;

        let request = nexus::Request {
            header: self.request_header(operation),
            scheduled_time,
            capabilities: Some(request::Capabilities {
                temporal_failure_responses: true,
            }),
            endpoint: operation.scheduled.endpoint.clone(),
            variant: Some(self.request_of(scheduled_id, operation)),
        };
        let task_token = self.token(TokenTask::Nexus {
            scheduled_id,
            dispatch: operation.dispatches,
        });
        Some(PollNexusTaskQueueResponse {
            task_token,
            request: Some(request),
            ..Default::default()
        })
    }

    /// Returns the headers of a request. They tell the handler how much time this request has left, and how much the whole
    /// operation has.
    fn request_header(&self, operation: &PendingOperation) -> HashMap<String, String> {
        let scheduled = &operation.scheduled;
        let mut header = scheduled.nexus_header.clone();
        let left_ms = |due_ms: u64| due_ms.saturating_sub(self.now_ms).max(1);

        let mut request_ms = NEXUS_REQUEST_TIMEOUT_MS - ANSWER_MARGIN_MS;
        if let Some((due_ms, _)) = operation.timeout() {
            request_ms = request_ms.min(left_ms(due_ms));
        }
        header.insert("request-timeout".to_owned(), format!("{request_ms}ms"));

        let total_ms = optional_ms(&scheduled.schedule_to_close_timeout);
        let total_left_ms = total_ms.map(|ms| left_ms(operation.scheduled_ms + ms));
        let after_start_ms = optional_ms(&scheduled.start_to_close_timeout);
        if operation.started_ms.is_none()
            && let Some(ms) = earlier(total_left_ms, after_start_ms)
        {
            header
                .entry("operation-timeout".to_owned())
                .or_insert_with(|| format!("{ms}ms"));
        }
        header
    }

    /// Returns the request that starts an operation, or cancels it if it has started.
    #[expect(deprecated, reason = "older SDKs read `operation_id`")]
    fn request_of(&self, scheduled_id: i64, pending: &PendingOperation) -> request::Variant {
        let service = pending.scheduled.service.clone();
        let operation = pending.scheduled.operation.clone();
        if pending.started_ms.is_some() {
            let operation_id = pending.token.clone();
            let operation_token = pending.token.clone();
            let cancel = nexus::CancelOperationRequest {
                service,
                operation,
                operation_id,
                operation_token,
            };
            return request::Variant::CancelOperation(cancel);
        }

        let caller = self.workflow.name.clone();
        let request_id = pending.scheduled.request_id.clone();
        request::Variant::StartOperation(nexus::StartOperationRequest {
            service,
            operation,
            request_id: request_id.clone(),
            links: vec![caller_url(&caller, &self.run().id, scheduled_id)],
            callback: CALLBACK_URL.to_owned(),
            callback_header: CallbackAddress { caller, request_id }.header(),
            payload: None,
        })
    }

    /// Returns the operation whose running request has this token. If `namespace` is given, the request must have
    /// been sent there. All cases have the same error, which reveals nothing about the caller's namespace.
    fn operation_of(&self, token: &WorkerToken, namespace: Option<&str>) -> ApiResult<i64> {
        if let TokenTask::Nexus {
            scheduled_id,
            dispatch,
        } = token.task
            && let Some(operation) = self.workflow.operations.get(&scheduled_id)
            && token.run_id == self.run().id
            && operation.phase == NexusPhase::Running
            && operation.dispatches == dispatch
            && namespace.is_none_or(|namespace| namespace == operation.target.namespace)
            && operation
                .timeout()
                .is_none_or(|(due_ms, _)| self.now_ms < due_ms)
        {
            return Ok(scheduled_id);
        }

        Err(ApiError::not_found(
            "Nexus task not found or already expired",
        ))
    }

    /// Makes a request ready again, because it didn't reach its worker.
    pub(crate) fn return_nexus_task(&mut self, token: &WorkerToken) -> ApiResult<()> {
        let id = self.operation_of(token, None)?;
        self.workflow.set_phase(id, NexusPhase::Ready, self.now_ms);
        Ok(())
    }

    /// Applies the answer of a worker that may write to `namespace`.
    pub fn answer_nexus_task(
        &mut self,
        token: &WorkerToken,
        namespace: &str,
        answer: NexusAnswer,
    ) -> ApiResult<()> {
        let id = self.operation_of(token, Some(namespace))?;
        self.apply_answer(id, answer);
        Ok(())
    }

    /// If the current request of an operation cancels it, returns the id of the event that has asked for this.
    fn cancel_event_id(&self, id: i64) -> Option<i64> {
        let operation = self.workflow.operations.get(&id)?;
        match operation.cancel_event {
            Some((event_id, _)) if operation.started_ms.is_some() => Some(event_id),
            _ => None,
        }
    }

    /// Applies a handler's answer. It must fit the request, which either starts the operation or cancels it.
    fn apply_answer(&mut self, id: i64, answer: NexusAnswer) {
        // The second element is `None` if the request starts the operation, and `Some` if it cancels it.
        match (answer, self.cancel_event_id(id)) {
            (NexusAnswer::HandlerFailed(failure), _) => self.fail_request(id, *failure),
            (NexusAnswer::Started(token, links), None) => {
                self.record_operation_start(id, token, links);
                self.schedule_task();
            }
            (NexusAnswer::Finished(outcome, links), None) => {
                self.end_nexus_attempt(id, None);
                self.close_operation(id, outcome, links);
            }
            (NexusAnswer::CancelAccepted, Some(requested_event_id)) => {
                self.end_nexus_attempt(id, None);
                let completed = self.event(
                    history::NexusOperationCancelRequestCompletedEventAttributes {
                        requested_event_id,
                        scheduled_event_id: id,
                        workflow_task_completed_event_id: 0,
                    },
                );
                self.notify(HistoryEvent {
                    worker_may_ignore: true,
                    ..completed
                });
            }
            _ => self.fail_request(
                id,
                handler_failure("INTERNAL", "the response doesn't match the request"),
            ),
        }
    }

    /// Counts a finished attempt of the current request, and remembers its failure.
    fn end_nexus_attempt(&mut self, id: i64, failure: Option<&Failure>) {
        let Some(operation) = self.workflow.operations.get_mut(&id) else {
            return;
        };
        let attempts = operation.attempts_mut();
        attempts.count = attempts.count.saturating_add(1);
        attempts.last_ms = Some(self.now_ms);
        attempts.last_failure =
            failure.map(|failure| Proto(limited(failure, MAX_LAST_FAILURE_BYTES)));
    }

    /// Ends an attempt with a failure. Retries if possible. Otherwise, the cancellation or the operation fails.
    fn fail_request(&mut self, id: i64, mut failure: Failure) {
        self.observe(WorkflowTaskId::Nexus(id), MetricEvent::TaskFailed);
        cut_causes(&mut failure);
        self.end_nexus_attempt(id, Some(&failure));
        if is_retryable(&failure) {
            self.workflow
                .set_phase(id, NexusPhase::BackingOff, self.now_ms);
        } else if let Some(requested_event_id) = self.cancel_event_id(id) {
            let failed = self.event(history::NexusOperationCancelRequestFailedEventAttributes {
                requested_event_id,
                scheduled_event_id: id,
                workflow_task_completed_event_id: 0,
                failure: Some(failure),
            });
            self.notify(HistoryEvent {
                worker_may_ignore: true,
                ..failed
            });
        } else {
            self.close_operation(id, NexusOutcome::failed(failure), Vec::new());
        }
    }

    /// Records the start of an operation, unless it is known already.
    #[expect(deprecated, reason = "older SDKs read `operation_id`")]
    fn record_operation_start(&mut self, id: i64, token: String, links: Vec<Link>) {
        let operation = match self.workflow.operations.get(&id) {
            Some(operation) if operation.started_ms.is_none() => operation,
            _ => return,
        };
        let started = self.event(history::NexusOperationStartedEventAttributes {
            scheduled_event_id: id,
            request_id: operation.scheduled.request_id.clone(),
            operation_id: token.clone(),
            operation_token: token,
        });
        self.end_nexus_attempt(id, None);
        self.deliver(HistoryEvent { links, ..started });
    }

    /// Completes an operation with the outcome of a run in `namespace`.
    pub fn receive_callback(
        &mut self,
        namespace: &str,
        receiver: &CallbackReceiver,
        outcome: NexusOutcome,
    ) -> ApiResult<()> {
        let request_id = receiver.address.as_ref().map(|address| &address.request_id);
        let not_found = || ApiError::not_found("operation not found");
        let mut operations = self.workflow.operations.iter();
        let (&id, operation) = operations
            .find(|(_, operation)| Some(&operation.scheduled.request_id) == request_id)
            .ok_or_else(not_found)?;

        // Only a namespace in which the operation may be handled can complete it.
        let handlers = &operation.handler_namespaces;
        if !handlers.iter().any(|allowed| allowed == namespace) {
            // Directly after a reset, the namespace of the handler may still be unknown, because the new run's message
            // `FindEndpoint` is still in the outbox. The callback may then be valid, so it must not be rejected for good.
            let lookup_key = (self.workflow.head.runs, id);
            if self.workflow.outbox.contains_key(&lookup_key) {
                let message = "the operation is looking up its endpoint: retry";
                return Err(ApiError::new(ApiCode::Unavailable, message));
            }
            return Err(not_found());
        }

        // The callback can arrive before the answer to the request that started the operation.
        let links = vec![receiver.link.0.clone()];
        self.record_operation_start(id, receiver.token.clone(), links);
        self.close_operation(id, outcome, Vec::new());
        Ok(())
    }

    fn close_operation(&mut self, id: i64, outcome: NexusOutcome, links: Vec<Link>) {
        let Some(operation) = self.workflow.operations.get(&id) else {
            return;
        };
        let (status, closed) = close_event(id, operation, outcome);
        let event = HistoryEvent {
            links,
            ..self.event(closed)
        };
        if self.workflow.name.kind() == ExecutionKind::NexusOperation {
            self.close_standalone_operation(status, event);
        } else {
            self.notify(event);
        }
    }

    /// Applies the timeout of an operation or of its request, or begins the attempt that is due. Must only be called
    /// once the operation's `due_ms` has passed: if the operation hasn't timed out, its current phase has expired.
    pub(crate) fn tick_operation(&mut self, id: i64) {
        let Some(operation) = self.workflow.operations.get(&id) else {
            return;
        };
        if let Some((due_ms, kind)) = operation.timeout()
            && due_ms <= self.now_ms
        {
            let cause = Failure {
                source: String::new(),
                ..timeout_failure("operation timed out", kind, None)
            };
            let outcome = NexusOutcome::TimedOut(Box::new(Proto(cause)));
            return self.close_operation(id, outcome, Vec::new());
        }

        let unanswered = handler_failure("UPSTREAM_TIMEOUT", "upstream timeout");
        match operation.phase {
            NexusPhase::Running => self.fail_request(id, unanswered),
            // No worker has taken the request. The endpoint may have changed meanwhile.
            NexusPhase::Ready => {
                self.end_nexus_attempt(id, Some(&unanswered));
                self.workflow.find_endpoint(id);
            }
            // The backoff has ended. `Resolving` and `Idle` never expire.
            _ => self.workflow.find_endpoint(id),
        }
    }
}

/// Returns the event that closes an operation, and the status that it gives to a standalone operation.
#[expect(deprecated, reason = "older SDKs read `operation_id`")]
fn close_event(
    scheduled_event_id: i64,
    operation: &PendingOperation,
    outcome: NexusOutcome,
) -> (Status, Event) {
    let scheduled = &operation.scheduled;
    let request_id = operation.scheduled.request_id.clone();
    let wrap = |mut cause: Failure| {
        cut_causes(&mut cause);
        let info = FailureInfo::NexusOperationExecutionFailureInfo(NexusOperationFailureInfo {
            scheduled_event_id,
            endpoint: scheduled.endpoint.clone(),
            service: scheduled.service.clone(),
            operation: scheduled.operation.clone(),
            operation_id: operation.token.clone(),
            operation_token: operation.token.clone(),
        });
        Some(Failure {
            cause: Some(Box::new(cause)),
            ..failure("nexus operation completed unsuccessfully", info)
        })
    };
    match outcome {
        NexusOutcome::Completed(result) => {
            let event = history::NexusOperationCompletedEventAttributes {
                scheduled_event_id,
                request_id,
                result: result.map(|payload| payload.0),
            };
            (Status::Completed, event.into())
        }
        NexusOutcome::Failed(cause) => {
            let event = history::NexusOperationFailedEventAttributes {
                scheduled_event_id,
                request_id,
                failure: wrap(cause.0),
            };
            (Status::Failed, event.into())
        }
        NexusOutcome::Canceled(cause) => {
            let event = history::NexusOperationCanceledEventAttributes {
                scheduled_event_id,
                request_id,
                failure: wrap(cause.0),
            };
            (Status::Canceled, event.into())
        }
        NexusOutcome::TimedOut(cause) => {
            let event = history::NexusOperationTimedOutEventAttributes {
                scheduled_event_id,
                request_id,
                failure: wrap(cause.0),
            };
            (Status::TimedOut, event.into())
        }
    }
}
