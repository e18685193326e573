//! A field's value, and its order-preserving encoding in index keys.

use std::fmt;

use bytes::{BufMut, BytesMut};
use serde_json::Value;

use super::{DatumType, Number, SortOrder, number};
use kvorum_types::KeyRange;
use kvorum_types::codec::ordered;
use kvorum_types::json::JsonValue;

// The first byte of an encoded value is a tag for its type. The tags determine the order of the types. No tag
// is 0x00 or 0xff. A key with 0x00 in place of the tag therefore sorts before all values, and a key with 0xff
// sorts after them.
const NULL: u8 = 0x10;
const FALSE: u8 = 0x20;
const TRUE: u8 = 0x21;
// Numbers have the tags `number::TAGS`.
const STRING: u8 = 0x40;
const LIST: u8 = 0x50;
const UNSUITABLE: u8 = 0x60;
const LIST_END: u8 = 0x01;

/// Messages show at most this many characters of a value.
const SHOWN_CHARS: usize = 40;

/// A value that an index can be ordered by. The order is null < false < true < numbers < strings. Strings are
/// ordered by their UTF-8 bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Datum {
    /// JSON null, or a missing field that counts as null.
    Null,
    /// A boolean.
    Bool(bool),
    /// A number with all its digits.
    Number(Number),
    /// A string.
    String(String),
    /// The elements of a [list field](super::Field::is_list), in the order of the row. They are not lists themselves.
    List(Vec<Datum>),
    /// A value that its field doesn't allow, as JSON text. It passes no test of a filter. The text is empty if the value
    /// is [unknown](Self::UNKNOWN).
    Unsuitable(String),
}

impl Datum {
    /// A value that can't be read, or that is too large to store.
    pub const UNKNOWN: Self = Self::Unsuitable(String::new());

    /// Returns the text of an [`Unsuitable`](Self::Unsuitable) value.
    pub fn unsuitable_json(&self) -> Option<&str> {
        match self {
            Self::Unsuitable(json) => Some(json),
            _ => None,
        }
    }

    /// Whether the value, or one of its elements, is [unknown](Self::UNKNOWN).
    pub fn has_unknown_part(&self) -> bool {
        self.elements().contains(&Self::UNKNOWN)
    }

    /// Returns the elements of a list, or else the value itself. An empty list counts as null.
    pub fn elements(&self) -> &[Self] {
        match self {
            Self::List(elements) if elements.is_empty() => &[Self::Null],
            Self::List(elements) => elements,
            single => std::slice::from_ref(single),
        }
    }

    /// Returns the value with Unicode's full case folding applied to its strings.
    pub(super) fn fold_case(&self) -> Self {
        match self {
            Self::String(text) => Self::String(fold_case(text)),
            Self::List(elements) => Self::List(elements.iter().map(Self::fold_case).collect()),
            other => other.clone(),
        }
    }

    /// Returns whether a field of this type can have the value. Null is always allowed.
    pub fn fits(&self, datum_type: DatumType) -> bool {
        self.datum_type().is_none_or(|found| found == datum_type)
    }

    /// Converts a JSON value. Returns `None` for arrays and objects.
    pub fn from_json(value: &Value) -> Option<Self> {
        Some(match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Number(number) => Self::Number(Number::from_json(number)?),
            Value::String(text) => Self::String(text.clone()),
            Value::Array(_) | Value::Object(_) => return None,
        })
    }

    /// Returns the value as JSON, with all digits of a number. An unknown value becomes null.
    pub fn to_json(&self) -> JsonValue {
        match self {
            Self::Null => JsonValue::Null,
            Self::Bool(value) => JsonValue::Bool(*value),
            Self::Number(number) => JsonValue::number(number),
            Self::String(text) => text.into(),
            Self::List(elements) => JsonValue::Array(elements.iter().map(Self::to_json).collect()),
            Self::Unsuitable(json) => json.parse().unwrap_or_default(),
        }
    }

    /// Returns the value's type; `None` for null, which belongs to every type, for a list, and for an unsuitable value.
    pub fn datum_type(&self) -> Option<DatumType> {
        match self {
            Self::Null | Self::List(_) | Self::Unsuitable(_) => None,
            Self::Bool(_) => Some(DatumType::Bool),
            Self::Number(_) => Some(DatumType::Number),
            Self::String(_) => Some(DatumType::String),
        }
    }

    /// Describes the value for messages.
    pub fn describe(&self) -> String {
        match self {
            Self::Null => "null".into(),
            Self::List(elements) => format!("a list of {} elements", elements.len()),
            Self::Unsuitable(_) => "an unsuitable value".into(),
            Self::Bool(value) => format!("the bool {value}"),
            Self::Number(number) => describe_number(&number.to_string()),
            Self::String(text) if text.chars().count() <= SHOWN_CHARS => {
                format!("the string {text:?}")
            }
            Self::String(text) => {
                let shown: String = text.chars().take(SHOWN_CHARS).collect();
                format!(
                    "a string of {} bytes that starts with {shown:?}",
                    text.len()
                )
            }
        }
    }

    /// Appends the encoded value. Encoded values sort like the values themselves, or in reverse if `order` is
    /// descending. No encoded value is a prefix of another one.
    pub fn encode(&self, order: SortOrder, buffer: &mut BytesMut) {
        let start = buffer.len();
        match self {
            Self::Null => buffer.put_u8(NULL),
            Self::Bool(false) => buffer.put_u8(FALSE),
            Self::Bool(true) => buffer.put_u8(TRUE),
            Self::Number(number) => number.encode(buffer),
            Self::String(text) => {
                buffer.put_u8(STRING);
                ordered::put_bytes(buffer, text.as_bytes());
            }
            Self::List(elements) => {
                buffer.put_u8(LIST);
                for element in elements {
                    element.encode(SortOrder::Asc, buffer);
                }
                buffer.put_u8(LIST_END);
            }
            Self::Unsuitable(json) => {
                buffer.put_u8(UNSUITABLE);
                ordered::put_bytes(buffer, json.as_bytes());
            }
        }
        invert_if_desc(order, &mut buffer[start..]);
    }

    /// Decodes a value at the start of `input` and advances `input` past it. Returns `None` if the bytes are
    /// not a value that was encoded with this order.
    pub fn take(order: SortOrder, input: &mut &[u8]) -> Option<Self> {
        match order {
            SortOrder::Asc => Self::take_ascending(input),
            SortOrder::Desc => {
                let mut inverted = input.to_vec();
                invert_if_desc(order, &mut inverted);
                let mut rest = inverted.as_slice();
                let datum = Self::take_ascending(&mut rest)?;
                *input = &input[inverted.len() - rest.len()..];
                Some(datum)
            }
        }
    }

    fn take_ascending(input: &mut &[u8]) -> Option<Self> {
        let Some(mut rest) = input.strip_prefix(&[LIST]) else {
            return Self::take_single(input);
        };
        let mut elements = Vec::new();
        while *rest.first()? != LIST_END {
            elements.push(Self::take_single(&mut rest)?);
        }
        *input = &rest[1..];
        Some(Self::List(elements))
    }

    fn take_single(input: &mut &[u8]) -> Option<Self> {
        let (&tag, mut rest) = input.split_first()?;
        if number::TAGS.contains(&tag) {
            return Number::take(input).map(Self::Number);
        }
        let datum = match tag {
            NULL => Self::Null,
            FALSE => Self::Bool(false),
            TRUE => Self::Bool(true),
            STRING => Self::String(take_text(&mut rest)?),
            UNSUITABLE => Self::Unsuitable(take_text(&mut rest)?),
            _ => return None,
        };
        *input = rest;
        Some(datum)
    }
}

impl fmt::Display for Datum {
    /// Formats the value as JSON, without rounding numbers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_json().fmt(f)
    }
}

/// Describes a JSON number for messages. Long numbers are shortened, because a number can have as many digits
/// as fit into a row.
pub fn describe_number(text: &str) -> String {
    match text.get(..SHOWN_CHARS) {
        Some(shown) if text.len() > SHOWN_CHARS => {
            format!(
                "a number of {} characters that starts with {shown}",
                text.len()
            )
        }
        _ => format!("the number {text}"),
    }
}

/// Folds each character on its own, so that prefixes remain prefixes. The result is part of stored keys.
pub(super) fn fold_case(text: &str) -> String {
    unicase::UniCase::new(text).to_folded_case()
}

fn take_text(input: &mut &[u8]) -> Option<String> {
    String::from_utf8(ordered::take_bytes(input)?.to_vec()).ok()
}

fn invert_if_desc(order: SortOrder, bytes: &mut [u8]) {
    if order == SortOrder::Desc {
        for byte in bytes {
            *byte = !*byte;
        }
    }
}

/// Returns the range of all keys that start with `base`, followed by a value of the given type.
pub fn type_range(base: &[u8], order: SortOrder, datum_type: DatumType) -> KeyRange {
    let (mut first, mut last) = match datum_type {
        DatumType::Bool => ([FALSE], [TRUE]),
        DatumType::Number => ([*number::TAGS.start()], [*number::TAGS.end()]),
        DatumType::String => ([STRING], [STRING]),
    };
    invert_if_desc(order, &mut first);
    invert_if_desc(order, &mut last);
    let (first, last) = (first.min(last), first.max(last));
    KeyRange {
        start: [base, &first].concat().into(),
        end: KeyRange::prefix([base, &last].concat()).end,
    }
}

/// Returns the range of all keys that start with `base`, followed by a string that starts with `prefix`.
pub fn string_prefix_range(base: &[u8], order: SortOrder, prefix: &str) -> KeyRange {
    let mut buffer = BytesMut::from(base);
    buffer.put_u8(STRING);
    ordered::put_bytes(&mut buffer, prefix.as_bytes());
    // Remove the two bytes that terminate a string, so that the range also contains longer strings.
    buffer.truncate(buffer.len() - 2);
    invert_if_desc(order, &mut buffer[base.len()..]);
    KeyRange::prefix(buffer)
}
