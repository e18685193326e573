//! Operations that a client starts without a workflow. Each is a run with this hidden history:
//!
//! ```text
//! 1 WorkflowExecutionStarted, 2 NexusOperationScheduled, ..., MarkerRecorded, the event that closes the operation
//! ```
//!
//! The marker keeps the description of the attempts, which no other event contains.

use prost::Message;

use crate::api::command::ScheduleNexusOperationCommandAttributes;
use crate::api::common::WorkflowType;
use crate::api::enums::{
    IndexedValueType, NexusOperationCancellationState, NexusOperationExecutionStatus,
    PendingNexusOperationState, WorkflowExecutionStatus as Status,
};
use crate::api::failure::Failure;
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::nexus::{
    NexusOperationExecutionCancellationInfo, NexusOperationExecutionInfo,
    NexusOperationExecutionListInfo,
};
use crate::api::service::{self as rpc, describe_nexus_operation_execution_response::Outcome};
use crate::api::workflow::{PendingNexusOperationInfo, WorkflowExecutionInfo};
use crate::attributes::attribute_payload;
use crate::error::{ApiError, ApiResult};
use crate::keys::ExecutionKind;
use crate::machine::transition::WorkflowTransition;
use crate::nexus::failures::terminated_failure;
use crate::time::{duration, duration_ms, timestamp, unix_ms};

/// The id of the event that schedules the operation.
const SCHEDULED_ID: i64 = 2;
/// Takes the place of the workflow task that has issued a command, because a standalone operation has no such task.
const NO_WORKFLOW_TASK: i64 = 0;
/// The search attributes by which lists find an operation's endpoint and service.
const HIDDEN_ATTRIBUTES: [&str; 2] = ["Endpoint", "Service"];

/// Whether a request to cancel or terminate the operation must be applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    New,
    /// A request with the same id has already been applied.
    Repeated,
}

impl WorkflowTransition<'_> {
    pub fn start_standalone_operation(
        &mut self,
        request: rpc::StartNexusOperationExecutionRequest,
    ) -> ApiResult<rpc::StartNexusOperationExecutionResponse> {
        let mut attributes = request.search_attributes.unwrap_or_default();
        for (name, value) in HIDDEN_ATTRIBUTES
            .into_iter()
            .zip([&*request.endpoint, &*request.service])
        {
            attributes.indexed_fields.insert(
                name.to_owned(),
                attribute_payload(IndexedValueType::Keyword, value),
            );
        }

        let start = rpc::StartWorkflowExecutionRequest {
            workflow_type: Some(WorkflowType {
                name: request.operation.clone(),
            }),
            identity: request.identity,
            request_id: request.request_id,
            // The policies of operations have the same numbers as the first policies of workflows.
            workflow_id_reuse_policy: request.id_reuse_policy,
            // 2 is `UseExisting`, so no value can terminate an existing operation.
            workflow_id_conflict_policy: request.id_conflict_policy.min(2),
            search_attributes: Some(attributes),
            user_metadata: request.user_metadata,
            links: request.links,
            ..Default::default()
        };

        // Schedule the operation only if this has created a run.
        let runs_before = self.workflow.head.runs;
        let run_id = self.start(&start, None)?.run_id;
        let started = self.workflow.head.runs != runs_before;
        if started {
            let command = ScheduleNexusOperationCommandAttributes {
                endpoint: request.endpoint,
                service: request.service,
                operation: request.operation,
                input: request.input,
                nexus_header: request.nexus_header,
                schedule_to_close_timeout: request.schedule_to_close_timeout,
                schedule_to_start_timeout: request.schedule_to_start_timeout,
                start_to_close_timeout: request.start_to_close_timeout,
            };
            let scheduled = self.schedule_operation(command, NO_WORKFLOW_TASK)?;
            self.record(scheduled);
        }
        Ok(rpc::StartNexusOperationExecutionResponse { run_id, started })
    }

    /// Checks that the operation is running, and remembers the request.
    fn admit_operation_request(&mut self, run_id: &str, request_id: &str) -> ApiResult<Admission> {
        if self.knows_request(request_id) {
            return Ok(Admission::Repeated);
        }
        let any_first_run = "";
        self.check_running(run_id, any_first_run)?;
        self.record_request(request_id)?;
        Ok(Admission::New)
    }

    pub fn cancel_standalone_operation(
        &mut self,
        request: &rpc::RequestCancelNexusOperationExecutionRequest,
    ) -> ApiResult<()> {
        let request_id = format!("cancel {}", request.request_id);
        let admission = self.admit_operation_request(&request.run_id, &request_id)?;
        if admission == Admission::Repeated {
            return Ok(());
        }

        let Ok(cancel) = self.cancel_operation(SCHEDULED_ID, NO_WORKFLOW_TASK) else {
            return Err(ApiError::precondition("cancellation already requested"));
        };
        self.record(history::WorkflowExecutionCancelRequestedEventAttributes {
            cause: request.reason.clone(),
            ..Default::default()
        });
        self.record(cancel);
        Ok(())
    }

    pub fn terminate_standalone_operation(
        &mut self,
        request: &rpc::TerminateNexusOperationExecutionRequest,
    ) -> ApiResult<()> {
        let request_id = format!("terminate {}", request.request_id);
        let admission = self.admit_operation_request(&request.run_id, &request_id)?;
        if admission == Admission::New {
            let terminated = self.terminated_event(&request.reason, &request.identity);
            self.close_standalone_operation(Status::Terminated, terminated);
        }
        Ok(())
    }

    pub(super) fn close_standalone_operation(&mut self, status: Status, event: HistoryEvent) {
        let mut last = match self.workflow.operations.first_key_value() {
            Some((id, operation)) => operation.info(*id),
            None => PendingNexusOperationInfo::default(),
        };
        // This becomes the marker. A closed operation has no pending state, and no next attempt.
        last.state = PendingNexusOperationState::Unspecified as i32;
        last.next_attempt_schedule_time = None;
        self.close_standalone(status, event, last.encode_to_vec());
    }
}

/// Converts the description of a standalone operation's run to an entry of a list.
pub fn listed_operation(run: WorkflowExecutionInfo) -> NexusOperationExecutionListInfo {
    let status = match run.status() {
        Status::TimedOut => NexusOperationExecutionStatus::TimedOut.into(),
        // The other statuses have the same numbers.
        _ => run.status,
    };
    let execution = run.execution.unwrap_or_default();
    let mut attributes = run.search_attributes.unwrap_or_default();
    let [endpoint, service] = HIDDEN_ATTRIBUTES.map(|name| {
        let payload = attributes.indexed_fields.remove(name).unwrap_or_default();
        serde_json::from_slice::<String>(&payload.data).unwrap_or_default()
    });
    NexusOperationExecutionListInfo {
        operation_id: ExecutionKind::split(&execution.workflow_id).1.to_owned(),
        run_id: execution.run_id,
        endpoint,
        service,
        operation: run.r#type.unwrap_or_default().name,
        schedule_time: run.start_time,
        close_time: run.close_time,
        status,
        search_attributes: Some(attributes),
        state_transition_count: run.state_transition_count,
        execution_duration: run.execution_duration,
        state_size_bytes: run.history_size_bytes,
    }
}

/// Describes a standalone operation, given the description and all events of its run.
pub fn describe_operation(
    mut run: rpc::DescribeWorkflowExecutionResponse,
    events: Vec<HistoryEvent>,
    now_ms: u64,
) -> rpc::DescribeNexusOperationExecutionResponse {
    // Collect the fields that come from events. After the close, the marker replaces the pending operation.
    let mut info = NexusOperationExecutionInfo::default();
    let mut pending = run.pending_nexus_operations.pop();
    let mut input = None;
    let mut outcome = None;
    let mut reason = String::new();
    let cause = |failure: Option<Failure>| Some(Outcome::Failure(*failure?.cause?));
    for event in events {
        info.links.extend(event.links);
        let Some(attributes) = event.attributes else {
            continue;
        };

        match attributes {
            Event::WorkflowExecutionStartedEventAttributes(attributes) => {
                info.identity = attributes.identity;
                info.user_metadata = event.user_metadata;
            }
            Event::NexusOperationScheduledEventAttributes(attributes) => {
                input = attributes.input;
                info.request_id = attributes.request_id;
                info.nexus_header = attributes.nexus_header;
            }
            Event::WorkflowExecutionCancelRequestedEventAttributes(attributes) => {
                reason = attributes.cause
            }
            Event::MarkerRecordedEventAttributes(attributes) => {
                let payload = attributes
                    .details
                    .get("")
                    .and_then(|details| details.payloads.first());
                pending = payload.and_then(|payload| Message::decode(&payload.data[..]).ok());
            }
            Event::NexusOperationCompletedEventAttributes(attributes) => {
                outcome = Some(Outcome::Result(attributes.result.unwrap_or_default()));
            }
            Event::NexusOperationFailedEventAttributes(attributes) => {
                outcome = cause(attributes.failure)
            }
            Event::NexusOperationCanceledEventAttributes(attributes) => {
                outcome = cause(attributes.failure)
            }
            Event::NexusOperationTimedOutEventAttributes(attributes) => {
                outcome = cause(attributes.failure)
            }
            Event::WorkflowExecutionTerminatedEventAttributes(attributes) => {
                outcome = Some(Outcome::Failure(terminated_failure(
                    &attributes.reason,
                    attributes.identity,
                )));
            }
            _ => {}
        }
    }

    let mut listed = listed_operation(run.workflow_execution_info.unwrap_or_default());
    if listed.execution_duration.is_none() {
        let elapsed_ms = now_ms.saturating_sub(unix_ms(&listed.schedule_time));
        listed.execution_duration = duration(elapsed_ms);
    }
    let run_id = listed.run_id.clone();
    let info = Some(complete(info, listed, pending.unwrap_or_default(), reason));
    rpc::DescribeNexusOperationExecutionResponse {
        run_id,
        info,
        input,
        outcome,
        ..Default::default()
    }
}

/// The description of a workflow counts finished attempts. That of a standalone operation includes the current one.
fn current_attempt(finished: i32, is_scheduled: bool) -> i32 {
    finished.saturating_add(is_scheduled.into()).max(1)
}

/// Adds the fields that don't come from events to `info`. `reason` belongs to the request to cancel.
fn complete(
    info: NexusOperationExecutionInfo,
    listed: NexusOperationExecutionListInfo,
    pending: PendingNexusOperationInfo,
    reason: String,
) -> NexusOperationExecutionInfo {
    let mut expiration_time = None;
    if pending.schedule_to_close_timeout.is_some() {
        let total_ms = duration_ms(&pending.schedule_to_close_timeout);
        expiration_time = timestamp(unix_ms(&listed.schedule_time) + total_ms);
    }
    NexusOperationExecutionInfo {
        operation_id: listed.operation_id,
        run_id: listed.run_id,
        endpoint: listed.endpoint,
        service: listed.service,
        operation: listed.operation,
        status: listed.status,
        schedule_time: listed.schedule_time,
        expiration_time,
        close_time: listed.close_time,
        execution_duration: listed.execution_duration,
        state_transition_count: listed.state_transition_count,
        state_size_bytes: listed.state_size_bytes,
        search_attributes: listed.search_attributes,
        state: pending.state,
        operation_token: pending.operation_token,
        schedule_to_close_timeout: pending.schedule_to_close_timeout,
        schedule_to_start_timeout: pending.schedule_to_start_timeout,
        start_to_close_timeout: pending.start_to_close_timeout,
        attempt: current_attempt(
            pending.attempt,
            pending.state == PendingNexusOperationState::Scheduled as i32,
        ),
        last_attempt_complete_time: pending.last_attempt_complete_time,
        last_attempt_failure: pending.last_attempt_failure,
        next_attempt_schedule_time: pending.next_attempt_schedule_time,
        cancellation_info: pending.cancellation_info.map(|cancellation| {
            NexusOperationExecutionCancellationInfo {
                requested_time: cancellation.requested_time,
                state: cancellation.state,
                attempt: current_attempt(
                    cancellation.attempt,
                    cancellation.state == NexusOperationCancellationState::Scheduled as i32,
                ),
                last_attempt_complete_time: cancellation.last_attempt_complete_time,
                last_attempt_failure: cancellation.last_attempt_failure,
                next_attempt_schedule_time: cancellation.next_attempt_schedule_time,
                blocked_reason: cancellation.blocked_reason,
                reason,
            }
        }),
        ..info
    }
}
