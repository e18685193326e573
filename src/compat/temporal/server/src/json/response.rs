//! Converts a response to JSON. In Temporal's *shorthand*, a payload that contains JSON is written as this JSON, and a
//! `Payloads` message as a list. The *long form* has the payload's metadata, and its data in Base64.
//!
//! The payloads are read in their protobuf encoding, without decoding them.

use std::borrow::Cow;

use prost_reflect::MessageDescriptor;
use serde_json::value::RawValue;

use super::routes::{MESSAGE_TYPE, PAYLOAD, PAYLOADS};
use kvorum_protobuf_json::{FieldNames, Shorthand, WireJson, value_of, values_of};

/// The number of the list in `Payloads`.
const PAYLOADS_FIELD: u32 = 1;

// The numbers of the fields of `Payload`.
const METADATA_FIELD: u32 = 1;
const DATA_FIELD: u32 = 2;
const EXTERNAL_PAYLOADS_FIELD: u32 = 3;

// The numbers of the fields in an entry of a map.
const KEY_FIELD: u32 = 1;
const VALUE_FIELD: u32 = 2;

pub fn response_json(
    message: MessageDescriptor,
    encoded: &[u8],
    has_shorthand: bool,
) -> WireJson<'_> {
    let json = WireJson::new(message, encoded, FieldNames::CamelCase);
    if has_shorthand {
        json.with_shorthand(find_shorthand)
    } else {
        json
    }
}

fn find_shorthand<'m>(message: &MessageDescriptor, encoded: &'m [u8]) -> Option<Shorthand<'m>> {
    match message.full_name() {
        PAYLOAD => shorthand(encoded).map(Shorthand::Json),
        PAYLOADS => {
            let are_all_short = values_of(encoded, PAYLOADS_FIELD)
                .all(|payload| is_null(payload.bytes) || shorthand(payload.bytes).is_some());
            if !are_all_short {
                return None;
            }
            message.get_field(PAYLOADS_FIELD).map(Shorthand::Field)
        }
        _ => None,
    }
}

/// Returns the names and values of a payload's metadata, sorted by name. A payload with a shorthand has at most two
/// entries, so this stops after the third.
fn metadata(payload: &[u8]) -> Vec<[&[u8]; 2]> {
    let mut metadata = Vec::new();
    for entry in values_of(payload, METADATA_FIELD).take(3) {
        let name = value_of(entry.bytes, KEY_FIELD).bytes;
        let value = value_of(entry.bytes, VALUE_FIELD).bytes;
        metadata.push([name, value]);
    }
    metadata.sort_unstable();
    metadata
}

/// Temporal writes a null payload in the long form, but allows it in the shorthand for `Payloads`.
fn is_null(payload: &[u8]) -> bool {
    matches!(metadata(payload)[..], [[b"encoding", b"binary/null"]])
}

/// Returns the JSON that stands for a payload, if it has a shorthand.
fn shorthand(payload: &[u8]) -> Option<Cow<'_, RawValue>> {
    let has_external_data = values_of(payload, EXTERNAL_PAYLOADS_FIELD).next().is_some();
    if has_external_data {
        return None;
    }

    let data = || serde_json::from_slice::<&RawValue>(value_of(payload, DATA_FIELD).bytes).ok();
    match metadata(payload)[..] {
        [[b"encoding", b"json/plain"]] => data().map(Cow::Borrowed),
        [[b"encoding", b"json/protobuf"], [b"messageType", name]] => {
            // Insert the name of the type as the first field of the object.
            let name = serde_json::to_string(str::from_utf8(name).ok()?).ok()?;
            let fields = data()?.get().strip_prefix('{')?.trim_start();
            let separator = if fields == "}" { "" } else { "," };
            let object = format!("{{\"{MESSAGE_TYPE}\":{name}{separator}{fields}");
            RawValue::from_string(object).ok().map(Cow::Owned)
        }
        _ => None,
    }
}
