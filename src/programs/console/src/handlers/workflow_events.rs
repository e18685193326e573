//! Reduces the events of a workflow's history to the fields that the console shows.

use serde_json::{Value, json};

use crate::text::{non_empty, non_zero, payload_json};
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
    /// The ID of the event with which the activity, timer or child began.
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

    fn named(name: Option<&'a String>, detail: &'a str, payloads: &'a Option<Payloads>) -> Self {
        Self {
            name: name.map(String::as_str),
            detail,
            payloads: payloads.as_ref(),
            ..Self::default()
        }
    }

    fn ended(
        began_with: i64,
        payloads: &'a Option<Payloads>,
        failure: &'a Option<Failure>,
    ) -> Self {
        Self {
            began_with,
            payloads: payloads.as_ref(),
            failure: failure.as_ref(),
            ..Self::default()
        }
    }

    fn of_workflow(attributes: &'a Attributes) -> Option<Self> {
        use Attributes::*;
        Some(match attributes {
            WorkflowExecutionStartedEventAttributes(event) => Self::named(None, "", &event.input),
            WorkflowExecutionCompletedEventAttributes(event) => {
                Self::ended(0, &event.result, &None)
            }
            WorkflowExecutionFailedEventAttributes(event) => Self::ended(0, &None, &event.failure),
            WorkflowExecutionTerminatedEventAttributes(event) => {
                Self::named(None, &event.reason, &event.details)
            }
            WorkflowExecutionCancelRequestedEventAttributes(event) => {
                Self::named(None, &event.cause, &None)
            }
            WorkflowExecutionContinuedAsNewEventAttributes(event) => {
                Self::named(None, &event.new_execution_run_id, &event.input)
            }
            WorkflowExecutionSignaledEventAttributes(event) => {
                Self::named(Some(&event.signal_name), "", &event.input)
            }
            WorkflowTaskFailedEventAttributes(event) => Self::ended(0, &None, &event.failure),
            MarkerRecordedEventAttributes(event) => {
                Self::named(Some(&event.marker_name), "", &None)
            }
            _ => return None,
        })
    }

    fn of_step(attributes: &'a Attributes) -> Option<Self> {
        use Attributes::*;
        Some(match attributes {
            ActivityTaskScheduledEventAttributes(event) => Self::named(
                event.activity_type.as_ref().map(|kind| &kind.name),
                &event.activity_id,
                &event.input,
            ),
            ActivityTaskStartedEventAttributes(event) => Self {
                attempt: event.attempt,
                detail: &event.identity,
                ..Self::ended(event.scheduled_event_id, &None, &event.last_failure)
            },
            ActivityTaskCompletedEventAttributes(event) => {
                Self::ended(event.scheduled_event_id, &event.result, &None)
            }
            ActivityTaskFailedEventAttributes(event) => {
                Self::ended(event.scheduled_event_id, &None, &event.failure)
            }
            ActivityTaskTimedOutEventAttributes(event) => {
                Self::ended(event.scheduled_event_id, &None, &event.failure)
            }
            ActivityTaskCanceledEventAttributes(event) => {
                Self::ended(event.scheduled_event_id, &None, &None)
            }
            TimerStartedEventAttributes(event) => Self::named(Some(&event.timer_id), "", &None),
            TimerFiredEventAttributes(event) => Self::ended(event.started_event_id, &None, &None),
            TimerCanceledEventAttributes(event) => {
                Self::ended(event.started_event_id, &None, &None)
            }
            StartChildWorkflowExecutionInitiatedEventAttributes(event) => Self::named(
                event.workflow_type.as_ref().map(|kind| &kind.name),
                &event.workflow_id,
                &event.input,
            ),
            StartChildWorkflowExecutionFailedEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &None, &None)
            }
            ChildWorkflowExecutionCompletedEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &event.result, &None)
            }
            ChildWorkflowExecutionFailedEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &None, &event.failure)
            }
            ChildWorkflowExecutionCanceledEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &None, &None)
            }
            ChildWorkflowExecutionTimedOutEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &None, &None)
            }
            ChildWorkflowExecutionTerminatedEventAttributes(event) => {
                Self::ended(event.initiated_event_id, &None, &None)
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
