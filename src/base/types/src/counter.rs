//! Counters: values that contain an integer as text.

use std::ops::{Bound, RangeBounds};

use bytes::Bytes;

use crate::{Error, Expect, Expiry, Record, Refusal, limits};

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

/// The values that a counter may have, including both ends. There are none if `min` is above `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CounterBounds {
    /// The smallest value.
    pub min: i64,
    /// The largest value.
    pub max: i64,
}

impl CounterBounds {
    /// All values of 64 bits.
    pub const ALL: Self = Self {
        min: i64::MIN,
        max: i64::MAX,
    };

    const EMPTY: Self = Self {
        min: i64::MAX,
        max: i64::MIN,
    };

    /// Converts a range such as `0..` or `..=100`.
    ///
    /// # Errors
    ///
    /// `Invalid` if it is empty.
    pub fn new(range: impl RangeBounds<i64>) -> Result<Self, Error> {
        let inclusive = |bound: Bound<&i64>, step: i128, unbounded: i64| match bound {
            Bound::Included(value) => i128::from(*value),
            Bound::Excluded(value) => i128::from(*value) + step,
            Bound::Unbounded => i128::from(unbounded),
        };
        let min = inclusive(range.start_bound(), 1, i64::MIN);
        let max = inclusive(range.end_bound(), -1, i64::MAX);
        if min > max {
            return Err(Error::invalid(format!(
                "the counter's minimum {min} is above its maximum {max}, so no sum is allowed. Nothing was done"
            )));
        }
        Ok(Self::clamped(min, max))
    }

    fn clamped(min: i128, max: i128) -> Self {
        let min = i64::try_from(min.max(i64::MIN.into()));
        let max = i64::try_from(max.min(i64::MAX.into()));
        match (min, max) {
            (Ok(min), Ok(max)) => Self { min, max },
            _ => Self::EMPTY,
        }
    }

    /// Returns the values that are within these bounds after `delta` has been added to them.
    #[must_use]
    pub fn before_adding(self, delta: i64) -> Self {
        let shifted = |bound: i64| i128::from(bound) - i128::from(delta);
        Self::clamped(shifted(self.min), shifted(self.max))
    }

    /// Returns the values that are within both bounds.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self {
            min: self.min.max(other.min),
            max: self.max.min(other.max),
        }
    }

    /// Checks the value `held` of `key`, before an addition. `delta` only explains a refusal.
    ///
    /// # Errors
    ///
    /// The reason for the refusal if `held` is not a number within the bounds.
    pub fn check(self, key: &Bytes, held: Option<&[u8]>, delta: i64) -> Result<(), Refusal> {
        let value = sum(key, held, 0)?;
        let passed = if value < self.min {
            self.min
        } else if value > self.max {
            self.max
        } else {
            return Ok(());
        };
        Err(Refusal::OutOfBounds {
            key: key.clone(),
            value,
            delta,
            bound: passed.saturating_add(delta),
        })
    }
}

impl From<CounterBounds> for Expect {
    fn from(CounterBounds { min, max }: CounterBounds) -> Self {
        Self::Counter { min, max }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_within_the_shifted_bounds_exactly_if_its_sum_is_within_the_bounds() {
        const EDGES: [i64; 7] = [i64::MIN, i64::MIN + 1, -1, 0, 1, i64::MAX - 1, i64::MAX];
        let pairs = || EDGES.into_iter().flat_map(|a| EDGES.map(|b| (a, b)));
        for (min, max) in pairs() {
            let Ok(bounds) = CounterBounds::new(min..=max) else {
                assert!(min > max);
                continue;
            };
            for (value, delta) in pairs() {
                let sum = value.checked_add(delta);
                let before = bounds.before_adding(delta);
                let checked = before.check(&Bytes::new(), Some(&text(value)), delta);
                let is_allowed = sum.is_some_and(|sum| (min..=max).contains(&sum));
                assert_eq!(checked.is_ok(), is_allowed, "{value} + {delta}, {bounds:?}");
            }
        }
    }

    #[test]
    fn an_excluded_end_is_not_allowed() {
        assert_eq!(CounterBounds::new(0..10), CounterBounds::new(0..=9));
        assert!(CounterBounds::new(..i64::MIN).is_err());
    }
}
