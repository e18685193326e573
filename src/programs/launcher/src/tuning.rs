//! The tuning constants of this crate.

use std::time::Duration;

/// The maximum duration of one call.
pub(crate) const INIT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const MAX_PORT_ATTEMPTS: usize = 1000;
pub(crate) const POSTGRES_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const RELAY_CHUNK_BYTES: usize = 256 * 1024;
/// The number of chunks in transit at which the relay stops reading from a connection.
pub(crate) const MAX_RELAY_CHUNKS: usize = 4096;
