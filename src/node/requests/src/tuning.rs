//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;

// --- Requests ---
/// The maximum age of the timestamp in a request ID that this node creates. The node creates a request ID for
/// each write that a client sends without one (rule R8 in docs/architecture/rules.md).
pub(crate) const MAX_SEEN_AGE: Duration = Duration::from_secs(2);
/// A write stops waiting up to this long before its deadline, so that its reply still reaches the client.
pub(crate) const MAX_REPLY_TIME: Duration = Duration::from_millis(250);
/// How long clients should wait if there are too many reads or waiting requests.
pub(crate) const IN_FLIGHT_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// After this time, a waiting client must ask again. That shows that it is alive, and leads it to a new leader.
pub(crate) const MAX_LOCK_WAIT: Duration = Duration::from_millis(500);
/// The pauses between the checks for a new holder. Each new holder causes a search for a deadlock.
pub(crate) const HOLDER_CHECK_BACKOFF: Backoff = Backoff::from_millis(2, 100);
/// A scan reads this many additional keys, because concurrent scans may lock keys in the meantime.
pub(crate) const SPARE_KEYS: usize = 16;
/// The minimum time between two log lines about slow requests. All of them are counted in the metrics.
pub(crate) const SLOW_LOG_INTERVAL: Duration = Duration::from_millis(100);

// --- System operations ---
pub(crate) const HISTORY_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const PROTECTION_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const MAX_PARTS_PER_SHARD: u64 = 16;
/// How often `watch_records` checks whether the system shard has changed.
pub(crate) const BACKUP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
