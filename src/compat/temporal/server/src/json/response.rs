//! Converts a response to JSON, with the shorthand for payloads.

use std::borrow::Cow;

use prost_reflect::MessageDescriptor;
use serde_json::value::RawValue;

use super::routes::{MESSAGE_TYPE, PAYLOAD, PAYLOADS};
use kvorum_protobuf_json::{FieldNames, Shorthand, WireJson, value_of, values_of};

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
        PAYLOADS
            if values_of(encoded, 1)
                .all(|value| is_null(value.bytes) || shorthand(value.bytes).is_some()) =>
        {
            message.get_field(1).map(Shorthand::Field)
        }
        _ => None,
    }
}

/// Returns the first entries of a payload's metadata, sorted by name.
fn metadata(payload: &[u8]) -> Vec<[&[u8]; 2]> {
    let entries = values_of(payload, 1)
        .take(3)
        .map(|entry| [1, 2].map(|tag| value_of(entry.bytes, tag).bytes));
    let mut metadata: Vec<[&[u8]; 2]> = entries.collect();
    metadata.sort_unstable();
    metadata
}

/// Temporal writes a null payload in the long form, but allows it in the shorthand for `Payloads`.
fn is_null(payload: &[u8]) -> bool {
    matches!(metadata(payload)[..], [[b"encoding", b"binary/null"]])
}

/// Returns the JSON that stands for a payload, if it has a shorthand.
fn shorthand(payload: &[u8]) -> Option<Cow<'_, RawValue>> {
    let data = || serde_json::from_slice::<&RawValue>(value_of(payload, 2).bytes).ok();
    match metadata(payload)[..] {
        // The payload refers to external data.
        _ if values_of(payload, 3).next().is_some() => None,
        [[b"encoding", b"json/plain"]] => data().map(Cow::Borrowed),
        [[b"encoding", b"json/protobuf"], [b"messageType", name]] => {
            let name = serde_json::to_string(str::from_utf8(name).ok()?).ok()?;
            let fields = data()?.get().strip_prefix('{')?.trim_start();
            let separator = if fields == "}" { "" } else { "," };
            RawValue::from_string(format!("{{\"{MESSAGE_TYPE}\":{name}{separator}{fields}"))
                .ok()
                .map(Cow::Owned)
        }
        _ => None,
    }
}
