//! The errors of Temporal's API. SDKs recognise them by their code and the type of their detail.

use serde::{Deserialize, Serialize};

use crate::api::{self, Any, details};
use crate::proto::Proto;
use kvorum_types::{Error, ErrorKind};

/// The gRPC status codes that the API uses. The values are those of gRPC.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApiCode {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{code:?}: {message}")]
pub struct ApiError {
    pub code: ApiCode,
    pub message: String,
    pub detail: Option<Proto<Any>>,
}

pub type ApiResult<T> = Result<T, ApiError>;

/// Evaluates to an error unless the condition holds. Formats the message only in that case. The error is
/// `InvalidArgument`, unless a constructor precedes the message: `require!(is_idle, precondition, "it is busy")`.
#[macro_export]
macro_rules! require {
    ($condition:expr, $constructor:ident, $($message:tt)+) => {
        if $condition { Ok(()) } else { Err($crate::ApiError::$constructor(format!($($message)+))) }
    };
    ($condition:expr, $($message:tt)+) => {
        if $condition { Ok(()) } else { Err($crate::ApiError::invalid(format!($($message)+))) }
    };
}

/// Converts the error `NotFound` to `None`.
pub fn ignore_not_found<T>(result: ApiResult<T>) -> ApiResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.code == ApiCode::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl ApiError {
    pub fn new(code: ApiCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            detail: None,
        }
    }

    pub fn with_detail(self, detail: &impl prost::Name) -> Self {
        Self {
            detail: Some(Proto(api::pack(detail))),
            ..self
        }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ApiCode::InvalidArgument, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ApiCode::NotFound, message).with_detail(&details::NotFoundFailure::default())
    }

    pub fn already_exists(message: impl Into<String>, detail: &impl prost::Name) -> Self {
        Self::new(ApiCode::AlreadyExists, message).with_detail(detail)
    }

    pub fn completed() -> Self {
        Self::not_found("workflow execution already completed")
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ApiCode::Unavailable, message)
    }

    pub fn precondition(message: impl Into<String>) -> Self {
        Self::new(ApiCode::FailedPrecondition, message)
    }

    /// `what` is the feature that kvorum lacks.
    pub fn unimplemented(what: &str) -> Self {
        Self::new(
            ApiCode::Unimplemented,
            format!(
                "kvorum does not support {what}; docs/guides/temporal.md lists what it supports"
            ),
        )
    }

    /// The answer to the kinds of versioning that preceded worker deployments. By default, Temporal refuses them too.
    pub fn older_versioning() -> Self {
        let message = "Worker versioning by version sets or rules is disabled. Use worker deployments instead.";
        Self::new(ApiCode::PermissionDenied, message)
            .with_detail(&details::PermissionDeniedFailure::default())
    }

    /// Whether the same request may succeed later, or may have taken effect.
    pub fn is_temporary(&self) -> bool {
        use ApiCode::{Aborted, DeadlineExceeded, Internal, ResourceExhausted, Unavailable};
        matches!(
            self.code,
            Unavailable | DeadlineExceeded | ResourceExhausted | Aborted | Internal
        )
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let code = match error.kind {
            _ if error.disk_full => ApiCode::ResourceExhausted,
            ErrorKind::Invalid => ApiCode::InvalidArgument,
            ErrorKind::Denied => ApiCode::PermissionDenied,
            ErrorKind::Corrupt => ApiCode::Internal,
            ErrorKind::Conflict => ApiCode::Aborted,
            // SDKs retry with the same request id or task token, so the request takes effect at most once.
            _ => ApiCode::Unavailable,
        };
        Self::new(code, error.message)
    }
}
