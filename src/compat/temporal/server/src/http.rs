//! Serves the calls over gRPC. All of them are unary.

use std::sync::{Arc, LazyLock};

use prost::Message;
use tonic::{Code, Status};

use crate::json::TemporalPort;
use crate::methods::{METHODS, TemporalMethod};
use crate::service::TemporalApi;
use kvorum_gateway::{
    CallRoute, GrpcApi, GrpcDialect, GrpcMethod, GrpcReplies, MethodHandler, Rejection,
};
use kvorum_memory::DecodeCosts;
use kvorum_temporal_workflow::ApiError;
use kvorum_temporal_workflow::api::{DESCRIPTORS, RpcStatus};
use kvorum_temporal_workflow::limits::MAX_REQUEST_BYTES;
use kvorum_types::{Error, Result};

static DIALECT: GrpcDialect = GrpcDialect {
    refused: |rejection| match rejection {
        Rejection::Unauthenticated(error, _) => Status::unauthenticated(error.message),
        Rejection::Other(error) if error.overloaded => Status::resource_exhausted(error.message),
        Rejection::Other(error) => to_status(error.into()),
    },
    too_large: GrpcDialect::larger_than_max,
    unknown_method,
    decoded_bytes,
    expiry_ends_calls: true,
    metric: Some("kvorum_temporal_calls_total"),
};

impl TemporalApi {
    /// Returns the handler for the port of this API.
    pub fn port(self: Arc<Self>) -> Arc<TemporalPort> {
        let methods = METHODS
            .iter()
            .map(|method| self.clone().bind(method))
            .collect();
        Arc::new(TemporalPort(GrpcApi::new(
            self.node.clone(),
            &DIALECT,
            methods,
        )))
    }

    fn bind(self: Arc<Self>, method: &'static TemporalMethod) -> GrpcMethod {
        let handler = MethodHandler::Single(Box::new(move |caller, request| {
            let api = self.clone();
            Box::pin(async move {
                api.serve(caller, method, &request)
                    .await
                    .map(GrpcReplies::One)
                    .map_err(to_status)
            })
        }));
        let path = method.path.to_owned();
        GrpcMethod {
            path,
            route: CallRoute::WAITING,
            max_request_bytes: MAX_REQUEST_BYTES,
            handler,
        }
    }
}

fn unknown_method(path: &str) -> Status {
    let name = path.rsplit('/').next().unwrap_or_default();
    let older_versioning = [
        "VersioningRules",
        "BuildIdCompatibility",
        "TaskReachability",
    ];
    if older_versioning.iter().any(|end| name.ends_with(end)) {
        return to_status(ApiError::older_versioning());
    }

    let feature = if name.ends_with("ComputeConfig") {
        ", because it doesn't start workers"
    } else if name.contains("Deployment") {
        ", which worker deployments have replaced"
    } else if name.contains("Archived") {
        ", because it has no archival"
    } else {
        ""
    };
    to_status(ApiError::unimplemented(&format!(
        "the call {name}{feature}"
    )))
}

/// Estimates the memory that a request needs once it is decoded. Fails if it has too many fields.
fn decoded_bytes(path: &str, request: &[u8]) -> Result<usize> {
    static COSTS: LazyLock<Result<DecodeCosts>> = LazyLock::new(|| DecodeCosts::new(DESCRIPTORS));
    check_field_count(request)?;
    Ok(COSTS
        .as_ref()
        .map_err(Error::clone)?
        .decoded_bytes(path, request)?
        .unwrap_or(0))
}

/// Limits the number of commands, messages and links in a request. Each needs much more memory than its encoding.
fn check_field_count(mut request: &[u8]) -> Result<()> {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    const MAX_FIELDS: usize = 60_000;
    for _ in 0..=MAX_FIELDS {
        // Skipping fails at the end of the request, and at a malformed field, which the handler reports later.
        let skipped = decode_key(&mut request)
            .and_then(|(tag, kind)| skip_field(kind, tag, &mut request, DecodeContext::default()));
        if skipped.is_err() {
            return Ok(());
        }
    }
    Err(Error::invalid(format!(
        "the request has more than {MAX_FIELDS} commands or other elements"
    )))
}

fn to_status(error: ApiError) -> Status {
    const MAX_DETAIL_BYTES: usize = 8 * 1024;
    let ApiError {
        code,
        message,
        detail,
    } = error;
    let grpc_code = Code::from(code as i32);
    // Clients reject large headers. The text of a failed query comes from a worker, and can have any length.
    let message: String = message.chars().take(2_000).collect();
    // A detail can repeat a part of the request, such as the name of an unknown namespace.
    let detail = detail.filter(|detail| detail.0.encoded_len() <= MAX_DETAIL_BYTES);
    let Some(detail) = detail else {
        return Status::new(grpc_code, message);
    };
    let details = RpcStatus {
        code: code as i32,
        message: message.clone(),
        details: vec![detail.0],
    };
    Status::with_details(grpc_code, message, details.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_fields_in_a_request_is_limited() {
        let results =
            [60_000, 60_001].map(|count| check_field_count(&[0x12, 0].repeat(count)).is_ok());
        assert_eq!(results, [true, false]);
    }
}
