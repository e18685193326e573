//! Fixed-point decimals for sums. They are exact, so a sum does not depend on the order of its summands.

use std::fmt;

use bytes::{BufMut, BytesMut};
use serde::{Deserialize, Serialize};

use super::Number;
use kvorum_types::json::JsonValue;

/// The number of decimal places of a [`FixedDecimal`].
const DIGITS: usize = 36;
/// The number 1 in units of 10^-36. Every `fraction` is smaller than this, so the sum of two fractions fits
/// in 128 bits.
const ONE: u128 = 10_u128.pow(DIGITS as u32);
/// The maximum number of digits before the decimal point of a summand. With this limit, at least 10^11
/// summands can be added without an overflow.
const MAX_WHOLE_DIGITS: usize = 27;
/// Describes the numbers that can be summed, for error messages.
pub(super) const SUMMAND: &str = "a number below 10^27 with at most 36 decimal places";

/// An exact decimal number with up to 36 decimal places. -1.25 is stored as -2 + 0.75.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct FixedDecimal {
    /// The number rounded down to an integer.
    integer: i128,
    /// The fractional part, as a number of units of 10^-36. Always less than [`ONE`].
    fraction: u128,
}

impl FixedDecimal {
    /// Zero.
    pub const ZERO: Self = Self {
        integer: 0,
        fraction: 0,
    };
    pub(super) const ENCODED_BYTES: usize = 16 + 16;

    /// Converts a number. Returns `None` if it has more than 36 decimal places, or more than 27 digits before
    /// the point.
    pub fn from_number(number: &Number) -> Option<Self> {
        let [integer, mut fraction] = number.plain_digits([MAX_WHOLE_DIGITS, DIGITS])?;
        fraction.resize(DIGITS, 0);
        let parse = |digits: &[u8]| {
            digits
                .iter()
                .fold(0, |value, digit| 10 * value + u128::from(*digit))
        };
        let magnitude = Self {
            integer: i128::try_from(parse(&integer)).ok()?,
            fraction: parse(&fraction),
        };
        if number.is_negative() {
            magnitude.checked_neg()
        } else {
            Some(magnitude)
        }
    }

    /// Returns the sum, or `None` if it overflows.
    pub fn checked_add(self, other: Self) -> Option<Self> {
        let fraction = self.fraction + other.fraction;
        let integer = self.integer.checked_add(other.integer)?;
        // If the fractions add up to 1 or more, carry it.
        match fraction.checked_sub(ONE) {
            Some(fraction) => Some(Self {
                integer: integer.checked_add(1)?,
                fraction,
            }),
            None => Some(Self { integer, fraction }),
        }
    }

    /// Returns the negation, or `None` if it overflows.
    pub fn checked_neg(self) -> Option<Self> {
        let integer = self.integer.checked_neg()?;
        match self.fraction {
            0 => Some(Self {
                integer,
                fraction: 0,
            }),
            fraction => Some(Self {
                integer: integer.checked_sub(1)?,
                fraction: ONE - fraction,
            }),
        }
    }

    /// Returns the number as JSON, with all digits.
    pub fn to_json(self) -> JsonValue {
        Number::parse(&self.to_string()).map_or_else(|| JsonValue::number(self), JsonValue::number)
    }

    pub(super) fn encode(self, buffer: &mut BytesMut) {
        buffer.put_i128(self.integer);
        buffer.put_u128(self.fraction);
    }

    /// Decodes the output of [`encode`](Self::encode). Returns `None` if the bytes are malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (integer, fraction) = bytes.split_first_chunk::<16>()?;
        let fraction = u128::from_be_bytes(fraction.try_into().ok()?);
        (fraction < ONE).then_some(Self {
            integer: i128::from_be_bytes(*integer),
            fraction,
        })
    }
}

impl fmt::Display for FixedDecimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_negative = self.integer < 0;
        // -2 + 0.75 is printed as -1.25.
        let (integer, fraction) = if is_negative && self.fraction > 0 {
            (self.integer.unsigned_abs() - 1, ONE - self.fraction)
        } else {
            (self.integer.unsigned_abs(), self.fraction)
        };
        let sign = if is_negative { "-" } else { "" };
        if fraction == 0 {
            return write!(f, "{sign}{integer}");
        }
        let fraction = format!("{fraction:0DIGITS$}");
        write!(f, "{sign}{integer}.{}", fraction.trim_end_matches('0'))
    }
}
