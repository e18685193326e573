//! The tuning constants of this crate.

use std::time::Duration;

/// A node that needs longer to list what it has in memory counts as unreachable.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Estimates flush the store at most this often, because each flush creates files that must be compacted.
pub(crate) const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
