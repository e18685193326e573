//! Counters: values that contain an integer as text.

use bytes::Bytes;

use crate::{Expiry, Record, Refusal, limits};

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

/// What ends a key: a lease, an expiry, or nothing. An addition keeps it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lifetime {
    /// The id of the key's lease.
    pub lease: Option<u64>,
    /// `Never` if the key has a lease.
    pub expiry: Expiry,
}

impl Lifetime {
    /// Returns the lifetime of a record.
    pub fn of(record: &Record) -> Self {
        Self {
            lease: (record.lease != 0).then_some(record.lease),
            expiry: record.expiry,
        }
    }

    /// Returns the lifetime after an addition with `expiry`, which applies only if nothing ends the counter yet.
    pub fn or_expiry(self, expiry: Expiry) -> Self {
        if self == Self::default() {
            expiry.into()
        } else {
            self
        }
    }
}

impl From<Expiry> for Lifetime {
    fn from(expiry: Expiry) -> Self {
        Self {
            lease: None,
            expiry,
        }
    }
}
