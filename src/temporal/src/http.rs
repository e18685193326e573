//! Serves the calls over gRPC. All of them are unary.

use std::convert::Infallible;
use std::io::Read;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, header};
use tonic::{Code, Status};

use crate::methods::{FRAME_HEADER_BYTES, TemporalMethod};
use crate::service::TemporalApi;
use kvorum_workflow::api::RpcStatus;
use kvorum_workflow::limits::MAX_REQUEST_BYTES;
use kvorum_workflow::{ApiCode, ApiError, ApiResult};

/// The time within which a request must arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The memory for the requests of all calls in progress, in bytes.
static REQUEST_MEMORY: Semaphore = Semaphore::const_new(256 * 1024 * 1024);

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
        let late =
            |_| ApiError::new(ApiCode::DeadlineExceeded, "the request has not arrived within a minute");
        let (frame, mut memory) = timeout(REQUEST_TIMEOUT, read_frame(body)).await.map_err(late)??;
        let request = unframe(frame, text("grpc-encoding"))?;
        reserve(&mut memory, request.len())?;
        check_field_count(&request)?;
        self.serve(caller, method, &request, deadline).await
    }
}

type RequestPermit = Option<SemaphorePermit<'static>>;

/// Reserves memory for a request that has grown to `size_bytes`. Small requests need none, so that large ones can't block them.
fn reserve(permit: &mut RequestPermit, size_bytes: usize) -> ApiResult<()> {
    const SMALL_BYTES: usize = 8 * 1024;
    let reserved_bytes = SMALL_BYTES + permit.as_ref().map_or(0, SemaphorePermit::num_permits);
    let Some(more_bytes) = size_bytes.checked_sub(reserved_bytes) else { return Ok(()) };
    let exhausted = |_| {
        ApiError::new(ApiCode::ResourceExhausted, "the node has no memory for more requests: retry later")
    };
    let more = REQUEST_MEMORY.try_acquire_many(more_bytes as u32).map_err(exhausted)?;
    match permit {
        Some(permit) => permit.merge(more),
        None => *permit = Some(more),
    }
    Ok(())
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

async fn read_frame(mut body: Body) -> ApiResult<(Bytes, RequestPermit)> {
    let (mut frame, mut memory) = (BytesMut::new(), None);
    while let Some(part) = body.frame().await {
        let part = part.map_err(|status| ApiError::new(ApiCode::Unavailable, status.message()))?;
        let Some(data) = part.data_ref() else { continue };
        reserve(&mut memory, frame.len() + data.len())?;
        frame.extend_from_slice(data);
        let announced_bytes =
            frame.get(1..FRAME_HEADER_BYTES).map_or(0, |mut length| length.get_u32() as usize);
        match announced_bytes.max(frame.len().saturating_sub(FRAME_HEADER_BYTES)) {
            size_bytes if size_bytes > MAX_REQUEST_BYTES => return Err(too_large(size_bytes)),
            _ => {}
        }
    }
    Ok((frame.freeze(), memory))
}

fn unframe(mut frame: Bytes, encoding: Option<&str>) -> ApiResult<Bytes> {
    let header = frame.try_get_u8().and_then(|flag| Ok((flag, frame.try_get_u32()? as usize)));
    match (header, encoding) {
        (Ok((0, length)), _) if length == frame.len() => Ok(frame),
        (Ok((1, length)), Some("gzip")) if length == frame.len() => {
            let mut message = Vec::new();
            let read = flate2::read::GzDecoder::new(&frame[..])
                .take(MAX_REQUEST_BYTES as u64 + 1)
                .read_to_end(&mut message);
            match read
                .map_err(|error| ApiError::invalid(format!("the compressed request is damaged: {error}")))?
            {
                0..=MAX_REQUEST_BYTES => Ok(message.into()),
                size_bytes => Err(too_large(size_bytes)),
            }
        }
        (Ok((1, _)), Some(other)) if other != "gzip" => {
            Err(ApiError::unimplemented(&format!("the compression {other:?}")))
        }
        _ => Err(ApiError::invalid("the request must consist of one gRPC message")),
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
    let grpc_code = Code::from(code as i32);
    // Clients reject large headers. The text of a failed query comes from a worker, and can have any length.
    let message: String = message.chars().take(2_000).collect();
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
        let code = |frame, encoding| unframe(frame, encoding).map_err(|error| error.code);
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
