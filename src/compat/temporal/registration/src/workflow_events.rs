//! Reduces the events of a workflow's history to the fields that the console shows.

use serde_json::{Value, json};

use kvorum_registration::console::text::{non_empty, non_zero, payload_json};
use kvorum_temporal_workflow::api::common::Payloads;
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::history::history_event::Attributes;
use kvorum_temporal_workflow::time::unix_ms;

const MAX_PAYLOADS: usize = 10;
const MAX_PAYLOAD_BYTES: usize = 4 * 1024;
const MAX_FAILURE_CHARS: usize = 2_000;

#[derive(Default)]
struct EventSummary<'a> {
    /// The ID of the event with which the activity, timer or child began. 0 if this event continues none of them.
    began_with: i64,
    name: Option<&'a str>,
    /// The ID of an activity or a child, the name of a worker, or a reason.
    detail: &'a str,
    attempt: i32,
    payloads: Option<&'a Payloads>,
    failure: Option<&'a Failure>,
}

impl<'a> EventSummary<'a> {
    fn of(attributes: &'a Attributes) -> Self {
        Self::of_workflow(attributes)
            .or_else(|| Self::of_step(attributes))
            .unwrap_or_default()
    }

    /// Returns the summary of an event that continues the step which the event `began_with` has begun.
    fn continuing(began_with: i64) -> Self {
        Self {
            began_with,
            ..Self::default()
        }
    }

    fn name(self, name: Option<&'a String>) -> Self {
        Self {
            name: name.map(String::as_str),
            ..self
        }
    }

    fn detail(self, detail: &'a str) -> Self {
        Self { detail, ..self }
    }

    fn payloads(self, payloads: &'a Option<Payloads>) -> Self {
        Self {
            payloads: payloads.as_ref(),
            ..self
        }
    }

    fn failure(self, failure: &'a Option<Failure>) -> Self {
        Self {
            failure: failure.as_ref(),
            ..self
        }
    }

    /// Returns `None` unless the event is about the workflow as a whole, and has fields to show.
    fn of_workflow(attributes: &'a Attributes) -> Option<Self> {
        use Attributes::*;
        Some(match attributes {
            WorkflowExecutionStartedEventAttributes(event) => {
                Self::default().payloads(&event.input)
            }
            WorkflowExecutionCompletedEventAttributes(event) => {
                Self::default().payloads(&event.result)
            }
            WorkflowExecutionFailedEventAttributes(event) => {
                Self::default().failure(&event.failure)
            }
            WorkflowExecutionTerminatedEventAttributes(event) => Self::default()
                .detail(&event.reason)
                .payloads(&event.details),
            WorkflowExecutionCancelRequestedEventAttributes(event) => {
                Self::default().detail(&event.cause)
            }
            WorkflowExecutionContinuedAsNewEventAttributes(event) => Self::default()
                .detail(&event.new_execution_run_id)
                .payloads(&event.input),
            WorkflowExecutionSignaledEventAttributes(event) => Self::default()
                .name(Some(&event.signal_name))
                .payloads(&event.input),
            WorkflowTaskFailedEventAttributes(event) => Self::default().failure(&event.failure),
            MarkerRecordedEventAttributes(event) => Self::default().name(Some(&event.marker_name)),
            _ => return None,
        })
    }

    /// Returns `None` unless the event is about a *step*: an activity, a timer or a child workflow.
    fn of_step(attributes: &'a Attributes) -> Option<Self> {
        use Attributes::*;
        Some(match attributes {
            ActivityTaskScheduledEventAttributes(event) => Self::default()
                .name(event.activity_type.as_ref().map(|kind| &kind.name))
                .detail(&event.activity_id)
                .payloads(&event.input),
            ActivityTaskStartedEventAttributes(event) => Self {
                attempt: event.attempt,
                detail: &event.identity,
                ..Self::continuing(event.scheduled_event_id).failure(&event.last_failure)
            },
            ActivityTaskCompletedEventAttributes(event) => {
                Self::continuing(event.scheduled_event_id).payloads(&event.result)
            }
            ActivityTaskFailedEventAttributes(event) => {
                Self::continuing(event.scheduled_event_id).failure(&event.failure)
            }
            ActivityTaskTimedOutEventAttributes(event) => {
                Self::continuing(event.scheduled_event_id).failure(&event.failure)
            }
            ActivityTaskCanceledEventAttributes(event) => {
                Self::continuing(event.scheduled_event_id)
            }
            TimerStartedEventAttributes(event) => Self::default().name(Some(&event.timer_id)),
            TimerFiredEventAttributes(event) => Self::continuing(event.started_event_id),
            TimerCanceledEventAttributes(event) => Self::continuing(event.started_event_id),
            StartChildWorkflowExecutionInitiatedEventAttributes(event) => Self::default()
                .name(event.workflow_type.as_ref().map(|kind| &kind.name))
                .detail(&event.workflow_id)
                .payloads(&event.input),
            StartChildWorkflowExecutionFailedEventAttributes(event) => {
                Self::continuing(event.initiated_event_id)
            }
            ChildWorkflowExecutionCompletedEventAttributes(event) => {
                Self::continuing(event.initiated_event_id).payloads(&event.result)
            }
            ChildWorkflowExecutionFailedEventAttributes(event) => {
                Self::continuing(event.initiated_event_id).failure(&event.failure)
            }
            ChildWorkflowExecutionCanceledEventAttributes(event) => {
                Self::continuing(event.initiated_event_id)
            }
            ChildWorkflowExecutionTimedOutEventAttributes(event) => {
                Self::continuing(event.initiated_event_id)
            }
            ChildWorkflowExecutionTerminatedEventAttributes(event) => {
                Self::continuing(event.initiated_event_id)
            }
            _ => return None,
        })
    }
}

/// Converts the name of an enum value such as `EVENT_TYPE_TIMER_FIRED` to `timer fired`.
pub fn readable(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix)
        .to_lowercase()
        .replace('_', " ")
}

/// Returns the messages of a failure and of its causes.
pub fn failure_text(failure: &Failure) -> String {
    let chain = std::iter::successors(Some(failure), |failure| failure.cause.as_deref());
    let messages: Vec<&str> = chain.map(|failure| failure.message.as_str()).collect();
    messages
        .join(": ")
        .chars()
        .take(MAX_FAILURE_CHARS)
        .collect()
}

/// Returns the summary of an event that the console shows.
pub fn event_json(event: &HistoryEvent) -> Value {
    let summary = event
        .attributes
        .as_ref()
        .map(EventSummary::of)
        .unwrap_or_default();
    let payloads = summary
        .payloads
        .into_iter()
        .flat_map(|payloads| &payloads.payloads)
        .take(MAX_PAYLOADS);
    json!({
        "id": event.event_id,
        "unix_ms": unix_ms(&event.event_time),
        "event": readable(event.event_type().as_str_name(), "EVENT_TYPE_"),
        "began_with": non_zero(summary.began_with.unsigned_abs()),
        "name": summary.name,
        "detail": non_empty(summary.detail),
        "attempt": non_zero(summary.attempt.unsigned_abs().into()),
        "payloads": payloads.map(|payload| payload_json(&payload.data, MAX_PAYLOAD_BYTES)).collect::<Value>(),
        "error": summary.failure.map(failure_text),
    })
}
