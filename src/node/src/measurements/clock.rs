//! The wall clock, by which the measurements of different nodes are aligned.

/// How long nodes keep their measurements.
pub const HISTORY_S: u64 = 15 * 60;

/// Returns the time in milliseconds since 1970.
pub fn now_unix_ms() -> u64 {
    kvorum_platform::unix_time().as_millis() as u64
}
