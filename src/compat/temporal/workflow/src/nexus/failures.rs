//! The failures of handlers and operations.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::api::common::{Payload, Payloads};
use crate::api::enums::NexusHandlerErrorRetryBehavior as RetryBehavior;
use crate::api::failure::{
    ApplicationFailureInfo, CanceledFailureInfo, Failure, NexusHandlerFailureInfo,
    TerminatedFailureInfo, failure::FailureInfo,
};
use crate::api::{json_payload, nexus};
use kvorum_types::json::parse_json;

/// The JSON details of a failure are dropped if they have more values. Each needs up to 700 bytes of memory.
const MAX_DETAIL_VALUES: usize = 5_000;

pub fn failure(message: &str, info: FailureInfo) -> Failure {
    Failure {
        message: message.to_owned(),
        failure_info: Some(info),
        ..Failure::default()
    }
}

pub fn terminated_failure(reason: &str, identity: String) -> Failure {
    failure(
        reason,
        FailureInfo::TerminatedFailureInfo(TerminatedFailureInfo { identity }),
    )
}

pub fn canceled_failure(message: &str, details: Option<Payloads>, identity: String) -> Failure {
    failure(
        message,
        FailureInfo::CanceledFailureInfo(CanceledFailureInfo { details, identity }),
    )
}

/// The failure of a callback that its receiver has refused.
pub fn callback_failure(message: &str) -> Failure {
    let info = ApplicationFailureInfo {
        non_retryable: true,
        ..Default::default()
    };
    failure(message, FailureInfo::ApplicationFailureInfo(info))
}

/// `kind` is a type from the Nexus specification, such as `NOT_FOUND`.
pub fn handler_failure(kind: &str, message: &str) -> Failure {
    let info = NexusHandlerFailureInfo {
        r#type: kind.to_owned(),
        retry_behavior: 0,
    };
    failure(message, FailureInfo::NexusHandlerFailureInfo(info))
}

/// Whether a request is sent again after this failure of its handler.
pub fn is_retryable(failure: &Failure) -> bool {
    let Some(FailureInfo::NexusHandlerFailureInfo(info)) = &failure.failure_info else {
        return false;
    };
    match info.retry_behavior() {
        RetryBehavior::Retryable => true,
        RetryBehavior::NonRetryable => false,
        RetryBehavior::Unspecified => !matches!(
            &*info.r#type,
            "BAD_REQUEST"
                | "UNAUTHENTICATED"
                | "UNAUTHORIZED"
                | "NOT_FOUND"
                | "NOT_IMPLEMENTED"
                | "CONFLICT"
        ),
    }
}

/// Converts a failure in the format of the Nexus specification, which older SDKs send.
pub fn from_nexus(old: nexus::Failure) -> Failure {
    // Estimate the number of values before parsing them.
    let values = old
        .details
        .iter()
        .filter(|byte| matches!(**byte, b'{' | b'[' | b','))
        .count();
    let details = if values <= MAX_DETAIL_VALUES {
        parse_json(&old.details).unwrap_or_default()
    } else {
        Value::Null
    };

    // The details either encode a Temporal failure, or are wrapped into an application failure.
    let base = match old.metadata.get("type").map(String::as_str) {
        Some("temporal.api.failure.v1.Failure") => from_json(&details),
        _ if old.metadata.is_empty() && old.details.is_empty() => Failure::default(),
        _ => {
            let payload = json_payload(json!({ "metadata": old.metadata, "details": details }));
            let r#type = "NexusFailure".to_owned();
            let details = Some(Payloads {
                payloads: vec![payload],
            });
            let info = ApplicationFailureInfo {
                r#type,
                details,
                ..Default::default()
            };
            failure("", FailureInfo::ApplicationFailureInfo(info))
        }
    };

    // Free the parsed details before the recursion, because each cause has details of its own.
    drop(details);
    let cause = match old.cause {
        Some(cause) => Some(Box::new(from_nexus(*cause))),
        None => base.cause,
    };
    let stack_trace = if old.stack_trace.is_empty() {
        base.stack_trace
    } else {
        old.stack_trace
    };
    Failure {
        message: old.message,
        stack_trace,
        cause,
        ..base
    }
}

/// Reads a failure in protobuf's JSON encoding. Of the kinds of failures, only application failures are kept.
fn from_json(json: &Value) -> Failure {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let info = json
        .get("applicationFailureInfo")
        .map(|info| ApplicationFailureInfo {
            r#type: text(&info["type"]),
            non_retryable: info["nonRetryable"].as_bool().unwrap_or(false),
            details: (info["details"]["payloads"].as_array()).map(|payloads| Payloads {
                payloads: payloads.iter().map(payload_from_json).collect(),
            }),
            ..Default::default()
        });
    Failure {
        message: text(&json["message"]),
        source: text(&json["source"]),
        stack_trace: text(&json["stackTrace"]),
        encoded_attributes: json.get("encodedAttributes").map(payload_from_json),
        cause: json.get("cause").map(|cause| Box::new(from_json(cause))),
        failure_info: info.map(FailureInfo::ApplicationFailureInfo),
    }
}

fn payload_from_json(json: &Value) -> Payload {
    let bytes = |value: &Value| {
        BASE64_STANDARD
            .decode(value.as_str().unwrap_or_default())
            .unwrap_or_default()
    };
    let metadata = json["metadata"].as_object().into_iter().flatten();
    Payload {
        metadata: metadata
            .map(|(name, value)| (name.clone(), bytes(value)))
            .collect(),
        data: bytes(&json["data"]),
        ..Payload::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_with_too_many_values_are_dropped() {
        for (values, source) in [(10, "sdk"), (MAX_DETAIL_VALUES, "")] {
            let failure = from_nexus(nexus::Failure {
                message: "failed".to_owned(),
                metadata: [(
                    "type".to_owned(),
                    "temporal.api.failure.v1.Failure".to_owned(),
                )]
                .into(),
                details: json!({ "source": "sdk", "list": vec![0; values] })
                    .to_string()
                    .into_bytes(),
                ..Default::default()
            });
            assert_eq!((&*failure.message, &*failure.source), ("failed", source));
        }
    }
}
