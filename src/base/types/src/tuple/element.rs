//! The binary encoding of tuples. Each element begins with a byte for its type.
//!
//! This is the encoding of FoundationDB's tuples, in which keys sort like their elements. For example:
//!
//! ```text
//! "ab"       02 61 62 00        a string ends with 00
//! "a\0"      02 61 00 ff 00     so a 00 within it is followed by ff
//! 5          15 05              14 plus the length, and the digits
//! -5         13 fa              14 minus the length, and the inverted digits
//! (null)     05 00 ff 00        a nested tuple ends with 00, so a null within it is followed by ff
//! ```

use bytes::Bytes;
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::key::KeyRange;

/// How deeply tuples can be nested within a key that is decoded or parsed.
pub const MAX_DEPTH: usize = 32;

/// Also ends strings and nested tuples, unless [`ESCAPE`] follows.
const NULL: u8 = 0x00;
const BYTES: u8 = 0x01;
pub(super) const STRING: u8 = 0x02;
const NESTED: u8 = 0x05;
const LONG_NEGATIVE: u8 = 0x0b;
/// The length of an integer of up to 8 bytes is added to this code, or subtracted if the integer is negative.
const ZERO: u8 = 0x14;
const LONG_POSITIVE: u8 = 0x1d;
const FLOAT: u8 = 0x20;
const DOUBLE: u8 = 0x21;
const FALSE: u8 = 0x26;
const TRUE: u8 = 0x27;
const UUID: u8 = 0x30;
const ESCAPE: u8 = 0xff;

/// An element of a tuple. In keys, elements of different types sort in the order of these variants.
#[derive(Clone, PartialEq, Debug)]
pub enum Element {
    /// No value.
    Null,
    /// A byte string.
    Bytes(Vec<u8>),
    /// Text, which sorts by code points.
    String(String),
    /// A nested tuple.
    Tuple(Vec<Element>),
    /// An integer. Its encoding doesn't depend on the width of its type.
    Int(i128),
    /// A number that sorts like [`f32::total_cmp`].
    Float(f32),
    /// A number that sorts like [`f64::total_cmp`].
    Double(f64),
    /// A Boolean value.
    Bool(bool),
    /// A UUID.
    Uuid(Uuid),
}

/// Returns the key for a tuple.
pub fn encode(elements: &[Element]) -> Bytes {
    let mut key = Vec::new();
    for element in elements {
        put_element(&mut key, element);
    }
    key.into()
}

/// Returns the elements of a key.
///
/// # Errors
/// `Invalid` if the key is not a tuple, or if it contains a versionstamp, an integer outside the range of `i128`, or
/// more than [`MAX_DEPTH`] levels of nested tuples.
pub fn decode(key: &[u8]) -> Result<Vec<Element>> {
    let mut rest = key;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let offset = key.len() - rest.len();
        elements.push(take_element(&mut rest, 0).ok_or_else(|| {
            Error::invalid(format!(
                "the key is not a supported tuple: the element at byte {offset} is malformed, has an unknown type, \
                 exceeds 128 bits, or is nested more than {MAX_DEPTH} levels deep"
            ))
        })?);
    }
    Ok(elements)
}

/// Returns the range of all tuples that begin with the elements of a packed tuple, including that tuple. Unlike the range
/// of its byte prefix, the range for `("a",)` doesn't contain `("a\0b",)`.
pub fn range(packed: &[u8]) -> KeyRange {
    KeyRange::new(packed.to_vec(), Some([packed, &[ESCAPE]].concat().into()))
}

/// Returns the rest of `key` if it is in the [`range`] of a packed tuple.
pub fn strip_prefix<'k>(key: &'k [u8], packed: &[u8]) -> Option<&'k [u8]> {
    key.strip_prefix(packed)
        .filter(|rest| rest.first() != Some(&ESCAPE))
}

fn put_element(key: &mut Vec<u8>, element: &Element) {
    match element {
        Element::Null => key.push(NULL),
        Element::Bytes(bytes) => put_string(key, BYTES, bytes),
        Element::String(text) => put_string(key, STRING, text.as_bytes()),
        Element::Tuple(elements) => {
            key.push(NESTED);
            for element in elements {
                put_element(key, element);
                if *element == Element::Null {
                    key.push(ESCAPE);
                }
            }
            key.push(NULL);
        }
        Element::Int(number) => put_int(key, *number),
        Element::Float(number) => {
            key.push(FLOAT);
            key.extend(flip_float(number.to_be_bytes(), number.is_sign_negative()));
        }
        Element::Double(number) => {
            key.push(DOUBLE);
            key.extend(flip_float(number.to_be_bytes(), number.is_sign_negative()));
        }
        Element::Bool(value) => key.push(if *value { TRUE } else { FALSE }),
        Element::Uuid(id) => {
            key.push(UUID);
            key.extend(id.as_bytes());
        }
    }
}

fn put_string(key: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    key.push(code);
    for byte in bytes {
        key.push(*byte);
        if *byte == NULL {
            key.push(ESCAPE);
        }
    }
    key.push(NULL);
}

/// Appends a code for the sign and the length, and the digits in base 256. For a negative number, the length and the
/// digits are inverted, so that a larger magnitude sorts first.
fn put_int(key: &mut Vec<u8>, number: i128) {
    let magnitude = number.unsigned_abs();
    let length = 16 - (magnitude.leading_zeros() / 8) as u8;
    match (number < 0, length) {
        (true, 9..) => key.extend([LONG_NEGATIVE, !length]),
        (true, _) => key.push(ZERO - length),
        (false, 9..) => key.extend([LONG_POSITIVE, length]),
        (false, _) => key.push(ZERO + length),
    }
    let digits = if number < 0 { !magnitude } else { magnitude };
    key.extend(&digits.to_be_bytes()[16 - usize::from(length)..]);
}

/// Converts between IEEE 754 and bytes that sort like the numbers, in both directions.
fn flip_float<const N: usize>(mut bytes: [u8; N], is_negative: bool) -> [u8; N] {
    if is_negative {
        return bytes.map(|byte| !byte);
    }
    bytes[0] ^= 0x80;
    bytes
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn take_element(rest: &mut &[u8], depth: usize) -> Option<Element> {
    let [code] = take(rest)?;
    Some(match code {
        NULL => Element::Null,
        BYTES => Element::Bytes(take_string(rest)?),
        STRING => Element::String(String::from_utf8(take_string(rest)?).ok()?),
        NESTED if depth < MAX_DEPTH => {
            Element::Tuple(take_terminated(rest, Element::Null, |rest| {
                take_element(rest, depth + 1)
            })?)
        }
        LONG_NEGATIVE..=LONG_POSITIVE => Element::Int(take_int(rest, code)?),
        FLOAT => Element::Float(f32::from_be_bytes(take_float(rest)?)),
        DOUBLE => Element::Double(f64::from_be_bytes(take_float(rest)?)),
        FALSE | TRUE => Element::Bool(code == TRUE),
        UUID => Element::Uuid(Uuid::from_bytes(take(rest)?)),
        _ => return None,
    })
}

/// Reads items up to the terminator. An escaped terminator stands for the item `null`.
fn take_terminated<T: Clone>(
    rest: &mut &[u8],
    null: T,
    take_item: impl Fn(&mut &[u8]) -> Option<T>,
) -> Option<Vec<T>> {
    let mut items = Vec::new();
    loop {
        match *rest {
            [NULL, ESCAPE, tail @ ..] => {
                *rest = tail;
                items.push(null.clone());
            }
            [NULL, tail @ ..] => {
                *rest = tail;
                return Some(items);
            }
            _ => items.push(take_item(rest)?),
        }
    }
}

fn take_string(rest: &mut &[u8]) -> Option<Vec<u8>> {
    take_terminated(rest, NULL, |rest| rest.split_off_first().copied())
}

fn take_float<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let bytes = take::<N>(rest)?;
    let is_negative = bytes[0] < 0x80;
    Some(flip_float(bytes, is_negative))
}

/// Also accepts the long form for short integers, because FoundationDB's Python library uses it for 2^64 - 1.
fn take_int(rest: &mut &[u8], code: u8) -> Option<i128> {
    // The bytes of a negative number are inverted.
    let mask: u8 = if code < ZERO { 0xff } else { 0 };
    let length = match code {
        LONG_NEGATIVE | LONG_POSITIVE => *rest.split_off_first()? ^ mask,
        _ => code.abs_diff(ZERO),
    };
    let digits = rest.split_off(..usize::from(length))?;
    if digits.len() > 16 {
        return None;
    }

    let mut magnitude = 0_u128;
    for digit in digits {
        magnitude = (magnitude << 8) | u128::from(*digit ^ mask);
    }
    if code < ZERO {
        0_i128.checked_sub_unsigned(magnitude)
    } else {
        i128::try_from(magnitude).ok()
    }
}
