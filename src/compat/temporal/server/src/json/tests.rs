//! Compares the conversions with those of prost-reflect, for the messages of all routes.

use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, Value};
use serde_json::json;

use super::request::to_protobuf;
use super::response::response_json;
use super::routes::{JsonRoute, PAYLOADS, ROUTES, message_type};
use kvorum_protobuf_json::is_well_known;

/// Returns a value in which all fields are set.
fn example(kind: &Kind, depth: usize) -> Option<Value> {
    let descriptor = match kind {
        Kind::Message(message) if depth == 0 || message.name() == "Any" => return None,
        Kind::Message(message) if !is_well_known(message) => message,
        Kind::String => return Some(Value::String("a \"text\"\n".into())),
        Kind::Bytes => return Some(Value::Bytes(vec![0xfb; 4].into())),
        Kind::Int32 => return Some(Value::I32(-7)),
        Kind::Int64 => return Some(Value::I64(-7)),
        Kind::Float => return Some(Value::F32(1.5)),
        Kind::Double => return Some(Value::F64(-2.5)),
        Kind::Bool => return Some(Value::Bool(true)),
        Kind::Enum(_) => return Some(Value::EnumNumber(1)),
        other => return Some(Value::default_value(other)),
    };
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let value = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                example(&entry.map_entry_value_field().kind(), depth - 1).map(|value| {
                    Value::Map(
                        [(
                            MapKey::default_value(&entry.map_entry_key_field().kind()),
                            value,
                        )]
                        .into(),
                    )
                })
            }
            kind if field.is_list() => {
                example(&kind, depth - 1).map(|value| Value::List(vec![value; 2]))
            }
            kind => example(&kind, depth - 1),
        };
        if let Some(value) = value {
            message.set_field(&field, value);
        }
    }
    Some(Value::Message(message))
}

fn to_json(message: &MessageDescriptor, encoded: &[u8], has_shorthand: bool) -> serde_json::Value {
    serde_json::from_slice(
        &serde_json::to_vec(&response_json(message.clone(), encoded, has_shorthand)).unwrap(),
    )
    .unwrap()
}

#[test]
fn each_route_is_found_sets_its_fields_and_has_standard_json() {
    assert_eq!(ROUTES.len(), include_str!("routes.txt").lines().count());
    for route in ROUTES.iter() {
        let path = route.segments.join("/");
        let method = route.method().unwrap();
        assert_eq!(
            JsonRoute::find(route.verb, &path).unwrap().grpc_path,
            route.grpc_path
        );
        let request = to_protobuf(
            &method.input(),
            b"",
            route.parameters(&path, "").unwrap(),
            &mut |_| Ok(()),
        )
        .unwrap();
        let request = to_json(&method.input(), &request, false).to_string();
        assert!(
            route
                .segments
                .iter()
                .all(|it| !it.starts_with('{') || request.contains(it)),
            "{path}: {request}"
        );
        let response = example(&Kind::Message(method.output()), 5).unwrap();
        let response = response.as_message().unwrap();
        assert_eq!(
            to_json(&method.output(), &response.encode_to_vec(), false),
            json!(response),
            "{path}"
        );
    }
}

#[test]
fn payloads_keep_their_shorthand() {
    let short = json!([1, "a", { "data": 1 }, { "_protoMessageType": "x.Y" }, { "_protoMessageType": "x.Y", "f": [] }]);
    let mixed = json!({ "payloads": [1, { "metadata": { "encoding": "YQ==" }, "data": "YQ==" }] });
    for (request, expected) in [
        (json!({ "payloads": short }), short),
        (mixed.clone(), mixed),
    ] {
        let payloads = message_type(PAYLOADS).unwrap();
        let encoded = to_protobuf(
            &payloads,
            request.to_string().as_bytes(),
            Vec::new(),
            &mut |_| Ok(()),
        )
        .unwrap();
        assert_eq!(to_json(&payloads, &encoded, true), expected);
    }
}

#[test]
fn reserved_names_are_rejected() {
    let body = br#"{"payloads": [{"$serde_json_example": 1}]}"#;
    let converted = to_protobuf(
        &message_type(PAYLOADS).unwrap(),
        body,
        Vec::new(),
        &mut |_| Ok(()),
    );
    assert!(converted.unwrap_err().message().contains("are reserved"));
}

#[test]
fn a_payload_keeps_integers_beyond_64_bits() {
    let short = r#"[18446744073709551617,{"a":[-9223372036854775809]}]"#;
    let payloads = message_type(PAYLOADS).unwrap();
    let body = format!(r#"{{"payloads": {short}}}"#);
    let encoded = to_protobuf(&payloads, body.as_bytes(), Vec::new(), &mut |_| Ok(())).unwrap();
    assert_eq!(
        serde_json::to_string(&response_json(payloads, &encoded, true)).unwrap(),
        short
    );
}
