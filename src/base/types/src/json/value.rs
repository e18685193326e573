//! JSON values whose numbers keep all digits.
//!
//! `serde_json` rounds numbers while it parses. So [`ExtractedNumbers`] first moves them to a list, and leaves a
//! *skeleton* in which each number is replaced by its index. `ValueBuilder` parses the skeleton, and puts them back:
//!
//! ```text
//! text       {"id": 89490200001234567890, "price": 0.10}
//! skeleton   {"id": 0, "price": 1}
//! numbers    ["89490200001234567890", "0.10"]
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Index;
use std::str::FromStr;

use serde::de::{DeserializeOwned, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{ExtractedNumbers, JsonShape};
use crate::error::Result;

/// The maximum nesting of arrays and objects in a parsed value.
const MAX_DEPTH: usize = 64;

/// The members of a JSON object, by name.
pub type JsonObject = BTreeMap<String, JsonValue>;

/// A parameter or a result of a query. It resembles `serde_json::Value`, but never rounds a number.
///
/// Create it with `into`, or from JSON text with `parse`. `to_string` returns JSON text. With serde, it works only in
/// `serde_json`'s functions that read or write text.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(untagged)]
pub enum JsonValue {
    /// `null`.
    #[default]
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(JsonNumber),
    /// A string.
    String(String),
    /// An array.
    Array(Vec<JsonValue>),
    /// An object.
    Object(JsonObject),
}

/// A number as JSON text, which `to_string` returns. Numbers are equal if their texts are equal.
///
/// A number that was converted from NaN or an infinity can't be serialized, so queries reject it.
#[derive(Clone, PartialEq, Eq, Debug, derive_more::Display)]
pub struct JsonNumber(String);

impl JsonValue {
    /// Returns the number that `number` displays, which must have the syntax of JSON. Use it for decimal types.
    pub fn number(number: impl fmt::Display) -> Self {
        Self::Number(JsonNumber(number.to_string()))
    }

    /// Returns a member of an object.
    pub fn get(&self, name: &str) -> Option<&Self> {
        if let Self::Object(members) = self {
            members.get(name)
        } else {
            None
        }
    }

    /// Returns the text of a string.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self {
            Some(text)
        } else {
            None
        }
    }

    /// Returns an integer, if it fits.
    pub fn as_i64(&self) -> Option<i64> {
        self.parse_number()
    }

    /// Returns an integer, if it fits.
    pub fn as_u64(&self) -> Option<u64> {
        self.parse_number()
    }

    /// Returns the `f64` that is nearest to a number.
    pub fn as_f64(&self) -> Option<f64> {
        self.parse_number()
    }

    /// Converts the value to another type, such as `u128` or `Option<bool>`.
    ///
    /// # Errors
    /// `Corrupt` if the value is not valid JSON for `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T> {
        crate::value::json(self.to_string().as_bytes())
    }

    fn parse_number<T: FromStr>(&self) -> Option<T> {
        if let Self::Number(number) = self {
            number.0.parse().ok()
        } else {
            None
        }
    }

    /// Parses a text whose syntax `serde_json` has already checked.
    fn from_raw(raw: &RawValue) -> serde_json::Result<Self> {
        let json = raw.get().as_bytes();
        if JsonShape::of(json).depth > MAX_DEPTH {
            return Err(de::Error::custom(format!(
                "the value is nested more than {MAX_DEPTH} levels deep"
            )));
        }

        let ExtractedNumbers { skeleton, numbers } = ExtractedNumbers::of(json);
        let builder = ValueBuilder { numbers: &numbers };
        builder.deserialize(&mut serde_json::Deserializer::from_slice(&skeleton))
    }
}

/// Builds a value from the skeleton of [`ExtractedNumbers`], and puts the numbers back.
#[derive(Clone, Copy)]
struct ValueBuilder<'a> {
    numbers: &'a [String],
}

impl<'de> DeserializeSeed<'de> for ValueBuilder<'_> {
    type Value = JsonValue;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<JsonValue, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueBuilder<'_> {
    type Value = JsonValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<JsonValue, E> {
        Ok(JsonValue::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<JsonValue, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, text: &str) -> Result<JsonValue, E> {
        Ok(text.into())
    }

    fn visit_u64<E>(self, index: u64) -> Result<JsonValue, E> {
        // Every number in a skeleton is an index, so no method for negative numbers or floats is needed.
        Ok(JsonValue::number(&self.numbers[index as usize]))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<JsonValue, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = array.next_element_seed(self)? {
            items.push(item);
        }
        Ok(JsonValue::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<JsonValue, A::Error> {
        let mut members = JsonObject::new();
        while let Some(name) = object.next_key()? {
            members.insert(name, object.next_value_seed(self)?);
        }
        Ok(JsonValue::Object(members))
    }
}

impl Index<&str> for JsonValue {
    type Output = Self;

    /// Returns null if there is no such member.
    fn index(&self, name: &str) -> &Self {
        static NULL: JsonValue = JsonValue::Null;
        self.get(name).unwrap_or(&NULL)
    }
}

impl FromStr for JsonValue {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> serde_json::Result<Self> {
        Self::from_raw(serde_json::from_str::<&RawValue>(text)?)
    }
}

impl fmt::Display for JsonValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).unwrap_or_else(|error| format!("<{error}>")))
    }
}

impl<'de> Deserialize<'de> for JsonValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_raw(&Box::<RawValue>::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

impl Serialize for JsonNumber {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (
            self.0.as_bytes(),
            serde_json::from_str::<&RawValue>(&self.0),
        ) {
            ([b'-' | b'0'..=b'9', ..], Ok(raw)) => raw.serialize(serializer),
            _ => Err(ser::Error::custom(format!("{self} is not a finite number"))),
        }
    }
}

macro_rules! conversions {
    ($($($source:ty),+ => |$value:ident| $converted:expr;)+) => {$($(
        impl From<$source> for JsonValue {
            fn from($value: $source) -> Self {
                $converted
            }
        }
    )+)+};
}

conversions! {
    bool => |value| Self::Bool(value);
    i8, i16, i32, i64, i128, u8, u16, u32, u64, u128, usize => |number| Self::number(number);
    f32, f64 => |number| Self::number(format_args!("{number:?}"));
    &str, &String, uuid::Uuid => |text| Self::String(text.to_string());
    String => |text| Self::String(text);
    JsonObject => |members| Self::Object(members);
}

impl<T: Into<JsonValue>> From<Option<T>> for JsonValue {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<T: Into<JsonValue>> From<Vec<T>> for JsonValue {
    fn from(items: Vec<T>) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Into<JsonValue>> FromIterator<T> for JsonValue {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }
}

impl From<Value> for JsonValue {
    fn from(value: Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(value),
            Value::Number(number) => Self::number(number),
            Value::String(text) => Self::String(text),
            Value::Array(items) => items.into(),
            Value::Object(members) => Self::Object(
                members
                    .into_iter()
                    .map(|(name, value)| (name, value.into()))
                    .collect(),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_and_printing_keeps_all_digits() {
        let text = r#"{"a":[89490200001234567890,-0.1000000000000000055,1e400],"b":"1\n","c":null,"d":true}"#;
        assert_eq!(
            format!(" {text} ")
                .parse::<JsonValue>()
                .unwrap()
                .to_string(),
            text
        );
        assert_eq!(
            serde_json::from_str::<JsonValue>(text).unwrap().to_string(),
            text
        );
        assert_eq!(JsonValue::from(u128::MAX).decode::<u128>(), Ok(u128::MAX));
        assert_eq!(JsonValue::from(u128::MAX).as_u64(), None);
        assert_eq!(JsonValue::from(0.1_f32).to_string(), "0.1");
    }

    #[test]
    fn strings_and_reserved_names_are_only_data() {
        let text = r#"{"$serde_json::private::RawValue":"1","a\"1":["-2\\",3,"[[4"]}"#;
        assert_eq!(text.parse::<JsonValue>().unwrap().to_string(), text);
    }

    #[test]
    fn invalid_numbers_and_deep_values_are_rejected() {
        for text in ["NaN", "-inf", "null", "1 or a = 2", ""] {
            assert!(
                serde_json::to_string(&JsonValue::number(text)).is_err(),
                "{text}"
            );
        }
        let nested = |depth| ("[".repeat(depth) + &"]".repeat(depth)).parse::<JsonValue>();
        assert!(nested(MAX_DEPTH).is_ok() && nested(MAX_DEPTH + 1).is_err());
    }
}
