//! The tuning constants of this crate.

use std::time::Duration;

/// The maximum size of a small reservation.
pub(crate) const SMALL_RESERVATION_BYTES: usize = 128 * 1024;
/// An account that uses no more than this is idle.
pub(crate) const IDLE_ACCOUNT_BYTES: usize = 256 * 1024;
/// The memory is short for this time after a reservation has been refused.
pub(crate) const SHORTAGE_TIME: Duration = Duration::from_secs(2);
/// A waiting reservation is retried this often even if nothing is released, so that the memory still counts as short.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const OVERLOAD_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Callers are spread over this many queues.
pub(crate) const SEMAPHORE_QUEUES: usize = 256;
