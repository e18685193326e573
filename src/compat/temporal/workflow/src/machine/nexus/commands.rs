//! The commands that schedule and cancel an operation.

use super::tracking::{closed_operation, operation_result};
use crate::api::Duration;
use crate::api::command::ScheduleNexusOperationCommandAttributes;
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::limits::MAX_NEXUS_HEADER_BYTES;
use crate::machine::closing::capped;
use crate::machine::transition::WorkflowTransition;
use crate::nexus::callback::lowercase;
use crate::nexus::endpoint::SYSTEM_ENDPOINT;
use crate::nexus::operation::ENDPOINT_ID_HEADER;
use crate::time::{duration, duration_ms};

/// The service and the name of the only operation of the *system endpoint*, which the server handles itself.
const SYSTEM_OPERATION: (&str, &str) = (
    "temporal.api.workflowservice.v1.WorkflowService",
    "SignalWithStartWorkflowExecution",
);

impl WorkflowTransition<'_> {
    pub(crate) fn schedule_operation(
        &mut self,
        mut attributes: ScheduleNexusOperationCommandAttributes,
        task_id: i64,
    ) -> ApiResult<Event> {
        checks::length("Endpoint", &attributes.endpoint)?;
        checks::length("Service", &attributes.service)?;
        checks::length("Operation", &attributes.operation)?;

        // The API has looked up the endpoint, and passes its id in a header.
        let endpoint_id = attributes
            .nexus_header
            .remove(ENDPOINT_ID_HEADER)
            .unwrap_or_default();
        if attributes.endpoint == SYSTEM_ENDPOINT {
            let is_known = (&*attributes.service, &*attributes.operation) == SYSTEM_OPERATION;
            require!(
                is_known,
                "the system endpoint only has the operation SignalWithStartWorkflowExecution"
            )?;
        } else if endpoint_id.is_empty() {
            return Err(ApiError::invalid(format!(
                "endpoint {:?} not found",
                attributes.endpoint
            )));
        }

        let nexus_header = lowercase(attributes.nexus_header);
        let header_bytes: usize = nexus_header
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        require!(
            header_bytes <= MAX_NEXUS_HEADER_BYTES,
            "NexusHeader exceeds size limit"
        )?;
        require!(
            !nexus_header.contains_key("request-timeout"),
            "NexusHeader contains a disallowed header key: \"request-timeout\"",
        )?;
        for timeout in [
            attributes.schedule_to_close_timeout,
            attributes.schedule_to_start_timeout,
            attributes.start_to_close_timeout,
        ] {
            checks::not_negative("operation timeout", &timeout)?;
        }

        // The run's timeout limits the total time of the operation, and that limits the other two timeouts.
        let total_ms = capped(
            duration_ms(&attributes.schedule_to_close_timeout),
            self.run().run_timeout_ms.unwrap_or(0),
        );
        let total = if total_ms > 0 {
            duration(total_ms)
        } else {
            attributes.schedule_to_close_timeout
        };
        let within_total = |timeout: Option<Duration>| {
            if total_ms > 0 && duration_ms(&timeout) > total_ms {
                total
            } else {
                timeout
            }
        };
        let scheduled = history::NexusOperationScheduledEventAttributes {
            endpoint: attributes.endpoint,
            endpoint_id,
            service: attributes.service,
            operation: attributes.operation,
            input: attributes.input,
            nexus_header,
            schedule_to_close_timeout: total,
            schedule_to_start_timeout: within_total(attributes.schedule_to_start_timeout),
            start_to_close_timeout: within_total(attributes.start_to_close_timeout),
            workflow_task_completed_event_id: task_id,
            request_id: self.new_uuid(),
        };
        Ok(scheduled.into())
    }

    pub(crate) fn cancel_operation(&self, id: i64, task_id: i64) -> ApiResult<Event> {
        // The operation may have closed during this workflow task, which the workflow's code could not know.
        let mut closed = self.workflow.buffered_events().filter_map(closed_operation);
        let has_just_closed = closed.any(|(closed_id, _)| closed_id == id);
        match self.workflow.operations.get(&id) {
            Some(operation) if operation.cancel_event.is_some() => Err(ApiError::invalid(format!(
                "cancelation was already requested for an operation with scheduled event ID {id}"
            ))),
            None if !has_just_closed => Err(ApiError::invalid(format!(
                "requested cancelation for a non-existing or already completed operation with scheduled event ID of {id}"
            ))),
            _ => Ok(history::NexusOperationCancelRequestedEventAttributes {
                scheduled_event_id: id,
                workflow_task_completed_event_id: task_id,
            }
            .into()),
        }
    }

    /// Copies an event from after a reset point, if it starts or closes an operation that the new run waits for. A
    /// callback is sent only once, so the operation would otherwise never end.
    pub(crate) fn copy_operation_result(&mut self, event: &HistoryEvent) {
        let Some(attributes) = &event.attributes else {
            return;
        };
        let Some((id, request_id)) = operation_result(attributes) else {
            return;
        };
        let Some(operation) = self.workflow.operations.get(&id) else {
            return;
        };

        let is_same_operation = operation.scheduled.request_id == request_id;
        let is_awaited = operation.started_ms.is_none() || closed_operation(attributes).is_some();
        if is_same_operation && is_awaited {
            self.append(HistoryEvent {
                links: event.links.clone(),
                ..self.event(attributes.clone())
            });
        }
    }
}
