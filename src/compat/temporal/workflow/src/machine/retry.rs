//! Decides whether and when a failed activity or workflow is attempted again.

use crate::api::common::{Payloads, RetryPolicy};
use crate::api::enums::{RetryState, TimeoutType};
use crate::api::failure::failure::FailureInfo;
use crate::api::failure::{Failure, ServerFailureInfo, TimeoutFailureInfo};
use crate::api::history::history_event::Attributes as Event;
use crate::api::update::outcome;
use crate::nexus::failures::failure;
use crate::time::duration_ms;

/// Returns the delay before the next attempt, or the reason why there is none. `left_ms` is the time until the limit
/// for all attempts.
pub fn delay_ms(
    policy: Option<&RetryPolicy>,
    attempt: i32,
    failure: Option<&Failure>,
    left_ms: Option<u64>,
) -> Result<u64, RetryState> {
    let policy = policy.ok_or(RetryState::RetryPolicyNotSet)?;
    let info = failure.and_then(|failure| failure.failure_info.as_ref());
    if let Some(info) = info
        && !is_retryable(info, &policy.non_retryable_error_types)
    {
        return Err(RetryState::NonRetryableFailure);
    }
    if policy.maximum_attempts > 0 && attempt >= policy.maximum_attempts {
        return Err(RetryState::MaximumAttemptsReached);
    }
    let delay_ms = backoff_ms(policy, attempt, failure);
    if left_ms.is_some_and(|left_ms| delay_ms >= left_ms) {
        Err(RetryState::Timeout)
    } else {
        Ok(delay_ms)
    }
}

/// Returns the delay after the attempt with the number `attempt`.
pub fn backoff_ms(policy: &RetryPolicy, attempt: i32, failure: Option<&Failure>) -> u64 {
    match failure.and_then(|failure| failure.failure_info.as_ref()) {
        Some(FailureInfo::ApplicationFailureInfo(info)) if info.next_retry_delay.is_some() => {
            duration_ms(&info.next_retry_delay)
        }
        _ => {
            let factor = policy.backoff_coefficient.powi(attempt.saturating_sub(1));
            let delay_ms = duration_ms(&policy.initial_interval) as f64 * factor;
            (delay_ms as u64).min(duration_ms(&policy.maximum_interval))
        }
    }
}

fn is_retryable(info: &FailureInfo, excluded_types: &[String]) -> bool {
    match info {
        FailureInfo::TerminatedFailureInfo(_) | FailureInfo::CanceledFailureInfo(_) => false,
        FailureInfo::ServerFailureInfo(info) => !info.non_retryable,
        FailureInfo::ApplicationFailureInfo(info) => {
            !info.non_retryable && !excluded_types.contains(&info.r#type)
        }
        FailureInfo::TimeoutFailureInfo(info) => {
            let kind = info.timeout_type();
            matches!(kind, TimeoutType::StartToClose | TimeoutType::Heartbeat)
                && !excluded_types.contains(&format!("TemporalTimeout:{kind:?}"))
        }
        _ => true,
    }
}

pub fn timeout_failure(
    message: &str,
    kind: TimeoutType,
    last_heartbeat_details: Option<Payloads>,
) -> Failure {
    let info = TimeoutFailureInfo {
        timeout_type: kind.into(),
        last_heartbeat_details,
    };
    Failure {
        source: "Server".to_owned(),
        ..failure(message, FailureInfo::TimeoutFailureInfo(info))
    }
}

pub fn server_failure(message: &str, non_retryable: bool) -> Failure {
    failure(
        message,
        FailureInfo::ServerFailureInfo(ServerFailureInfo { non_retryable }),
    )
}

/// Replaces an oversized failure with a size-limit failure whose cause is the truncated original message.
pub fn shortened(failure: &Failure, non_retryable: bool) -> Failure {
    let cause = Failure {
        message: failure.message.chars().take(512).collect(),
        ..Failure::default()
    };
    Failure {
        cause: Some(Box::new(cause)),
        ..server_failure("Failure exceeds size limit.", non_retryable)
    }
}

/// Returns a copy of a failure, which is [`shortened`] if it has more than `max_bytes`.
pub fn limited(failure: &Failure, max_bytes: usize) -> Failure {
    if prost::Message::encoded_len(failure) > max_bytes {
        shortened(failure, false)
    } else {
        failure.clone()
    }
}

/// Drops the deepest causes of a failure. Protobuf decoders reject messages that are nested more than 100 levels deep, and an
/// event is nested more deeply than the request that has caused it. Without this limit, the history could become
/// permanently unreadable.
pub fn cut_causes(failure: &mut Failure) {
    const MAX_CAUSES: usize = 80;
    let mut cause = &mut failure.cause;
    for _ in 0..MAX_CAUSES {
        let Some(next) = cause else { return };
        cause = &mut next.cause;
    }
    *cause = None;
}

/// Returns the failure that an event contains, if any.
pub fn failure_in(event: &mut Event) -> Option<&mut Failure> {
    match event {
        Event::WorkflowExecutionStartedEventAttributes(it) => it.continued_failure.as_mut(),
        Event::WorkflowExecutionFailedEventAttributes(it) => it.failure.as_mut(),
        Event::WorkflowTaskFailedEventAttributes(it) => it.failure.as_mut(),
        Event::ActivityTaskStartedEventAttributes(it) => it.last_failure.as_mut(),
        Event::ActivityTaskFailedEventAttributes(it) => it.failure.as_mut(),
        Event::ActivityTaskTimedOutEventAttributes(it) => it.failure.as_mut(),
        Event::MarkerRecordedEventAttributes(it) => it.failure.as_mut(),
        Event::WorkflowExecutionUpdateCompletedEventAttributes(it) => {
            match it.outcome.as_mut()?.value.as_mut()? {
                outcome::Value::Failure(failure) => Some(failure),
                outcome::Value::Success(_) => None,
            }
        }
        _ => None,
    }
}
