//! Conversions between protobuf's times and milliseconds. Points in time count from 1970.

use crate::api::{Duration, Timestamp};

/// Longer durations are shortened to this, so that sums of times can't overflow: 100 years, as in Temporal.
pub const MAX_DURATION_MS: u64 = 100 * 365 * 24 * 3_600_000;

pub fn timestamp(unix_ms: u64) -> Option<Timestamp> {
    Some(Timestamp {
        seconds: (unix_ms / 1000).cast_signed(),
        nanos: (unix_ms % 1000) as i32 * 1_000_000,
    })
}

/// Like [`unix_ms`], but returns `None` instead of 0.
pub fn optional_unix_ms(time: &Option<Timestamp>) -> Option<u64> {
    Some(unix_ms(time)).filter(|ms| *ms > 0)
}

/// Returns 0 for a missing time, and for times before 1970.
pub fn unix_ms(time: &Option<Timestamp>) -> u64 {
    let ms = time.map_or(0, |time| {
        time.seconds
            .saturating_mul(1000)
            .saturating_add(i64::from(time.nanos) / 1_000_000)
    });
    ms.max(0).cast_unsigned()
}

pub fn duration(ms: u64) -> Option<Duration> {
    Some(Duration {
        seconds: (ms / 1000).cast_signed(),
        nanos: (ms % 1000) as i32 * 1_000_000,
    })
}

/// Rounds up, because a timeout of 0 means that there is none. Returns 0 for missing and negative durations.
pub fn duration_ms(duration: &Option<Duration>) -> u64 {
    let ms = duration.map_or(0, |duration| {
        duration
            .seconds
            .saturating_mul(1000)
            .saturating_add((i64::from(duration.nanos) + 999_999) / 1_000_000)
    });
    ms.max(0).cast_unsigned().min(MAX_DURATION_MS)
}

/// Like [`duration_ms`], but returns `None` instead of 0.
pub fn optional_ms(duration: &Option<Duration>) -> Option<u64> {
    Some(duration_ms(duration)).filter(|ms| *ms > 0)
}

/// Returns the earlier of two times. `None` stands for never.
pub(crate) fn earlier(first_ms: Option<u64>, second_ms: Option<u64>) -> Option<u64> {
    match (first_ms, second_ms) {
        (Some(first_ms), Some(second_ms)) => Some(first_ms.min(second_ms)),
        _ => first_ms.or(second_ms),
    }
}

pub fn is_negative(duration: &Option<Duration>) -> bool {
    duration.is_some_and(|duration| duration.seconds < 0 || duration.nanos < 0)
}
