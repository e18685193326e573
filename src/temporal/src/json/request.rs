//! Converts the body and the URL of a request to protobuf.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use prost_reflect::{DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};
use tonic::Status;

use super::routes::{MESSAGE_TYPE, PAYLOAD, PAYLOADS, UrlParameters, is_well_known};

/// The memory for the long form of a payload, without its data.
const PAYLOAD_BYTES: usize = 4 * 1024;
const MAX_PARAMETER_DEPTH: usize = 8;

/// Reserves a number of bytes.
type ReserveMemory<'r> = &'r mut dyn FnMut(usize) -> Result<(), Status>;

/// An empty body stands for a request with default values.
pub fn to_protobuf(
    input: &MessageDescriptor,
    body: &[u8],
    parameters: UrlParameters,
    reserve: ReserveMemory,
) -> Result<Vec<u8>, Status> {
    let invalid = |error: serde_json::Error| {
        Status::invalid_argument(format!("invalid {}: {:.500}", input.name(), error.to_string()))
    };
    let body = Some(body.trim_ascii()).filter(|body| !body.is_empty()).unwrap_or(b"{}");
    let mut request = Value::Object(serde_json::from_slice(body).map_err(invalid)?);
    expand(&Kind::Message(input.clone()), &mut request, reserve)?;
    for (name, text) in
        parameters.into_iter().filter(|(name, _)| name.split('.').count() <= MAX_PARAMETER_DEPTH)
    {
        // As in Temporal, unknown parameters are ignored.
        set_parameter(input, &mut request, &name, text);
    }
    Ok(DynamicMessage::deserialize(input.clone(), request).map_err(invalid)?.encode_to_vec())
}

fn field_named(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name))
}

fn set_parameter(message: &MessageDescriptor, object: &mut Value, path: &str, text: String) -> Option<()> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = field_named(message, name)?;
    if object.is_null() {
        *object = json!({});
    }
    let slot = object.as_object_mut()?.entry(field.json_name()).or_insert(Value::Null);
    let value = match field.kind() {
        kind if !rest.is_empty() => return set_parameter(kind.as_message()?, slot, rest, text),
        Kind::Bool if ["1", "t", "true"].contains(&text.to_lowercase().as_str()) => Value::Bool(true),
        Kind::Bool if ["0", "f", "false"].contains(&text.to_lowercase().as_str()) => Value::Bool(false),
        Kind::Enum(_) => text.parse::<i32>().map_or(Value::String(text), Value::from),
        _ => Value::String(text),
    };
    match slot {
        Value::Array(values) if field.is_list() => values.push(value),
        _ if field.is_list() => *slot = Value::Array(vec![value]),
        _ => *slot = value,
    }
    Some(())
}

/// Rewrites a value into protobuf's standard JSON. Invalid parts are left to the parser.
fn expand(kind: &Kind, value: &mut Value, reserve: ReserveMemory) -> Result<(), Status> {
    match kind {
        Kind::Enum(values) => {
            if let Some(number) = value.as_str().and_then(|name| short_enum_value(values, name)) {
                *value = number.into();
            }
        }
        Kind::Message(message) if message.full_name() == PAYLOAD => {
            reserve(PAYLOAD_BYTES)?;
            let has_metadata = value["metadata"].as_object().is_some_and(|metadata| !metadata.is_empty());
            if !has_metadata || DynamicMessage::deserialize(message.clone(), value.clone()).is_err() {
                *value = long_payload(value.take());
            }
        }
        Kind::Message(message) if !is_well_known(message) => {
            if message.full_name() == PAYLOADS && value.is_array() {
                *value = Value::from_iter([("payloads", value.take())]);
            }
            let Some(fields) = value.as_object_mut() else { return Ok(()) };
            for (mut name, mut value) in std::mem::take(fields) {
                if let Some(field) = field_named(message, &name) {
                    name = field.json_name().to_owned();
                    expand_field(&field, &mut value, reserve)?;
                }
                fields.insert(name, value);
            }
        }
        _ => {}
    }
    Ok(())
}

fn expand_field(field: &FieldDescriptor, value: &mut Value, reserve: ReserveMemory) -> Result<(), Status> {
    match (field.kind(), value) {
        (_, Value::Null) => Ok(()),
        (Kind::Message(entry), Value::Object(entries)) if field.is_map() => entries
            .values_mut()
            .try_for_each(|value| expand(&entry.map_entry_value_field().kind(), value, reserve)),
        (kind, Value::Array(values)) if field.is_list() => {
            values.iter_mut().try_for_each(|value| expand(&kind, value, reserve))
        }
        (kind, value) => expand(&kind, value, reserve),
    }
}

/// Temporal also accepts `AllowDuplicate` for `WORKFLOW_ID_REUSE_POLICY_ALLOW_DUPLICATE`.
fn short_enum_value(values: &EnumDescriptor, name: &str) -> Option<i32> {
    let first = values.default_value();
    let prefix = first.name().strip_suffix("UNSPECIFIED")?;
    let has_name = |full: &str| full.trim_start_matches(prefix).replace('_', "").eq_ignore_ascii_case(name);
    values.values().find(|value| has_name(value.name())).map(|value| value.number())
}

fn long_payload(mut value: Value) -> Value {
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    let metadata = match value[MESSAGE_TYPE].as_str().map(encode) {
        _ if value.is_null() => return json!({ "metadata": { "encoding": encode("binary/null") } }),
        Some(message_type) => {
            value.as_object_mut().and_then(|fields| fields.remove(MESSAGE_TYPE));
            json!({ "encoding": encode("json/protobuf"), "messageType": message_type })
        }
        None => json!({ "encoding": encode("json/plain") }),
    };
    json!({ "metadata": metadata, "data": encode(&value.to_string()) })
}
