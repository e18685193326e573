//! Timestamps: a physical part in milliseconds and a logical part.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A timestamp from the timestamp oracle: `milliseconds since 2025-01-01 UTC << 12 | logical`.
///
/// All commits of a cluster are ordered by their timestamps. The value stays below 2^53 until 2094, so JSON
/// and JavaScript represent it exactly. Zero is smaller than the timestamp of any commit.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The number of bits of the logical part, which allows 4,096 timestamps per millisecond.
    pub const LOGICAL_BITS: u32 = 12;
    /// 2025-01-01T00:00:00Z in Unix milliseconds.
    pub const UNIX_OFFSET_MS: u64 = 1_735_689_600_000;
    /// The smallest timestamp. No commit has it.
    pub const ZERO: Timestamp = Timestamp(0);
    /// The largest timestamp that a JSON number represents exactly. The oracle never reaches it.
    pub const MAX: Timestamp = Timestamp((1 << 53) - 1);

    /// Returns the first timestamp of the millisecond `ms`, counted from 2025-01-01 UTC.
    pub const fn from_ms(ms: u64) -> Self {
        Self(ms << Self::LOGICAL_BITS)
    }

    /// Returns the physical part in milliseconds since 2025-01-01 UTC.
    pub const fn ms(self) -> u64 {
        self.0 >> Self::LOGICAL_BITS
    }

    /// Returns the physical part in milliseconds since 1970-01-01 UTC.
    pub const fn unix_ms(self) -> u64 {
        self.ms() + Self::UNIX_OFFSET_MS
    }

    /// Returns the logical part, from 0 to 4095.
    pub const fn logical(self) -> u64 {
        self.0 & ((1 << Self::LOGICAL_BITS) - 1)
    }

    /// Returns the earlier of two limits. `None` means that there is no limit.
    pub fn earlier(first: Option<Self>, second: Option<Self>) -> Option<Self> {
        match (first, second) {
            (Some(first), Some(second)) => Some(first.min(second)),
            _ => first.or(second),
        }
    }

    /// Returns the timestamp that comes `count` steps after this one.
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0 + count)
    }

    /// Returns the timestamp directly before this one. Returns zero if this timestamp is zero.
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ts:{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_round_trip() {
        let ts = Timestamp::from_ms(1234).plus(7);
        assert_eq!((ts.ms(), ts.logical()), (1234, 7));
        assert_eq!(ts.unix_ms(), Timestamp::UNIX_OFFSET_MS + 1234);
        assert_eq!(
            "9007199254740991".parse::<Timestamp>().expect("in range"),
            Timestamp::MAX
        );
        assert!("9007199254740992".parse::<Timestamp>().is_err());
    }
}
