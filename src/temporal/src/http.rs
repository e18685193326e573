//! Serves the calls over gRPC. All of them are unary.

use std::convert::Infallible;
use std::io::Read;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, header};
use tonic::{Code, Status};

use crate::methods::TemporalMethod;
use crate::service::TemporalApi;
use kvorum_memory::{CallMemory, DecodeCosts, MessageReader, REQUEST_COPIES, ReceiveError};
use kvorum_types::Error;
use kvorum_workflow::api::RpcStatus;
use kvorum_workflow::limits::MAX_REQUEST_BYTES;
use kvorum_workflow::{ApiCode, ApiError, ApiResult};

/// A larger message is decompressed on a thread for blocking work.
const MAX_INLINE_BYTES: usize = 32 * 1024;
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

impl TemporalApi {
    /// Handles an HTTP/2 request.
    pub async fn handle(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let served = self.serve_grpc(request).await;
        count(served.as_ref().err().map(|error| error.code));
        let frame = match served {
            Ok(frame) => frame,
            Err(error) => return to_status(error).into_http(),
        };
        let success = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
        let frames = [Frame::data(frame), Frame::trailers(success)].map(Ok::<_, Infallible>);
        let mut response = Response::new(Body::new(StreamBody::new(futures::stream::iter(frames))));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }

    async fn serve_grpc(self: &Arc<Self>, request: Request<Body>) -> ApiResult<Bytes> {
        let (head, body) = request.into_parts();
        let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        if !text("content-type").is_some_and(|kind| kind.starts_with("application/grpc")) {
            return Err(ApiError::invalid("this port serves only gRPC"));
        }
        let deadline = text("grpc-timeout").and_then(parse_timeout).map(|timeout| Instant::now() + timeout);
        let method = TemporalMethod::find(head.uri.path())?;
        let caller = self.node.admit(&head.extensions, text("authorization"), method.path).await?;
        let request = receive(body, text("grpc-encoding"), method.path).await?;
        self.serve(caller, method, &request, deadline).await
    }
}

/// Receives a request, and reserves the memory for decoding and executing it until the call ends.
async fn receive(body: Body, encoding: Option<&str>, path: &str) -> ApiResult<Bytes> {
    static COSTS: LazyLock<kvorum_types::Result<DecodeCosts>> =
        LazyLock::new(|| DecodeCosts::new(&[include_bytes!(env!("TEMPORAL_DESCRIPTORS"))]));
    let call = CallMemory::current();
    let received = MessageReader::new(body, MAX_REQUEST_BYTES).only_message(&call).await;
    let received = received.map_err(|error| match error {
        ReceiveError::TooLarge(size_bytes) => too_large(size_bytes),
        ReceiveError::Refused(error) => refused(error),
        ReceiveError::Late => ApiError::new(ApiCode::DeadlineExceeded, "the request has not arrived in time"),
        ReceiveError::Malformed => malformed(),
        ReceiveError::Body(status) => ApiError::new(ApiCode::Unavailable, status.message()),
    })?;
    let (is_compressed, mut request, mut memory) =
        (received.is_compressed(), received.message(), received.memory);
    if is_compressed {
        let size_bytes = inflated_bytes(&request, encoding)?;
        memory.grow(REQUEST_COPIES * size_bytes).map_err(refused)?;
        (request, memory) = if size_bytes.max(request.len()) <= MAX_INLINE_BYTES {
            (inflate(&request, size_bytes)?, memory)
        } else {
            let inflated =
                tokio::task::spawn_blocking(move || ApiResult::Ok((inflate(&request, size_bytes)?, memory)));
            inflated.await.map_err(|error| ApiError::new(ApiCode::Unavailable, error.to_string()))??
        };
    }
    check_field_count(&request)?;
    if let Some(cost) = COSTS.as_ref().map_err(Error::clone)?.request(path) {
        memory.grow(cost.decoded_bytes(&request)?).map_err(refused)?;
    }
    call.keep(memory);
    Ok(request)
}

fn refused(error: Error) -> ApiError {
    if error.overloaded { ApiError::new(ApiCode::ResourceExhausted, error.message) } else { error.into() }
}

fn malformed() -> ApiError {
    ApiError::invalid("the request must consist of one gRPC message")
}

/// Limits the number of commands, messages and links in a request. Each needs much more memory than its encoding.
fn check_field_count(mut request: &[u8]) -> ApiResult<()> {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    const MAX_FIELDS: usize = 60_000;
    for _ in 0..=MAX_FIELDS {
        // The handler reports malformed requests.
        if decode_key(&mut request)
            .and_then(|(tag, kind)| skip_field(kind, tag, &mut request, DecodeContext::default()))
            .is_err()
        {
            return Ok(());
        }
    }
    Err(ApiError::invalid(format!("the request has more than {MAX_FIELDS} commands or other elements")))
}

/// SDKs recognise this error by the beginning of its text.
fn too_large(size_bytes: usize) -> ApiError {
    ApiError::new(
        ApiCode::ResourceExhausted,
        format!("grpc: received message larger than max ({size_bytes} vs. {MAX_REQUEST_BYTES})"),
    )
}

/// Returns the size that a compressed message announces in its last four bytes.
fn inflated_bytes(compressed: &[u8], encoding: Option<&str>) -> ApiResult<usize> {
    match (encoding, compressed.last_chunk().map(|size| u32::from_le_bytes(*size) as usize)) {
        (Some("gzip"), Some(size_bytes @ 0..=MAX_REQUEST_BYTES)) => Ok(size_bytes),
        (Some("gzip"), Some(size_bytes)) => Err(too_large(size_bytes)),
        (Some("gzip") | None, _) => Err(malformed()),
        (Some(other), _) => Err(ApiError::unimplemented(&format!("the compression {other:?}"))),
    }
}

fn inflate(compressed: &[u8], size_bytes: usize) -> ApiResult<Bytes> {
    let damaged =
        |why: &dyn std::fmt::Display| ApiError::invalid(format!("the compressed request is damaged: {why}"));
    let mut message = Vec::with_capacity(size_bytes + 1);
    let read = flate2::read::GzDecoder::new(compressed).take(size_bytes as u64 + 1).read_to_end(&mut message);
    if read.map_err(|error| damaged(&error))? == size_bytes {
        Ok(message.into())
    } else {
        Err(damaged(&"its size is wrong"))
    }
}

/// Parses the header `grpc-timeout`: up to eight digits, and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit.saturating_mul(digits.parse().ok()?).min(Duration::from_secs(3_600)))
}

fn to_status(ApiError { code, message, detail }: ApiError) -> Status {
    const MAX_DETAIL_BYTES: usize = 8 * 1024;
    let grpc_code = Code::from(code as i32);
    // Clients reject large headers. The text of a failed query comes from a worker, and can have any length.
    let message: String = message.chars().take(2_000).collect();
    // A detail can repeat a part of the request, such as the name of an unknown namespace.
    let detail = detail.filter(|detail| detail.0.encoded_len() <= MAX_DETAIL_BYTES);
    let Some(detail) = detail else { return Status::new(grpc_code, message) };
    let details = RpcStatus { code: code as i32, message: message.clone(), details: vec![detail.0] };
    Status::with_details(grpc_code, message, details.encode_to_vec().into())
}

fn count(code: Option<ApiCode>) {
    static SUCCESSES: LazyLock<metrics::Counter> =
        LazyLock::new(|| metrics::counter!("kvorum_temporal_calls_total", "code" => "Ok"));
    match code {
        None => SUCCESSES.increment(1),
        Some(code) => {
            metrics::counter!("kvorum_temporal_calls_total", "code" => format!("{code:?}")).increment(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn frame(flag: u8, message: &[u8]) -> Bytes {
        [&[flag], &(message.len() as u32).to_be_bytes()[..], message].concat().into()
    }

    fn gzip(message: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(message).and_then(|()| encoder.finish()).expect("writes to memory")
    }

    #[test]
    fn a_request_is_one_plain_or_compressed_message() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let code = |frame: Bytes, encoding| {
            let body = Body::new(http_body_util::Full::new(frame));
            runtime.block_on(receive(body, encoding, "")).map_err(|error| error.code)
        };
        let mut understated = gzip(&[0; 1000]);
        understated.splice(understated.len() - 4.., [1, 0, 0, 0]);
        assert_eq!(code(frame(1, &understated), Some("gzip")), Err(ApiCode::InvalidArgument));
        assert_eq!(code(frame(0, b"abc"), None), Ok("abc".into()));
        assert_eq!(code(frame(1, &gzip(b"abc")), Some("gzip")), Ok("abc".into()));
        assert_eq!(
            code(frame(1, &gzip(&vec![0; MAX_REQUEST_BYTES + 1])), Some("gzip")),
            Err(ApiCode::ResourceExhausted)
        );
        assert_eq!(code(frame(1, b"abc"), Some("zstd")), Err(ApiCode::Unimplemented));
        for malformed in [Bytes::new(), frame(0, b"abc").slice(..7), frame(1, b"abc")] {
            assert_eq!(code(malformed, Some("gzip")), Err(ApiCode::InvalidArgument));
        }
    }

    #[test]
    fn the_number_of_fields_in_a_request_is_limited() {
        let results = [60_000, 60_001].map(|count| check_field_count(&[0x12, 0].repeat(count)).is_ok());
        assert_eq!(results, [true, false]);
    }

    #[test]
    fn timeouts_have_a_unit() {
        let parsed = ["70S", "1500m", "99999999H", "S", "", "5é"]
            .map(|text| parse_timeout(text).map(|it| it.as_millis()));
        assert_eq!(parsed, [Some(70_000), Some(1_500), Some(3_600_000), None, None, None]);
    }
}
