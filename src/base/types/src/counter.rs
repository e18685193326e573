//! Counters: values that contain an integer as text.

use bytes::Bytes;

use crate::{Refusal, limits};

/// Returns the value of a counter after adding `delta`. `held` is the current value of `key`. A missing key
/// counts as 0.
///
/// # Errors
///
/// The reason for the refusal if `held` is not a number, or if the sum does not fit into 64 bits.
pub fn sum(key: &Bytes, held: Option<&[u8]>, delta: i64) -> Result<i64, Refusal> {
    let value = match held {
        None => 0,
        Some(held) => parse(held).ok_or_else(|| Refusal::NotACounter { key: key.clone() })?,
    };
    value
        .checked_add(delta)
        .ok_or_else(|| Refusal::CounterOverflow {
            key: key.clone(),
            value,
            delta,
        })
}

/// Returns the value that is stored for a counter.
pub fn text(value: i64) -> Bytes {
    value.to_string().into()
}

/// Parses a counter: decimal digits with an optional sign, and nothing else. With leading zeros, it may have up to
/// [`limits::MAX_INLINE_VALUE_BYTES`].
pub fn parse(value: &[u8]) -> Option<i64> {
    if value.len() > limits::MAX_INLINE_VALUE_BYTES {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}
