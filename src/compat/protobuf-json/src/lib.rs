//! Converts an encoded protobuf message to JSON without decoding it, so that only the output needs memory.
//!
//! The input must come from prost, which omits default values and writes the elements of a list next to each other.
//!
//! Two types implement serde's `Serialize`, and call each other: [`WireJson`] writes one value, and `WireJsonField` writes
//! all values of one field of a message, as a map, a list or a single value.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

mod output;
mod wire;

use std::borrow::Cow;
use std::io;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::ser::{Error, SerializeMap};
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;
use serde_json::value::RawValue;

use output::{Base64Counter, Base64Formatter, ByteCounter};
pub use wire::{WireValue, value_of, values_of};
use wire::{next_field, next_value};

/// Decoders have this limit too, but they don't look into an `Any`.
const MAX_DEPTH: usize = 100;

#[derive(Clone, Copy)]
pub enum FieldNames {
    /// As in the `.proto` file, such as `range_end`.
    Proto,
    /// Such as `rangeEnd`.
    CamelCase,
}

/// A replacement for the standard JSON of a message.
pub enum Shorthand<'m> {
    Json(Cow<'m, RawValue>),
    /// The value of one field, without the enclosing object.
    Field(FieldDescriptor),
}

/// Returns the shorthand for an encoded message, if it has one.
pub type FindShorthand = for<'m> fn(&MessageDescriptor, &'m [u8]) -> Option<Shorthand<'m>>;

/// Whether a type has its own form in JSON, such as a text for a time.
pub fn is_well_known(message: &MessageDescriptor) -> bool {
    message.package_name() == "google.protobuf"
}

/// An encoded message, or a single value in it, that is serialized as JSON.
pub struct WireJson<'m> {
    kind: Kind,
    value: WireValue<'m>,
    depth: usize,
    names: FieldNames,
    shorthand: Option<FindShorthand>,
    /// Whether the serializer's formatter converts bytes to Base64.
    has_base64_formatter: bool,
}

impl<'m> WireJson<'m> {
    pub fn new(message: MessageDescriptor, bytes: &'m [u8], names: FieldNames) -> Self {
        let kind = Kind::Message(message);
        let value = WireValue { number: 0, bytes };
        Self {
            kind,
            value,
            depth: 0,
            names,
            shorthand: None,
            has_base64_formatter: false,
        }
    }

    #[must_use]
    pub fn with_shorthand(self, shorthand: FindShorthand) -> Self {
        Self {
            shorthand: Some(shorthand),
            ..self
        }
    }

    /// Appends the compact JSON to `text`.
    pub fn append_to(&self, text: &mut Vec<u8>) -> serde_json::Result<()> {
        self.write_with(text, Base64Formatter)
    }

    /// Returns the exact size of the compact JSON, so that its memory can be reserved in advance.
    pub fn size_bytes(&self) -> serde_json::Result<usize> {
        let mut counter = ByteCounter(0);
        let mut base64_bytes = 0;
        self.write_with(&mut counter, Base64Counter(&mut base64_bytes))?;
        Ok(counter.0 + base64_bytes)
    }

    fn write_with(
        &self,
        writer: impl io::Write,
        formatter: impl Formatter,
    ) -> serde_json::Result<()> {
        let value = Self {
            kind: self.kind.clone(),
            has_base64_formatter: true,
            ..*self
        };
        let mut json = serde_json::Serializer::with_formatter(writer, formatter);
        value.serialize(&mut json)
    }

    fn nested(&self, kind: Kind, value: WireValue<'m>) -> Self {
        Self {
            kind,
            value,
            depth: self.depth + 1,
            ..*self
        }
    }

    fn write_message<S: Serializer>(
        &self,
        message: &MessageDescriptor,
        json: S,
    ) -> Result<S::Ok, S::Error> {
        let name = message.full_name();
        let bytes = self.value.bytes;
        match self.shorthand.and_then(|find| find(message, bytes)) {
            Some(Shorthand::Json(short)) => return short.serialize(json),
            Some(Shorthand::Field(field)) => {
                let only_field = WireJsonField {
                    parent: self,
                    field: &field,
                    encoded: bytes,
                };
                return only_field.serialize(json);
            }
            None => {}
        }

        // Times, durations and the like have their own forms, which `prost_reflect` knows.
        let is_any = name == "google.protobuf.Any";
        if is_well_known(message) && !is_any {
            return DynamicMessage::decode(message.clone(), bytes)
                .map_err(S::Error::custom)?
                .serialize(json);
        }

        let mut object = json.serialize_map(None)?;
        if is_any {
            self.write_any(message, &mut object)?;
        } else {
            self.write_fields(message, bytes, &mut object)?;
        }
        object.end()
    }

    /// Writes the type of an `Any`, and then the fields of its content. Unknown and well-known types are written as bytes.
    fn write_any<M: SerializeMap>(
        &self,
        any: &MessageDescriptor,
        object: &mut M,
    ) -> Result<(), M::Error> {
        const TYPE_URL_FIELD: u32 = 1;
        const VALUE_FIELD: u32 = 2;
        let url = String::from_utf8_lossy(value_of(self.value.bytes, TYPE_URL_FIELD).bytes);
        let content = value_of(self.value.bytes, VALUE_FIELD);
        object.serialize_entry("@type", &url)?;

        let type_name = url.rsplit('/').next().unwrap_or_default();
        match any.parent_pool().get_message_by_name(type_name) {
            Some(inner) if !is_well_known(&inner) => {
                self.write_fields(&inner, content.bytes, object)
            }
            _ => object.serialize_entry("value", &self.nested(Kind::Bytes, content)),
        }
    }

    fn write_fields<M: SerializeMap>(
        &self,
        message: &MessageDescriptor,
        mut rest: &'m [u8],
        object: &mut M,
    ) -> Result<(), M::Error> {
        while !rest.is_empty() {
            let start = rest;
            let (tag, _) =
                next_field(&mut rest).ok_or_else(|| M::Error::custom("a message is malformed"))?;

            // The further elements of a list or a map follow directly.
            let mut ahead = rest;
            while next_field(&mut ahead).is_some_and(|(next_tag, _)| next_tag == tag) {
                rest = ahead;
            }

            if let Some(field) = message.get_field(tag) {
                let encoded = &start[..start.len() - rest.len()];
                let name = match self.names {
                    FieldNames::Proto => field.name(),
                    FieldNames::CamelCase => field.json_name(),
                };
                let values = WireJsonField {
                    parent: self,
                    field: &field,
                    encoded,
                };
                object.serialize_entry(name, &values)?;
            }
        }
        Ok(())
    }
}

impl Serialize for WireJson<'_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        if self.depth > MAX_DEPTH {
            return Err(S::Error::custom("the messages are nested too deeply"));
        }

        // The types `sint32` and `sint64` have their sign in the lowest bit. Integers of 64 bits are written as strings.
        let WireValue { number, bytes } = self.value;
        let zigzag = (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
        match &self.kind {
            Kind::Message(message) => self.write_message(message, json),
            Kind::String => json.serialize_str(&String::from_utf8_lossy(bytes)),
            Kind::Bytes if self.has_base64_formatter => json.serialize_bytes(bytes),
            Kind::Bytes => json.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD)),
            Kind::Bool => json.serialize_bool(number != 0),
            Kind::Double => json.serialize_f64(f64::from_bits(number)),
            Kind::Float => json.serialize_f32(f32::from_bits(number as u32)),
            Kind::Int32 | Kind::Sfixed32 => json.serialize_i32(number as i32),
            Kind::Uint32 | Kind::Fixed32 => json.serialize_u64(number),
            Kind::Sint32 => json.serialize_i64(zigzag),
            Kind::Int64 | Kind::Sfixed64 => json.collect_str(&number.cast_signed()),
            Kind::Uint64 | Kind::Fixed64 => json.collect_str(&number),
            Kind::Sint64 => json.collect_str(&zigzag),
            Kind::Enum(values) => match values.get_value(number as i32) {
                Some(value) => json.serialize_str(value.name()),
                None => json.serialize_i32(number as i32),
            },
        }
    }
}

/// All values of a field.
struct WireJsonField<'p, 'm> {
    parent: &'p WireJson<'m>,
    field: &'p FieldDescriptor,
    encoded: &'m [u8],
}

impl Serialize for WireJsonField<'_, '_> {
    fn serialize<S: Serializer>(&self, json: S) -> Result<S::Ok, S::Error> {
        let Self {
            parent,
            field,
            encoded,
        } = *self;
        let values = values_of(encoded, field.number());
        match field.kind() {
            // A map is encoded as a list of messages, each with a key and a value.
            Kind::Message(entry) if field.is_map() => json.collect_map(values.map(|pair| {
                let part = |part: FieldDescriptor| {
                    parent.nested(part.kind(), value_of(pair.bytes, part.number()))
                };
                (
                    part(entry.map_entry_key_field()),
                    part(entry.map_entry_value_field()),
                )
            })),
            // A packed list of numbers is encoded as a single sequence of bytes.
            kind if field.is_packed() => {
                let mut packed = value_of(encoded, field.number()).bytes;
                let values = std::iter::from_fn(|| next_value(kind.wire_type(), &mut packed));
                json.collect_seq(values.map(|value| parent.nested(kind.clone(), value)))
            }
            kind if field.is_list() => {
                json.collect_seq(values.map(|value| parent.nested(kind.clone(), value)))
            }
            kind => parent
                .nested(kind, value_of(encoded, field.number()))
                .serialize(json),
        }
    }
}
