//! Converts a body with JSON objects into a body with gRPC messages.
//!
//! ```text
//! data of the body ──▶ RequestBuffer ── a complete object ──▶ RawRequest ── parse ──▶ gRPC frame
//! ```

use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use futures::Stream;
use http_body_util::BodyExt;
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;

use crate::errors::{self, OrStatus};
use crate::pb::DESCRIPTORS;
use crate::semantics::check_budget;
use crate::tuning::{JSON_REQUEST_TIMEOUT, MAX_IDLE_JSON_BYTES};
use kvorum_gateway::{JsonScan, frame, run_work};
use kvorum_memory::{CallMemory, Purpose, Reservation};

/// The maximum memory for the objects, lists and elements of a request.
const MAX_JSON_STRUCTURE_BYTES: usize = 32 * 1024 * 1024;

/// Returns the descriptor of a method.
pub fn method(grpc_path: &str) -> Option<MethodDescriptor> {
    static POOL: LazyLock<Option<DescriptorPool>> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).ok());
    let (service, name) = grpc_path.strip_prefix('/')?.split_once('/')?;
    POOL.as_ref()?
        .get_service_by_name(service)?
        .methods()
        .find(|method| method.name() == name)
}

/// Returns a gRPC frame for each object of up to `max_bytes` in the body of the current call. If the method takes one
/// request, an empty body stands for a request with default values.
pub fn requests(
    method: MethodDescriptor,
    mut body: Body,
    max_bytes: usize,
) -> impl Stream<Item = Result<Bytes, Status>> {
    let call = CallMemory::current();
    let is_unary = !method.is_client_streaming();
    async_stream::try_stream! {
        let mut buffer = RequestBuffer::default();
        // The memory for the buffer, which grows by doubling.
        let mut memory = call.reservation(Purpose::Requests);
        let mut has_request = false;
        let mut deadline = None;
        let mut discarded_bytes = 0;

        while let Some(data) = next_data(&mut body, deadline).await? {
            // Unread data resets the stream, so discard the rest of the body, up to a limit.
            if is_unary && has_request {
                discarded_bytes += data.len();
                if discarded_bytes > max_bytes {
                    break;
                }
                continue;
            }

            memory.grow(2 * data.len()).or_status()?;
            buffer.extend(&data);
            while let Some(request) = buffer.next_object(max_bytes)? {
                has_request = true;
                deadline = None;
                let message = request.into_frame(method.clone(), &call, &mut memory).await?;
                if is_unary {
                    // Like etcd, ignore what follows the request.
                    buffer = RequestBuffer::default();
                }
                // The gateway reserves the memory for the frame.
                memory.shrink_to(2 * buffer.data.len());
                yield message;
            }
            memory.shrink_to(2 * buffer.data.len());

            // A stream may be idle, but a part of a large message must not occupy memory forever.
            if buffer.data.len() > MAX_IDLE_JSON_BYTES && deadline.is_none() {
                deadline = Some(Instant::now() + JSON_REQUEST_TIMEOUT);
            }
        }

        buffer.finish()?;
        if is_unary && !has_request {
            yield frame(&[]);
        }
    }
}

/// Returns the next part of the body, or `None` at its end. Trailers count as an empty part.
async fn next_data(body: &mut Body, deadline: Option<Instant>) -> Result<Option<Bytes>, Status> {
    let late = |_| Status::deadline_exceeded("kvorum: the request has not arrived within a minute");
    let frame = match deadline {
        Some(deadline) => timeout_at(deadline, body.frame()).await.map_err(late)?,
        None => body.frame().await,
    };
    let Some(frame) = frame else { return Ok(None) };
    Ok(Some(frame?.into_data().unwrap_or_default()))
}

/// A complete JSON object.
pub struct RawRequest {
    json: Bytes,
    /// The memory that [`into_protobuf`](Self::into_protobuf) needs.
    parsing_bytes: usize,
}

impl RawRequest {
    async fn into_frame(
        self,
        method: MethodDescriptor,
        call: &CallMemory,
        memory: &mut Reservation,
    ) -> Result<Bytes, Status> {
        memory.grow(self.parsing_bytes).or_status()?;
        let size_bytes = self.parsing_bytes;
        let held = memory.split_off(self.parsing_bytes);
        // The closure owns `held`, so the memory stays reserved until the parsing ends, even if the call is cancelled.
        let parse = move || {
            let _held = held;
            self.into_protobuf(&method).map(|message| frame(&message))
        };
        run_work(call, size_bytes, parse).await.or_status()?
    }

    pub fn into_protobuf(self, method: &MethodDescriptor) -> Result<Bytes, Status> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut json = serde_json::Deserializer::from_slice(&self.json);
        DynamicMessage::deserialize_with_options(method.input(), &mut json, &options)
            .map(|message| message.encode_to_vec().into())
            .map_err(|error| {
                errors::malformed(format_args!("invalid {}: {error}", method.input().name()))
            })
    }
}

/// The part of a request's body that has not been decoded yet.
#[derive(Default)]
pub struct RequestBuffer {
    data: BytesMut,
    /// The state of the search for the end of a JSON object.
    json: JsonScan,
}

impl RequestBuffer {
    pub fn extend(&mut self, data: &[u8]) {
        self.data.extend_from_slice(data);
    }

    /// Removes the next object, or returns `None` if it is not complete yet.
    pub fn next_object(&mut self, max_bytes: usize) -> Result<Option<RawRequest>, Status> {
        // The limits also apply to an incomplete object.
        let complete = self.json.find_end(&self.data);
        let scan = complete.as_ref().unwrap_or(&self.json);
        let size_bytes = scan.position;
        let structure_bytes = scan.structure_bytes;
        if size_bytes > max_bytes {
            return Err(errors::too_large());
        }

        let advice = "send fewer elements in one request";
        check_budget(
            "bytes for parsing JSON",
            structure_bytes,
            MAX_JSON_STRUCTURE_BYTES,
            advice,
        )?;
        if complete.is_none() {
            return Ok(None);
        }

        let json = self.data.split_to(size_bytes).freeze();
        if self.data.len() <= MAX_IDLE_JSON_BYTES {
            // An idle stream must not keep the memory of its largest message.
            self.data = self.data[..].into();
        }
        Ok(Some(RawRequest {
            json,
            parsing_bytes: structure_bytes + 3 * size_bytes,
        }))
    }

    /// Checks that the body has not ended within an object.
    fn finish(&self) -> Result<(), Status> {
        match self.data.trim_ascii() {
            [] => Ok(()),
            _ => Err(Status::invalid_argument(
                "kvorum: the request is incomplete, or is not a JSON object",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;
    use crate::pb::PutRequest;

    #[test]
    fn json_with_too_many_elements_is_refused_before_it_is_parsed() {
        let mut buffer = RequestBuffer::default();
        buffer.extend(format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(100_000)).as_bytes());
        let error = buffer.next_object(usize::MAX).err().expect("refused");
        assert!(
            error.message().contains("bytes for parsing JSON"),
            "{error}"
        );
    }

    #[test]
    fn json_objects_are_found_wherever_the_body_is_divided() {
        let body = br#" {"key":"YQ==","note":{"a":"}\"{\\"}}
            {"key":"Yg==","lease":"7"} "#;
        let mut buffer = RequestBuffer::default();
        let method = method("/etcdserverpb.KV/Put").expect("a method");
        let mut puts = Vec::new();
        for byte in body {
            buffer.extend(&[*byte]);
            let put = buffer
                .next_object(usize::MAX)
                .expect("valid")
                .map(|put| put.into_protobuf(&method).expect("valid"));
            puts.extend(put.map(|put| PutRequest::decode(put).expect("a put")));
        }

        buffer.finish().expect("complete");
        assert_eq!(
            puts.iter()
                .map(|put| (&put.key[..], put.lease))
                .collect::<Vec<_>>(),
            [(&b"a"[..], 0), (b"b", 7)]
        );
    }

    #[tokio::test]
    async fn data_after_the_only_request_is_ignored_wherever_the_body_is_divided() {
        let json: &[u8] = br#"{"key":"YQ=="} {"key":"Yg=="} rest"#;
        let put = PutRequest {
            key: "a".into(),
            ..PutRequest::default()
        };
        for chunk_bytes in 1..=json.len() {
            let chunks = json
                .chunks(chunk_bytes)
                .map(Bytes::from_static)
                .map(Frame::data)
                .map(Ok::<_, Status>);
            let body = Body::new(StreamBody::new(futures::stream::iter(chunks)));
            let frames = requests(
                method("/etcdserverpb.KV/Put").expect("a method"),
                body,
                usize::MAX,
            );
            let frames: Vec<Bytes> = frames.try_collect().await.expect("valid");
            assert_eq!(frames, [frame(&put.encode_to_vec())]);
        }
    }

    #[tokio::test]
    async fn data_after_the_only_request_is_read_only_up_to_the_limit() {
        let chunks = ["{}", "12345", "67890"].map(|chunk| Ok(Frame::data(Bytes::from(chunk))));
        let chunks = chunks
            .into_iter()
            .chain([Err(Status::internal("read too far"))]);
        let body = Body::new(StreamBody::new(futures::stream::iter(chunks)));
        let frames = requests(method("/etcdserverpb.KV/Put").expect("a method"), body, 9);
        assert_eq!(
            frames.try_collect::<Vec<_>>().await.expect("valid"),
            [frame(&[])]
        );
    }
}
