//! Extracts messages from the body of a request, and converts between JSON and protobuf.

use std::sync::LazyLock;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor, SerializeOptions};
use tonic::Status;

use crate::errors;
use crate::methods::FRAME_HEADER_BYTES;
use crate::pb::DESCRIPTORS;

/// etcd's limits for a request, and for a gRPC message.
const MAX_REQUEST_BYTES: usize = 1536 * 1024;
const MAX_MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Base64 needs four characters for three bytes.
const MAX_JSON_BYTES: usize = 3 * 1024 * 1024;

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

    /// Converts a response, which has a frame header.
    pub fn response(&self, frame: Bytes) -> Result<Bytes, Status> {
        let Self::Json(method) = self else { return Ok(frame) };
        let failed = |error: &dyn std::fmt::Display| {
            Status::internal(format!("can't convert the response to JSON: {error}"))
        };
        let message = DynamicMessage::decode(method.output(), frame.slice(FRAME_HEADER_BYTES..))
            .map_err(|e| failed(&e))?;
        let mut json = serde_json::Serializer::new(Vec::new());
        let options = SerializeOptions::new().use_proto_field_name(true);
        message.serialize_with_options(&mut json, &options).map_err(|error| failed(&error))?;
        Ok(json.into_inner().into())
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
}

impl JsonScan {
    /// Continues the search, and returns the length of the first object once it is complete. Parsing an incomplete
    /// object again after each read would take quadratic time.
    fn find_end(&mut self, data: &[u8]) -> Option<usize> {
        for byte in &data[self.position..] {
            self.position += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                b'{' if !self.in_string => self.depth += 1,
                b'}' if !self.in_string && self.depth > 1 => self.depth -= 1,
                b'}' if !self.in_string => return Some(std::mem::take(self).position),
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
    pub fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let message = match &self.format {
            WireFormat::Grpc => self.next_frame()?,
            WireFormat::Json(method) => match self.json.find_end(&self.data) {
                Some(end) => Some(from_json(method, &self.data.split_to(end))?),
                None if self.data.len() > MAX_JSON_BYTES => return Err(errors::too_large()),
                None => None,
            },
        };
        match message {
            Some(message) if message.len() > MAX_REQUEST_BYTES => Err(errors::too_large()),
            message => Ok(message),
        }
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
        let message = self.data.split_to(length).freeze();
        if self.data.is_empty() {
            // An idle stream must not keep the memory of its largest message.
            self.data = BytesMut::new();
        }
        Ok(Some(message))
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
    .map_err(|error| Status::invalid_argument(format!("kvorum: invalid {}: {error}", method.input().name())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::methods::METHODS;
    use crate::pb::PutRequest;

    #[test]
    fn every_method_of_the_protos_is_in_the_table() {
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("descriptors");
        assert_eq!(pool.services().map(|service| service.methods().len()).sum::<usize>(), METHODS.len());
        assert!(METHODS.iter().all(|method| WireFormat::json(method.grpc_path).is_some()));
    }

    #[test]
    fn json_objects_are_found_wherever_the_body_is_divided() {
        let body = br#" {"key":"YQ==","note":{"a":"}\"{\\"}}
            {"key":"Yg==","lease":"7"} "#;
        let mut buffer = RequestBuffer::new(WireFormat::json("/etcdserverpb.KV/Put").expect("a method"));
        let mut puts = Vec::new();
        for byte in body {
            buffer.extend(&[*byte]);
            puts.extend(
                buffer.next_message().expect("valid").map(|put| PutRequest::decode(put).expect("a put")),
            );
        }
        buffer.finish().expect("complete");
        assert_eq!(
            puts.iter().map(|put| (&put.key[..], put.lease)).collect::<Vec<_>>(),
            [(&b"a"[..], 0), (b"b", 7)]
        );
    }
}
