//! Extracts messages from the body of a request, and converts between JSON and protobuf.

use std::sync::LazyLock;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use tonic::Status;

use crate::errors::{self, OrStatus};
use crate::json;
use crate::pb::DESCRIPTORS;
use crate::semantics::check_budget;
use kvorum_memory::{FRAME_HEADER_BYTES, Reservation};

/// etcd's limit for a request. Its 1.5 MiB include a header of at least 16 bytes, which etcd adds.
const MAX_REQUEST_BYTES: usize = 1536 * 1024 - 16;
/// etcd's limit for a gRPC message.
const MAX_MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Base64 needs four characters for three bytes.
const MAX_JSON_BYTES: usize = 3 * 1024 * 1024;
/// The memory for parsing an object or a list, and for each further element of it.
const JSON_CONTAINER_BYTES: usize = 768;
const JSON_ELEMENT_BYTES: usize = 128;
/// The maximum memory for the objects, lists and elements of a request.
const MAX_JSON_STRUCTURE_BYTES: usize = 32 * 1024 * 1024;

#[derive(Clone)]
pub enum WireFormat {
    Grpc,
    Json(MethodDescriptor),
}

impl WireFormat {
    /// Returns the JSON format of a method.
    pub fn json(grpc_path: &str) -> Option<Self> {
        static POOL: LazyLock<Option<DescriptorPool>> =
            LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).ok());
        let (service, name) = grpc_path.strip_prefix('/')?.split_once('/')?;
        POOL.as_ref()?
            .get_service_by_name(service)?
            .methods()
            .find(|method| method.name() == name)
            .map(Self::Json)
    }

    /// Encodes a response as a gRPC frame, or as JSON. In a stream, the JSON is a line with the field `result`. If the
    /// JSON doesn't fit into `memory`, the reservation grows first.
    pub(crate) fn encode(&self, response: impl Message, memory: &mut Reservation) -> Result<Bytes, Status> {
        let size_bytes = response.encoded_len();
        let length = u32::try_from(size_bytes)
            .map_err(|_| Status::resource_exhausted("kvorum: the response is too large"))?;
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + size_bytes);
        frame.put_u8(0);
        frame.put_u32(length);
        response.encode(&mut frame).map_err(|error| Status::internal(error.to_string()))?;
        drop(response);
        let Self::Json(method) = self else { return Ok(frame.into()) };
        let failed = |error| Status::internal(format!("can't convert the response to JSON: {error}"));
        let (output, message) = (method.output(), &frame[FRAME_HEADER_BYTES..]);
        let (before, after) = if method.is_server_streaming() { (r#"{"result":"#, "}\n") } else { ("", "") };
        let json_bytes = before.len() + json::size_bytes(&output, message).map_err(failed)? + after.len();
        if memory.size_bytes() > 0 {
            memory.resize(frame.len() + json_bytes).or_status()?;
        }
        let mut text = Vec::with_capacity(json_bytes);
        text.put_slice(before.as_bytes());
        json::write_message(&output, message, &mut text).map_err(failed)?;
        text.put_slice(after.as_bytes());
        Ok(text.into())
    }
}

/// A complete request, as it has arrived.
#[derive(Default)]
pub struct RawRequest {
    data: Bytes,
    /// The method, if the request is JSON.
    json_method: Option<MethodDescriptor>,
    /// The memory that [`into_protobuf`](Self::into_protobuf) needs.
    pub parsing_bytes: usize,
}

impl RawRequest {
    pub fn size_bytes(&self) -> usize {
        self.data.len()
    }

    pub fn into_protobuf(self) -> Result<Bytes, Status> {
        let message = match &self.json_method {
            Some(method) => from_json(method, &self.data)?,
            None => self.data,
        };
        if message.len() > MAX_REQUEST_BYTES { Err(errors::too_large()) } else { Ok(message) }
    }
}

/// The part of a request's body that has not been decoded yet.
pub struct RequestBuffer {
    format: WireFormat,
    data: BytesMut,
    /// The state of the search for the end of a JSON object.
    json: JsonScan,
}

#[derive(Default)]
struct JsonScan {
    position: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The memory for the objects, lists and elements so far.
    structure_bytes: usize,
}

impl JsonScan {
    /// Continues the search, and returns its result once the first object is complete. Parsing an incomplete
    /// object again after each read would take quadratic time.
    fn find_end(&mut self, data: &[u8]) -> Option<Self> {
        for byte in &data[self.position..] {
            self.position += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                b',' if !self.in_string => self.structure_bytes += JSON_ELEMENT_BYTES,
                b'[' | b'{' if !self.in_string => {
                    self.structure_bytes += JSON_CONTAINER_BYTES;
                    self.depth += usize::from(*byte == b'{');
                }
                b'}' if !self.in_string && self.depth > 1 => self.depth -= 1,
                b'}' if !self.in_string => return Some(std::mem::take(self)),
                _ => {}
            }
        }
        None
    }
}

impl RequestBuffer {
    pub fn new(format: WireFormat) -> Self {
        Self { format, data: BytesMut::new(), json: JsonScan::default() }
    }

    pub fn extend(&mut self, data: &[u8]) {
        self.data.extend_from_slice(data);
    }

    pub fn size_bytes(&self) -> usize {
        self.data.len()
    }

    /// Removes the next message, or returns `None` if it is not complete yet.
    pub fn next_message(&mut self) -> Result<Option<RawRequest>, Status> {
        let request = match &self.format {
            WireFormat::Grpc => self.next_frame()?.map(|data| RawRequest { data, ..RawRequest::default() }),
            WireFormat::Json(method) => self.next_json(method.clone())?,
        };
        if self.data.is_empty() {
            // An idle stream must not keep the memory of its largest message.
            self.data = BytesMut::new();
        }
        Ok(request)
    }

    fn next_json(&mut self, method: MethodDescriptor) -> Result<Option<RawRequest>, Status> {
        let complete = self.json.find_end(&self.data);
        let JsonScan { position, structure_bytes, .. } = *complete.as_ref().unwrap_or(&self.json);
        if position > MAX_JSON_BYTES {
            return Err(errors::too_large());
        }
        let advice = "send fewer elements in one request";
        check_budget("bytes for parsing JSON", structure_bytes, MAX_JSON_STRUCTURE_BYTES, advice)?;
        Ok(complete.map(|_| RawRequest {
            data: self.data.split_to(position).freeze(),
            json_method: Some(method),
            parsing_bytes: structure_bytes + 3 * position,
        }))
    }

    fn next_frame(&mut self) -> Result<Option<Bytes>, Status> {
        let Some([flag, length @ ..]) = self.data.first_chunk::<FRAME_HEADER_BYTES>().copied() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        if flag != 0 {
            return Err(Status::unimplemented("kvorum: compressed messages are not supported"));
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({length} vs. {MAX_MESSAGE_BYTES})"
            )));
        }
        if self.data.len() < FRAME_HEADER_BYTES + length {
            return Ok(None);
        }
        self.data.advance(FRAME_HEADER_BYTES);
        Ok(Some(self.data.split_to(length).freeze()))
    }

    /// Checks that the body has not ended within a message.
    pub fn finish(&self) -> Result<(), Status> {
        match &self.format {
            WireFormat::Grpc if self.data.is_empty() => Ok(()),
            WireFormat::Json(_) if self.data.trim_ascii().is_empty() => Ok(()),
            _ => Err(Status::invalid_argument(
                "kvorum: the request is incomplete, or is not a JSON object or gRPC message",
            )),
        }
    }
}

fn from_json(method: &MethodDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(
        method.input(),
        &mut serde_json::Deserializer::from_slice(json),
        &options,
    )
    .map(|message| message.encode_to_vec().into())
    .map_err(|error| errors::malformed(format_args!("invalid {}: {error}", method.input().name())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::PutRequest;

    #[test]
    fn json_with_too_many_elements_is_refused_before_it_is_parsed() {
        let mut buffer = RequestBuffer::new(WireFormat::json("/etcdserverpb.KV/Txn").expect("a method"));
        buffer.extend(format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(100_000)).as_bytes());
        let error = buffer.next_message().err().expect("refused");
        assert!(error.message().contains("bytes for parsing JSON"), "{error}");
    }

    #[test]
    fn json_objects_are_found_wherever_the_body_is_divided() {
        let body = br#" {"key":"YQ==","note":{"a":"}\"{\\"}}
            {"key":"Yg==","lease":"7"} "#;
        let mut buffer = RequestBuffer::new(WireFormat::json("/etcdserverpb.KV/Put").expect("a method"));
        let mut puts = Vec::new();
        for byte in body {
            buffer.extend(&[*byte]);
            let put = buffer.next_message().expect("valid").map(|put| put.into_protobuf().expect("valid"));
            puts.extend(put.map(|put| PutRequest::decode(put).expect("a put")));
        }
        buffer.finish().expect("complete");
        assert_eq!(
            puts.iter().map(|put| (&put.key[..], put.lease)).collect::<Vec<_>>(),
            [(&b"a"[..], 0), (b"b", 7)]
        );
    }
}
