//! Converts the body and the URL of a request to protobuf.
//!
//! The body may use Temporal's *shorthand*, in which a payload is written as its plain JSON value. The parser rewrites
//! it into the *long form* of protobuf's standard JSON, with metadata and Base64 data:
//!
//! ```text
//! shorthand   "input": [42]
//! long form   "input": {"payloads": [{"metadata": {"encoding": "anNvbi9wbGFpbg=="}, "data": "NDI="}]}
//! ```

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use prost_reflect::{DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use tonic::Status;

use super::routes::{MESSAGE_TYPE, PAYLOAD, PAYLOADS, UrlParameters};
use kvorum_protobuf_json::is_well_known;
use kvorum_types::json::check_names;

/// The memory for the long form of a payload, without its data.
const PAYLOAD_BYTES: usize = 4 * 1024;
const MAX_PARAMETER_DEPTH: usize = 8;
/// `Value` may round an integer that has more digits.
const MAX_EXACT_DIGITS: usize = 18;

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
        Status::invalid_argument(format!(
            "invalid {}: {:.500}",
            input.name(),
            error.to_string()
        ))
    };
    let body: &[u8] = match body.trim_ascii() {
        [] => b"{}",
        body => body,
    };
    check_names(body).map_err(invalid)?;

    // Rewrite the body into protobuf's standard JSON. An error of the memory takes precedence over the parser's.
    let mut json = serde_json::Deserializer::from_slice(body);
    let mut reserved = Ok(());
    let mut reserve_payload = || {
        reserved = reserve(PAYLOAD_BYTES);
        reserved.is_ok()
    };
    let parser = ShorthandParser {
        kind: Kind::Message(input.clone()),
        shape: SlotShape::Field,
        reserve: &mut reserve_payload,
    };
    let parsed = json.deserialize_map(parser);
    reserved?;
    let mut request = parsed.map_err(invalid)?;
    json.end().map_err(invalid)?;

    for (name, text) in parameters {
        // As in Temporal, unknown parameters are ignored.
        if name.split('.').count() <= MAX_PARAMETER_DEPTH {
            set_parameter(input, &mut request, &name, text);
        }
    }

    let message = DynamicMessage::deserialize(input.clone(), request).map_err(invalid)?;
    Ok(message.encode_to_vec())
}

fn field_named(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
}

/// Sets the field at a dotted path, or appends to it if it is a list. Returns `None` if there is no such field.
fn set_parameter(
    message: &MessageDescriptor,
    object: &mut Value,
    path: &str,
    text: String,
) -> Option<()> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = field_named(message, name)?;
    if object.is_null() {
        *object = json!({});
    }
    let slot = object
        .as_object_mut()?
        .entry(field.json_name())
        .or_insert(Value::Null);
    if !rest.is_empty() {
        return set_parameter(field.kind().as_message()?, slot, rest, text);
    }

    let value = parameter_value(&field.kind(), text);
    if !field.is_list() {
        *slot = value;
    } else if let Value::Array(values) = slot {
        values.push(value);
    } else {
        *slot = Value::Array(vec![value]);
    }
    Some(())
}

/// Converts the text of a URL's parameter to JSON. Protobuf's JSON accepts other numbers as strings.
fn parameter_value(kind: &Kind, text: String) -> Value {
    match kind {
        Kind::Bool => match text.to_lowercase().as_str() {
            "1" | "t" | "true" => Value::Bool(true),
            "0" | "f" | "false" => Value::Bool(false),
            _ => Value::String(text),
        },
        Kind::Enum(_) => match text.parse::<i32>() {
            Ok(number) => Value::from(number),
            Err(_) => Value::String(text),
        },
        _ => Value::String(text),
    }
}

/// The place that a value has in its message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotShape {
    /// A field with one value. `null` leaves it unset.
    Field,
    /// An element of a list or a map. `null` is a valid payload.
    Element,
    List,
    Map,
}

/// Parses a value, and rewrites it into protobuf's standard JSON.
struct ShorthandParser<'r> {
    /// For a list or a map, the type of its elements.
    kind: Kind,
    shape: SlotShape,
    /// Reserves the memory for one payload, and returns whether this has succeeded.
    reserve: &'r mut dyn FnMut() -> bool,
}

impl ShorthandParser<'_> {
    fn nested(&mut self, kind: Kind, shape: SlotShape) -> ShorthandParser<'_> {
        ShorthandParser {
            kind,
            shape,
            reserve: &mut *self.reserve,
        }
    }

    fn for_field(&mut self, field: &FieldDescriptor) -> ShorthandParser<'_> {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                self.nested(entry.map_entry_value_field().kind(), SlotShape::Map)
            }
            kind if field.is_list() => self.nested(kind, SlotShape::List),
            kind => self.nested(kind, SlotShape::Field),
        }
    }
}

impl<'de> DeserializeSeed<'de> for ShorthandParser<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Value, D::Error> {
        // `deserialize_any` calls `visit_seq` or `visit_map` below, which parse the nested values.
        if matches!(self.shape, SlotShape::List | SlotShape::Map) {
            return json.deserialize_any(self);
        }

        match self.kind.clone() {
            Kind::Message(message) if message.full_name() == PAYLOAD => {
                let text = <&RawValue>::deserialize(json)?.get();
                if self.shape == SlotShape::Field && text == "null" {
                    return Ok(Value::Null);
                }
                if !(self.reserve)() {
                    return Err(D::Error::custom("too many payloads"));
                }
                parse_payload(message, text).map_err(D::Error::custom)
            }
            Kind::Message(message) if !is_well_known(&message) => json.deserialize_any(self),
            Kind::Enum(values) => {
                let value = Value::deserialize(json)?;
                let number = value
                    .as_str()
                    .and_then(|name| short_enum_value(&values, name));
                Ok(number.map_or(value, Value::from))
            }
            _ => Value::deserialize(json),
        }
    }
}

impl<'de> Visitor<'de> for ShorthandParser<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(if self.shape == SlotShape::List {
            "a list"
        } else {
            "an object"
        })
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Value, A::Error> {
        let kind = self.kind.clone();
        // The only message that can be written as a list is `Payloads`.
        if self.shape != SlotShape::List {
            let field = kind
                .as_message()
                .filter(|message| message.full_name() == PAYLOADS)
                .and_then(|message| message.get_field(1));
            let Some(field) = field else {
                return Err(A::Error::invalid_type(Unexpected::Seq, &self));
            };
            let payloads = self.for_field(&field).visit_seq(list)?;
            return Ok(Value::from_iter([("payloads", payloads)]));
        }

        let mut values = Vec::new();
        while let Some(value) =
            list.next_element_seed(self.nested(kind.clone(), SlotShape::Element))?
        {
            values.push(value);
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<Value, A::Error> {
        let kind = self.kind.clone();
        let mut members = Map::new();
        while let Some(mut name) = object.next_key::<String>()? {
            let value = if self.shape == SlotShape::Map {
                object.next_value_seed(self.nested(kind.clone(), SlotShape::Element))?
            } else if let Some(field) = kind
                .as_message()
                .and_then(|message| field_named(message, &name))
            {
                name = field.json_name().to_owned();
                object.next_value_seed(self.for_field(&field))?
            } else {
                object.next_value::<Value>()?
            };
            members.insert(name, value);
        }
        Ok(Value::Object(members))
    }
}

/// Returns the long form of a payload that is written in either form.
fn parse_payload(payload: MessageDescriptor, text: &str) -> serde_json::Result<Value> {
    let value: Value = serde_json::from_str(text)?;
    let has_metadata = value["metadata"]
        .as_object()
        .is_some_and(|metadata| !metadata.is_empty());
    let is_long = has_metadata && DynamicMessage::deserialize(payload, value.clone()).is_ok();
    Ok(if is_long {
        value
    } else {
        long_payload(value, text)
    })
}

/// Temporal also accepts `AllowDuplicate` for `WORKFLOW_ID_REUSE_POLICY_ALLOW_DUPLICATE`.
fn short_enum_value(values: &EnumDescriptor, name: &str) -> Option<i32> {
    let first = values.default_value();
    let prefix = first.name().strip_suffix("UNSPECIFIED")?;
    let has_name = |full: &str| {
        full.trim_start_matches(prefix)
            .replace('_', "")
            .eq_ignore_ascii_case(name)
    };
    values
        .values()
        .find(|value| has_name(value.name()))
        .map(|value| value.number())
}

/// Returns the long form of a payload that is written as its value. `original` is the text from which `value` was parsed.
fn long_payload(mut value: Value, original: &str) -> Value {
    let encode = |text: &str| BASE64_STANDARD.encode(text);
    if value.is_null() {
        return json!({ "metadata": { "encoding": encode("binary/null") } });
    }

    // A value that names its type is a protobuf message. The name moves to the metadata.
    if let Some(message_type) = value[MESSAGE_TYPE].as_str().map(encode) {
        if let Some(fields) = value.as_object_mut() {
            fields.remove(MESSAGE_TYPE);
        }
        let metadata = json!({ "encoding": encode("json/protobuf"), "messageType": message_type });
        return json!({ "metadata": metadata, "data": encode(&value.to_string()) });
    }

    // If parsing may have rounded a number, keep the original text.
    let mut numbers = original.split(|next: char| !next.is_ascii_digit());
    let data = if numbers.any(|digits| digits.len() > MAX_EXACT_DIGITS) {
        encode(original)
    } else {
        encode(&value.to_string())
    };
    json!({ "metadata": { "encoding": encode("json/plain") }, "data": data })
}
