//! The stored state of operations and callbacks, and the messages that the engine delivers for them.
//!
//! A Nexus *operation* is a call from a workflow to a *handler*, which may be in another namespace. The workflow names an
//! *endpoint*, which is resolved to the task queue of the handler's workers. The handler either answers with the result,
//! or reports that the operation has started, and delivers the result later with a *callback*.
//!
//! An operation sends up to two requests, one after the other: to start, and to cancel. Each takes these phases:
//!
//! ```text
//! Resolving --- endpoint found ---> Ready --- poll ---> Running --- answer ---> Idle
//!   ^   ^------- no worker ----------+                     | retryable failure, or no answer
//!   +------------------------- BackingOff <----------------+
//! ```

use serde::{Deserialize, Serialize};

use super::answer::NexusOutcome;
use super::callback::CallbackAddress;
use crate::api::common::{Link, Payload};
use crate::api::enums::{NexusOperationCancellationState, PendingNexusOperationState, TimeoutType};
use crate::api::failure::Failure;
use crate::api::history::NexusOperationScheduledEventAttributes;
use crate::api::workflow::{
    CallbackInfo, NexusOperationCancellationInfo, PendingNexusOperationInfo,
};
use crate::proto::{Proto, unwrapped};
use crate::time::{earlier, optional_ms, timestamp};
use crate::tuning::{MAX_NEXUS_BACKOFF_MS, NEXUS_REQUEST_TIMEOUT_MS};

/// The header in which the API passes the id of a command's endpoint to the state machine. It is never recorded.
pub const ENDPOINT_ID_HEADER: &str = "kvorum-endpoint-id";

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct PendingOperation {
    /// Without the input.
    pub scheduled: Proto<NexusOperationScheduledEventAttributes>,
    pub scheduled_ms: u64,
    /// When the handler reported that the operation has started. From then on, a request is one to cancel.
    pub started_ms: Option<u64>,
    /// The handler's token for the started operation.
    pub token: String,
    /// The namespaces whose callbacks can complete the operation.
    pub handler_namespaces: Vec<String>,

    pub phase: NexusPhase,
    /// When the phase began.
    pub phase_ms: u64,
    pub target: NexusTarget,
    /// How often a request has been given to a worker.
    pub dispatches: u64,
    pub start_attempts: NexusAttempts,
    pub cancel_attempts: NexusAttempts,
    /// The id and the time of the event that has requested the cancellation.
    pub cancel_event: Option<(i64, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum NexusPhase {
    /// A message in the workflow's outbox asks the engine to find the endpoint, or to serve the system endpoint itself.
    #[default]
    Resolving,
    /// The request waits in the handler's task queue.
    Ready,
    /// A worker has the request.
    Running,
    /// An attempt has failed, and the next one is not due yet.
    BackingOff,
    /// No request is pending: the operation has started, and waits for its callback.
    Idle,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NexusTarget {
    pub namespace: String,
    pub queue: String,
}

/// The attempts of a request that have ended.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct NexusAttempts {
    pub count: i32,
    pub last_ms: Option<u64>,
    pub last_failure: Option<Proto<Failure>>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AttachedCallback {
    pub info: Proto<CallbackInfo>,
    /// The update whose outcome the callback reports. Empty for the outcome of the workflow.
    pub update_id: String,
    /// Refers to the event that has attached the callback.
    pub link: Proto<Link>,
}

kvorum_types::stored!(PendingOperation, AttachedCallback);

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum NexusMessage {
    /// The name is used if no endpoint has the id any more.
    FindEndpoint { id: String, name: String },
    /// The only operation of the system endpoint.
    SignalWithStart {
        request_id: String,
        link: Proto<Link>,
        input: Proto<Payload>,
    },
    /// One message serves all callbacks, so that a large outcome is stored once.
    Callbacks {
        outcome: NexusOutcome,
        receivers: Vec<CallbackReceiver>,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CallbackReceiver {
    /// Identifies the callback in its run.
    pub number: u64,
    /// `None` if the address is malformed.
    pub address: Option<CallbackAddress>,
    /// The token and the link are needed if the callback arrives before the handler's answer.
    pub token: String,
    pub link: Proto<Link>,
}

impl PendingOperation {
    /// Returns the attempts of the current request.
    pub fn attempts_mut(&mut self) -> &mut NexusAttempts {
        if self.started_ms.is_some() {
            &mut self.cancel_attempts
        } else {
            &mut self.start_attempts
        }
    }

    pub fn allow_namespace(&mut self, namespace: &str) {
        if !self
            .handler_namespaces
            .iter()
            .any(|known| known == namespace)
        {
            self.handler_namespaces.push(namespace.to_owned());
        }
    }

    /// Returns the earliest timeout. The timeout of the whole operation wins a tie.
    pub fn timeout(&self) -> Option<(u64, TimeoutType)> {
        let deadline = |from_ms: u64, timeout, kind| Some((from_ms + optional_ms(timeout)?, kind));
        let scheduled = &self.scheduled;

        let of_operation = deadline(
            self.scheduled_ms,
            &scheduled.schedule_to_close_timeout,
            TimeoutType::ScheduleToClose,
        );
        let of_step = match self.started_ms {
            Some(started_ms) => deadline(
                started_ms,
                &scheduled.start_to_close_timeout,
                TimeoutType::StartToClose,
            ),
            None => deadline(
                self.scheduled_ms,
                &scheduled.schedule_to_start_timeout,
                TimeoutType::ScheduleToStart,
            ),
        };
        let deadlines = [of_operation, of_step].into_iter().flatten();
        deadlines.min_by_key(|(due_ms, _)| *due_ms)
    }

    /// Returns when the current phase ends by itself.
    pub fn phase_due_ms(&self) -> Option<u64> {
        let backoff_ms = self.backoff_ms();
        match self.phase {
            // If no worker takes the request, there is no separate `BackingOff` phase. The request spends that time in
            // its queue instead, so that a worker that returns receives it at once.
            NexusPhase::Ready => Some(self.phase_ms + NEXUS_REQUEST_TIMEOUT_MS.max(backoff_ms)),
            NexusPhase::Running => Some(self.phase_ms + NEXUS_REQUEST_TIMEOUT_MS),
            NexusPhase::BackingOff => Some(self.phase_ms + backoff_ms),
            NexusPhase::Resolving | NexusPhase::Idle => None,
        }
    }

    /// Returns the pause before the next attempt of the current request: 1 s after the first attempt, and twice as long
    /// after each further one.
    fn backoff_ms(&self) -> u64 {
        let attempts = if self.started_ms.is_some() {
            &self.cancel_attempts
        } else {
            &self.start_attempts
        };
        (500_u64 << attempts.count.clamp(0, 20)).min(MAX_NEXUS_BACKOFF_MS)
    }

    pub fn due_ms(&self) -> Option<u64> {
        let timeout_ms = self.timeout().map(|(due_ms, _)| due_ms);
        earlier(timeout_ms, self.phase_due_ms())
    }

    fn retry_ms(&self) -> Option<u64> {
        match self.phase {
            NexusPhase::BackingOff => self.phase_due_ms(),
            _ => None,
        }
    }

    #[expect(deprecated, reason = "older clients read `operation_id`")]
    pub fn info(&self, scheduled_event_id: i64) -> PendingNexusOperationInfo {
        let scheduled = &self.scheduled;
        let attempts = &self.start_attempts;
        let (state, retry_ms) = match (self.started_ms, self.retry_ms()) {
            (Some(_), _) => (PendingNexusOperationState::Started, None),
            (None, None) => (PendingNexusOperationState::Scheduled, None),
            (None, retry_ms) => (PendingNexusOperationState::BackingOff, retry_ms),
        };
        PendingNexusOperationInfo {
            endpoint: scheduled.endpoint.clone(),
            service: scheduled.service.clone(),
            operation: scheduled.operation.clone(),
            operation_id: self.token.clone(),
            operation_token: self.token.clone(),
            schedule_to_close_timeout: scheduled.schedule_to_close_timeout,
            schedule_to_start_timeout: scheduled.schedule_to_start_timeout,
            start_to_close_timeout: scheduled.start_to_close_timeout,
            scheduled_event_id,
            scheduled_time: timestamp(self.scheduled_ms),
            state: state.into(),
            attempt: attempts.count,
            last_attempt_complete_time: attempts.last_ms.and_then(timestamp),
            last_attempt_failure: unwrapped(&attempts.last_failure),
            next_attempt_schedule_time: retry_ms.and_then(timestamp),
            cancellation_info: self.cancellation_info(),
            blocked_reason: String::new(),
        }
    }

    fn cancellation_info(&self) -> Option<NexusOperationCancellationInfo> {
        use NexusOperationCancellationState as State;
        let (_, requested_ms) = self.cancel_event?;

        // Until the operation has started, the phase belongs to the request to start it.
        let has_started = self.started_ms.is_some();
        let retry_ms = if has_started { self.retry_ms() } else { None };
        let attempts = &self.cancel_attempts;
        let state = match self.phase {
            _ if !has_started => State::Unspecified,
            NexusPhase::Idle if attempts.last_failure.is_some() => State::Failed,
            NexusPhase::Idle => State::Succeeded,
            NexusPhase::BackingOff => State::BackingOff,
            _ => State::Scheduled,
        };
        Some(NexusOperationCancellationInfo {
            requested_time: timestamp(requested_ms),
            state: state.into(),
            attempt: attempts.count,
            last_attempt_complete_time: attempts.last_ms.and_then(timestamp),
            last_attempt_failure: unwrapped(&attempts.last_failure),
            next_attempt_schedule_time: retry_ms.and_then(timestamp),
            blocked_reason: String::new(),
        })
    }
}
