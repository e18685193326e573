//! The time at which a key ceases to exist (rule R18 in docs/architecture/rules.md).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// When a key expires, by the cluster's clock. A [`Duration`] converts to a time to live.
///
/// From this time on, the key is absent for every read, condition and transaction. The cluster deletes it soon
/// afterwards. An addition keeps a key's expiry, and any other write replaces it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Expiry {
    /// The key has no time to live. It may still have a lease.
    #[default]
    Never,
    /// A time to live. Reads return this variant only for a transaction's own writes.
    After {
        /// The time after the commit, from 1 to [`MAX_TTL_MS`](crate::limits::MAX_TTL_MS).
        ttl_ms: u64,
    },
    /// A fixed time, which may be in the past.
    At {
        /// Milliseconds since 1970 UTC, for a time from 2025 to the year 9999.
        unix_ms: u64,
    },
}

impl Expiry {
    /// Returns a fixed time, or `Never` for 0.
    pub fn from_unix_ms(unix_ms: u64) -> Self {
        if unix_ms == 0 {
            Self::Never
        } else {
            Self::At { unix_ms }
        }
    }

    /// Returns the time in milliseconds since 1970 UTC, if it is fixed.
    pub fn unix_ms(self) -> Option<u64> {
        if let Self::At { unix_ms } = self {
            Some(unix_ms)
        } else {
            None
        }
    }

    /// Returns the first timestamp at which the key is absent, if the time is fixed.
    pub fn timestamp(self) -> Option<Timestamp> {
        let ms = self.unix_ms()?.saturating_sub(Timestamp::UNIX_OFFSET_MS);
        Some(Timestamp::from_ms(ms.min(Timestamp::MAX.ms() + 1)))
    }

    /// Returns whether a key with this expiry is absent at the timestamp `at`.
    pub fn has_passed(self, at: Timestamp) -> bool {
        self.timestamp().is_some_and(|expires_at| expires_at <= at)
    }

    /// Returns this expiry, or `other` if this one is `Never`.
    pub fn or(self, other: Self) -> Self {
        if self == Self::Never { other } else { self }
    }

    /// Turns a time to live into a fixed time, for a write that is committed at `commit_ts`.
    pub fn fixed(self, commit_ts: Timestamp) -> Self {
        match self {
            Self::After { ttl_ms } => Self::At {
                unix_ms: commit_ts.unix_ms().saturating_add(ttl_ms),
            },
            Self::Never | Self::At { .. } => self,
        }
    }
}

impl From<Duration> for Expiry {
    /// Rounds up to whole milliseconds.
    fn from(ttl: Duration) -> Self {
        Self::After {
            ttl_ms: u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
        }
    }
}
