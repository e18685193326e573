//! The encoding of numbers in the previous format of indexes.

use bytes::{Buf, BufMut, BytesMut};

use super::Number;

const SIGN: u64 = 1 << 63;

/// Appends a number in `IndexFormat::Rounded`: the nearest f64, and a correction that makes 64-bit integers
/// exact. The correction is 0 for other numbers. This encoding is only needed to query indexes in the
/// previous format, which are never updated.
pub(super) fn encode_rounded(number: &Number, buffer: &mut BytesMut) {
    let json = serde_json::from_str::<serde_json::Number>(&number.to_string()).ok();
    let integer =
        json.as_ref().and_then(|json| json.as_i64().map(i128::from).or(json.as_u64().map(i128::from)));
    let (rounded, distance) = match (integer, json.and_then(|json| json.as_f64())) {
        (Some(integer), _) => {
            let rounded = integer as f64;
            // `integer` and `rounded` differ by at most 1024, which fits in 16 bits.
            (rounded, (integer - rounded as i128) as i16)
        }
        (None, Some(rounded)) => (rounded, 0),
        // The number is outside the range of f64, and therefore smaller or larger than all stored numbers.
        (None, None) if number.is_negative() => (f64::MIN, i16::MIN),
        (None, None) => (f64::MAX, i16::MAX),
    };
    let bits = rounded.to_bits();
    buffer.put_u64(if bits & SIGN == 0 { bits | SIGN } else { !bits });
    buffer.put_u16((distance as u16) ^ 0x8000);
}

/// Decodes a number in `IndexFormat::Rounded` at the start of `input` and advances `input` past it. Returns
/// `None` if the bytes are malformed.
pub(super) fn take_rounded(input: &mut &[u8]) -> Option<Number> {
    let bits = input.try_get_u64().ok()?;
    let rounded = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits & !SIGN });
    let distance = (input.try_get_u16().ok()? ^ 0x8000) as i16;
    let is_integer = rounded.fract() == 0.0 && (i64::MIN as f64..=u64::MAX as f64).contains(&rounded);
    match is_integer {
        // A rounded value of 2^64 has two meanings. With a correction, it is a 64-bit integer that was
        // rounded up. Without a correction, it is 2^64 itself, which is too large for a 64-bit integer.
        true if distance != 0 || rounded < u64::MAX as f64 => {
            Number::parse(&(rounded as i128 + i128::from(distance)).to_string())
        }
        _ => Number::parse(&format!("{rounded:e}")),
    }
}
