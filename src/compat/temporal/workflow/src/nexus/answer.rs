//! The answers of Nexus handlers, and the outcomes of operations.
//!
//! A *handler* is the worker that serves an operation. Its *answer* to the request either contains the *outcome*, or says
//! that the operation has started, and that a callback will deliver the outcome.

use prost::Message;
use serde::{Deserialize, Serialize};

use super::failures::{canceled_failure, failure, from_nexus, handler_failure, terminated_failure};
use super::links::from_urls;
use crate::api::common::{Link, Payload, Payloads};
use crate::api::failure::{
    ApplicationFailureInfo, Failure, NexusHandlerFailureInfo, failure::FailureInfo,
};
use crate::api::history::history_event::Attributes as Event;
use crate::api::nexus::{self, response, start_operation_response::Variant};
use crate::api::service::RespondNexusTaskFailedRequest;
use crate::api::update;
use crate::error::{ApiError, ApiResult};
use crate::limits::{MAX_OPERATION_TOKEN_BYTES, MAX_PAYLOAD_BYTES};
use crate::proto::Proto;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum NexusOutcome {
    Completed(Option<Proto<Payload>>),
    Failed(Box<Proto<Failure>>),
    Canceled(Box<Proto<Failure>>),
    TimedOut(Box<Proto<Failure>>),
}

impl NexusOutcome {
    /// An operation has only one result, so further payloads are dropped.
    fn completed(result: Option<&Payloads>) -> Self {
        let first = result.and_then(|result| result.payloads.first());
        Self::Completed(first.cloned().map(Proto))
    }

    pub fn failed(failure: Failure) -> Self {
        Self::Failed(Box::new(Proto(failure)))
    }

    /// Returns the outcome of an operation whose run has closed with this event.
    pub fn of_run(close_event: Option<&Event>) -> Self {
        match close_event {
            Some(Event::WorkflowExecutionCompletedEventAttributes(completed)) => {
                Self::completed(completed.result.as_ref())
            }
            Some(Event::WorkflowExecutionFailedEventAttributes(failed)) => {
                Self::failed(failed.failure.clone().unwrap_or_default())
            }
            Some(Event::WorkflowExecutionCanceledEventAttributes(canceled)) => {
                Self::unsuccessful(canceled_failure(
                    "operation canceled",
                    canceled.details.clone(),
                    String::new(),
                ))
            }
            Some(Event::WorkflowExecutionTimedOutEventAttributes(_)) => Self::failed(failure(
                "operation exceeded internal timeout",
                FailureInfo::TimeoutFailureInfo(Default::default()),
            )),
            _ => Self::failed(terminated_failure("operation terminated", String::new())),
        }
    }

    pub fn of_update(outcome: Option<&update::Outcome>) -> Self {
        match outcome.and_then(|outcome| outcome.value.as_ref()) {
            Some(update::outcome::Value::Failure(failure)) => Self::failed(failure.clone()),
            Some(update::outcome::Value::Success(result)) => Self::completed(Some(result)),
            None => Self::Completed(None),
        }
    }

    fn unsuccessful(failure: Failure) -> Self {
        match failure.failure_info {
            Some(FailureInfo::CanceledFailureInfo(_)) => Self::Canceled(Box::new(Proto(failure))),
            _ => Self::failed(failure),
        }
    }
}

/// A handler's answer to a request.
#[derive(Clone, PartialEq, Debug)]
pub enum NexusAnswer {
    /// Contains the token of the operation, whose outcome follows with a callback.
    Started(String, Vec<Link>),
    Finished(NexusOutcome, Vec<Link>),
    CancelAccepted,
    /// The request has failed. Depending on the failure, it is sent again.
    HandlerFailed(Box<Failure>),
}

impl NexusAnswer {
    pub fn handler_failed(kind: &str, message: &str) -> Self {
        Self::HandlerFailed(Box::new(handler_failure(kind, message)))
    }

    #[expect(
        deprecated,
        reason = "older SDKs send `operation_id` and `operation_error`"
    )]
    pub fn of_response(response: nexus::Response) -> ApiResult<Self> {
        if response.encoded_len() > MAX_PAYLOAD_BYTES {
            return Ok(Self::oversized());
        }

        let start = match response.variant {
            Some(response::Variant::CancelOperation(_)) => return Ok(Self::CancelAccepted),
            Some(response::Variant::StartOperation(start)) => start.variant,
            None => None,
        };
        let failure = match start {
            None => return Ok(Self::handler_failed("INTERNAL", "empty outcome")),
            Some(Variant::SyncSuccess(success)) => {
                let outcome = NexusOutcome::Completed(success.payload.map(Proto));
                return Ok(Self::Finished(outcome, from_urls(&success.links)));
            }
            Some(Variant::AsyncSuccess(started)) => {
                let token = if started.operation_token.is_empty() {
                    started.operation_id
                } else {
                    started.operation_token
                };
                return match token.len() {
                    0 => Err(ApiError::invalid("missing operation token in response")),
                    1..=MAX_OPERATION_TOKEN_BYTES => {
                        Ok(Self::Started(token, from_urls(&started.links)))
                    }
                    bytes => Err(ApiError::invalid(format!(
                        "operation token length exceeds allowed limit ({bytes}/{MAX_OPERATION_TOKEN_BYTES})"
                    ))),
                };
            }
            Some(Variant::Failure(failure)) => failure,
            Some(Variant::OperationError(error)) => operation_error(error),
        };
        Ok(Self::Finished(
            NexusOutcome::unsuccessful(failure),
            Vec::new(),
        ))
    }

    #[expect(deprecated, reason = "older SDKs send `error`")]
    pub fn of_failure(request: RespondNexusTaskFailedRequest) -> ApiResult<Self> {
        let failure = match (request.failure, request.error) {
            (Some(failure), _) if is_handler_failure(&failure) => failure,
            (None, Some(error)) => {
                let info = NexusHandlerFailureInfo {
                    r#type: error.error_type,
                    retry_behavior: error.retry_behavior,
                };
                let cause = from_nexus(error.failure.unwrap_or_default());
                let outer = failure(&cause.message, FailureInfo::NexusHandlerFailureInfo(info));
                Failure {
                    cause: Some(Box::new(cause)),
                    ..outer
                }
            }
            _ => {
                return Err(ApiError::invalid(
                    "request must contain error or failure with NexusHandlerFailureInfo",
                ));
            }
        };
        if failure.encoded_len() > MAX_PAYLOAD_BYTES {
            return Ok(Self::oversized());
        }
        Ok(Self::HandlerFailed(Box::new(failure)))
    }

    fn oversized() -> Self {
        let message =
            format!("the handler's response exceeds the size limit of {MAX_PAYLOAD_BYTES} bytes");
        Self::handler_failed("BAD_REQUEST", &message)
    }
}

fn is_handler_failure(failure: &Failure) -> bool {
    matches!(
        failure.failure_info,
        Some(FailureInfo::NexusHandlerFailureInfo(_))
    )
}

/// Converts the error with which an older SDK reports a failed or cancelled operation.
fn operation_error(error: nexus::UnsuccessfulOperationError) -> Failure {
    let mut failure = from_nexus(error.failure.unwrap_or_default());
    if error.operation_state == "canceled" {
        failure.failure_info = Some(FailureInfo::CanceledFailureInfo(Default::default()));
    } else if failure.failure_info.is_none() {
        let r#type = "OperationError".to_owned();
        let info = ApplicationFailureInfo {
            r#type,
            non_retryable: true,
            ..Default::default()
        };
        failure.failure_info = Some(FailureInfo::ApplicationFailureInfo(info));
    }
    failure
}
