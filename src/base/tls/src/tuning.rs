//! The tuning constants of this crate.

use std::time::Duration;

use crate::coalescing::FRAME_BYTES;

/// The head start of each attempt.
pub(crate) const CONNECT_ATTEMPT_DELAY: Duration = Duration::from_millis(300);
#[cfg(feature = "server")]
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// When there are this many names, all are forgotten.
pub(crate) const MAX_RESOLVED_NAMES: usize = 1024;
pub(crate) const COALESCING_BUFFER_BYTES: usize = 16 * FRAME_BYTES;
/// The maximum time between two checks whether a certificate has expired. Timers don't notice changes of the clock.
#[cfg(feature = "server")]
pub(crate) const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Certificates are valid from this long before they are issued, because the clocks of other machines may be behind.
#[cfg(feature = "server")]
pub(crate) const BACKDATE: Duration = Duration::from_secs(3600);
