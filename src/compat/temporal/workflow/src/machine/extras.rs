//! State that few runs and activities have: pauses, changed options, repeated failures and external payloads.

use serde::{Deserialize, Serialize};

use crate::api::activity::ActivityOptions;
use crate::api::common::Payloads;
use crate::api::history::history_event::Attributes as Event;
use crate::api::update::{Request, outcome};
use crate::api::workflow::{WorkflowExecutionPauseInfo, pending_activity_info::PauseInfo};
use crate::proto::Proto;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RunExtras {
    pub pause: Option<Box<Proto<WorkflowExecutionPauseInfo>>>,
    /// The number of failed workflow tasks since the last completed one. New events don't reset it.
    pub task_problems: u32,
    /// The number of payloads in the history that an SDK has moved to external storage.
    pub external_payloads: i64,
    pub external_bytes: i64,
    /// The run that a reset has created from this one, while this one was the latest.
    pub reset_run_id: String,
}

/// Exists only for standalone activities, and for those that an operator has changed.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ActivityExtras {
    /// The options before their first change.
    pub original_options: Option<Proto<ActivityOptions>>,
    pub pause: Option<Proto<PauseInfo>>,
    /// Whether the heartbeat details are discarded when the running attempt ends.
    pub resets_heartbeat: bool,
    /// Whether the original options are restored when the running attempt ends.
    pub restores_options: bool,
    /// When the last failed attempt of a standalone activity had started.
    pub started_ms: Option<u64>,
    /// The number of heartbeats of a standalone activity.
    pub heartbeats: i64,
    pub cancel_identity: String,
    pub cancel_reason: String,
}

kvorum_types::stored!(ActivityExtras);

impl RunExtras {
    /// Counts the external payloads among the inputs and results of an event.
    pub fn count_external_payloads(&mut self, event: &Event) {
        if let Some(data) = data_of(event) {
            self.count_list(data);
        }
        if let Event::MarkerRecordedEventAttributes(marker) = event {
            for details in marker.details.values() {
                self.count_list(details);
            }
        }
    }

    fn count_list(&mut self, list: &Payloads) {
        for payload in &list.payloads {
            for external in &payload.external_payloads {
                self.external_payloads += 1;
                self.external_bytes = self.external_bytes.saturating_add(external.size_bytes);
            }
        }
    }
}

/// Returns the input or the result in an event.
fn data_of(event: &Event) -> Option<&Payloads> {
    fn arguments(request: &Option<Request>) -> Option<&Payloads> {
        request.as_ref()?.input.as_ref()?.args.as_ref()
    }
    match event {
        Event::WorkflowExecutionStartedEventAttributes(it) => it.input.as_ref(),
        Event::WorkflowExecutionCompletedEventAttributes(it) => it.result.as_ref(),
        Event::WorkflowExecutionContinuedAsNewEventAttributes(it) => it.input.as_ref(),
        Event::WorkflowExecutionSignaledEventAttributes(it) => it.input.as_ref(),
        Event::SignalExternalWorkflowExecutionInitiatedEventAttributes(it) => it.input.as_ref(),
        Event::ActivityTaskScheduledEventAttributes(it) => it.input.as_ref(),
        Event::ActivityTaskCompletedEventAttributes(it) => it.result.as_ref(),
        Event::StartChildWorkflowExecutionInitiatedEventAttributes(it) => it.input.as_ref(),
        Event::ChildWorkflowExecutionCompletedEventAttributes(it) => it.result.as_ref(),
        Event::WorkflowExecutionUpdateAdmittedEventAttributes(it) => arguments(&it.request),
        Event::WorkflowExecutionUpdateAcceptedEventAttributes(it) => {
            arguments(&it.accepted_request)
        }
        Event::WorkflowExecutionUpdateCompletedEventAttributes(it) => {
            match it.outcome.as_ref()?.value.as_ref()? {
                outcome::Value::Success(result) => Some(result),
                outcome::Value::Failure(_) => None,
            }
        }
        _ => None,
    }
}
