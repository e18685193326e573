//! Converts an encoded response to JSON.

use bytes::Bytes;
use prost_reflect::MethodDescriptor;
use tonic::Status;

use crate::errors::OrStatus;
use kvorum_gateway::FRAME_HEADER_BYTES;
use kvorum_memory::Reservation;
use kvorum_protobuf_json::{FieldNames, WireJson};

/// Converts the response in a gRPC frame. In a stream, the JSON is a line with the field `result`.
///
/// `memory` is the caller's reservation for the response. Before the JSON is allocated, it is resized to cover both the
/// frame and the JSON. Small responses need no reservation: the caller passes an empty one, which stays empty.
pub fn response(
    method: &MethodDescriptor,
    frame: &[u8],
    memory: &mut Reservation,
) -> Result<Bytes, Status> {
    let failed = |error| Status::internal(format!("can't convert the response to JSON: {error}"));
    let message = WireJson::new(
        method.output(),
        &frame[FRAME_HEADER_BYTES..],
        FieldNames::Proto,
    );
    let (before, after) = if method.is_server_streaming() {
        (r#"{"result":"#, "}\n")
    } else {
        ("", "")
    };
    let json_bytes = before.len() + message.size_bytes().map_err(failed)? + after.len();
    if memory.size_bytes() > 0 {
        memory.resize(frame.len() + json_bytes).or_status()?;
    }

    let mut text = Vec::with_capacity(json_bytes);
    text.extend_from_slice(before.as_bytes());
    message.append_to(&mut text).map_err(failed)?;
    text.extend_from_slice(after.as_bytes());
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::{
        DescriptorPool, DynamicMessage, Kind, MessageDescriptor, SerializeOptions, Value,
    };

    use super::*;

    /// Returns a message in which all fields are set.
    fn example(descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let value = match field.kind() {
                Kind::Message(_) if depth == 0 => continue,
                Kind::Message(inner) => Value::Message(example(&inner, depth - 1)),
                Kind::Bytes => Value::Bytes(vec![0xfb; field.number() as usize].into()),
                Kind::String => Value::String("a \"text\"\n".into()),
                Kind::Int64 => Value::I64(-7),
                Kind::Uint64 => Value::U64(u64::MAX),
                Kind::Uint32 => Value::U32(u32::MAX),
                Kind::Bool => Value::Bool(true),
                Kind::Enum(_) => Value::EnumNumber(1),
                other => panic!("{other:?} has no example"),
            };
            message.set_field(
                &field,
                if field.is_list() {
                    Value::List(vec![value; 2])
                } else {
                    value
                },
            );
        }
        message
    }

    #[test]
    fn the_json_of_every_response_is_canonical_and_has_the_predicted_size() {
        let pool = DescriptorPool::decode(crate::pb::DESCRIPTORS).expect("descriptors");
        let methods = pool
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>());
        for output in methods.map(|method| method.output()) {
            let message = example(&output, 4);
            let mut expected = serde_json::Serializer::new(Vec::new());
            let options = SerializeOptions::new().use_proto_field_name(true);
            message
                .serialize_with_options(&mut expected, &options)
                .expect("JSON");
            let encoded = message.encode_to_vec();
            let mut json = Vec::new();
            let converted = WireJson::new(output, &encoded, FieldNames::Proto);
            converted.append_to(&mut json).expect("JSON");
            assert_eq!(converted.size_bytes().expect("a size"), json.len());
            assert_eq!(
                String::from_utf8(json),
                String::from_utf8(expected.into_inner())
            );
        }
    }
}
