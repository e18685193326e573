//! The wall clock, by which the measurements of different nodes are aligned.

use std::time::{SystemTime, UNIX_EPOCH};

/// How long nodes keep their measurements.
pub const HISTORY_S: u64 = 15 * 60;

/// Returns the time in milliseconds since 1970.
pub fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64)
}
